//! The JSON Schema of pipeline files. `docs/pipeline-schema.json` must be equal to [`text`]; a test checks that.

use std::{borrow::Cow, mem};

use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings, json_schema};
use serde_json::{Map, Value, json};

use super::{
    defaults::FORBIDDEN_KEYS,
    file::{File, JobKeys},
};
use crate::jobfile::{JobFile, schema::pretty_print};

/// The definitions that are not part of a job, and so cannot contain references.
const WITHOUT_REFERENCES: [&str; 3] = ["Param", "ParamType", "Scalar"];

/// The schema of a pipeline file (JSON Schema, draft 2020-12), with a final newline.
pub fn text() -> String {
    let schema = SchemaSettings::draft2020_12().into_generator().into_root_schema_for::<File>();
    let mut schema = Value::from(schema);
    for (name, definition) in schema["$defs"].as_object_mut().into_iter().flatten() {
        if !WITHOUT_REFERENCES.contains(&name.as_str()) {
            allow_references(definition);
        }
    }
    pretty_print(schema)
}

/// Widens the schemas of numbers, durations and the like to also accept a string with `${…}`.
fn allow_references(schema: &mut Value) {
    match schema {
        Value::Object(map) if is_narrow(map) => {
            let annotations: Vec<_> =
                ["default", "description"].into_iter().filter_map(|key| map.remove_entry(key)).collect();
            let written = mem::take(map);
            map.insert("anyOf".to_owned(), json!([written, { "type": "string", "pattern": r"\$\{" }]));
            map.extend(annotations);
        }
        Value::Object(map) => map.values_mut().for_each(allow_references),
        Value::Array(values) => values.iter_mut().for_each(allow_references),
        _ => {}
    }
}

/// Whether a schema might reject a string with `${…}` in place of its usual value.
fn is_narrow(schema: &Map<String, Value>) -> bool {
    let is_number_or_bool = |kind: &Value| ["integer", "number", "boolean"].iter().any(|name| kind == name);
    let has_other_type = match schema.get("type") {
        Some(Value::Array(kinds)) => kinds.iter().any(is_number_or_bool),
        kind => kind.is_some_and(is_number_or_bool),
    };
    schema.contains_key("pattern") || schema.contains_key("oneOf") || has_other_type
}

/// A job of a pipeline file.
pub(super) struct Job;

impl JsonSchema for Job {
    fn schema_name() -> Cow<'static, str> {
        "Job".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut job = JobFile::json_schema(generator);
        let mut keys = JobKeys::json_schema(generator);
        let pipeline_keys = keys.get_mut("properties").and_then(Value::as_object_mut).map(mem::take);

        if let Some(properties) = job.get_mut("properties").and_then(Value::as_object_mut) {
            for (key, _) in FORBIDDEN_KEYS {
                properties.remove(key);
            }
            properties.extend(pipeline_keys.into_iter().flatten());
        }

        job.insert(
            "description".into(),
            "A job of a pipeline. Strings may have references like `${params.NAME}`.".into(),
        );
        job
    }
}

/// An element of a matrix list: a scalar, or a table of `include` or `exclude`.
pub(super) struct MatrixItem;

impl JsonSchema for MatrixItem {
    fn schema_name() -> Cow<'static, str> {
        "MatrixItem".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let scalar = generator.subschema_for::<Scalar>();
        json_schema!({ "anyOf": [scalar, { "type": "object", "additionalProperties": scalar }] })
    }
}

/// A string, an integer or a boolean.
pub(super) struct Scalar;

impl JsonSchema for Scalar {
    fn schema_name() -> Cow<'static, str> {
        "Scalar".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": ["string", "integer", "boolean"] })
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    #[test]
    fn the_published_schema_is_this_one() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/pipeline-schema.json");
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::write(&path, text()).unwrap();
        }
        assert_eq!(
            fs::read_to_string(&path).unwrap_or_default(),
            text(),
            "update it: UPDATE_GOLDENFILES=1 cargo test --workspace --lib"
        );
    }
}
