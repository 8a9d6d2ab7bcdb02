//! The nodes of the cluster, and who leads them.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use super::Finding;

/// The cluster as one node sees it.
#[derive(Debug, Serialize, ToSchema)]
pub struct Cluster {
    /// The cluster's id, a UUID.
    pub cluster_id: String,
    /// The node that leads; null if none is known, and then nothing can be changed.
    pub leader: Option<u64>,
    /// Grows with each election of a leader.
    pub term: u64,
    /// The newest log entry that the answering node has applied.
    pub applied_index: u64,
    /// The nodes.
    pub nodes: Vec<Node>,
    /// Who may change jobs, pipelines, schedules and templates: `shared` (every user) or `owners`.
    pub rights: String,
    /// Which features the cluster uses. It is raised when an upgrade is finalized.
    pub feature_level: u32,
    /// The upgrade that is not finalized yet; null if there is none.
    pub upgrade: Option<Upgrade>,
    /// What somebody should do, the most important first.
    pub findings: Vec<Finding>,
}

/// A node.
#[derive(Debug, Serialize, ToSchema)]
pub struct Node {
    /// The node's id, from 1.
    pub id: u64,
    /// Its address, `HOST:PORT`.
    pub address: String,
    /// `voter` or `learner`.
    pub role: String,
    /// Whether it has answered just now or was heard from lately.
    pub healthy: bool,
    /// Milliseconds since the answering node last heard from it; null: never.
    pub heard_ms_ago: Option<u64>,
    /// The newest log entry that it is known to have applied.
    pub applied_index: u64,
    /// The release that it runs.
    pub version: String,
}

/// An upgrade that is not finalized: nodes can return to the previous release.
#[derive(Debug, Serialize, ToSchema)]
pub struct Upgrade {
    /// The cluster's feature level after finalization.
    pub feature_level: u32,
    /// Whether finalization has begun. Nodes can then no longer return to the previous release.
    pub begun: bool,
    /// Nodes that finalization waits for because they are off.
    pub off: Vec<u64>,
    /// Nodes that finalization waits for because they run an older release.
    pub old: Vec<u64>,
    /// Nodes on which `finalize_after` is `never`: only an administrator finalizes.
    pub never: Vec<u64>,
    /// Milliseconds until finalization begins by itself; null: one of the nodes above prevents that.
    pub due_in_ms: Option<u64>,
}

/// Who leads after a transfer.
#[derive(Debug, Serialize)]
pub struct Leadership {
    /// The node that leads.
    pub leader: u64,
    /// The term in which it leads.
    pub term: u64,
}

/// The cluster's feature level after finalization.
#[derive(Debug, Serialize)]
pub struct FeatureLevel {
    /// The level.
    pub feature_level: u32,
}

impl From<&v1::StatusResponse> for Cluster {
    fn from(status: &v1::StatusResponse) -> Self {
        Self {
            cluster_id: status.cluster_id.clone(),
            rights: super::text(&status.rights).unwrap_or_else(|| "shared".to_owned()),
            leader: status.leader,
            term: status.term,
            applied_index: status.applied_index,
            nodes: status.nodes.iter().map(Node::from).collect(),
            feature_level: status.feature_level,
            upgrade: status.upgrade.as_ref().map(Upgrade::from),
            findings: status.findings.iter().map(Finding::from).collect(),
        }
    }
}

impl From<&v1::NodeStatus> for Node {
    fn from(node: &v1::NodeStatus) -> Self {
        Self {
            id: node.id,
            address: node.address.clone(),
            role: node.role.clone(),
            healthy: node.healthy,
            heard_ms_ago: node.heard_ms_ago,
            applied_index: node.applied_index,
            version: node.version.clone(),
        }
    }
}

impl From<&v1::PendingUpgrade> for Upgrade {
    fn from(upgrade: &v1::PendingUpgrade) -> Self {
        let v1::PendingUpgrade { feature_level, begun, off, old, never, due_in_ms } = upgrade.clone();
        Self { feature_level, begun, off, old, never, due_in_ms }
    }
}

impl From<&v1::TransferLeaderResponse> for Leadership {
    fn from(answer: &v1::TransferLeaderResponse) -> Self {
        Self { leader: answer.leader, term: answer.term }
    }
}

impl From<&v1::FinalizeUpgradeResponse> for FeatureLevel {
    fn from(answer: &v1::FinalizeUpgradeResponse) -> Self {
        Self { feature_level: answer.feature_level }
    }
}
