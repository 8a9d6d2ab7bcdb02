//! A record, which is one line of a history.
//!
//! A line is a JSON object `{t_ns, proc, type, f, key, val, node, term, index}`. `type` and `f` decide which fields
//! `val` has. Unknown values are left out. Unknown fields are an error, so that a misspelt field is noticed.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{
    note::Note,
    operation::{Failure, Reply, Request},
};

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Raw", try_from = "Raw")]
pub struct Record {
    /// Nanoseconds of `CLOCK_MONOTONIC`, which all processes on this machine share.
    pub t_ns: u64,
    /// The client, stream or poller that recorded this. It has at most one open operation at a time.
    pub proc: u32,
    /// What the record is about: mostly the id of a job.
    pub key: String,
    pub body: Body,
    /// The node that was asked or observed.
    pub node: Option<u64>,
    /// The term of the log position that the answer names.
    pub term: Option<u64>,
    /// The index of the log position in the answer.
    pub index: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// A client sent a request.
    Invoke(Request),
    /// The request took effect.
    Ok(Reply),
    /// The request certainly took no effect.
    Fail(Failure),
    /// The outcome is unknown: the request may have taken effect, or may do so later.
    Info(Failure),
    /// Anything that is not an operation of a client.
    Note(Note),
}

impl Record {
    /// A record without a node and a log position.
    pub fn new(t_ns: u64, proc: u32, key: &str, body: Body) -> Self {
        Self { t_ns, proc, key: key.to_owned(), body, node: None, term: None, index: None }
    }
}

/// A record as it stands in a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    t_ns: u64,
    #[serde(default)]
    proc: u32,
    #[serde(rename = "type")]
    kind: Kind,
    f: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    key: String,
    #[serde(default, skip_serializing_if = "Value::is_null")]
    val: Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    term: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
}

/// The `type` of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// See [`Body::Invoke`].
    Invoke,
    /// See [`Body::Ok`].
    Ok,
    /// See [`Body::Fail`].
    Fail,
    /// See [`Body::Info`].
    Info,
    /// See [`Body::Note`].
    Note,
}

impl From<Record> for Raw {
    fn from(record: Record) -> Self {
        let (kind, f, val) = match record.body {
            Body::Invoke(request) => tagged(Kind::Invoke, &request),
            Body::Ok(reply) => tagged(Kind::Ok, &reply),
            Body::Fail(failure) => failed(Kind::Fail, failure),
            Body::Info(failure) => failed(Kind::Info, failure),
            Body::Note(note) => tagged(Kind::Note, &note),
        };
        let Record { t_ns, proc, key, node, term, index, .. } = record;
        Self { t_ns, proc, kind, f, key, val, node, term, index }
    }
}

/// Splits `{"f": …, "val": …}` into its two values.
fn tagged(kind: Kind, body: &impl Serialize) -> (Kind, String, Value) {
    let mut value = serde_json::to_value(body).expect("a body is plain data");
    let f = value["f"].as_str().expect("a body has a function").to_owned();
    (kind, f, value["val"].take())
}

fn failed(kind: Kind, failure: Failure) -> (Kind, String, Value) {
    let Failure { f, code, message } = failure;
    (kind, f, serde_json::json!({ "code": code, "message": message }))
}

impl TryFrom<Raw> for Record {
    type Error = serde_json::Error;

    fn try_from(raw: Raw) -> Result<Self, Self::Error> {
        let Raw { t_ns, proc, kind, f, key, val, node, term, index } = raw;
        let body = match kind {
            Kind::Invoke => Body::Invoke(untagged(f, val)?),
            Kind::Ok => Body::Ok(untagged(f, val)?),
            Kind::Fail => Body::Fail(failure(f, val)?),
            Kind::Info => Body::Info(failure(f, val)?),
            Kind::Note => Body::Note(untagged(f, val)?),
        };
        Ok(Self { t_ns, proc, key, body, node, term, index })
    }
}

#[allow(clippy::needless_pass_by_value, reason = "it is moved into the JSON object")]
fn untagged<T: DeserializeOwned>(f: String, val: Value) -> Result<T, serde_json::Error> {
    // Variants without fields have no `val`.
    let tagged = if val.is_null() { serde_json::json!({ "f": f }) } else { serde_json::json!({ "f": f, "val": val }) };
    serde_json::from_value(tagged)
}

fn failure(f: String, val: Value) -> Result<Failure, serde_json::Error> {
    #[derive(Default, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct RawFailure {
        code: String,
        message: String,
    }
    let why: RawFailure = if val.is_null() { RawFailure::default() } else { serde_json::from_value(val)? };
    Ok(Failure { f, code: why.code, message: why.message })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Record, String> {
        serde_json::from_str(line).map_err(|e| e.to_string())
    }

    #[test]
    fn lines_are_written_as_they_were_read() {
        for line in [
            r#"{"t_ns":1,"proc":2,"type":"invoke","f":"submit","key":"j","val":{"payload":"p"},"node":3}"#,
            r#"{"t_ns":1,"proc":2,"type":"ok","f":"submit","key":"j","val":{"job":"j"},"node":3,"term":1,"index":7}"#,
            r#"{"t_ns":1,"proc":2,"type":"info","f":"submit","key":"j","val":{"code":"c","message":"m"}}"#,
            r#"{"t_ns":1,"proc":2,"type":"invoke","f":"cancel","key":"j"}"#,
            r#"{"t_ns":1,"proc":2,"type":"note","f":"cluster","val":{"nodes":[1,2,3]}}"#,
        ] {
            assert_eq!(serde_json::to_string(&read(line).unwrap()).unwrap(), line);
        }
    }

    #[test]
    fn unknown_fields_and_variants_are_refused() {
        for (line, why) in [
            (r#"{"t_ns":1,"type":"note","f":"cluster","val":{"nodes":[1]},"nod":3}"#, "unknown field `nod`"),
            (r#"{"t_ns":1,"type":"note","f":"cluster","val":{"nodes":[1],"more":1}}"#, "unknown field `more`"),
            (r#"{"t_ns":1,"type":"note","f":"clustr","val":{"nodes":[1]}}"#, "unknown variant `clustr`"),
            (r#"{"t_ns":1,"type":"invoke","f":"cluster","val":{"nodes":[1]}}"#, "unknown variant `cluster`"),
            (r#"{"t_ns":-1,"type":"invoke","f":"cancel"}"#, "invalid value"),
            (r#"{"t_ns":1,"type":"okay","f":"cancel"}"#, "unknown variant `okay`"),
        ] {
            let error = read(line).unwrap_err();
            assert!(error.contains(why), "{line}: {error}");
        }
    }
}
