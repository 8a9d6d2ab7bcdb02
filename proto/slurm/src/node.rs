//! The table of machines. `sinfo`, `scontrol show node` and `scontrol show partition` are its views.

use crate::hostlist;

/// The label of a worker or a pool that names its partition.
pub const PARTITION_LABEL: &str = "partition";
/// The partition of jobs that do not name one. Such jobs run on any node, so it contains all nodes.
pub const DEFAULT_PARTITION: &str = "default";

/// The state of a node. The variants are in the order in which `sinfo` lists them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeState {
    Down,
    Draining,
    Drained,
    Mixed,
    Allocated,
    #[default]
    Idle,
}

impl NodeState {
    /// The short and the long name in `sinfo`, and the name in `scontrol`.
    pub(crate) fn names(self) -> [&'static str; 3] {
        match self {
            Self::Down => ["down*", "down*", "DOWN+NOT_RESPONDING"],
            Self::Draining => ["drng", "draining", "MIXED+DRAIN"],
            Self::Drained => ["drain", "drained", "IDLE+DRAIN"],
            Self::Mixed => ["mix", "mixed", "MIXED"],
            Self::Allocated => ["alloc", "allocated", "ALLOCATED"],
            Self::Idle => ["idle", "idle", "IDLE"],
        }
    }

    pub(crate) fn takes_jobs(self) -> bool {
        self >= Self::Mixed
    }
}

/// A node's total amount of a resource, and the part that is allocated to jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    pub total: u64,
    pub allocated: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    pub address: String,
    /// The node's partition in addition to the default one. Empty: none.
    pub partition: String,
    pub state: NodeState,
    /// Why the node accepts no jobs.
    pub reason: String,
    pub architecture: String,
    pub cpus: Amount,
    pub memory_mb: Amount,
    pub gpus: Amount,
    pub storage_mb: u64,
}

impl Node {
    pub(crate) fn is_in(&self, partition: &str) -> bool {
        partition == DEFAULT_PARTITION || partition == self.partition
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The default partition comes first. A partition may have no nodes, if a pool creates them on demand.
    pub partitions: Vec<String>,
    pub nodes: Vec<Node>,
}

impl Cluster {
    /// Builds the table from nodes, their partitions, and `extra_partitions`, which may have no nodes.
    pub fn new(mut nodes: Vec<Node>, extra_partitions: Vec<String>) -> Self {
        nodes.sort_by_cached_key(|node| hostlist::sort_key(&node.name));
        let mut partitions: Vec<_> = nodes.iter().map(|node| node.partition.clone()).chain(extra_partitions).collect();
        partitions.retain(|name| !name.is_empty() && name != DEFAULT_PARTITION);
        partitions.sort();
        partitions.dedup();
        partitions.insert(0, DEFAULT_PARTITION.to_owned());
        Self { partitions, nodes }
    }
}

/// Formats a number of GPUs as a generic resource: `gpu:2`.
pub(crate) fn gres(gpus: u64) -> String {
    if gpus == 0 { "(null)".to_owned() } else { format!("gpu:{gpus}") }
}

/// Two idle nodes, a busy one with GPUs, a lost one, and a partition without nodes.
#[cfg(test)]
pub(crate) fn example() -> Cluster {
    let node = |name: &str, state, total, allocated| Node {
        name: name.to_owned(),
        state,
        cpus: Amount { total, allocated },
        memory_mb: Amount { total: 4_096, allocated: 0 },
        ..Node::default()
    };
    let gpus = Amount { total: 2, allocated: 1 };
    let nodes = vec![
        node("n10", NodeState::Idle, 8, 0),
        node("n9", NodeState::Idle, 4, 0),
        Node { partition: "gpu".to_owned(), gpus, ..node("g1", NodeState::Mixed, 8, 2) },
        Node { reason: "Not responding".to_owned(), ..node("n1", NodeState::Down, 4, 0) },
    ];
    Cluster::new(nodes, vec!["cloud".to_owned()])
}
