//! The key `notify` of job files and pipeline files.

use std::{borrow::Cow, fmt};

use hodei_state::notification::NotifyOn;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, de};

/// Written as `always`, `failure`, `true` for `always`, or `false` for no notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notify(pub Option<NotifyOn>);

impl<'de> Deserialize<'de> for Notify {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NotifyVisitor)
    }
}

struct NotifyVisitor;

impl de::Visitor<'_> for NotifyVisitor {
    type Value = Notify;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("always, failure, true or false")
    }

    fn visit_bool<E: de::Error>(self, is_wanted: bool) -> Result<Notify, E> {
        Ok(Notify(is_wanted.then_some(NotifyOn::Always)))
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<Notify, E> {
        // A reference to a boolean parameter expands to a string.
        if let Ok(is_wanted) = name.parse() {
            return self.visit_bool(is_wanted);
        }
        match NotifyOn::from_name(name) {
            Some(on) => Ok(Notify(Some(on))),
            None => Err(E::invalid_value(de::Unexpected::Str(name), &self)),
        }
    }
}

impl JsonSchema for Notify {
    fn schema_name() -> Cow<'static, str> {
        "Notify".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "oneOf": [{ "type": "boolean" }, { "type": "string", "enum": ["always", "failure"] }] })
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::notification::NOTIFICATIONS_LEVEL;

    use crate::jobfile::parse;

    #[test]
    fn notify_is_a_boolean_or_a_name() {
        for (text, expected) in [
            ("notify = true", "always"),
            ("notify = false", ""),
            ("notify: failure", "failure"),
            ("notify: true", "always"),
        ] {
            let file = parse(text).unwrap();
            assert_eq!(file.feature_level(), NOTIFICATIONS_LEVEL, "{text}");
            assert_eq!(file.into_spec().notify, expected, "{text}");
        }

        let error = parse("notify = 'ana@example.org'").unwrap_err().to_string();
        assert!(error.starts_with("notify: ") && error.contains("always, failure, true or false"), "{error}");
    }
}
