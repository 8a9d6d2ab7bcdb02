//! Lets a job with a [fraction of a GPU](hodei_state::gpu_fraction) join a GPU that is already shared. That needs no
//! free GPU and none of a quota. If the job cannot join, the walk treats it as a job for a whole GPU.
//!
//! Each job that joins keeps the GPU taken for longer. So a job does not join if that could delay an earlier job that
//! waits for the GPUs of the same worker or quota.

use std::cmp::Reverse;

use hodei_state::{gang::Assignment, index::shared_gpus::GpuShare, job::Job, score::Choice};

use super::{Context, Planner, Request, WalkStep, candidate::Candidate, reserved::Precedence, walk::Turn};
use crate::placement::{demand::key_of, order::QueueItem};

impl<'a> Planner<'a> {
    /// Starts a job, or one task, on a shared GPU. Returns `None` if it has no fraction, or cannot join.
    pub(super) fn join_shared_gpu(&mut self, item @ (order, class): QueueItem, turn: Turn) -> Option<WalkStep> {
        if !class.needs_gpus() || self.skipped.classes.contains(&class) {
            return None;
        }
        let job = self.cx.state.queued_job(order)?;
        let candidates = self.fullest_first(self.cx.state.gpu_share(job)?);
        if candidates.is_empty() {
            return None;
        }

        // The jobs ahead start or reserve first.
        if turn == Turn::InOrder && !self.overtakers.is_empty() {
            return Some(WalkStep::AfterOvertakers);
        }
        self.waitlist.settle(&self.decisions);

        let request = self.request_to_join(job, item)?;
        let (index, assignment) = self.choose_shared(&request, candidates)?;
        if job.avoid_worker == Some(assignment.session.worker) && self.can_take_free_gpu(&request) {
            return None;
        }

        self.start(&request, index, assignment);
        Some(self.step_after_fraction(job))
    }

    /// An array starts one fraction per visit, because each start decides where the next task can join.
    pub(super) fn step_after_fraction(&self, job: &Job) -> WalkStep {
        let has_more_tasks = self.cx.state.array(job.id).is_some() && self.decisions.startable(self.cx.state, job) > 0;
        if has_more_tasks { WalkStep::SameJob } else { WalkStep::NextInClass }
    }

    /// For a fraction that cannot start: how short a job of its family must be to join ahead of a reservation.
    pub(super) fn missed_gap_to_join_ms(&self, (order, class): QueueItem) -> Option<u64> {
        let state = self.cx.state;
        let reserved = &self.waitlist.reserved;
        if !class.needs_gpus() {
            return None;
        }

        let job = state.queued_job(order).filter(|job| state.gpu_fraction(job.id).is_some())?;
        reserved.missed_gap_ms(reserved.precedence(state, job, order))
    }

    /// The indexes of the candidates with a shared GPU on which the fraction fits.
    fn fullest_first(&mut self, share: GpuShare) -> Vec<usize> {
        self.fleet.probes += self.fleet.candidates.len();
        let used = |index: &usize| self.fleet.candidates[*index].shared_gpus.fullest_for(share).map(|gpu| gpu.used);

        let mut indexes: Vec<_> = (0..self.fleet.candidates.len()).filter(|index| used(index).is_some()).collect();
        indexes.sort_by_cached_key(|index| Reverse(used(index)));
        indexes
    }

    /// The job's request, if nothing but a worker keeps it from joining.
    fn request_to_join(&mut self, job: &'a Job, item @ (order, class): QueueItem) -> Option<Request<'a>> {
        let Context { state, memory, .. } = self.cx;
        let demand = self.cx.demand(job)?;
        self.skipped.record_retry(&demand);
        let run_time = memory.estimates.of(state, job, &demand.spec);
        let precedence = Precedence { run_time, ..Precedence::of(state, job, order) };
        let key = key_of(state, job, class, self.fleet.outlasted_ms(class.timeout_ms()));

        let may_start = !demand.unfit.awaits_check
            && !memory.is_postponed(state, job.id)
            && self.decisions.startable(state, job) > 0
            && self.waitlist.limits_allow_joining(job, precedence, &self.decisions);
        may_start.then_some(Request { job, item, demand, key, precedence })
    }

    /// The first of these candidates that can take the job. The worker on which it has just failed is the last resort.
    fn choose_shared(&mut self, request: &Request<'_>, mut indexes: Vec<usize>) -> Option<(usize, Assignment)> {
        let is_avoided = |candidate: &Candidate<'_>| request.job.avoid_worker == Some(candidate.worker.id);
        indexes.retain(|index| self.can_join(&self.fleet.candidates[*index], request));
        indexes.sort_by_key(|index| is_avoided(&self.fleet.candidates[*index]));
        let candidates = u32::try_from(indexes.len()).unwrap_or(u32::MAX);

        for index in indexes {
            let candidate = &self.fleet.candidates[index];
            let Some(heartbeat) = candidate.fresh_heartbeat(&request.demand.spec) else {
                self.fleet.heartbeats.asked.insert(candidate.worker.id);
                continue;
            };
            let choice = Choice { candidates, score: candidate.score(&self.fleet.weights, &request.demand) };
            return Some((index, Assignment { session: candidate.worker.session_ref(), heartbeat, choice }));
        }
        None
    }

    fn can_join(&self, candidate: &Candidate<'_>, Request { demand, precedence, .. }: &Request<'_>) -> bool {
        let reserved = &self.waitlist.reserved;
        let usable = reserved.usable_capacity(candidate.worker.id, candidate.free, *precedence);
        usable.can_hold(&demand.requested().without_gpus())
            && self.fleet.suits(candidate, demand)
            && !reserved.awaits_gpus(candidate.worker, *precedence)
    }

    fn can_take_free_gpu(&mut self, request: &Request<'_>) -> bool {
        self.waitlist.allowed_starts(request.job, request.precedence, &self.decisions) > 0
            && self.fleet.choose(request, &self.waitlist.reserved).takes_capacity()
    }
}
