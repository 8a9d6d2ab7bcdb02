//! Takes a job through its [phases](Phase), until no process of it is left.
//!
//! ```text
//! Running ─┬ the main process exits by itself ───── Lingering ─┬ SIGKILL ─ Ending ─ Idle
//!          └ it was stopped, or died of SIGTERM ─── Stopping ──┘
//! ```

use std::time::Duration;

use super::Watchdog;
use crate::{
    cgroup::Cgroup,
    clock::Boot,
    shutdown::MAX_GRACE_PERIOD,
    watchdog::{
        ends::EndedAttempt,
        final_report::AttemptOutcome,
        job::Job,
        phase::Phase,
        silence::Silence,
        termination::{DueSignal, Termination},
        tree::{MAX_POLL_INTERVAL, MIN_POLL_INTERVAL},
        wire::{Cause, End},
    },
};

impl Watchdog {
    pub(super) fn look_at_running(&mut self, mut job: Box<Job>, mut termination: Termination, now: Boot) {
        let has_ended = job.tree.main_has_ended();
        if has_ended {
            self.signals.settle(now.until(job.started_at), termination.next());
        }
        if self.signals.has_sigterm {
            termination.hand_back(MAX_GRACE_PERIOD, now);
        }
        if !has_ended {
            match termination.due(now) {
                Some(DueSignal::Terminate) => job.tree.terminate(),
                Some(DueSignal::Kill) => job.tree.kill(),
                None => {}
            }
            if job.report_at.is_some_and(|at| now >= at) {
                self.report_start(&mut job);
            }
            self.phase = Phase::Running(job, termination);
            return;
        }
        crate::failpoint!("watchdog::before-reap");
        if *termination.cause() == Cause::Itself {
            if job.tree.has_only_main() {
                // No process is left that could create another one.
                let end = job.reap(Cause::Itself);
                return self.has_ended(job, end, termination.deadline());
            }
            if job.tree.main_ended_by_sigterm() {
                job.signalled_at = Some(now);
                termination.begin_grace(MAX_GRACE_PERIOD, now);
                return self.look_at_stopping(job, termination, now);
            }
            self.report_start(&mut job);
            let silence = Silence::new(&job.output, now);
            return self.look_at_lingering(job, termination, silence, now);
        }
        self.look_at_stopping(job, termination, now);
    }

    /// When a job is stopped, SIGKILL comes at the end of the grace period or of the lease, not when the main process
    /// exits: a shell dies of SIGTERM at once, while its child writes a checkpoint.
    pub(super) fn look_at_stopping(&mut self, mut job: Box<Job>, mut termination: Termination, now: Boot) {
        let is_over = termination.has_killed() || job.tree.has_only_main();
        if !is_over && termination.due(now) == Some(DueSignal::Terminate) {
            job.tree.terminate();
        }
        if is_over || termination.has_killed() {
            return self.end(job, termination.cause().clone(), termination.deadline(), now);
        }
        job.tree.terminate_strays();
        self.report_start(&mut job);
        self.phase = Phase::Stopping(job, termination);
    }

    /// The main process has ended by itself. Another process may be a filter that still has to write the last lines of
    /// the output, which often contain the error message.
    pub(super) fn look_at_lingering(
        &mut self,
        job: Box<Job>,
        mut termination: Termination,
        mut silence: Silence,
        now: Boot,
    ) {
        let ends = termination.due(now).is_some() || silence.is_long_enough(&job.output, now);
        if ends || job.tree.has_only_main() {
            return self.end(job, Cause::Itself, termination.deadline(), now);
        }
        self.phase = Phase::Lingering(job, termination, silence);
    }

    fn end(&mut self, mut job: Box<Job>, cause: Cause, until: Boot, now: Boot) {
        job.tree.kill();
        let end = job.reap(cause);
        self.look_at_rest(job, end, until, (MIN_POLL_INTERVAL, now), now);
    }

    /// Kills the remaining processes until none is left.
    pub(super) fn look_at_rest(
        &mut self,
        job: Box<Job>,
        end: End,
        until: Boot,
        (look, at): (Duration, Boot),
        now: Boot,
    ) {
        if !job.tree.is_empty() {
            job.tree.kill();
            let (look, look_at) =
                if now >= at { ((look * 2).min(MAX_POLL_INTERVAL), now.plus(look)) } else { (look, at) };
            self.phase = Phase::Ending { job, end, until, look, look_at };
            return;
        }
        self.has_ended(job, end, until);
    }

    fn has_ended(&mut self, mut job: Box<Job>, mut end: End, until: Boot) {
        end.usage = end.usage.plus(job.tree.orphans_used());
        end.out_of_memory = job.oom_kills.concern(end.status());
        end.group_killed = job.tree.cgroup().is_some_and(Cgroup::was_killed);
        if job.has_output() {
            self.report_start(&mut job);
        }
        let groups = job.groups();
        let job = if job.is_unknown() {
            self.memory = job.into_unused_memory();
            None
        } else {
            Some(job)
        };
        let (attempt, outcome) = (self.attempt.clone(), AttemptOutcome::Ended(end));
        self.told(EndedAttempt { attempt, outcome, job, groups, until });
    }
}
