//! A node's identity: `identity.toml` in its data directory.

use hodei_state::{
    ids::{ClusterId, NodeId, Role, TokenId, UserId},
    level::FIRST_LEVEL,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    #[serde(with = "text")]
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
    /// The number of starts. Of several addresses that a node has advertised, the one with the highest counter wins.
    #[serde(default)]
    pub start_counter: u64,
    /// Whether the node ever had a Raft log. If so, a missing log means data loss, and the node must not start a new
    /// one.
    #[serde(default)]
    pub log_begun: bool,
    /// The feature level that this node advertises. Level 1 is omitted, so that a release which supports only that
    /// level can still read the file. With a higher level, that release rejects the unknown key and does not start.
    #[serde(default = "first_level", skip_serializing_if = "is_first_level")]
    pub level: u32,
    /// Set on the founding node until the cluster's first command is committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founder: Option<Founder>,
}

fn first_level() -> u32 {
    FIRST_LEVEL
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_first_level(level: &u32) -> bool {
    *level == FIRST_LEVEL
}

impl Identity {
    /// Raises the start counter above both its own value and `known`, the counter that the cluster has for this node.
    /// `known` is higher if this file was restored from an older copy. If the node reused a counter, the cluster would
    /// ignore the node's new address.
    pub fn count_start(&mut self, known: u64) {
        self.start_counter = self.start_counter.max(known) + 1;
    }
}

/// What the first command of a cluster needs in addition to the node's own credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Founder {
    /// The first administrator.
    #[serde(with = "text")]
    pub admin: UserId,
    /// SHA-256 of the administrator's public key, in base 32.
    pub admin_key: String,
    /// Tokens that were created before the cluster was founded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<FirstToken>,
}

/// A token that the cluster's first command registers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FirstToken {
    #[serde(with = "text")]
    pub id: TokenId,
    #[serde(with = "text")]
    pub role: Role,
    /// SHA-256 of its secret, in base 32.
    pub secret: String,
    /// How many enrollments the token allows.
    pub uses: u32,
    /// When it expires, in Unix seconds.
    pub expires_at: i64,
}

/// Serializes ids as strings in TOML.
pub mod text {
    use std::{fmt::Display, str::FromStr};

    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub fn serialize<T: Display, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: FromStr<Err: Display>,
        D: Deserializer<'de>,
    {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}
