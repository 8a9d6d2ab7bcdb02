//! The OpenAPI document. `docs/openapi.json` must be equal to [`text`]; a test checks that.

mod formats;

use std::sync::LazyLock;

use hodei_api_types::jobfile;
use hodei_web::error::Error;
use serde_json::{Value, json};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;

use crate::{
    BASE,
    cluster::metrics::MetricsSnapshot,
    logs::{follow::LogEnd, line::Gap},
    openapi::formats::SCHEMAS,
};

/// The extension key for the schema of one event of a stream, for which OpenAPI 3.1 has no keyword.
const EVENT_SCHEMA_KEY: &str = "x-event-schema";

#[derive(OpenApi)]
#[openapi(
    info(title = "Hodei", description = "Runs jobs on a fleet of machines.", version = "1"),
    components(schemas(Error, LogEnd, Gap, MetricsSnapshot))
)]
struct Document;

/// The document, with a final newline.
pub fn text() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", document()));
    &TEXT
}

/// Generates the document with `utoipa`, and corrects what `utoipa` cannot express.
pub fn document() -> Value {
    let (_, document) =
        OpenApiRouter::with_openapi(Document::openapi()).nest(BASE, super::all_routes()).split_for_parts();
    let mut document = serde_json::to_value(document).expect("all keys are strings");

    add_job_file(&mut document);
    add_events(&mut document);
    refer_to_items(&mut document);
    fix_flattened(&mut document);
    document["components"]["schemas"]["NewProvider"]["properties"]["kind"]["enum"] =
        hodei_providers::KINDS.iter().map(|kind| kind.name).collect();
    formats::add(&mut document);

    document["components"]["securitySchemes"] = json!({
        "key": { "type": "http", "scheme": "bearer", "description": "An API key" },
        "certificate": { "type": "mutualTLS", "description": "The certificate of a user or an administrator" },
    });
    document["security"] = json!([{ "key": [] }, { "certificate": [] }]);
    complete_operations(&mut document);
    sort(&mut document);
    document
}

/// Gives each operation its id, its error response, and default descriptions.
fn complete_operations(document: &mut Value) {
    let error = json!({
        "description": "Why the request failed",
        "content": { "application/json": { "schema": { "$ref": format!("{SCHEMAS}Error") } } },
    });
    for (path, operations) in document["paths"].as_object_mut().into_iter().flatten() {
        for (method, operation) in operations.as_object_mut().into_iter().flatten() {
            operation["responses"]["default"] = error.clone();
            operation["operationId"] = operation_id(method, path).into();
            describe_input(operation);
            for (status, response) in operation["responses"].as_object_mut().into_iter().flatten() {
                describe_bytes(response);
                if response["description"].as_str().unwrap_or_default().is_empty() {
                    response["description"] = if status == "201" { "Created" } else { "OK" }.into();
                }
            }
        }
    }
}

/// Marks a binary body as such. `utoipa` describes it as a list of numbers.
fn describe_bytes(message: &mut Value) {
    if let Some(content) = message.pointer_mut("/content/application~1octet-stream") {
        content["schema"] = json!({ "type": "string", "format": "binary" });
    }
}

/// Derives an operation's id, such as `get_jobs_id`, from its method and path, because handler names are not unique.
fn operation_id(method: &str, path: &str) -> String {
    let path = path.strip_prefix(BASE).unwrap_or(path);
    let words = path.split(|char: char| !char.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    std::iter::once(method).chain(words).collect::<Vec<_>>().join("_")
}

/// Adds what `utoipa` cannot express: the length of an idempotency key, and that an optional body is not nullable.
fn describe_input(operation: &mut Value) {
    for parameter in operation.get_mut("parameters").and_then(Value::as_array_mut).into_iter().flatten() {
        if parameter["name"] == "Idempotency-Key" {
            parameter["schema"] = json!({ "type": "string", "minLength": 1, "maxLength": 128 });
        }
    }

    if let Some(body) = operation.get_mut("requestBody") {
        describe_bytes(body);
    }
    let schema = operation.pointer_mut("/requestBody/content/application~1json/schema");
    if let Some(schema) = schema
        && let Some(body) = referenced_variant(schema)
    {
        *schema = body.clone();
    }
}

/// The reference in a schema of the form "null or reference".
fn referenced_variant(schema: &Value) -> Option<&Value> {
    schema["oneOf"].as_array()?.iter().find(|variant| variant.get("$ref").is_some())
}

/// Describes the event streams. The key `schema` describes the whole body, and [`EVENT_SCHEMA_KEY`] describes one
/// event.
fn add_events(document: &mut Value) {
    let reference = |name: &str| json!({ "$ref": format!("{SCHEMAS}{name}") });
    let lines = json!({ "type": "array", "items": reference("Line") });
    let log_data =
        json!({ "anyOf": [reference("Line"), lines, reference("Gap"), reference("Job"), reference("Done")] });
    for (name, data) in
        [("LogEvent", log_data), ("ClusterEvent", reference("Event")), ("MetricsEvent", reference("Now"))]
    {
        document["components"]["schemas"][name] = json!({
            "type": "object",
            "description": "An event of the stream",
            "required": ["data"],
            "properties": {
                "id": { "type": "string", "description": "For `Last-Event-ID`" },
                "event": { "type": "string", "description": "`message`, `gap`, `job` or `done`" },
                "data": { "type": "string", "contentMediaType": "application/json", "contentSchema": data },
            },
        });
    }

    for operation in document["paths"].as_object_mut().into_iter().flat_map(|paths| paths.values_mut()) {
        let event = match operation["get"]["tags"][0].as_str() {
            Some("logs") => "LogEvent",
            Some("metrics") => "MetricsEvent",
            _ => "ClusterEvent",
        };
        if let Some(stream) = operation.pointer_mut("/get/responses/200/content/text~1event-stream") {
            let description = format!("Server-sent events. `{event}` describes one of them.");
            *stream = json!({ "schema": { "type": "string", "description": description }, EVENT_SCHEMA_KEY: reference(event) });
        }
    }
}

/// Replaces the item schema of each page, which `utoipa` inlines, with a reference.
fn refer_to_items(document: &mut Value) {
    for (name, schema) in document["components"]["schemas"].as_object_mut().into_iter().flatten() {
        if let Some(item) = name.strip_prefix("Page_") {
            schema["properties"]["items"]["items"] = json!({ "$ref": format!("{SCHEMAS}{item}") });
        }
    }
}

/// Replaces each flattened optional object with a plain reference. `utoipa` marks it as nullable, which makes no sense
/// inside `allOf`.
fn fix_flattened(document: &mut Value) {
    for schema in document["components"]["schemas"].as_object_mut().into_iter().flat_map(|schemas| schemas.values_mut())
    {
        for part in schema.get_mut("allOf").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(merged) = referenced_variant(part).cloned() {
                *part = merged;
            }
        }
    }
}

/// Adds the schema of job files. Its own definitions get names such as `JobFile.Retry`.
fn add_job_file(document: &mut Value) {
    let text = jobfile::schema::text().replace("#/$defs/", &format!("{SCHEMAS}JobFile."));
    let mut schema: Value = serde_json::from_str(&text).expect("the schema of job files is JSON");
    let schemas = &mut document["components"]["schemas"];
    if let Some(fields) = schema.as_object_mut() {
        fields.remove("$schema");
        let definitions = fields.remove("$defs");
        for (name, definition) in definitions.as_ref().and_then(Value::as_object).into_iter().flatten() {
            schemas[format!("JobFile.{name}")] = definition.clone();
        }
    }

    schemas["JobFile"] = schema;
    schemas["NewJob"]["properties"]["spec"] =
        json!({ "anyOf": [{ "$ref": format!("{SCHEMAS}JobFile") }, { "type": "null" }] });
    schemas["Requirements"]["properties"]["constraints"]["items"] =
        json!({ "$ref": format!("{SCHEMAS}JobFile.Constraint") });
}

/// Sorts all keys, because the order of maps depends on how `serde_json` is built.
fn sort(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.sort_keys();
            map.values_mut().for_each(sort);
        }
        Value::Array(values) => values.iter_mut().for_each(sort),
        _ => {}
    }
}
