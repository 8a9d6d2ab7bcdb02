//! `inputs` and `outputs`. Each is a list of tables. A table can be shortened to a string, and a list to its only
//! element.

use std::{borrow::Cow, fmt, marker::PhantomData};

use hodei_proto::v1;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{
    Deserialize, Deserializer,
    de::{self, value::MapAccessDeserializer},
};

use super::{JobFile, JobFileError, Texts};
use crate::convert::{checkpoints, files};

/// Outputs of an upstream job that this job receives.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Input {
    /// The upstream job, named as in `depends_on`. This job then depends on it. The outputs of an array or a whole
    /// matrix arrive in a folder for each task or combination.
    pub job: String,
    /// Only the files that match this pattern, such as `dist/*.deb`. If absent, all.
    pub path: Option<String>,
    /// The relative folder in which the files arrive. If absent, the working directory.
    pub to: Option<String>,
    /// Whether this job starts even if no file matches, for example because the upstream job was skipped.
    #[serde(default, deserialize_with = "flag")]
    #[schemars(with = "bool")]
    pub optional: bool,
}

/// Files that are kept when the job ends.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Output {
    /// A pattern such as `dist/*.deb`, relative to the working directory. A folder is kept with its content.
    pub path: String,
    /// Whether the job succeeds even if no file matches.
    #[serde(default, deserialize_with = "flag")]
    #[schemars(with = "bool")]
    pub optional: bool,
}

impl From<&str> for Input {
    fn from(job: &str) -> Self {
        Self { job: job.to_owned(), path: None, to: None, optional: false }
    }
}

impl From<&str> for Output {
    fn from(path: &str) -> Self {
        Self { path: path.to_owned(), optional: false }
    }
}

impl JobFile {
    /// The job's bundles, inputs and outputs, if any. The job names in inputs are not resolved to ids.
    pub(super) fn files(&self) -> Option<v1::JobFiles> {
        let input = |Input { job, path, to, optional }| v1::Input {
            job_id: job,
            path: path.unwrap_or_default(),
            to: to.unwrap_or_default(),
            optional,
        };
        let mut directories = self.checkpoint.iter().flat_map(Texts::each).map(|(_, directory)| directory.to_owned());
        let files = v1::JobFiles {
            bundles: self.bundles.clone(),
            inputs: self.inputs.iter().cloned().map(input).collect(),
            outputs: self
                .outputs
                .iter()
                .cloned()
                .map(|Output { path, optional }| v1::Output { path, optional })
                .collect(),
            excluded_outputs: self.exclude_outputs.clone(),
            checkpoint: directories.next().unwrap_or_default(),
            other_checkpoints: directories.collect(),
            checkpoint_every_ms: self.checkpoint_every.map_or(0, |interval| interval.0),
        };
        (files != v1::JobFiles::default()).then_some(files)
    }

    /// Whether nodes of release 0.7.0 would reject the key `checkpoint`.
    pub(super) fn has_later_checkpoint(&self) -> bool {
        matches!(self.checkpoint, Some(Texts::List(_)))
            || self.files().as_ref().is_some_and(checkpoints::has_later_directories)
    }

    pub(super) fn check_files(&self) -> Result<(), JobFileError> {
        if self.checkpoint.iter().flat_map(Texts::each).any(|(_, directory)| directory.is_empty()) {
            return Err(JobFileError::field("checkpoint", "expected a directory"));
        }

        // Reject an empty pattern, which would mean "all files" in the protobuf message.
        if let Some(at) = self.inputs.iter().position(|input| input.path.as_deref() == Some("")) {
            return Err(JobFileError::field(format!("inputs[{at}].path"), "expected a pattern such as dist/*.deb"));
        }

        Ok(self.files().as_ref().map_or(Ok(()), files::check_paths)?)
    }
}

/// The JSON Schema of the values that [`list`] accepts.
pub(super) struct List<T>(PhantomData<T>);

struct Element<T>(T);

/// Deserializes a list of tables or strings, or a single table or string.
pub(super) fn list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + for<'a> From<&'a str>,
{
    deserializer.deserialize_any(ListVisitor(PhantomData))
}

impl<'de, T: Deserialize<'de> + for<'a> From<&'a str>> Deserialize<'de> for Element<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ElementVisitor(PhantomData)).map(Self)
    }
}

impl<T: JsonSchema> JsonSchema for List<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("{}s", T::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let table = generator.subschema_for::<T>();
        let text = generator.subschema_for::<String>();
        json_schema!({ "anyOf": [{ "type": "array", "items": { "anyOf": [table, text] } }, table, text] })
    }
}

struct ListVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de> + for<'a> From<&'a str>> de::Visitor<'de> for ListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of strings or tables")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Vec<T>, E> {
        Ok(vec![text.into()])
    }

    fn visit_map<A: de::MapAccess<'de>>(self, access: A) -> Result<Vec<T>, A::Error> {
        Ok(vec![T::deserialize(MapAccessDeserializer::new(access))?])
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut access: A) -> Result<Vec<T>, A::Error> {
        let mut all = Vec::new();
        while let Some(Element(one)) = access.next_element()? {
            all.push(one);
        }
        Ok(all)
    }
}

struct ElementVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de> + for<'a> From<&'a str>> de::Visitor<'de> for ElementVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a table")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        Ok(text.into())
    }

    fn visit_map<A: de::MapAccess<'de>>(self, access: A) -> Result<T, A::Error> {
        T::deserialize(MapAccessDeserializer::new(access))
    }
}

/// Deserializes a boolean. Also accepts a string, because a `${…}` reference in a pipeline file expands to one.
fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let flag = match serde_json::Value::deserialize(deserializer)? {
        serde_json::Value::String(text) => text.trim().to_ascii_lowercase().parse().ok(),
        other => other.as_bool(),
    };
    flag.ok_or_else(|| de::Error::custom("expected true or false"))
}

#[cfg(test)]
mod tests;
