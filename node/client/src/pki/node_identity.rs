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
    /// Number of starts. If a node has told several addresses, the one with the highest number counts.
    #[serde(default)]
    pub start_counter: u64,
    /// Whether the node ever had a Raft log. If so, and the log is missing, it was lost; the node must not begin a new
    /// one.
    #[serde(default)]
    pub log_begun: bool,
    /// The feature level that this node tells the others. Level 1 is not written, so that the release of level 1 can
    /// read the file. If a higher level is written, that release refuses the file and does not start.
    #[serde(default = "first_level", skip_serializing_if = "is_first_level")]
    pub level: u32,
    /// On the founder, until the cluster's first command is committed.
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
    /// Counts a start. `known` is the number of starts that the cluster knows of. It is larger than the number in this
    /// file if an older copy of the file was put back. Every start needs a number of its own: if two had the same, the
    /// cluster would keep the older address.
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
    /// Tokens that were made before the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<FirstToken>,
}

/// A token that the cluster has from its beginning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FirstToken {
    #[serde(with = "text")]
    pub id: TokenId,
    #[serde(with = "text")]
    pub role: Role,
    /// SHA-256 of its secret, in base 32.
    pub secret: String,
    /// How many parties it may let in.
    pub uses: u32,
    /// When it expires, in Unix seconds.
    pub expires_at: i64,
}

/// Ids as text in TOML.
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
