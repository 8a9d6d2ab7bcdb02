//! Ends the agent of a provisioned worker that the cluster has released. Its provider may be unable to, and the machine is billed
//! as long as the agent runs.
//!
//! An agent of release 0.4.0 knows no such order, but exits when the nodes have refused it for ten seconds.

use hodei_proto::v1::{Drain, Release, node_message::Kind};
use hodei_state::{State, agent, ids::WorkerId};
use tonic::Status;

use super::{Session, SessionEnd};
use crate::error;

/// Whether the worker's agent should exit, and only a refusal makes it.
pub(super) fn must_refuse(state: &State, id: WorkerId) -> bool {
    state.is_dismissed(id) && state.worker(id).is_some_and(|worker| agent::version(&worker.labels) < agent::DISMISSAL)
}

pub(super) fn refusal() -> Status {
    error::failed_precondition("the cluster has released this worker")
}

impl Session {
    /// Tells the agent to exit if its worker is released. A refusal waits until the last logs are here.
    ///
    /// A drained worker only loses its idle warm processes, by a `Release` without an attempt: `Drain` could not be undone.
    pub(super) async fn dismiss(&mut self) -> Result<(), SessionEnd> {
        let id = self.on.worker;
        let is_drained = |state: &State| state.worker(id).is_some_and(|worker| worker.drain.is_some());
        match self.gateway.handle.inspect(|state| (state.is_dismissed(id), must_refuse(state, id), is_drained(state))) {
            (true, false, _) => self.send(Kind::Drain(Drain { exit: true, ..Drain::default() })).await,
            (true, true, _) if self.attempts.is_empty() => Err(SessionEnd::Dismissed),
            (false, _, true) => self.send(Kind::Release(Release::default())).await,
            _ => Ok(()),
        }
    }
}
