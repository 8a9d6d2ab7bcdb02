//! What the plan does besides placing jobs: commands for what has become due, and when to plan again.

use std::collections::BTreeSet;

use super::{MAX_COMMANDS, Plan, Planner, preemption::preempts_for, subject};
use crate::command::Command;
use crate::format::more::More;
use crate::model::ids::{JobId, Millis, WorkerId};

/// Maximum number of arrays per call whose tasks are cancelled.
const MAX_STOPPING: usize = 4;
/// Maximum number of jobs per call that end because they have not started in time.
const MAX_LATE: usize = 1_000;
/// How soon to plan again while jobs wait for a heartbeat, unless something else triggers a plan earlier.
const REPLAN_INTERVAL_MS: u64 = 1_000;

impl Planner<'_> {
    /// Commands for drains whose deadline has passed.
    fn overdue_drains(&self) -> Vec<Command> {
        let due = self.state.indexes.drains.iter().take_while(|(due, _)| *due <= self.now.stamp).take(MAX_COMMANDS);
        due.filter_map(|&(_, worker)| {
            let nonce = self.state.worker(worker)?.drain?.nonce;
            Some(Command::DrainOverdue { worker, nonce })
        })
        .collect()
    }

    /// Commands for workers that have been set aside for long enough.
    fn set_aside_no_more(&self) -> Vec<Command> {
        let over = self.state.indexes.set_aside.iter().take_while(|(until, _)| *until <= self.now.stamp);
        over.take(MAX_COMMANDS).map(|&(_, worker)| Command::SetAsideOver { worker }).collect()
    }

    /// The command for jobs that had to start by now, and that this plan does not start either.
    fn too_late(&self) -> Option<Command> {
        let late = self.state.indexes.start_by.iter().take_while(|(by, _)| *by <= self.now.stamp);
        let late: Vec<JobId> =
            late.map(|(_, job)| *job).filter(|job| self.state.awaits_first_start(*job)).take(MAX_LATE).collect();
        if late.is_empty() {
            return None;
        }
        let preempts = |command: &Command| match command {
            Command::Preempt { for_job, .. } => Some(*for_job),
            other => subject(other),
        };
        let placed: BTreeSet<JobId> = self.commands.iter().filter_map(preempts).collect();
        // Once attempts are stopped for a job, it gets their capacity.
        let starts =
            |job: &JobId| placed.contains(job) || self.awaiting_better.contains(job) || preempts_for(self.state, *job);
        // A mistyped command fails with its own reason.
        let is_checked = |job: &JobId| {
            let demand = self.state.declined(*job).and_then(|(job, ..)| self.memory.demand(self.state, job));
            demand.is_some_and(|demand| demand.unfit.withholds)
        };
        let jobs: Vec<_> = late.into_iter().filter(|job| !starts(job) && !is_checked(job)).collect();
        let more = More::default().with(Command::TOO_LATE, &true);
        (!jobs.is_empty()).then_some(Command::FailJobs { jobs, message: String::new(), more })
    }

    pub(super) fn finish(mut self) -> Plan {
        self.commands.extend(self.too_late());
        self.commands.extend(self.overdue_drains());
        self.commands.extend(self.set_aside_no_more());
        let stopping = self.state.indexes.stopping.iter().take(MAX_STOPPING);
        self.commands.extend(stopping.map(|array| Command::CancelTasks { array: *array, more: More::default() }));
        self.commands.extend(self.unfinished_replacement());
        let admitted = self.admitted_pipelines();
        if !admitted.is_empty() {
            self.commands.push(Command::SettleNeeds { more: More::default().with(Command::ADMIT, &admitted) });
        } else if self.state.is_unsettled() {
            self.commands.push(Command::SettleNeeds { more: More::default() });
        }
        let early = self.is_tired() && !self.misfits.is_empty();
        Plan {
            wake_at: self.wake_at(early),
            commands: self.commands,
            ask_heartbeat: self.asked.into_iter().collect(),
            awaiting_better: self.awaiting_better,
            blocked: self.blocked.after(&self.state.indexes.queue, self.misfits, early),
            reservations: self.reserved.into_list(),
            recent_usage: self.order.into_usage(),
        }
    }

    /// When to plan again. `early`: this plan has not reached the end of the queue.
    fn wake_at(&self, early: bool) -> Option<Millis> {
        let (indexes, now) = (&self.state.indexes, self.now);
        let soon = now.stamp.plus(1);
        let drained = indexes.drains.range((soon, WorkerId(0))..).next().map(|&(due, _)| due);
        let set_aside = indexes.set_aside.range((soon, WorkerId(0))..).next().map(|&(until, _)| until);
        let next = indexes.backoff.range((soon, (0, 0))..).next().map(|&(until, _)| until);
        let late = indexes.start_by.range((soon, JobId(0))..).next().map(|&(by, _)| by);
        let ask_again = (!self.asked.is_empty()).then(|| now.stamp.plus(REPLAN_INTERVAL_MS));
        let awaiting = self.await_until.map(|until| now.stamp.plus(until.0.saturating_sub(now.mono.0)));
        let go_on = (early || self.has_released).then_some(now.stamp);
        [next, late, ask_again, awaiting, drained, set_aside, go_on].into_iter().flatten().min()
    }
}
