//! The types that openraft is instantiated with.

use bytes::Bytes;
use hodei_state::{ids::Millis, outcome::Outcome};

/// The data of one log entry: many commands with one timestamp from the leader.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Batch {
    /// Timestamp from the leader.
    pub at: Millis,
    /// Encoded `Vec<Envelope>` (see [`crate::codec`]). The leader encodes it once; each `apply` decodes it once.
    pub commands: Bytes,
}

impl std::fmt::Display for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "batch at {} of {} bytes", self.at.0, self.commands.len())
    }
}

openraft::declare_raft_types!(
    /// Hodei's instance of openraft. Each term has one leader. The membership holds node ids only, no addresses.
    pub TypeConfig:
        D = Batch,
        R = Vec<Outcome>,
        NodeId = u64,
        Node = (),
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

/// A log id: term and index.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;

/// The position of an entry in the log, or the last entry that a view contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

impl From<LogId> for Position {
    fn from(id: LogId) -> Self {
        Self { term: **id.committed_leader_id(), index: id.index() }
    }
}
