//! Delays the deletion of a released worker while its agent is still uploading, because its disk is deleted with it.
//!
//! Outputs are uploaded before an attempt's result, and a worker with a live attempt is never released. But logs may
//! lag far behind the result. The gateway sees them arrive, and tells the agent to exit when its [`UploadWatch`] ends.
//! Another node may manage the provider, so that node waits for the exit ([`await_agent`]) before deleting the worker.

use std::time::Duration;

use hodei_providers::{Phase as EnginePhase, Provider};
use hodei_raft::{Handle, Topic};
use hodei_state::{
    State,
    ids::{Caller, WorkerId},
    provider::Phase,
    registry::WorkerState,
};
use tokio::time::{Instant, sleep, timeout};

use super::RETRY_DELAY;

/// How long after its release a worker may upload.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);
/// How long to wait while uploads make no progress or the agent is disconnected.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a released worker may still upload logs. The time counts from the release, so it does not restart when the
/// agent moves to another node.
pub fn time_left(state: &State, id: WorkerId) -> Duration {
    let Some(provisioned) = state
        .provisioned_worker(id)
        .filter(|provisioned| provisioned.phase == Phase::Released && provisioned.assigned > 0)
    else {
        return Duration::ZERO;
    };
    let since_release = Duration::from_millis(state.stamp().0.saturating_sub(provisioned.active_at.0));
    UPLOAD_TIMEOUT.saturating_sub(since_release)
}

/// Follows the uploads of a released worker on one stream.
#[derive(Debug)]
pub struct UploadWatch {
    deadline: Instant,
    progress: u64,
    progressed_at: Instant,
}

impl UploadWatch {
    pub fn new(time_left: Duration, now: Instant) -> Self {
        Self { deadline: now + time_left, progress: 0, progressed_at: now }
    }

    /// Whether the uploads are worth waiting for. `progress` is any number that changes as they advance.
    pub fn continues(&mut self, progress: u64, now: Instant) -> bool {
        if progress != self.progress {
            self.progress = progress;
            self.progressed_at = now;
        }
        now < self.deadline.min(self.progressed_at + STALL_TIMEOUT)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Session {
    Connected,
    Disconnected,
    Closed,
}

fn session(state: &State, id: WorkerId) -> Session {
    // Do not wait for a worker that a user has removed. Its revoked agent cannot upload, and its attempts end only once
    // the engine has deleted the worker.
    let may_connect = !state.is_revoked(Caller::Agent(id));
    match state.worker(id).filter(|worker| may_connect && worker.state != WorkerState::Terminated) {
        Some(worker) if worker.gateway.is_some() => Session::Connected,
        Some(_) => Session::Disconnected,
        None => Session::Closed,
    }
}

/// Waits until the agent of a released worker has exited or stays disconnected, for at most [`time_left`].
pub(super) async fn await_agent(handle: &Handle, id: WorkerId, provider: &dyn Provider) {
    let mut changes = handle.subscribe(Topic::Worker(id));
    let current_session = || handle.inspect(|state| session(state, id));

    let agent_gone = async {
        loop {
            let before = current_session();
            if before == Session::Closed {
                return;
            }

            // This yields `None` if the replica has stopped.
            let session_changed = async {
                while current_session() == before {
                    changes.changed().await.ok()?;
                }
                Some(())
            };
            // A disconnected agent has `STALL_TIMEOUT` to reconnect, unless the engine reports the worker's end first.
            tokio::select! {
                Some(()) = session_changed => {}
                _ = timeout(STALL_TIMEOUT, has_ended(provider, id)), if before == Session::Disconnected => return,
                else => return,
            }
        }
    };

    let time_left = handle.inspect(|state| time_left(state, id));
    if time_left.is_zero() {
        return;
    }
    let waited = timeout(time_left, agent_gone).await;
    if waited.is_err() {
        tracing::warn!(worker = %id, "a released worker has not finished its uploads in time");
    }
}

/// Returns when the engine says that the worker has ended.
async fn has_ended(provider: &dyn Provider, id: WorkerId) {
    let worker = id.to_string();
    loop {
        match provider.poll(&worker).await {
            Ok(Some(polled)) if polled.is_lost || matches!(polled.observed.phase, EnginePhase::Exited(_)) => return,
            Ok(None) => return,
            Ok(Some(_)) | Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how many seconds a watch continues if its uploads advance during the first `active` seconds.
    fn seconds_waited(time_left: Duration, active: u64) -> u64 {
        let start = Instant::now();
        let mut watch = UploadWatch::new(time_left, start);
        (0..3_600).find(|second| !watch.continues(active.min(*second), start + Duration::from_secs(*second))).unwrap()
    }

    #[test]
    fn uploads_count_while_they_progress_and_for_at_most_ten_minutes() {
        assert_eq!(seconds_waited(UPLOAD_TIMEOUT, 0), 60);
        assert_eq!(seconds_waited(UPLOAD_TIMEOUT, 200), 260);
        assert_eq!(seconds_waited(UPLOAD_TIMEOUT, u64::MAX), 600);
        assert_eq!(seconds_waited(Duration::ZERO, u64::MAX), 0);
    }
}
