//! API errors, and the conversion of Raft's errors to them.

pub use hodei_api_types::error::*;
use hodei_raft::{ClusterFull, NotDone, ProposeError, ReadError};
use tonic::{Code, Status};

/// The error for a proposal that failed or whose outcome is unknown.
#[must_use]
pub fn propose(error: ProposeError) -> Status {
    match error {
        ProposeError::Unknown(why) => outcome_unknown(why),
        ProposeError::NotDone(why) => match why {
            NotDone::NoQuorum(_) | NotDone::NoLeader => refused(Code::Unavailable, code::NO_QUORUM, why.to_string()),
            NotDone::TooLarge { limit, .. } => invalid("request", format!("at most {limit} bytes")),
            NotDone::FeatureLevel { .. } => failed_precondition(why.to_string()),
            NotDone::LeadershipOver { .. } | NotDone::Overloaded | NotDone::Stopped => unavailable(why.to_string()),
        },
    }
}

/// The error with which a full cluster rejects new work.
#[must_use]
pub fn full(ClusterFull { reason: why, is_memory_short: of_memory, .. }: &ClusterFull) -> Status {
    let resource = if *of_memory { "memory" } else { "disk space" };
    let message =
        format!("the cluster is full: {why}. Submit again when jobs have ended, or give the nodes more {resource}");
    refused(Code::ResourceExhausted, code::CLUSTER_FULL, message)
}

/// The error for a linearizable read that failed.
#[must_use]
pub fn read(error: ReadError) -> Status {
    match error {
        ReadError::NoQuorum(why) => no_quorum(why),
        ReadError::Stopped => unavailable("the node is stopping"),
    }
}
