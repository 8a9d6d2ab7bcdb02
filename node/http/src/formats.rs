//! Adds to the OpenAPI document what generated clients need and `utoipa` cannot derive: the formats of ids,
//! timestamps, durations and integers, and which fields are always present.
//!
//! A field's name decides its format: `worker_id` is a worker's id, and `started_at` is a timestamp.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

/// The prefix of references to schemas.
pub const SCHEMAS: &str = "#/components/schemas/";

/// The pattern of a UUID.
const UUID: &str = "[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}";
/// Timestamp fields whose names do not end in `_at`.
const TIMES: &[&str] = &[
    "as_of",
    "at",
    "backoff_until",
    "estimated_completion",
    "free_by",
    "not_before",
    "since",
    "start_by",
    "timestamp",
    "until",
];
/// Fields with a duration, such as `1h30m`.
const SPANS: &[&str] = &[
    "backfill_timeout",
    "backoff_initial",
    "backoff_max",
    "grace_period",
    "interval",
    "keep_on_failure",
    "lost_after",
    "setup_timeout",
    "start_within",
    "step",
    "timeout",
    "ttl",
];
/// Response schemas that omit fields without a value. All others send null.
const SPARSE: &[&str] = &["Reason"];

/// The format of a string field.
enum Form {
    /// A format that JSON Schema knows.
    Known(&'static str),
    /// A regular expression that the string matches.
    Like(String),
    /// A duration, written as in job files.
    Span,
}

/// Adds the formats to all schemas and parameters of the document.
pub fn add(document: &mut Value) {
    let span = document["components"]["schemas"]["JobFile.Duration"]["pattern"].clone();
    let in_answers = only_in_answers(document);
    for (name, schema) in document["components"]["schemas"].as_object_mut().into_iter().flatten() {
        complete(name, schema, &span);
        if in_answers.contains(name.as_str()) && !SPARSE.contains(&name.as_str()) {
            require(schema);
        }
    }

    for (path, operations) in document["paths"].as_object_mut().into_iter().flatten() {
        complete("", operations, &span);
        for operation in operations.as_object_mut().into_iter().flat_map(Map::values_mut) {
            for parameter in operation.get_mut("parameters").and_then(Value::as_array_mut).into_iter().flatten() {
                describe_id(path, parameter);
                let name = parameter["name"].as_str().unwrap_or_default().to_owned();
                if parameter["in"] == "query" {
                    write(form("", &name), &mut parameter["schema"], &span);
                }
            }
        }
    }
}

/// The format of `field` in the object `schema`; `None` for arbitrary strings.
fn form(schema: &str, field: &str) -> Option<Form> {
    let id = |prefix: &str, end: &str| Some(Form::Like(format!("^{prefix}{UUID}{end}$")));
    match (schema, field) {
        ("Drain", "deadline") => Some(Form::Span),
        ("DrainDetails", "deadline") => Some(Form::Known("date-time")),
        ("Attempt", "id") => id("exec_", "_[0-9]+"),
        ("Execution", "id") => id("exec_", "(_[0-9]+)?"),
        ("LastExecution" | "OneOff", "id") | ("Started", "execution_id") => id("exec_", ""),
        ("NewAssignment", "execution_id") => id("(exec_)?", ""),
        ("Job", "id") => id("job_", ""),
        ("Pipeline", "id") => id("pipe_", ""),
        ("Worker" | "Reserved", "id") => id("worker_", ""),
        ("NewJob", "pipeline_id") => id("(pipe_)?", ""),
        ("ApiKey" | "CreatedKey" | "MadeWorker" | "RevokedKey" | "WorkerDetails", "id")
        | ("ApiKey", "parent_id")
        | (_, "cluster_id" | "request_id" | "session_id" | "token_id") => Some(Form::Known("uuid")),
        (_, field) if SPANS.contains(&field) => Some(Form::Span),
        (_, field) if field.ends_with("_at") || TIMES.contains(&field) => Some(Form::Known("date-time")),
        (_, field) => id(super::ids::prefix(field)?, ""),
    }
}

/// Sets the format of a string or a list of strings, unless the schema already has one.
fn write(form: Option<Form>, schema: &mut Value, span: &Value) {
    let schema = if schema.get("items").is_some() { &mut schema["items"] } else { schema };
    let is_text =
        schema["type"] == "string" || schema["type"].as_array().is_some_and(|types| types.contains(&"string".into()));
    if !is_text || ["enum", "format", "pattern"].iter().any(|key| schema.get(key).is_some()) {
        return;
    }

    match form {
        Some(Form::Known(format)) => schema["format"] = format.into(),
        Some(Form::Like(pattern)) => schema["pattern"] = pattern.into(),
        Some(Form::Span) => schema["pattern"] = span.clone(),
        None => {}
    }
}

/// Sets the string and integer formats in a schema, recursively. `name` is empty outside of named schemas.
fn complete(name: &str, value: &mut Value, span: &Value) {
    match value {
        Value::Object(fields) => {
            if !name.is_empty() {
                // Some client generators treat a field with a default as required.
                fields.remove("default");
            }

            // `u-int64` is not a valid format, and few clients know `uint32`. All numbers in the API fit into 63 bits.
            let format = fields.get("format").and_then(Value::as_str).unwrap_or_default();
            if format.starts_with("u-int") || format.starts_with("uint") {
                fields.insert("format".into(), "int64".into());
            }

            if fields.get("type").is_some_and(|kind| kind == "object") {
                for (field, schema) in fields.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten()
                {
                    write(form(name, field), schema, span);
                }
            }

            for (key, value) in fields {
                match value {
                    // These keys are field names, and must not be mistaken for keywords such as `default`.
                    Value::Object(fields) if key == "properties" => {
                        fields.values_mut().for_each(|schema| complete(name, schema, span));
                    }
                    value => complete(name, value, span),
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(|value| complete(name, value, span)),
        _ => {}
    }
}

/// Adds a description and a pattern to the path parameter `id`.
fn describe_id(path: &str, parameter: &mut Value) {
    if parameter["in"] != "path" || parameter["name"] != "id" {
        return;
    }
    let (text, prefix) = match path.split('/').nth(3) {
        Some("executions") => ("`exec_<job>`: the run of a job; `exec_<job>_<number>`: one attempt", "(exec_)?"),
        Some("jobs") => ("The job's id", "(job_)?"),
        Some("pipelines") => ("The pipeline's id", "(pipe_)?"),
        Some("workers") => ("The worker's id", "(worker_)?"),
        Some("users") => return,
        _ => ("The key's id", ""),
    };

    let end = if prefix == "(exec_)?" { "(_[0-9]+)?" } else { "" };
    parameter["description"] = text.into();
    parameter["schema"]["pattern"] = format!("^{prefix}{UUID}{end}$").into();
}

/// Marks the nullable fields of a response as required, because they are always present.
fn require(schema: &mut Value) {
    match schema {
        Value::Object(fields) => {
            let nullable = fields.get("properties").and_then(Value::as_object).into_iter().flatten();
            let nullable: Vec<Value> =
                nullable.filter(|(_, schema)| can_be_null(schema)).map(|(name, _)| name.as_str().into()).collect();
            if !nullable.is_empty() {
                let required = fields.entry("required").or_insert_with(|| json!([]));
                let required = required.as_array_mut().expect("`required` is a list");
                required.extend(nullable);
                required.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
                required.dedup();
            }

            fields.values_mut().for_each(require);
        }
        Value::Array(values) => values.iter_mut().for_each(require),
        _ => {}
    }
}

fn can_be_null(schema: &Value) -> bool {
    let is_null = |kind: &Value| kind == "null";
    let has_null_type = schema["type"].as_array().is_some_and(|types| types.iter().any(is_null));
    let mut variants = schema["oneOf"].as_array().into_iter().flatten();
    has_null_type || variants.any(|variant| is_null(&variant["type"]))
}

/// The names of the schemas that occur in responses, but in no request.
fn only_in_answers(document: &Value) -> BTreeSet<String> {
    let mut asked = BTreeSet::new();
    let mut answered = BTreeSet::new();
    let operations = document["paths"].as_object().into_iter().flat_map(Map::values).filter_map(Value::as_object);
    for operation in operations.flat_map(Map::values) {
        follow(document, &operation["requestBody"], &mut asked);
        follow(document, &operation["responses"], &mut answered);
    }
    answered.difference(&asked).cloned().collect()
}

/// Collects the names of the schemas to which `value` refers, directly or indirectly.
fn follow(document: &Value, value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            let name = fields.get("$ref").and_then(Value::as_str).and_then(|path| path.strip_prefix(SCHEMAS));
            if let Some(name) = name
                && found.insert(name.to_owned())
            {
                follow(document, &document["components"]["schemas"][name], found);
            }
            fields.values().for_each(|value| follow(document, value, found));
        }
        Value::Array(values) => values.iter().for_each(|value| follow(document, value, found)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::openapi;

    #[test]
    fn values_are_described_as_they_are_sent() {
        let document = openapi::document();
        let schema = |path: &str| {
            let (name, field) = path.split_once('/').unwrap();
            document["components"]["schemas"][name]["properties"][field].clone()
        };
        for (path, format) in [
            ("Job/created_at", "date-time"),
            ("DrainDetails/deadline", "date-time"),
            ("ApiKey/id", "uuid"),
            ("Line/sequence", "int64"),
            ("Attempt/number", "int64"),
            ("JobFile.Resources/gpu", "int64"),
        ] {
            assert_eq!(schema(path)["format"], format, "{path}");
        }
        for (path, begin) in [
            ("Job/id", "^job_["),
            ("Job/pipeline_id", "^pipe_["),
            ("Explanation/chosen_worker_id", "^worker_["),
            ("Attempt/id", "^exec_["),
            ("NewJob/pipeline_id", "^(pipe_)?["),
        ] {
            assert!(schema(path)["pattern"].as_str().unwrap().starts_with(begin), "{path}");
        }
        for path in ["Spec/timeout", "Retry/backoff_max", "Drain/deadline", "NewKey/ttl"] {
            assert_eq!(
                schema(path)["pattern"],
                document["components"]["schemas"]["JobFile.Duration"]["pattern"],
                "{path}"
            );
        }
        let required = &document["components"]["schemas"]["Job"]["required"];
        assert!(required.as_array().unwrap().contains(&"completed_at".into()), "{required}");
        assert!(document["components"]["schemas"]["NewJob"].get("required").is_none());
        assert_eq!(openapi::text().matches("u-int").count(), 0);
    }
}
