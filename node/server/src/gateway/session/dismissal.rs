//! Tells the agent of a provisioned worker to exit once the cluster has released the worker. The provider may be unable
//! to stop the machine, which is billed as long as the agent runs. The order is sent only after the agent has uploaded
//! its last logs ([`uploads`]).
//!
//! An agent of release 0.4.0 knows no such order, but exits when the nodes have refused it for ten seconds.

use hodei_proto::v1::{Drain, Release, node_message::Kind};
use hodei_state::{State, agent, ids::WorkerId};
use tokio::time::Instant;
use tonic::Status;

use super::{Session, SessionEnd};
use crate::{
    error,
    provisioning::uploads::{self, UploadWatch},
};

/// Whether the worker's agent should exit, but is too old to understand the order and has to be refused instead.
pub(super) fn must_refuse(state: &State, id: WorkerId) -> bool {
    state.is_dismissed(id) && state.worker(id).is_some_and(|worker| agent::version(&worker.labels) < agent::DISMISSAL)
}

pub(super) fn refusal() -> Status {
    error::failed_precondition("the cluster has released this worker")
}

impl Session {
    /// Tells the agent to exit if its worker is released. `has_attempts` includes ended attempts whose logs are not
    /// safe on the nodes yet.
    pub(super) async fn dismiss(&mut self, has_attempts: bool) -> Result<(), SessionEnd> {
        let id = self.on.worker;
        let (is_dismissed, needs_refusal, is_drained) = self.gateway.handle.inspect(|state| {
            let is_drained = state.worker(id).is_some_and(|worker| worker.drain.is_some());
            (state.is_dismissed(id), must_refuse(state, id), is_drained)
        });

        if needs_refusal {
            return if self.attempts.is_empty() { Err(SessionEnd::Dismissed) } else { Ok(()) };
        }

        if is_dismissed {
            if has_attempts && self.is_uploading() {
                return Ok(());
            }
            return self.send(Kind::Drain(Drain { exit: true, ..Drain::default() })).await;
        }

        if is_drained {
            // A `Release` without an attempt tells the agent to stop its idle warm processes. It is sent instead of
            // `Drain`, so that a user can still cancel the drain.
            self.send(Kind::Release(Release::default())).await?;
        }
        Ok(())
    }

    fn is_uploading(&mut self) -> bool {
        let now = Instant::now();
        let logs = self.attempts.values().filter_map(|attempt| attempt.file.as_ref()).map(|file| file.progress());
        let progress = logs.map(|log| log.len + log.durable_len + log.copied_bytes).sum();
        let time_left = || self.gateway.handle.inspect(|state| uploads::time_left(state, self.on.worker));
        self.uploads.get_or_insert_with(|| UploadWatch::new(time_left(), now)).continues(progress, now)
    }
}
