//! The larger commands about workers and what they report.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::format::more::More;
use crate::model::{
    ids::{AttemptRef, NodeId, SessionId, WorkerId},
    job::{LogEnd, Reason},
    registry::{AgentInfo, SessionRef},
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSession {
    /// The worker, which must be the caller, and its new session.
    pub on: SessionRef,
    /// The session before this one, if the agent remembers it.
    pub previous: Option<SessionId>,
    /// What the worker offers, and facts about its machine.
    pub info: AgentInfo,
    /// Attempts of older sessions that this session takes over.
    pub adopted: Vec<AttemptRef>,
    /// Attempts of older sessions that have no process: this session has killed all and checked that none is left, or
    /// they never had one.
    pub dead: Vec<AttemptRef>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainWorker {
    pub worker: WorkerId,
    /// Made by the requester. The same nonce again changes nothing.
    pub nonce: u128,
    /// Attempts that still run this long after the command's stamp are taken back. `None`: they may run to their end.
    pub deadline_ms: Option<u64>,
    /// Take back all live attempts at once.
    pub requeue: bool,
    /// The session that is ending, if the worker's own agent asks for the drain; otherwise `None`.
    pub session: Option<SessionId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFinished {
    pub attempt: AttemptRef,
    /// The session that reports it.
    pub by: SessionRef,
    /// How the attempt ended.
    pub reason: Reason,
    /// The figures that the attempt's complete log must match.
    pub log: LogEnd,
    /// Where the attempt's log is, unless an earlier command said so.
    pub part: Option<PlacePart>,
    /// What the job wrote.
    pub values: BTreeMap<String, String>,
    pub more: More<Self>,
}

/// Where a part of an attempt's log is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacePart {
    /// The node that holds it.
    pub holder: NodeId,
    /// Sequence of the first log entry in this part.
    pub first_sequence: u64,
}
