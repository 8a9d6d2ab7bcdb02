//! Formatting helpers for JSON objects and tables.

use hodei_proto::v1::{Identity, Role};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Formats Unix milliseconds, or returns `None` for 0. JSON uses [`time()`], and a terminal the local time.
pub type FormatTime = fn(i64) -> Option<String>;

/// Formats Unix milliseconds as RFC 3339 in UTC; `None` for 0.
pub fn time(ms: i64) -> Option<String> {
    if ms == 0 {
        return None;
    }
    let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000).ok()?;
    at.format(&Rfc3339).ok()
}

/// The name of a role in the API.
pub fn role(role: Role) -> &'static str {
    match role {
        Role::Node => "node",
        Role::Agent => "agent",
        Role::User => "user",
        Role::Admin => "admin",
        Role::Unspecified => "unknown",
    }
}

/// Formats an identity as `role/id`.
pub fn role_and_id(identity: &Identity) -> String {
    format!("{}/{}", role(identity.role()), identity.id)
}

/// The name of a user or an administrator, if the identity has one.
pub fn name(identity: Option<&Identity>) -> Option<String> {
    text(&identity?.name)
}

/// Formats an identity for tables: its name if it has one, and otherwise `role/id`.
pub fn display_name(identity: &Identity) -> String {
    text(&identity.name).unwrap_or_else(|| role_and_id(identity))
}

/// The last eight digits of an id, as tables show it.
pub fn short_id(id: &str) -> String {
    let from = id.len().saturating_sub(8);
    id.get(from..).unwrap_or(id).to_owned()
}

/// How text for people refers to a job, a pipeline or a worker, such as `train (5399412b)`. The id stays, because names
/// need not be unique.
pub fn label(name: &str, id: &str) -> String {
    if name.is_empty() { short_id(id) } else { format!("{name} ({})", short_id(id)) }
}

/// Converts a protobuf string to an `Option`: empty means unset.
pub fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// Converts a protobuf number to an `Option`: 0 means unset.
pub fn number(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_are_rfc_3339() {
        assert_eq!(super::time(0), None);
        assert_eq!(super::time(1_700_000_000_123).as_deref(), Some("2023-11-14T22:13:20.123Z"));
    }
}
