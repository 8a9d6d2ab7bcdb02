//! Errors, classified by what the caller should do next.
//!
//! A failed write has either certainly had no effect ([`NotDone`]: retry freely) or has an unknown outcome
//! ([`ProposeError::Unknown`]: retry only with the same id, nonce or fence). If the state refuses a command, that is a
//! reply, not an error. A broken disk or a diverged state is not an error of one request: it stops the process
//! ([`Fatal`]).

use hodei_state::ids::NodeId;

use crate::wal::{OpenError, Quarantine};

/// A proposal failed, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The command was not appended and never will be.
    #[error(transparent)]
    NotDone(#[from] NotDone),
    /// The command may have been appended and may still take effect.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotDone {
    /// The leader has not heard from a majority lately, or this node cannot reach the leader.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    #[error("no quorum: no leader is known")]
    NoLeader,
    /// The command is only valid in one term, and this node no longer leads in that term.
    #[error("this node is no longer the leader of term {term}")]
    LeadershipOver { term: u64 },
    #[error("overloaded: too many commands are waiting")]
    Overloaded,
    /// The command is larger than an entry may be.
    #[error("a command of {bytes} bytes is larger than {limit}")]
    TooLarge {
        /// Encoded size of the command.
        bytes: usize,
        /// [`crate::handle::MAX_COMMAND`].
        limit: usize,
    },
    /// The command needs a higher feature level than the cluster has, so some members might be unable to read it.
    /// `cluster status` names the member that blocks the upgrade.
    #[error(
        "this needs feature level {needed}, and the cluster is at level {level} until its upgrade is finalized \
         (`hodei-node cluster upgrade finalize`)"
    )]
    FeatureLevel {
        /// The feature level that the command requires.
        needed: u32,
        /// The cluster's current feature level.
        level: u32,
    },
    #[error("the node is stopping")]
    Stopped,
}

/// A linearizable read was not possible.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Before the deadline, this node either got no read index or did not apply the log up to that index.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    #[error("the node is stopping")]
    Stopped,
}

/// A change of membership or of leadership did not happen.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// Only the leader can make the change; ask the leader named here.
    #[error("this node does not lead{}", leader.map_or_else(String::new, |id| format!("; node {id} does")))]
    NotLeader {
        /// The leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// Another change is in progress; retry later.
    #[error("a membership change is under way")]
    InProgress,
    /// The change is impossible.
    #[error("{0}")]
    Refused(String),
    /// Leadership changed, but to another node than requested.
    #[error("node {leader} was elected instead, in term {term}")]
    OtherElected {
        /// The node that leads now.
        leader: NodeId,
        /// The term in which it leads.
        term: u64,
    },
    /// No majority is available. Nothing has changed.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// No majority confirmed the change in time; it may still take effect.
    #[error("{0}")]
    Unknown(String),
    #[error("the node is stopping")]
    Stopped,
}

/// The replica did not start. Each error has a code with a page under `docs/errors/`.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A directory or file could not be created or read.
    #[error("HODEI-STORAGE-004: {what}: {source}")]
    Io { what: String, source: std::io::Error },
    /// The write-ahead log cannot be opened. A quarantined replica must neither vote nor serve.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// Snapshot and log together do not suffice to rebuild the state.
    #[error("{STATE_UNREBUILDABLE}: the state cannot be rebuilt from what is on disk: {0}")]
    Unrebuildable(String),
    /// openraft refused to start.
    #[error("{RAFT_REFUSED}: {0}")]
    Raft(String),
}

impl StartError {
    /// Whether this replica has lost votes or entries that it had acknowledged. If so, retrying does not help, nothing
    /// on its disk is worth keeping, and the node can only rejoin as a new member. Data that is unreadable because a
    /// newer version wrote it does not count as lost.
    pub fn is_data_loss(&self) -> bool {
        match self {
            Self::Log(OpenError::Quarantined { reason, .. }) => *reason != Quarantine::Newer,
            Self::Unrebuildable(_) => true,
            Self::Log(OpenError::Io { .. }) | Self::Io { .. } | Self::Raft(_) => false,
        }
    }

    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    /// The error code for operators.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Io { .. } => STORAGE_IO,
            Self::Log(error) => error.code().unwrap_or(STORAGE_IO),
            Self::Unrebuildable(_) => STATE_UNREBUILDABLE,
            Self::Raft(_) => RAFT_REFUSED,
        }
    }
}

/// This replica must stop. The process logs the code and exits with a non-zero status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Fatal {
    /// For example `HODEI-STATE-001`, which has a page under `docs/errors/`.
    pub code: &'static str,
    pub message: String,
}

/// A directory or file could not be created or read.
pub const STORAGE_IO: &str = "HODEI-STORAGE-001";
/// Snapshot and log together do not suffice to rebuild the state.
pub const STATE_UNREBUILDABLE: &str = "HODEI-STATE-002";
/// openraft did not start.
pub const RAFT_REFUSED: &str = "HODEI-RAFT-001";
/// The state differs from what a majority of the members computed at the same index.
pub const STATE_DIVERGED: &str = "HODEI-STATE-001";
/// This binary cannot read a committed command.
pub const STATE_UNREADABLE: &str = "HODEI-STATE-003";
/// openraft stopped because of a storage error or a broken invariant.
pub const RAFT_STOPPED: &str = "HODEI-RAFT-002";
