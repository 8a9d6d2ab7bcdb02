//! API errors, and the conversion of Raft's errors to them.

pub use hodei_api_types::error::*;
use hodei_raft::{ClusterFull, NotDone, ProposeError, ReadError};
use tonic::{Code, Status};

/// The error for a proposal that failed or whose outcome is unknown.
#[must_use]
pub fn propose(error: ProposeError) -> Status {
    match error {
        ProposeError::Unknown(reason) => outcome_unknown(reason),
        ProposeError::NotDone(reason) => match reason {
            NotDone::NoQuorum(_) | NotDone::NoLeader => refused(Code::Unavailable, code::NO_QUORUM, reason.to_string()),
            NotDone::TooLarge { limit, .. } => invalid("request", format!("at most {limit} bytes")),
            NotDone::FeatureLevel { .. } => failed_precondition(reason.to_string()),
            NotDone::LeadershipOver { .. } | NotDone::Overloaded | NotDone::Stopped => unavailable(reason.to_string()),
        },
    }
}

/// The error with which a full cluster rejects new work.
pub fn full(ClusterFull { reason, is_memory_short, .. }: &ClusterFull) -> Status {
    let resource = if *is_memory_short { "memory" } else { "disk space" };
    let message =
        format!("the cluster is full: {reason}. Submit again when jobs have ended, or give the nodes more {resource}");
    refused(Code::ResourceExhausted, code::CLUSTER_FULL, message)
}

/// The error for a linearizable read that failed.
#[must_use]
pub fn read(error: ReadError) -> Status {
    match error {
        ReadError::NoQuorum(reason) => no_quorum(reason),
        ReadError::Stopped => unavailable("the node is stopping"),
    }
}
