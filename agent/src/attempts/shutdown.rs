//! The agent's shutdown: the first request drains the agent, and the second makes it exit at once. An agent with a
//! limited [`Lifetime`] also drains without a request.

use std::{
    future::Future,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    attempt::{Attempt, StopRequest},
    roster::Roster,
};
use crate::{
    host::{
        clock::{self, BootTime},
        lifetime::Lifetime,
    },
    watchdog::termination::{MAX_GRACE_PERIOD, MAX_STAGED_STOP, SIGTERM_WINDOW},
};

/// How long the nodes may take to acknowledge the results of jobs that were killed.
const HAND_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an eviction or a shutdown waits for an attempt's checkpoint and outputs. The stop timeouts in `deploy/` and
/// of the providers allow for it.
pub const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How the process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownMode {
    /// The drain is complete: each job has ended, or was stopped so that the cluster can requeue it.
    Drained,
    /// A second request came before the drain was complete.
    Immediate,
}

/// Counts shutdown requests. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Shutdown {
    requests: watch::Receiver<u32>,
    requested_at: Arc<OnceLock<Instant>>,
}

impl Shutdown {
    /// A shutdown, and the sender with which to request it.
    pub fn new() -> (watch::Sender<u32>, Self) {
        let (sender, requests) = watch::channel(0);
        (sender, Self { requests, requested_at: Arc::default() })
    }

    pub async fn requested(&self) {
        self.await_requests(1).await;
        self.requested_at.get_or_init(Instant::now);
    }

    pub fn is_requested(&self) -> bool {
        *self.requests.borrow() > 0
    }

    /// Whether a shutdown was first requested during the past `period`, give or take [`SIGTERM_WINDOW`]. Waits up to
    /// that window for a request.
    pub async fn was_requested_within(&self, period: Duration) -> bool {
        let now = Instant::now();
        timeout(SIGTERM_WINDOW, self.requested()).await.is_ok()
            && self.requested_at.get().is_some_and(|at| now <= *at + period + SIGTERM_WINDOW)
    }

    /// Waits until a shutdown is requested, or until the agent's lifetime requires a drain.
    pub async fn due(&self, lifetime: &Lifetime) {
        tokio::select! {
            () = self.requested() => {}
            () = clock::sleep_until(lifetime.drain_at) => tracing::info!("the --ends-in deadline is near"),
        }
    }

    /// Waits until the jobs have ended and their results are acknowledged, but not beyond `end`.
    ///
    /// Jobs that take longer than `drain_timeout` get SIGTERM, their grace period and SIGKILL, and are handed back to
    /// the cluster once their files are uploaded.
    ///
    /// `announcement` reports the drain to the cluster. It has its own timeout, and its time counts towards
    /// `drain_timeout`. New jobs are declined only afterwards, so that jobs already on their way here are not declined
    /// needlessly.
    pub async fn drain(
        &self,
        roster: &Roster,
        drain_timeout: Duration,
        end: BootTime,
        announcement: impl Future<Output = ()>,
    ) -> ShutdownMode {
        tracing::info!("draining: no new jobs, running ones may finish");
        let drained = async {
            let started_at = Instant::now();
            announcement.await;
            roster.drain();
            hand_back(roster, drain_timeout.saturating_sub(started_at.elapsed()), end).await;
        };
        let second_request = async {
            self.requested().await;
            self.await_requests(2).await;
        };

        tokio::select! {
            () = drained => ShutdownMode::Drained,
            () = second_request => {
                tracing::warn!("asked to stop again: exiting immediately");
                ShutdownMode::Immediate
            }
        }
    }

    async fn await_requests(&self, count: u32) {
        if self.requests.clone().wait_for(|requests| *requests >= count).await.is_err() {
            // The sender is gone, so no further request can arrive.
            std::future::pending::<()>().await;
        }
    }
}

async fn hand_back(roster: &Roster, drain_timeout: Duration, end: BootTime) {
    if timeout(drain_timeout, roster.await_empty()).await.is_ok() {
        return;
    }

    tracing::warn!("drain timed out: the remaining jobs are stopped and handed back");
    let schedule = HandBackSchedule::until(end);
    for attempt in roster.all() {
        attempt.stop(schedule.request(&attempt));
    }

    // Each moment in which a job saves its checkpoint or uploads postpones the exit.
    let mut exit_at = BootTime::now().plus(schedule.grace + schedule.delivery);
    while timeout(POLL_INTERVAL, roster.await_empty()).await.is_err() {
        let now = BootTime::now();
        if roster.all().iter().any(|attempt| attempt.is_uploading() || attempt.runs_with_checkpoints()) {
            exit_at = exit_at.max(now.min(schedule.upload_deadline).plus(schedule.delivery));
        }
        if now >= exit_at {
            tracing::warn!("the nodes have not acknowledged everything; the rest stays on disk for the next start");
            return;
        }
    }
}

/// Hands back the jobs with checkpoints when the agent's lifetime requires it, ahead of all others. The agent must
/// drain for that, or the jobs would come back here. Returns if this has left the agent without jobs.
pub async fn hand_back_checkpointed(roster: &Roster, lifetime: &Lifetime, announcement: impl Future<Output = ()>) {
    clock::sleep_until(lifetime.checkpoint_at).await;
    while !roster.all().iter().any(|attempt| attempt.runs_with_checkpoints()) {
        sleep(POLL_INTERVAL).await;
    }

    tracing::info!("the --ends-in deadline is near: draining, and stopping the jobs with checkpoints");
    if !roster.is_draining() {
        announcement.await;
        roster.drain();
    }

    // Repeat, because another such job may be just starting.
    while timeout(POLL_INTERVAL, roster.await_empty()).await.is_err() {
        for attempt in roster.all().iter().filter(|attempt| attempt.runs_with_checkpoints()) {
            attempt.stop(HandBackSchedule::until(lifetime.end).request(attempt));
        }
    }
}

/// Divides the time until the agent must exit: at most half for the jobs' grace period, at most a quarter each for
/// delivering their results and for unregistering, and the rest for uploads.
struct HandBackSchedule {
    grace: Duration,
    /// Replaces `grace` for jobs with checkpoints, at the expense of their uploads.
    staged_stop: Duration,
    upload_deadline: BootTime,
    delivery: Duration,
}

impl HandBackSchedule {
    fn until(end: BootTime) -> Self {
        let now = BootTime::now();
        let remaining = end.duration_since(now);
        let grace = MAX_GRACE_PERIOD.min(remaining / 2);
        let delivery = HAND_BACK_TIMEOUT.min(remaining / 4);
        let upload_deadline = now.plus((grace + UPLOAD_TIMEOUT).min(remaining - 2 * delivery));
        Self { grace, staged_stop: MAX_STAGED_STOP.min(remaining / 2), upload_deadline, delivery }
    }

    fn request(&self, attempt: &Attempt) -> StopRequest {
        let within = if attempt.runs_with_checkpoints() { self.staged_stop } else { self.grace };
        StopRequest::HandBack { within, upload_deadline: self.upload_deadline }
    }
}
