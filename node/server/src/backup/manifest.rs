//! A backup's manifest, and the heartbeat that a running cluster writes beside its backups.

use hodei_state::{
    State,
    ids::{Millis, NodeId},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The backup format that this release writes, and the highest that it reads.
pub const FORMAT: u32 = 1;

/// `backup.toml` in a backup. Later releases may add fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub format: u32,
    pub cluster: String,
    /// When the backup was taken, in Unix milliseconds.
    pub taken_at_ms: u64,
    /// When the cluster was last recovered or restored; 0 if never.
    pub recovered_at_ms: u64,
    pub feature_level: u32,
    /// The release that created the backup.
    pub version: String,
    #[serde(default)]
    pub members: Vec<Member>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: NodeId,
    pub address: String,
}

impl Manifest {
    /// Describes a state. `None`: the cluster is not founded yet.
    pub fn of(state: &State, taken_at: Millis) -> Option<Self> {
        let cluster = state.cluster()?;
        let members = state.members().filter(|member| member.removed_at.is_none());
        Some(Self {
            format: FORMAT,
            cluster: cluster.id.to_string(),
            taken_at_ms: taken_at.0,
            recovered_at_ms: cluster.recovered_at.unwrap_or_default().0,
            feature_level: cluster.feature_level,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            members: members.map(|member| Member { id: member.id, address: member.address.clone() }).collect(),
        })
    }

    pub fn text(&self) -> String {
        text(self)
    }

    pub fn read(content: &[u8]) -> Option<Self> {
        read(content)
    }
}

/// The content of the object `alive`, by which a leader shows that its cluster is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreHeartbeat {
    /// When the cluster that wrote this was recovered or restored; 0: never.
    pub recovered_at_ms: u64,
    /// When the heartbeat was written.
    pub at_ms: u64,
}

impl StoreHeartbeat {
    pub fn text(&self) -> String {
        text(self)
    }

    pub fn read(content: &[u8]) -> Option<Self> {
        read(content)
    }
}

fn text(value: &impl Serialize) -> String {
    toml::to_string(value).expect("numbers and texts are TOML")
}

fn read<T: DeserializeOwned>(content: &[u8]) -> Option<T> {
    toml::from_str(std::str::from_utf8(content).ok()?).ok()
}
