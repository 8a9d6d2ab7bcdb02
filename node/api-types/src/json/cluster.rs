//! The cluster's status: its nodes, leader and upgrades.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use super::Finding;

view! {
    /// The cluster as one node sees it.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Cluster from status: &v1::StatusResponse {
        /// The cluster's id, a UUID.
        pub cluster_id: String,
        /// The leader's id; null if no leader is known, in which case the cluster accepts no writes.
        pub leader: Option<u64>,
        /// The Raft term, which increases with each election.
        pub term: u64,
        /// The newest log entry that the answering node has applied.
        pub applied_index: u64,
        /// The nodes.
        pub nodes: Vec<Node> = status.nodes.iter().map(Node::from).collect(),
        /// Who may read a user's work: its team (`private`) or every user (`owners`). Below feature level 9, it may be
        /// `shared`, and every user may also change it.
        pub rights: String = super::text(&status.rights).unwrap_or_else(|| "shared".to_owned()),
        /// How long ended jobs are kept; null from a node before 0.5.0.
        pub retention: Option<Retention> = status.retention.as_ref().map(Retention::from),
        /// Whether jobs and pipelines may ask for notifications.
        pub can_notify: bool,
        /// Which features the cluster uses. It is raised when an upgrade is finalized.
        pub feature_level: u32,
        /// The upgrade that is not finalized yet; null if there is none.
        pub upgrade: Option<Upgrade> = status.upgrade.as_ref().map(Upgrade::from),
        /// The findings of `doctor`, the most important first.
        pub findings: Vec<Finding> = status.findings.iter().map(Finding::from).collect(),
        /// The 20 newest elections that the answering node has seen since its start, newest first.
        pub elections: Vec<Election> = status.elections.iter().map(Election::from).collect(),
    }
}

view! {
    /// The leader of a term.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Election from election: &v1::Election {
        /// The Raft term.
        pub term: u64,
        /// The leader's id.
        pub leader: u64,
        /// When the answering node first saw this leader.
        pub at: Option<String> = super::time(election.at_ms),
    }
}

view! {
    /// How long ended jobs are kept, with their output and files.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Retention from retention: &v1::Retention {
        /// The maximum time since a job's end, in milliseconds.
        pub age_ms: u64,
        /// The maximum number of ended jobs. Each task counts as one.
        pub count: u64,
        /// If results fill the disks: `refuse` the files of the users who hold most, or `remove` their oldest results.
        pub when_full: String,
    }
}

view! {
    /// A node.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Node from node: &v1::NodeStatus {
        /// The node's id, from 1.
        pub id: u64,
        /// Its address, `HOST:PORT`.
        pub address: String,
        /// `voter` or `learner`.
        pub role: String,
        /// Whether it answers, reaches the leader and makes writes durable, and its disk is not full.
        pub healthy: bool,
        /// Milliseconds since the answering node last heard from it; null: never.
        pub heard_ms_ago: Option<u64>,
        /// The newest log entry that it is known to have applied.
        pub applied_index: u64,
        /// The release that it runs.
        pub version: String,
        /// How many agents are connected to it.
        pub agents: u32,
    }
}

/// An upgrade that is not finalized: nodes can return to the previous release.
#[derive(Debug, Serialize, ToSchema)]
pub struct Upgrade {
    /// The cluster's feature level after finalization.
    pub feature_level: u32,
    /// Whether finalization has begun. Nodes can then no longer return to the previous release.
    pub begun: bool,
    /// Nodes that finalization waits for because they are offline.
    pub off: Vec<u64>,
    /// Nodes that finalization waits for because they run an older release.
    pub old: Vec<u64>,
    /// Nodes on which `finalize_after` is `never`. If there are any, an administrator must finalize the upgrade.
    pub never: Vec<u64>,
    /// What finalization would take from users, with the remedies. If there is anything, an administrator must finalize.
    pub losses: Vec<String>,
    /// Milliseconds until finalization begins automatically; null: an entry of `off`, `old`, `never` or `losses` prevents that.
    pub due_in_ms: Option<u64>,
}

view! {
    /// The result of a leadership transfer.
    #[derive(Debug, Serialize)]
    pub struct Leadership from response: &v1::TransferLeaderResponse {
        /// The node that leads.
        pub leader: u64,
        /// The term in which it leads.
        pub term: u64,
    }
}

view! {
    /// The cluster's feature level after finalization.
    #[derive(Debug, Serialize)]
    pub struct FeatureLevel from response: &v1::FinalizeUpgradeResponse {
        /// The level.
        pub feature_level: u32,
    }
}

view! {
    /// The result of a test alert.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct TestAlert from response: &v1::TestAlertsResponse {
        /// Whether every node has delivered it.
        pub delivered: bool = response.nodes.iter().all(|node| node.delivered),
        /// The result on each node.
        pub nodes: Vec<AlertDelivery> = response.nodes.iter().map(AlertDelivery::from).collect(),
    }
}

view! {
    /// The result of a node's alert command.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct AlertDelivery from delivery: &v1::AlertDelivery {
        /// The node's id.
        pub node: u64 = delivery.node_id,
        /// Whether the command has exited with 0.
        pub delivered: bool,
        /// Why the alert was not delivered; null if it was.
        pub error: Option<String> = super::text(&delivery.error),
    }
}

impl From<&v1::PendingUpgrade> for Upgrade {
    fn from(upgrade: &v1::PendingUpgrade) -> Self {
        let v1::PendingUpgrade { feature_level, begun, off, old, never, losses, due_in_ms } = upgrade.clone();
        Self { feature_level, begun, off, old, never, losses, due_in_ms }
    }
}
