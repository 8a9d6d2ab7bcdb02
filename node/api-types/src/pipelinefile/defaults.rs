//! Merges the file's `defaults` into each job.

use serde_json::{Map, Value, json};

use super::{
    budget::Cost,
    file::{JOB_KEYS, field_error},
};
use crate::jobfile::{
    JobFileError,
    flag_keys::{SYNONYMS, first_flag_key},
    flag_values::Pairs,
    read,
};

/// The keys of a job file that are not allowed in a pipeline's job, with their error messages.
pub(super) const FORBIDDEN_KEYS: [(&str, &str); 12] = [
    ("name", "expected no name: a job's key is its name"),
    ("captured_env", "expected no such key here, because others may read a pipeline's file: use secrets"),
    ("idempotency_key", "expected no such key here: it belongs to the whole pipeline"),
    ("bundles", "expected no such key here: uploads belong to a run of the pipeline, see --send"),
    ("team", "expected no such key here: the team belongs to a run of the pipeline, see --team"),
    ("charged_team", "expected no such key here: a run of the pipeline is charged as a whole"),
    ("send", "expected no such key here: uploads belong to a run of the pipeline, see --send"),
    ("input_file", "expected no such key here: uploads belong to a run of the pipeline, see --input-file"),
    ("env_file", "expected no such key here, because the cluster cannot read your files: use env, params or secrets"),
    ("entries", "expected no such key here, because the cluster cannot read your files: use array.entries"),
    ("here", "expected no such key here: use working_directory and env"),
    ("pipeline", "expected no such key here: the job belongs to the pipeline of this file"),
];

/// The fields of a job, or of `defaults`.
#[derive(Default)]
pub(super) struct JobFields {
    /// The fields that only pipeline jobs have: [`JOB_KEYS`].
    pub keys: Map<String, Value>,
    /// The fields that job files have too.
    pub table: Map<String, Value>,
    /// The size of all fields except the matrix. These fields are copied for each combination of the matrix.
    pub cost: Cost,
    /// The size of the matrix, which is parsed only once per job.
    pub matrix_cost: Cost,
    /// Whether a key has the name or the values of a flag, such as `memory`.
    pub has_flag_keys: bool,
}

impl JobFields {
    /// Splits a job's table into its two kinds of fields. `field` is the table's path, for errors.
    pub(super) fn new(value: Value, field: &str) -> Result<Self, JobFileError> {
        let Value::Object(table) = value else {
            return Err(field_error(field, "expected a table such as {run = \"make\"}"));
        };

        let has_flag_keys = first_flag_key(&table).is_some();
        let mut table = normalize(table, field)?;
        expand_flag_values(&mut table);

        let keys: Map<_, _> =
            JOB_KEYS.iter().filter_map(|key| Some(((*key).to_owned(), table.remove(*key)?))).collect();
        let cost = Cost::of_entries(table.iter().chain(keys.iter().filter(|(key, _)| *key != "matrix")));
        let matrix_cost = keys.get("matrix").map_or_default(Cost::of);
        Ok(Self { keys, table, cost, matrix_cost, has_flag_keys })
    }

    /// Whether the field with this path, such as `retry.failure`, is set.
    pub(super) fn has(&self, field: &str) -> bool {
        has(&self.keys, field) || has(&self.table, field)
    }

    /// The paths that this job does not inherit, because it sets the same thing by another name.
    pub(super) fn overridden_synonyms(&self) -> impl Iterator<Item = &'static str> {
        let pairs = SYNONYMS.into_iter().flat_map(|(key, path)| [(key, path), (path, key)]);
        pairs.filter(|(own, other)| has(&self.table, own) && !has(&self.table, other)).map(|(_, other)| other)
    }

    /// The job's table, with the missing keys filled in from `defaults`.
    pub(super) fn table_with(&self, defaults: &Self) -> Value {
        let mut table = with_defaults(&self.table, &defaults.table);
        // An empty table is the only way to say that a job needs none of the default services.
        if self.table.get("services").and_then(Value::as_object).is_some_and(Map::is_empty) {
            remove(&mut table, "services");
        }
        if self.has_flag_keys || defaults.has_flag_keys {
            for path in self.overridden_synonyms() {
                remove(&mut table, path);
            }
        }
        table
    }
}

/// Copies a table, and fills in its missing keys from `defaults`.
pub(super) fn with_defaults(own: &Map<String, Value>, defaults: &Map<String, Value>) -> Value {
    let mut table = own.clone();
    fill(&mut table, defaults, &[]);
    table.into()
}

/// Rejects forbidden keys, and expands the shorthand `run` to `command.script.content`, so that `defaults` can supply
/// the interpreter.
fn normalize(mut table: Map<String, Value>, field: &str) -> Result<Map<String, Value>, JobFileError> {
    if let Some((key, problem)) = FORBIDDEN_KEYS.iter().find(|(key, _)| table.contains_key(*key)) {
        return Err(field_error(format!("{field}.{key}"), *problem));
    }

    match table.remove("run") {
        None | Some(Value::Null) => {}
        Some(_) if table.contains_key("command") => {
            return Err(field_error(format!("{field}.run"), "expected either run or command, not both"));
        }
        Some(Value::String(content)) => {
            table.insert("command".to_owned(), json!({ "script": { "content": content } }));
        }
        Some(_) => return Err(field_error(format!("{field}.run"), "expected a script as a string")),
    }
    Ok(table)
}

/// Rewrites `env`, `label` and `array` as tables, so that they merge with those of `defaults` entry by entry. An invalid
/// value stays as it is, and the job's parser reports it.
fn expand_flag_values(table: &mut Map<String, Value>) {
    let as_table = |value: &Value| read::from_value::<Pairs>(value.clone()).ok().map(|pairs| json!(pairs.map));

    if let Some(variables) = table.get("env").filter(|value| !value.is_object()).and_then(as_table) {
        table.insert("env".to_owned(), variables);
    }
    if let Some(labels) = table.get("label").filter(|_| !table.contains_key("labels")).and_then(as_table) {
        table.remove("label");
        table.insert("labels".to_owned(), labels);
    }
    if let Some(ids) = table.get_mut("array").filter(|value| value.is_string()) {
        *ids = json!({ "ids": ids.take() });
    }
}

/// Removes the value at a path such as `retry.failure`.
fn remove(value: &mut Value, path: &str) {
    let Some(table) = value.as_object_mut() else { return };
    let Some((key, rest)) = path.split_once('.') else {
        table.remove(path);
        return;
    };
    if let Some(inner) = table.get_mut(key) {
        remove(inner, rest);
    }
}

/// Recursively fills in a table's missing keys. If the table sets one of `exclusive_keys`, it inherits none of the
/// others.
fn fill(own: &mut Map<String, Value>, defaults: &Map<String, Value>, exclusive_keys: &[&str]) {
    let has_one = exclusive_keys.iter().any(|key| own.contains_key(*key));
    for (key, default) in defaults {
        match (own.get_mut(key), default) {
            (Some(Value::Object(own)), Value::Object(default)) => fill(own, default, alternatives(key)),
            (Some(_), _) => {}
            (None, _) if has_one && exclusive_keys.contains(&key.as_str()) => {}
            (None, default) => {
                own.insert(key.clone(), default.clone());
            }
        }
    }
}

/// The mutually exclusive keys of a table.
fn alternatives(table: &str) -> &'static [&'static str] {
    match table {
        "command" => &["shell", "script"],
        "array" => &["count", "ids", "entries"],
        _ => &[],
    }
}

fn has(table: &Map<String, Value>, field: &str) -> bool {
    let mut steps = field.split(['.', '[']);
    let Some(mut current) = steps.next().and_then(|key| table.get(key)) else { return false };
    for step in steps {
        match current {
            Value::Object(map) => match map.get(step) {
                Some(value) => current = value,
                None => return false,
            },
            // Lists are never merged, so a table that has the list has all its elements.
            _ => return true,
        }
    }
    true
}
