//! Values of a job file that are written as on the command line, such as `A=1`, `label.zone=a` or `1,75`.

use std::{borrow::Cow, collections::BTreeMap, fmt, str::FromStr};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{
    Deserialize, Deserializer,
    de::{
        self, Error as _,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};
use serde_json::Value;

use super::{Array, Duration, Ids, Instant, Secret, Size, Texts, scalar, unique, units};

/// The values of a flag that may be repeated: one string, or a list of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Repeated<T>(pub Vec<T>);

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for Repeated<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let parse = |text: &String| {
            text.parse::<T>().map_err(|problem| D::Error::custom(format!("invalid value {text:?}, {problem}")))
        };
        scalar::texts(deserializer)?.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }
}

impl<T> JsonSchema for Repeated<T> {
    fn schema_name() -> Cow<'static, str> {
        "Strings".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        Texts::json_schema(generator)
    }
}

/// Parses `NAME` or `NAME=VARIABLE`. The names are validated with the rest of the job.
impl FromStr for Secret {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, !> {
        Ok(match text.split_once('=') {
            Some((name, env)) => Self { name: name.to_owned(), env: Some(env.to_owned()) },
            None => Self { name: text.to_owned(), env: None },
        })
    }
}

/// Variables or labels: a map, or one or more strings `KEY=VALUE`, of which the last one for a key wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pairs {
    pub map: BTreeMap<String, String>,
    pub are_strings: bool,
}

impl<'de> Deserialize<'de> for Pairs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PairsVisitor)
    }
}

impl JsonSchema for Pairs {
    fn schema_name() -> Cow<'static, str> {
        "Pairs".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let map = generator.subschema_for::<BTreeMap<String, String>>();
        let pair = json_schema!({ "type": "string", "pattern": "^[^=]+=" });
        json_schema!({ "anyOf": [map, { "type": "array", "items": pair }, pair] })
    }
}

struct PairsVisitor;

impl PairsVisitor {
    fn split<E: de::Error>(texts: &[String]) -> Result<Pairs, E> {
        let mut map = BTreeMap::new();
        for text in texts {
            let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
            let (key, value) = pair.ok_or_else(|| E::invalid_value(de::Unexpected::Str(text), &"KEY=VALUE"))?;
            map.insert(key.to_owned(), value.to_owned());
        }
        Ok(Pairs { map, are_strings: true })
    }
}

impl<'de> de::Visitor<'de> for PairsVisitor {
    type Value = Pairs;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map, or a list of KEY=VALUE")
    }

    fn visit_map<A: de::MapAccess<'de>>(self, access: A) -> Result<Pairs, A::Error> {
        Ok(Pairs { map: unique::map(MapAccessDeserializer::new(access))?, are_strings: false })
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Pairs, E> {
        Self::split(&[text.to_owned()])
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, access: A) -> Result<Pairs, A::Error> {
        Self::split(&Vec::<String>::deserialize(SeqAccessDeserializer::new(access))?)
    }
}

/// A size such as `2GiB`. A bare number is rejected, because the key's name does not say its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SizeWithUnit(pub Size);

impl<'de> Deserialize<'de> for SizeWithUnit {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        let mb = units::size_mb(value.as_str().unwrap_or_default()).map_err(D::Error::custom)?;
        Ok(Self(Size(mb)))
    }
}

impl JsonSchema for SizeWithUnit {
    fn schema_name() -> Cow<'static, str> {
        "SizeWithUnit".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "description": "A size such as 512M or 2GiB",
            "pattern": r"^\d+(B|[KkMmGgTt]|[KMGT]iB?|[KkMGT]B)$",
        })
    }
}

/// Exit codes: a number, a string such as `1,75`, or a list of those.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ExitCodes(pub Vec<i32>);

impl<'de> Deserialize<'de> for ExitCodes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let invalid = || D::Error::custom("expected exit codes from 1 to 255, such as [75, 100] or \"75,100\"");
        let items = match Value::deserialize(deserializer)? {
            Value::Array(items) => items,
            item => vec![item],
        };

        let mut codes = Vec::new();
        for item in items {
            if let Value::String(text) = &item {
                for code in text.split(',') {
                    codes.push(code.trim().parse().map_err(|_| invalid())?);
                }
            } else {
                codes.push(scalar::integer(item).map_err(|_| invalid())?);
            }
        }
        Ok(Self(codes))
    }
}

impl JsonSchema for ExitCodes {
    fn schema_name() -> Cow<'static, str> {
        "ExitCodes".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let codes = json_schema!({ "type": ["integer", "string"], "pattern": r"^\s*\d+\s*(,\s*\d+\s*)*$" });
        json_schema!({ "anyOf": [{ "type": "array", "items": codes }, codes] })
    }
}

/// The value of `start_at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, JsonSchema)]
#[schemars(untagged, inline)]
pub(super) enum Start {
    At(Instant),
    After(Duration),
}

impl<'de> Deserialize<'de> for Start {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        if let Some(delay) = value.as_str().and_then(|text| units::duration_ms(text).ok()) {
            return Ok(Self::After(Duration(delay)));
        }
        Instant::deserialize(value).map(Self::At).map_err(D::Error::custom)
    }
}

/// The value of `array`. A bare number is rejected, because it could be a task's number or a count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Tasks {
    Table(Array),
    Ids(Ids),
}

impl<'de> Deserialize<'de> for Tasks {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TasksVisitor)
    }
}

impl JsonSchema for Tasks {
    fn schema_name() -> Cow<'static, str> {
        "Tasks".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let table = generator.subschema_for::<Array>();
        let mut ids = Ids::json_schema(generator);
        ids.insert("type".into(), "string".into());
        ids.remove("minimum");
        json_schema!({ "anyOf": [table, ids] })
    }
}

struct TasksVisitor;

impl<'de> de::Visitor<'de> for TasksVisitor {
    type Value = Tasks;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table with count, ids or entries, or ranges such as \"1-100\"")
    }

    fn visit_map<A: de::MapAccess<'de>>(self, access: A) -> Result<Tasks, A::Error> {
        Array::deserialize(MapAccessDeserializer::new(access)).map(Tasks::Table)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Tasks, E> {
        text.parse().map(Tasks::Ids).map_err(E::custom)
    }
}
