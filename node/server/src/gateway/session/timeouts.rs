//! Tells the agent the timeouts that are not in a job's submitted spec: defaults of limits, and updates.

use hodei_api_types::convert::to_proto;
use hodei_proto::v1::{SetTimeout, node_message::Kind};
use hodei_state::{State, ids::AttemptRef, job::Attempt, pipeline::JobOptions, registry::Worker};

use super::{ReportedPhase, Session, SessionEnd};

/// How long an order to run may take to reach the agent.
const DELIVERY_MARGIN_MS: u64 = 10_000;

impl Session {
    /// Sends the timeout of an updated job that runs, unless this stream has already carried it. The order needs no
    /// acknowledgement: it is lost only with its stream, and the next stream sends it again.
    pub(super) async fn reconcile_timeout(&mut self, state: &State, id: AttemptRef) -> Result<(), SessionEnd> {
        let Some(attempt) = self.attempts.get_mut(&id) else { return Ok(()) };
        if attempt.reported_phase != ReportedPhase::Running {
            return Ok(());
        }
        let Some(timeout_ms) = updated_timeout_ms(state, id) else { return Ok(()) };
        if attempt.sent_orders.timeout_ms == Some(timeout_ms) {
            return Ok(());
        }

        attempt.sent_orders.timeout_ms = Some(timeout_ms);
        self.send(Kind::SetTimeout(SetTimeout { attempt: Some(to_proto::attempt_ref(&id)), timeout_ms })).await
    }
}

/// The timeout of a live attempt whose job was updated. 0 means no timeout.
fn updated_timeout_ms(state: &State, id: AttemptRef) -> Option<u64> {
    state.job_options(id.job).filter(|options| options.extensions.has(JobOptions::UPDATED))?;
    let attempt = state.attempt(id.job, id.attempt).filter(|attempt| attempt.id == id && attempt.is_live())?;
    state.accepts_new_timeout(attempt).then(|| state.timeout_ms(id.job).unwrap_or(0))
}

/// The default timeout with which an attempt starts. `None` if the worker ends first, because its agent would decline
/// the job.
pub(super) fn default_timeout_ms(state: &State, attempt: &Attempt) -> Option<u64> {
    let timeout_ms = state.job_options(attempt.id.job)?.default_timeout()?;
    let latest_end = state.stamp().plus(DELIVERY_MARGIN_MS).plus(timeout_ms);
    let worker_end = state.worker(attempt.worker).and_then(Worker::ends_at);
    worker_end.is_none_or(|end| latest_end <= end).then_some(timeout_ms)
}
