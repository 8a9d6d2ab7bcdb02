//! Decides when a provisioned worker has failed or is gone, so that no machine is billed without a deadline.
//!
//! A worker must enrol, connect and be able to run jobs in time. Otherwise its order has failed. A worker whose provider cannot
//! list is gone when its agent has said so, or when its time is over.

use hodei_state::{
    State,
    command::Command,
    ids::{Millis, Now, TokenId},
    more::More,
    provider::{Failure, MadeWorker, Phase, Pool},
    providers::is_custom,
    registry::WorkerState,
};

use super::pools;
use crate::memory::LeaderMemory;

/// How long a new machine may lack something that every job needs.
pub(super) const SHORTAGE_TIMEOUT_MS: u64 = 10_000;
/// How long a machine may outlast the lifetime that its agent has reported.
const LIFETIME_MARGIN_MS: u64 = 120_000;

/// Commands to propose, and when.
pub(super) type Due = (Millis, Vec<Command>);

/// The command for a worker whose agent has ended. A new machine that has run none of the jobs that want it is a failed order:
/// its replacement would probably end in the same way.
#[must_use]
pub fn exited(state: &State, made: &MadeWorker, message: String, is_taken_away: bool) -> Command {
    let is_new = is_unused(state, made) && state.stamp() < made.active_at.plus(MadeWorker::STEP_TIMEOUT_MS);
    let is_wanted = || state.pool(&made.pool).is_some_and(|pool| pool.warm > 0) || pools::is_awaited(state, made);
    if is_new && is_wanted() {
        return failed(made, format!("it ended before its first job: {message}"));
    }
    let more = More::default().with(Command::TAKEN_AWAY, &());
    let more = if is_taken_away && more.level() <= state.feature_level() { more } else { More::default() };
    Command::WorkerExited { worker: made.id, message, more }
}

/// Whether a worker has enrolled, and has neither run a job nor been given one now.
pub(super) fn is_unused(state: &State, made: &MadeWorker) -> bool {
    made.phase == Phase::Enrolled && state.never_ran(made) && state.live_attempts(made.id).next().is_none()
}

/// Whether the worker is being made, or has not connected yet.
pub(super) fn is_on_its_way(state: &State, made: &MadeWorker) -> bool {
    let connects = || state.worker(made.id).is_none_or(|worker| worker.state == WorkerState::Connecting);
    made.is_coming() || (made.phase == Phase::Enrolled && connects())
}

/// When the order for a worker fails, unless the worker makes progress.
pub(super) fn failure(state: &State, memory: &LeaderMemory, made: &MadeWorker, now: Now) -> Option<Due> {
    let (due, why) = if made.is_coming() && !is_watched(state, memory, made, now) {
        let (due, why) = start_deadline(state, made);
        (due, made.message().map_or_else(|| why.to_string(), |message| format!("{why}: {message}")))
    } else if !is_unused(state, made) {
        return None;
    } else if is_on_its_way(state, made) {
        let since = state.worker(made.id).map_or(made.active_at, |worker| worker.opened_at);
        (since.plus(MadeWorker::STEP_TIMEOUT_MS), "enrolled, but not connected for five minutes".to_string())
    } else {
        let worker = state.worker(made.id)?;
        let Some(what) = memory.lacks(worker.session_ref()) else {
            let due = gpu_deadline(state, made)?;
            let why = format!("the new machine has {} of {} GPUs", worker.capacity.gpu, made.size.gpu);
            return Some((due, vec![failed(made, why)]));
        };
        // One that has turned away its only job would be released now.
        let timeout = if made.takes_jobs() { SHORTAGE_TIMEOUT_MS } else { 0 };
        (worker.opened_at.plus(timeout), format!("the new machine lacks {what}"))
    };
    Some((due, vec![failed(made, why)]))
}

/// Until when a machine may lack GPUs that its pool orders for every worker. Their driver may load late, so it gets the pool's idle
/// time, within bounds. GPUs that only a job has asked for must not keep the pool's other jobs waiting.
pub(super) fn gpu_deadline(state: &State, made: &MadeWorker) -> Option<Millis> {
    let pool = state.pool(&made.pool)?;
    let worker = state.worker(made.id)?;
    state
        .lacks_gpus(made)
        .then(|| worker.opened_at.plus(pool.idle_ms.clamp(SHORTAGE_TIMEOUT_MS, MadeWorker::STEP_TIMEOUT_MS)))
}

/// When a worker is gone that its provider cannot list.
pub(super) fn disappearance(state: &State, made: &MadeWorker) -> Option<Due> {
    state.provider(&made.provider).filter(|provider| !provider.can_list())?;
    let worker = state.worker(made.id);
    let has_left = worker.is_some_and(|worker| worker.state == WorkerState::Terminated);
    // The provider's answer may have been lost with its node.
    let end = made.gone_by().or_else(|| Some(worker?.ends_at()?.plus(LIFETIME_MARGIN_MS)));
    // Its token is void, or its agent is refused when it returns.
    let is_harmless = made.is_over()
        && state.live_attempts(made.id).next().is_none()
        && worker.is_none_or(|worker| end.is_none() && worker.gateway.is_none());
    let (due, why) =
        if has_left || is_harmless { (Millis(0), "its agent has ended") } else { (end?, "its time is over") };
    let ended = if made.is_coming() {
        failed(made, format!("not enrolled, and {why}"))
    } else {
        exited(state, made, why.to_string(), true)
    };
    Some((due, vec![ended, Command::WorkerGone { worker: made.id, more: More::default() }]))
}

fn failed(made: &MadeWorker, message: String) -> Command {
    let phase = Phase::Failed { failure: Failure::StartTimeout, message };
    Command::WorkerStep { worker: made.id, phase, engine_id: None, more: More::default() }
}

/// Whether the node that makes the worker has its own deadline for this step: the pull of an image, or a call of an executable,
/// which waits for its turn. Then only the connection of that node counts.
fn is_watched(state: &State, memory: &LeaderMemory, made: &MadeWorker, now: Now) -> bool {
    let node = state.provider(&made.provider).and_then(|provider| provider.node);
    // Without a node of its own, the leader makes it.
    (made.phase == Phase::Pulling || (made.phase == Phase::Wanted && is_custom(state, made)))
        && node.is_none_or(|node| memory.is_connected(state.data_holder(node), now.mono))
}

/// When a worker that is being made has failed, and why.
fn start_deadline(state: &State, made: &MadeWorker) -> (Millis, &'static str) {
    let own = match (&made.phase, state.pool(&made.pool).and_then(Pool::start_within_ms)) {
        (Phase::Created | Phase::Started, Some(ms)) => {
            (made.wanted_at.plus(ms), "not started within the pool's --start-within")
        }
        (Phase::Created, None) if is_custom(state, made) => {
            (made.wanted_at.plus(MadeWorker::QUEUE_TIMEOUT_MS), "not started within a day")
        }
        _ => (made.active_at.plus(MadeWorker::STEP_TIMEOUT_MS), "no progress for five minutes"),
    };
    // Below feature level 4, a token lasts an hour.
    let token = state.token(TokenId(made.id.0)).filter(|token| token.expires_at < own.0);
    token.map_or(own, |token| (token.expires_at, "its token has expired"))
}
