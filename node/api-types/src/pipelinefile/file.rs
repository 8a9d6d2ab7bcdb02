//! The structure of a pipeline file, before defaults, matrices and references are expanded.

use std::{collections::BTreeMap, fmt};

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer,
    de::{self, IgnoredAny, IntoDeserializer as _, MapAccess, value::MapAccessDeserializer},
};
use serde_json::Value;

use super::{
    params::Param,
    schema::{Job, MatrixItem, Scalar},
};
use crate::jobfile::{
    JobFileError, Notify, Texts,
    unique::{self, Tree},
};

/// A pipeline: a set of jobs with dependencies between them.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a pipeline")]
#[schemars(rename = "PipelineFile", extend("patternProperties" = {"^x-": {}}))]
pub(super) struct File {
    /// Not needed: every file has version 2.
    #[schemars(with = "Option<u8>", range(min = 2, max = 2))]
    pub version: Option<Tree>,
    /// The pipeline's name, at most 128 bytes. It may refer to parameters.
    pub name: String,
    /// Labels by which `pipeline list` finds the runs. Their values may refer to parameters.
    #[serde(default, deserialize_with = "unique::map")]
    #[schemars(with = "BTreeMap<String, Scalar>")]
    pub labels: BTreeMap<String, Tree>,
    /// What the pipeline is for, at most 1,024 bytes.
    #[serde(default)]
    pub description: String,
    /// Concurrency limits that count the entire pipeline once, from its start to its end. At most 4.
    #[serde(default)]
    pub limits: Vec<String>,
    /// Sends the owner one message when the pipeline has ended. `failure` omits successes. It may refer to parameters.
    #[schemars(with = "Option<Notify>")]
    pub notify: Option<Tree>,
    /// The parameters of a run. Jobs refer to them as `${params.NAME}`.
    #[serde(default, deserialize_with = "unique::map")]
    pub params: BTreeMap<String, Param>,
    /// Default values for all jobs. It has the same keys as a job.
    #[serde(default)]
    #[schemars(with = "Job")]
    pub defaults: Tree,
    /// The jobs by their names.
    #[serde(deserialize_with = "unique::map")]
    #[schemars(with = "BTreeMap<String, Job>")]
    pub jobs: BTreeMap<String, Tree>,
}

/// A file without its top-level keys `x-…`, which hold YAML anchors.
pub(super) struct Document {
    pub file: File,
    pub has_extensions: bool,
}

impl<'de> Deserialize<'de> for Document {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(DocumentVisitor)
    }
}

struct DocumentVisitor;

impl<'de> de::Visitor<'de> for DocumentVisitor {
    type Value = Document;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a pipeline")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Document, A::Error> {
        let mut known = KnownKeys { map, has_extensions: false };
        let file = File::deserialize(MapAccessDeserializer::new(&mut known))?;
        Ok(Document { file, has_extensions: known.has_extensions })
    }
}

struct KnownKeys<A> {
    map: A,
    has_extensions: bool,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for KnownKeys<A> {
    type Error = A::Error;

    fn next_key_seed<K: de::DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        while let Some(key) = self.map.next_key::<String>()? {
            if !key.starts_with("x-") {
                return seed.deserialize(key.into_deserializer()).map(Some);
            }
            self.map.next_value::<IgnoredAny>()?;
            self.has_extensions = true;
        }
        Ok(None)
    }

    fn next_value_seed<V: de::DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

/// The keys that a pipeline's job has in addition to those of a job file.
#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct JobKeys {
    /// The names of jobs of this file that have to end before this one starts. `*` stands for all jobs without `*`.
    pub depends_on: Texts,
    /// When the job runs: `success` (the default), `failure`, `always`, or an expression with
    /// `== != < <= > >= matches && || ! ( )` such as `${params.channel} == stable`. In a list, all must be true.
    #[serde(rename = "if")]
    pub condition: Texts,
    /// Runs the job for each combination of these values, available as `${matrix.NAME}`. `exclude` and `include` are
    /// lists of tables that remove and add combinations.
    #[serde(deserialize_with = "unique::map")]
    #[schemars(with = "BTreeMap<String, Vec<MatrixItem>>")]
    pub matrix: BTreeMap<String, Vec<Tree>>,
    /// Whether the pipeline continues after a failure of this job, as if it had succeeded.
    #[schemars(with = "bool")]
    pub allow_failure: Tree,
    /// Whether the job waits until a user releases or marks it, for example to approve a deployment.
    #[schemars(with = "bool")]
    pub hold: Tree,
    /// The jobs whose effects this job undoes. With `if: failure` it is a rollback, and runs only if one of them may
    /// have started.
    pub undoes: Option<Texts>,
}

/// The names of [`JobKeys`].
pub(super) const JOB_KEYS: [&str; 6] = ["allow_failure", "depends_on", "hold", "if", "matrix", "undoes"];

/// Converts a string, an integer or a boolean to a string.
///
/// # Errors
/// The value has another type.
pub(super) fn scalar(value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Bool(value) => Ok(value.to_string()),
        Value::Number(number) if number.is_f64() => {
            // The original notation is lost by now: 3.10 has become 3.1.
            Err(format!("expected a string or a whole number; quote {number} to keep it as written"))
        }
        Value::Number(number) => Ok(number.to_string()),
        _ => Err("expected a string, a whole number, true or false".to_owned()),
    }
}

pub(super) fn field_error(field: impl Into<String>, problem: impl Into<String>) -> JobFileError {
    JobFileError::field(field, problem)
}
