//! The message about limits.

use hodei_proto::v1::Limit;

pub fn limit() -> Limit {
    Limit { name: "queue:ci".into(), running: Some(20), weight: Some(3), now: 17, user_name: String::new() }
}
