//! Decides when a job must end, and why. This module only has rules; callers pass in the time.
//!
//! A stopped job gets SIGKILL at the end of its grace period or lease, even if its main process has exited before.
//! Otherwise its other processes could run beside the next attempt.

use std::time::Duration;

use super::wire::Cause;
use crate::host::clock::BootTime;

/// The longest grace period for jobs that are stopped because the agent shuts down. It bounds the shutdown's duration.
pub const MAX_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The same for the whole stop of a job with checkpoints. It is a part of the time that a shutdown allows for uploads.
pub const MAX_STAGED_STOP: Duration = Duration::from_secs(300);
/// How long a staged stop delays its first SIGTERM at most. The cluster's budget for a stop includes this and
/// [`STAGED_STOP_MARGIN`].
const MAX_SIGTERM_DELAY: Duration = Duration::from_secs(12);
/// The time for freezing the job before the first and the last SIGTERM of a staged stop.
const STAGED_STOP_MARGIN: Duration = Duration::from_secs(2);
/// How far apart the signals to the agent and to its jobs may be when every process of the machine gets SIGTERM.
pub const SIGTERM_WINDOW: Duration = Duration::from_secs(2);
/// The delay before a process tree that still exists is killed again.
const KILL_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DueSignal {
    Terminate,
    /// SIGKILL, to the whole tree.
    Kill,
}

/// The deadlines of a [staged stop](super::checkpoint).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StopSchedule {
    /// Until when the agent may take a checkpoint.
    pub checkpoint_by: BootTime,
    /// Until when the first SIGTERM may wait for unfinished files.
    pub sigterm_by: BootTime,
    pub kill_by: BootTime,
    pub grace: Duration,
}

/// The deadlines and stop requests of a running job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Termination {
    /// The end of the lease.
    deadline: BootTime,
    timeout: Option<BootTime>,
    /// The moment from which the timeout counts.
    timer_start: BootTime,
    grace: Duration,
    /// Whether the job has checkpoints. Its stop can then take two grace periods, and starts with a delay.
    is_staged: bool,
    kill_at: Option<BootTime>,
    is_sigterm_due: bool,
    has_killed: bool,
    cause: Cause,
}

impl Termination {
    pub fn new(deadline: BootTime, timeout: Option<Duration>, grace: Duration, now: BootTime) -> Self {
        let timeout = timeout.map(|timeout| now.plus(timeout));
        Self {
            deadline,
            timeout,
            timer_start: now,
            grace,
            is_staged: false,
            kill_at: None,
            is_sigterm_due: false,
            has_killed: false,
            cause: Cause::Exited,
        }
    }

    #[must_use]
    pub fn staged(self) -> Self {
        Self { is_staged: true, ..self }
    }

    /// Until when the job may run.
    pub fn deadline(&self) -> BootTime {
        self.deadline
    }

    /// The cause of the end if the job ended now.
    pub fn cause(&self) -> &Cause {
        &self.cause
    }

    /// Whether [`Termination::due_signal`] has returned SIGKILL at least once.
    pub fn has_killed(&self) -> bool {
        self.has_killed
    }

    /// Extends the lease. This applies even if the order is read after the old deadline, because the leader granted the
    /// extension in time. It does not revoke a kill that has already been decided.
    pub fn extend(&mut self, to: BootTime) {
        self.deadline = self.deadline.max(to);
    }

    /// Whether the lease has expired before anything began to end the job.
    pub fn awaits_lease(&self, now: BootTime) -> bool {
        now >= self.deadline && self.kill_at.is_none() && !crate::armed!("bug::deadline-passed-over")
    }

    /// When SIGKILL is due. This is all that applies to a frozen job: its SIGTERM and its timeout wait for the thaw.
    pub fn kill_time(&self) -> Option<BootTime> {
        self.kill_at
    }

    /// Takes the time for which the job was frozen out of its run time.
    pub fn postpone_timeout(&mut self, frozen_for: Duration) {
        self.timer_start = self.timer_start.plus(frozen_for);
        self.timeout = self.timeout.map(|timeout| timeout.plus(frozen_for));
    }

    /// Replaces the setup timeout with the job's own, which counts from `now`.
    pub fn restart_timeout(&mut self, timeout: Option<Duration>, now: BootTime) {
        self.timer_start = now;
        self.set_timeout(timeout);
    }

    /// Replaces the timeout without restarting it. A job that is already being stopped is not affected.
    pub fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.timeout = timeout.map(|timeout| self.timer_start.plus(timeout));
    }

    /// Schedules SIGKILL without changing the cause.
    pub fn kill_at(&mut self, at: BootTime) {
        self.kill_at = Some(at);
    }

    /// Moves a scheduled SIGKILL forward to `at`.
    pub fn kill_by(&mut self, at: BootTime) {
        self.kill_at = self.kill_at.map(|scheduled| scheduled.min(at));
    }

    pub fn cancel(&mut self, reason: String, grace: Duration, now: BootTime) {
        if self.cause == Cause::Exited {
            self.grace = grace;
            self.begin_stop(Cause::Cancelled(reason), Duration::MAX, now);
            self.kill_at = self.kill_at.filter(|_| !crate::armed!("bug::cancel-never-kills"));
        }
    }

    /// Stops the job because the agent shuts down, and kills it after `within` at the latest. Does nothing if the job is
    /// already being stopped.
    pub fn hand_back(&mut self, within: Duration, now: BootTime) {
        if self.cause == Cause::Exited {
            self.begin_stop(Cause::HandedBack, within, now);
        }
    }

    /// The longest that a machine's shutdown waits for the job.
    pub fn shutdown_limit(&self) -> Duration {
        if self.is_staged { MAX_STAGED_STOP } else { MAX_GRACE_PERIOD }
    }

    fn begin_stop(&mut self, cause: Cause, within: Duration, now: BootTime) {
        let staged = self.grace.saturating_mul(2).saturating_add(MAX_SIGTERM_DELAY + STAGED_STOP_MARGIN);
        let duration = if self.is_staged { staged } else { self.grace };
        self.cause = cause;
        self.is_sigterm_due = true;
        self.kill_at = Some(now.plus(duration.min(within)));
    }

    /// Divides the time until SIGKILL. If a shutdown cuts it short, the delay of SIGTERM shrinks to a tenth of it.
    pub fn stop_schedule(&self, now: BootTime) -> StopSchedule {
        let kill_by = self.kill_at.unwrap_or(BootTime::MAX);
        let remaining = kill_by.duration_since(now);
        let spare = remaining.saturating_sub(self.grace.saturating_mul(2));
        let delay = spare.max(remaining / 10).min(MAX_SIGTERM_DELAY);
        StopSchedule { checkpoint_by: now.plus(delay * 5 / 6), sigterm_by: now.plus(delay), kill_by, grace: self.grace }
    }

    /// Starts the grace period after a SIGTERM from outside, so only SIGKILL remains to be sent. The cause is
    /// unchanged, because only the agent can determine whether the machine is shutting down.
    pub fn begin_grace(&mut self, within: Duration, now: BootTime) {
        self.kill_at = Some(now.plus(self.grace.min(within)));
    }

    /// Makes SIGKILL due now. `cause` replaces an earlier cause, with two exceptions: a lost lease is never replaced,
    /// and a dead guardian never replaces another cause.
    pub fn kill(&mut self, cause: Cause, now: BootTime) {
        if self.cause == Cause::Exited || (self.cause != Cause::LeaseLost && cause != Cause::GuardianDied) {
            self.cause = cause;
        }
        self.kill_at = Some(now);
    }

    /// Returns the signal that the caller must send now, if any.
    pub fn due_signal(&mut self, now: BootTime) -> Option<DueSignal> {
        if now >= self.deadline && crate::armed!("bug::deadline-passed-over") {
            // With a deadline in the past, the watchdog would spin.
            self.deadline = now.plus(Duration::from_secs(1));
        }
        if now >= self.deadline && self.cause != Cause::LeaseLost {
            self.kill(Cause::LeaseLost, now);
        }

        if self.kill_at.is_none() && self.timeout.is_some_and(|timeout| now >= timeout) {
            self.begin_stop(Cause::Timeout, Duration::MAX, now);
        }

        if self.kill_at.is_some_and(|at| now >= at) {
            self.kill_at = Some(now.plus(KILL_RETRY_DELAY));
            self.is_sigterm_due = false;
            self.has_killed = true;
            return Some(DueSignal::Kill);
        }
        std::mem::take(&mut self.is_sigterm_due).then_some(DueSignal::Terminate)
    }

    /// When [`Termination::due_signal`] must be called next.
    pub fn next_due(&self) -> BootTime {
        let deadline = (self.cause != Cause::LeaseLost).then_some(self.deadline);
        let timeout = self.timeout.filter(|_| self.kill_at.is_none());
        deadline.into_iter().chain(timeout).chain(self.kill_at).min().unwrap_or(self.deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> BootTime {
        BootTime(Duration::from_secs(seconds))
    }

    const GRACE_PERIOD: Duration = Duration::from_secs(10);

    fn termination(timeout: Option<u64>) -> Termination {
        Termination::new(at(100), timeout.map(Duration::from_secs), GRACE_PERIOD, at(0))
    }

    #[test]
    fn a_job_is_killed_at_its_deadline_and_again_until_it_is_gone() {
        let mut termination = termination(None);
        assert_eq!((termination.due_signal(at(99)), termination.next_due()), (None, at(100)));
        assert_eq!(termination.due_signal(at(100)), Some(DueSignal::Kill));
        assert_eq!((termination.due_signal(at(100)), termination.next_due()), (None, at(101)));
        assert_eq!(termination.due_signal(at(101)), Some(DueSignal::Kill));
        assert_eq!(*termination.cause(), Cause::LeaseLost);
    }

    #[test]
    fn an_extension_moves_the_deadline_forward_only_and_revives_nothing() {
        let mut termination = termination(None);
        termination.extend(at(120));
        termination.extend(at(110));
        assert_eq!((termination.due_signal(at(119)), termination.next_due()), (None, at(120)));
        assert_eq!(termination.due_signal(at(120)), Some(DueSignal::Kill));
        termination.extend(at(200));
        assert_eq!(termination.due_signal(at(121)), Some(DueSignal::Kill));
    }

    #[test]
    fn a_new_timeout_counts_from_the_same_start_and_revives_nothing() {
        let mut termination = termination(Some(5));
        termination.restart_timeout(Some(Duration::from_secs(5)), at(2));
        termination.set_timeout(None);
        assert_eq!((termination.due_signal(at(20)), termination.next_due()), (None, at(100)));

        termination.set_timeout(Some(Duration::from_secs(30)));
        assert_eq!(termination.due_signal(at(31)), None);
        assert_eq!(termination.due_signal(at(32)), Some(DueSignal::Terminate));
        termination.set_timeout(None);
        assert_eq!(termination.due_signal(at(42)), Some(DueSignal::Kill));
    }

    #[test]
    fn only_an_undisturbed_job_awaits_a_lease_and_frozen_time_is_no_run_time() {
        let mut termination = termination(Some(110));
        assert_eq!([99, 100].map(|now| termination.awaits_lease(at(now))), [false, true]);

        termination.extend(at(900));
        termination.postpone_timeout(Duration::from_secs(500));
        assert_eq!((termination.due_signal(at(609)), termination.next_due()), (None, at(610)));
        termination.set_timeout(Some(Duration::from_secs(120)));
        assert_eq!(termination.next_due(), at(620));

        termination.cancel("enough".into(), GRACE_PERIOD, at(895));
        assert!(!termination.awaits_lease(at(900)));
    }

    #[test]
    fn a_cancellation_sends_sigterm_first_and_outranks_a_timeout() {
        let mut termination = termination(Some(5));
        termination.cancel("enough".into(), GRACE_PERIOD, at(1));
        assert_eq!((termination.due_signal(at(1)), termination.next_due()), (Some(DueSignal::Terminate), at(11)));
        assert_eq!(termination.due_signal(at(6)), None);
        termination.cancel("again".into(), Duration::ZERO, at(7));
        assert_eq!(termination.due_signal(at(7)), None);
        assert_eq!(termination.due_signal(at(11)), Some(DueSignal::Kill));
        assert_eq!(*termination.cause(), Cause::Cancelled("enough".into()));
    }

    #[test]
    fn a_timeout_sends_sigterm_first_and_the_lease_can_end_its_grace_period() {
        let mut termination = termination(Some(95));
        assert_eq!(
            (termination.due_signal(at(95)), termination.cause()),
            (Some(DueSignal::Terminate), &Cause::Timeout)
        );
        assert_eq!(termination.next_due(), at(100));
        assert_eq!((termination.due_signal(at(100)), termination.cause()), (Some(DueSignal::Kill), &Cause::LeaseLost));
    }

    #[test]
    fn a_staged_stop_has_two_grace_periods_unless_a_shutdown_cuts_it_short() {
        for (within, [checkpoint_by, sigterm_by, kill_by]) in [(300, [10, 12, 34]), (26, [5, 6, 26]), (0, [0, 0, 0])] {
            let mut termination = termination(None).staged();
            termination.hand_back(Duration::from_secs(within), at(0));

            let schedule = termination.stop_schedule(at(0));
            let deadlines = [schedule.checkpoint_by, schedule.sigterm_by, schedule.kill_by];
            assert_eq!(deadlines, [checkpoint_by, sigterm_by, kill_by].map(at));
        }
    }

    #[test]
    fn a_job_that_is_killed_to_be_handed_back_ends_at_once() {
        let mut termination = termination(None);
        termination.cancel("enough".into(), GRACE_PERIOD, at(1));
        termination.kill(Cause::HandedBack, at(2));
        assert_eq!((termination.due_signal(at(2)), termination.cause()), (Some(DueSignal::Kill), &Cause::HandedBack));
        termination.kill(Cause::LeaseLost, at(3));
        termination.kill(Cause::HandedBack, at(3));
        assert_eq!((termination.due_signal(at(3)), termination.cause()), (Some(DueSignal::Kill), &Cause::LeaseLost));
    }

    #[test]
    fn a_job_that_loses_its_guardian_is_killed_and_keeps_an_earlier_cause() {
        let mut lost = termination(None);
        lost.kill(Cause::GuardianDied, at(1));
        assert_eq!((lost.due_signal(at(1)), lost.cause()), (Some(DueSignal::Kill), &Cause::GuardianDied));
        let mut cancelled = termination(None);
        cancelled.cancel("enough".into(), GRACE_PERIOD, at(1));
        cancelled.kill(Cause::GuardianDied, at(2));
        assert_eq!(
            (cancelled.due_signal(at(2)), cancelled.cause()),
            (Some(DueSignal::Kill), &Cause::Cancelled("enough".into()))
        );
    }

    #[test]
    fn a_job_that_is_handed_back_gets_its_grace_period_up_to_the_agents_limit() {
        for (within, killed) in [(30, 12), (4, 6)] {
            let mut termination = Termination::new(at(60), None, GRACE_PERIOD, at(0));
            termination.hand_back(Duration::from_secs(within), at(2));
            assert_eq!(
                (termination.due_signal(at(2)), termination.cause()),
                (Some(DueSignal::Terminate), &Cause::HandedBack)
            );
            assert_eq!(
                (termination.due_signal(at(killed - 1)), termination.due_signal(at(killed))),
                (None, Some(DueSignal::Kill))
            );
        }
        let mut termination = Termination::new(at(60), None, GRACE_PERIOD, at(0));
        termination.cancel("wished".to_owned(), Duration::from_secs(5), at(1));
        termination.hand_back(Duration::from_secs(1), at(2));
        assert_eq!(
            (termination.due_signal(at(2)), termination.cause()),
            (Some(DueSignal::Terminate), &Cause::Cancelled("wished".to_owned()))
        );
        assert_eq!((termination.due_signal(at(5)), termination.due_signal(at(6))), (None, Some(DueSignal::Kill)));
    }
}
