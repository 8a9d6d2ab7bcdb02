//! Moves the current job from one [`Phase`] to the next, until the attempt has ended.

use std::{process::ExitStatus, time::Duration};

use super::{KilledJob, Phase, Watchdog};
use crate::{
    host::{cgroup::Cgroup, clock::BootTime},
    watchdog::{
        checkpoint::Checkpointing,
        ends::EndedAttempt,
        final_report::AttemptOutcome,
        job::Job,
        log_error,
        silence::SilenceDetector,
        suspension::Suspension,
        termination::{MAX_GRACE_PERIOD, Termination},
        tree::POLL_BACKOFF,
        wire::{Cause, JobEnd, Report},
    },
};

/// How long a process may take to die of SIGKILL. After that, it probably hangs in a driver.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const STUCK_REPORT_INTERVAL: Duration = Duration::from_secs(2);

impl Watchdog {
    /// Replies to a new agent's pending `Order::Adopt`, and advances the job's [`Phase`].
    pub(super) fn advance(&mut self, now: BootTime) {
        if self.adoption_deadline.is_some_and(|until| now >= until || self.ends.are_reports_written()) {
            self.adoption_deadline = None;
            self.answer_adoption();
        }

        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Running(job, termination) => self.check_running(job, termination, now),
            Phase::Suspended(job, termination, suspension) => self.check_suspended(job, termination, suspension, now),
            Phase::Lingering(job, termination, silence) => self.check_lingering(job, termination, silence, now),
            Phase::Stopping(job, termination) => self.check_stopping(job, termination, now),
            Phase::Ending(killed) => self.check_killed(killed, now),
            Phase::Idle => {
                self.check_frozen(now);
                self.ends.sync(now);
            }
        }
        self.report_if_stuck(now);
    }

    /// This needs no timer of its own, because the watchdog keeps waking up to repeat SIGKILL.
    fn report_if_stuck(&mut self, now: BootTime) {
        let is_killed = match &self.phase {
            Phase::Running(_, termination) => termination.has_killed(),
            Phase::Ending(_) => true,
            Phase::Idle | Phase::Suspended(..) | Phase::Lingering(..) | Phase::Stopping(..) => false,
        };

        if !is_killed {
            self.stuck_at = None;
        } else if now >= *self.stuck_at.get_or_insert(now.plus(KILL_TIMEOUT)) {
            self.stuck_at = Some(now.plus(STUCK_REPORT_INTERVAL));
            self.report(&self.attempt.clone(), &Report::Stuck);
        }
    }

    /// Kills the frozen process if it has been idle for too long, has exited, or was thawed from outside. A thawed
    /// process would run without a lease.
    pub(super) fn check_frozen(&mut self, now: BootTime) {
        if let Some((job, until)) = &mut self.frozen
            && (now >= *until || job.tree.main_has_ended() || job.tree.main_was_continued())
        {
            self.evict();
        }
    }

    /// Advances a job in [`Phase::Running`]: handles the exit of its main process, sends due signals, and freezes a
    /// warm process that has finished its attempt. The caller has taken the job out of `self.phase`, and this function
    /// sets the next phase.
    fn check_running(&mut self, mut job: Box<Job>, mut termination: Termination, now: BootTime) {
        let has_ended = job.tree.main_has_ended();
        let has_answered = match &mut job.dialogue {
            Some(dialogue) => dialogue.read_lines(&mut termination, now),
            None => false,
        };

        // The job may have ended because the machine is shutting down. The watchdog then gets SIGTERM too, perhaps
        // a moment later, and the job must be requeued.
        if has_ended || has_answered {
            self.signals.await_sigterm(now.duration_since(job.started_at), termination.next_due());
        }
        if self.signals.has_sigterm {
            termination.hand_back(termination.shutdown_limit(), now);
        }

        if has_ended {
            return self.handle_main_exit(job, termination, now);
        }

        if termination.awaits_lease(now)
            && let Some(suspension) = job.suspend(now)
        {
            self.report_start(&mut job);
            self.report(&self.attempt.clone(), &Report::Frozen);
            return self.check_suspended(job, termination, suspension, now);
        }

        job.signal(&mut termination, now);
        // A machine's shutdown has probably signalled the job already, so it is too late for a checkpoint.
        if self.signals.has_sigterm
            && let Some(checkpointing) = &mut job.checkpointing
        {
            checkpointing.hurry(now);
        }

        // The attempt of a warm process ends when the process has reported an exit code and is frozen.
        if let Some(dialogue) = &mut job.dialogue
            && dialogue.has_answered()
        {
            let expects_more_jobs = !self.is_closed && !self.has_lost_agent && self.agent.is_some();
            let may_stay = expects_more_jobs && !job.oom_kills.hit_job(ExitStatus::default());
            let is_frozen = dialogue.try_to_keep(&job.tree, may_stay, &mut termination, now);
            if is_frozen {
                let end = dialogue.end_frozen(&job.tree);
                let idle_until = now.plus(dialogue.idle_timeout());
                let ended = self.ended_attempt(&mut job, end, termination.deadline());
                self.frozen = Some((job, idle_until));
                return self.report_end(ended);
            }
        }

        if job.report_at.is_some_and(|at| now >= at) {
            self.report_start(&mut job);
        }
        self.phase = Phase::Running(job, termination);
    }

    /// Thaws a job that has a lease again, or else keeps it frozen for as long as it may wait.
    fn check_suspended(
        &mut self,
        mut job: Box<Job>,
        mut termination: Termination,
        mut suspension: Suspension,
        now: BootTime,
    ) {
        if self.signals.has_sigterm {
            termination.kill(Cause::HandedBack, now);
        }
        let is_kill_due = termination.kill_time().is_some_and(|at| now >= at);

        if !is_kill_due && now < termination.deadline() {
            let frozen_for = suspension.duration(now);
            job.freezes.record(frozen_for, now);

            // The disk may have taken longer than the new lease.
            if BootTime::now() < termination.deadline() {
                return self.thaw(job, termination, suspension, frozen_for);
            }
        }

        let agent_lost_at = self.agent.is_none().then_some(self.agent_seen_at);
        if !is_kill_due && suspension.hold(agent_lost_at, now) {
            self.phase = Phase::Suspended(job, termination, suspension);
            return;
        }

        // Nothing is saved after this kill, because the cluster may have freed the attempt.
        suspension.abort();
        termination.kill(Cause::LeaseLost, now);
        self.check_running(job, termination, now);
    }

    fn thaw(&mut self, job: Box<Job>, mut termination: Termination, suspension: Suspension, frozen_for: Duration) {
        termination.postpone_timeout(frozen_for);
        self.report(&self.attempt.clone(), &Report::Thawed { frozen_for });
        if let Err(error) = suspension.thaw() {
            log_error(format_args!("cannot thaw the job: {error}"));
            termination.kill(Cause::LeaseLost, BootTime::now());
        }

        self.check_running(job, termination, BootTime::now());
    }

    /// Decides how long the job's other processes may run, now that its main process has exited.
    fn handle_main_exit(&mut self, mut job: Box<Job>, mut termination: Termination, now: BootTime) {
        crate::failpoint!("watchdog::before-reap");
        if let Some(checkpointing) = &mut job.checkpointing {
            checkpointing.main_exited(now);
        }

        if *termination.cause() != Cause::Exited {
            return self.check_stopping(job, termination, now);
        }

        if job.tree.has_only_main() {
            // No process is left that could fork, so there is nothing to kill.
            let end = job.reap(Cause::Exited, termination.has_killed());
            return self.finish_job(job, end, termination.deadline());
        }

        // A SIGTERM from outside gives the other processes a grace period too.
        if job.tree.main_ended_by_sigterm() {
            job.signalled_at = Some(now);
            termination.begin_grace(MAX_GRACE_PERIOD, now);
            return self.check_stopping(job, termination, now);
        }

        self.report_start(&mut job);
        let silence = SilenceDetector::new(&job.output, now);
        self.check_lingering(job, termination, silence, now);
    }

    /// Advances a stopped job whose main process has exited. Its other processes get SIGKILL only at the end of the
    /// grace period or of the lease, because a shell dies of SIGTERM at once while its child may write a checkpoint.
    fn check_stopping(&mut self, mut job: Box<Job>, mut termination: Termination, now: BootTime) {
        let is_finished = termination.has_killed() || job.tree.has_only_main();
        if !is_finished {
            job.signal(&mut termination, now);
        }

        // Call `has_killed` again, because `signal` above may just have found that the grace period is over.
        if is_finished || termination.has_killed() {
            return self.kill_remaining(job, termination.cause().clone(), &termination, now);
        }

        if !job.checkpointing.as_ref().is_some_and(Checkpointing::is_stopping) {
            job.tree.terminate_strays();
        }
        self.report_start(&mut job);
        self.phase = Phase::Stopping(job, termination);
    }

    /// Lets the remaining processes run while they write output. One of them may be a filter that still has to write
    /// the last lines, which often contain the error message.
    fn check_lingering(
        &mut self,
        mut job: Box<Job>,
        mut termination: Termination,
        mut silence: SilenceDetector,
        now: BootTime,
    ) {
        let must_kill = termination.due_signal(now).is_some() || silence.has_expired(&job.output, now);
        if must_kill || job.tree.has_only_main() {
            return self.kill_remaining(job, Cause::Exited, &termination, now);
        }
        self.phase = Phase::Lingering(job, termination, silence);
    }

    fn kill_remaining(&mut self, mut job: Box<Job>, cause: Cause, termination: &Termination, now: BootTime) {
        job.kill(termination.cause());
        let end = job.reap(cause, termination.has_killed());
        let lease_deadline = termination.deadline();
        self.check_killed(KilledJob { job, end, lease_deadline, backoff: POLL_BACKOFF, check_at: now }, now);
    }

    /// Kills the remaining processes until none is left.
    fn check_killed(&mut self, mut killed: KilledJob, now: BootTime) {
        if killed.job.tree.is_empty() {
            return self.finish_job(killed.job, killed.end, killed.lease_deadline);
        }

        killed.job.tree.kill();
        if now >= killed.check_at {
            killed.check_at = now.plus(killed.backoff.next_delay());
        }
        self.phase = Phase::Ending(killed);
    }

    /// Reports the end of a job that has no processes left.
    fn finish_job(&mut self, mut job: Box<Job>, mut end: JobEnd, lease_deadline: BootTime) {
        end.usage = end.usage.plus(job.tree.orphan_usage());
        if let Some(dialogue) = &job.dialogue {
            dialogue.adjust_end(&mut end);
        }
        end.out_of_memory = job.oom_kills.hit_job(end.status());
        end.group_killed = job.tree.cgroup().is_some_and(Cgroup::was_killed);

        let ended = self.ended_attempt(&mut job, end, lease_deadline);
        if job.is_unreported() {
            self.spare_buffers = job.into_unused_memory();
        }
        self.report_end(ended);
    }

    /// Passes the job's output to the agent if there is any, and returns the attempt to report.
    fn ended_attempt(&mut self, job: &mut Job, mut end: JobEnd, lease_deadline: BootTime) -> EndedAttempt {
        end.ran_ms = BootTime::now().duration_since(job.started_at).as_millis().try_into().ok();
        end.follows_thaw = job.freezes.was_thawed_recently(BootTime::now());
        let short = if self.has_lost_agent { None } else { job.take_short_output(end.warm.stays) };
        match short {
            Some(output) => end.output = output,
            None if job.has_output() => self.report_start(job),
            None => {}
        }

        let attempt = self.attempt.clone();
        let outcome = AttemptOutcome::Ended(end);
        EndedAttempt { attempt, outcome, output: job.kept_output(), groups: job.groups(), lease_deadline }
    }
}
