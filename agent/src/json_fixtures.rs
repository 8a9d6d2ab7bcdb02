//! Assertions for the tests that pin the agent's JSON formats.
//!
//! After an upgrade, the agent reads the files of the previous release and talks to its watchdogs. So the serialized
//! names of fields and variants must not change.

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

/// Asserts that `json`, parsed as a `T`, is serialized unchanged.
#[track_caller]
pub fn assert_round_trip<T: Serialize + DeserializeOwned>(json: &str) {
    assert_rewritten::<T>(json, json);
}

/// Asserts that `json`, parsed as a `T`, is serialized as `expected`.
#[track_caller]
pub fn assert_rewritten<T: Serialize + DeserializeOwned>(json: &str, expected: &str) {
    let parsed: T = serde_json::from_str(json).unwrap();
    let expected: Value = serde_json::from_str(expected).unwrap();
    assert_eq!(serde_json::to_value(parsed).unwrap(), expected);
}
