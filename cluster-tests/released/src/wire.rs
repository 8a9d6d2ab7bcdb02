//! The `.proto` files as text: what a program of another version may send, read and call.
//!
//! ```text
//! hodei.v1.JobSelector field 1: optional string text
//! hodei.v1.JobState value 3: JOB_STATE_RUNNING
//! hodei.v1.JobExecutionService/GetJob: hodei.v1.GetJobRequest -> hodei.v1.GetJobResponse
//! ```
//!
//! A number that a release reserved stays reserved, so that it is never given to another field.

use prost::Message as _;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, ServiceDescriptorProto,
    field_descriptor_proto::{Label, Type},
};

/// Describes an encoded descriptor set.
///
/// # Panics
/// If it is none.
#[must_use]
pub fn describe_encoded(set: &[u8]) -> String {
    describe(&FileDescriptorSet::decode(set).expect("a descriptor set"))
}

/// Describes all messages, enums and services, wherever they are declared.
#[must_use]
pub fn describe(set: &FileDescriptorSet) -> String {
    let mut lines = Vec::new();
    for file in &set.file {
        let package = file.package();
        file.message_type.iter().for_each(|message| describe_message(message, package, &mut lines));
        file.enum_type.iter().for_each(|one| describe_enum(one, package, &mut lines));
        file.service.iter().for_each(|service| describe_service(service, package, &mut lines));
    }
    lines.sort();
    lines.concat()
}

fn describe_message(message: &DescriptorProto, scope: &str, lines: &mut Vec<String>) {
    let name = format!("{scope}.{}", message.name());
    lines.push(format!("{name}\n"));
    for field in &message.field {
        lines.push(format!("{name} field {}: {}\n", field.number(), describe_field(field, message)));
    }
    for range in &message.reserved_range {
        lines.extend((range.start()..range.end()).map(|number| format!("{name} reserved {number}\n")));
    }
    lines.extend(message.reserved_name.iter().map(|reserved| format!("{name} reserved {reserved}\n")));
    message.nested_type.iter().for_each(|nested| describe_message(nested, &name, lines));
    message.enum_type.iter().for_each(|nested| describe_enum(nested, &name, lines));
}

fn describe_field(field: &FieldDescriptorProto, message: &DescriptorProto) -> String {
    let presence = match field.label() {
        Label::Repeated => "repeated",
        Label::Required => "required",
        Label::Optional if field.proto3_optional() => "optional",
        Label::Optional => "single",
    };
    let kind = match field.r#type() {
        Type::Message | Type::Enum | Type::Group => field.type_name().trim_start_matches('.').to_owned(),
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    // The compiler puts each `optional` field into a oneof of its own.
    let oneof = field.oneof_index.filter(|_| !field.proto3_optional());
    let oneof = oneof.and_then(|index| message.oneof_decl.get(usize::try_from(index).ok()?));
    let within = oneof.map_or_default(|oneof| format!(" in oneof {}", oneof.name()));
    format!("{presence} {kind} {}{within}", field.name())
}

fn describe_enum(one: &EnumDescriptorProto, scope: &str, lines: &mut Vec<String>) {
    let name = format!("{scope}.{}", one.name());
    lines.push(format!("{name}\n"));
    lines.extend(one.value.iter().map(|value| format!("{name} value {}: {}\n", value.number(), value.name())));
    for range in &one.reserved_range {
        lines.extend((range.start()..=range.end()).map(|number| format!("{name} reserved {number}\n")));
    }
    lines.extend(one.reserved_name.iter().map(|reserved| format!("{name} reserved {reserved}\n")));
}

fn describe_service(service: &ServiceDescriptorProto, package: &str, lines: &mut Vec<String>) {
    let name = format!("{package}.{}", service.name());
    lines.push(format!("{name}\n"));
    for method in &service.method {
        let side = |is_stream, kind: &str| {
            format!("{}{}", if is_stream { "stream " } else { "" }, kind.trim_start_matches('.'))
        };
        let request = side(method.client_streaming(), method.input_type());
        let response = side(method.server_streaming(), method.output_type());
        lines.push(format!("{name}/{}: {request} -> {response}\n", method.name()));
    }
}
