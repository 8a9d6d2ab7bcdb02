//! Starts and ends the rounds of gangs, and decides their results ([`crate::gang`]).

use std::collections::BTreeSet;

use super::{
    checkpoints::TrialEnd,
    ending::{retry_budget, retry_or_finish},
    scheduling::{CapacityCheck, out_of_date},
};
use crate::{
    apply::{Context, Result, queue::arrays::OFFSET_BITS},
    format::invalid::{check, truncate},
    model::{
        array::{Array, task_id},
        events::{EndReason, Event},
        gang::{Assignment, MAX_MACHINES, RoundCause},
        ids::{AttemptRef, JobId},
        job::{
            Attempt, AttemptEnd, EndedBy, Eviction, Job, JobState, Reason, RetryBudget, RetryDecision, exit_status_of,
            finish,
        },
        outcome::Outcome,
        registry::Capacity,
        spec::Retry,
    },
    state::State,
};

/// Maximum length of the output pattern that is quoted when a gang fails for a missing output, in bytes.
const MAX_PATTERN_SHOWN: usize = 256;

impl State {
    /// Assigns all members of a gang, or none. The outcome names the attempt of rank 0.
    pub(in crate::apply) fn start_round(
        &mut self,
        context: Context,
        id: JobId,
        round: u32,
        members: &[Assignment],
    ) -> Result {
        let (job, array, spec) = self.waiting_array(id)?;
        let worker_count = members.iter().map(|member| member.session.worker).collect::<BTreeSet<_>>().len();
        let size = array.tasks.all as usize;
        let is_whole = array.is_gang() && members.len() == size && worker_count == size;
        check(is_whole, "members", "a worker of its own for each member of a gang")?;
        if array.startable() == 0 || self.open_dependencies(id) > 0 || round != self.next_round(id) {
            return Err(out_of_date("this round is not due"));
        }

        // Check the limits and every worker before the first write.
        let needed = |member: &Assignment| self.footprint_on(id, &spec, member.session.worker);
        let largest = members.iter().fold(Capacity::default(), |largest, member| largest.max_each(&needed(member)));
        self.check_limits(job, largest, CapacityCheck::Free)?;
        let lenders = self.lenders_for(job);
        let tenant = self.tenant(job);
        let mut workers = Vec::new();
        for member in members {
            workers.push(self.check_worker(member.session, &needed(member), &tenant, CapacityCheck::Free)?.clone());
        }
        let port = self.free_port(context.index, array.port()).ok_or_else(|| out_of_date("no port is free"))?;

        // The members' ids are derived from the gang's. If an unrelated job has one of them, the gang fails.
        let job = job.clone();
        let array = array.clone();
        let mut member_ids = (0..array.tasks.all).map(|rank| task_id(id, rank));
        if let Some(other) = member_ids.find(|member_id| self.collides_with_task(*member_id)) {
            self.fail_open_task(Array { stopped: true, ..array }, format!("job {other} has the id of a member"));
            return Ok(Outcome::Done);
        }

        self.update_job(Job { started_at: job.started_at.or(Some(self.stamp())), not_before: None, ..job });
        self.put_array(array.with(Array::PORT, &port));
        self.clear_outputs(id);

        for ((rank, member), worker) in (0..).zip(members).zip(workers) {
            // Jobs and uses of secrets are keyed by their log position, so each member needs its own offset. Members
            // take the highest offsets, because the command's other effects count up from 0.
            let place = u32::MAX - MAX_MACHINES + rank;
            let member_context = Context { offset: context.offset | (place << OFFSET_BITS), ..context };
            if round == 1 {
                self.create_task(member_context, id, rank);
            }
            let Some(member_job) = self.job(task_id(id, rank)).cloned() else { continue };
            self.values.remove(&member_job.id, &mut self.dirty);
            self.set_lenders(member_job.id, lenders);
            self.begin_attempt(member_context, member_job, &spec, &tenant, worker, *member);
        }
        Ok(Outcome::Assigned { attempt: AttemptRef { job: task_id(id, 0), attempt: round, fence: context.index } })
    }

    /// If the job is a gang member, evicts all live attempts of its round.
    pub(in crate::apply) fn end_round_of(&mut self, member: JobId) {
        let Some(gang) = self.gang_of(member) else { return };
        let running = self.round(gang).filter(|attempt| attempt.is_live() && attempt.eviction.is_none());
        for attempt in running.cloned().collect::<Vec<_>>() {
            self.put_attempt(Attempt { eviction: Some(Eviction::RoundEnded), ..attempt });
        }
    }

    /// Fails a gang's round that workers have declined and that no other workers can start either. Each worker's error
    /// becomes the result of its member's attempt.
    pub(in crate::apply) fn fail_declined_round(&mut self, gang: JobId) {
        for mut attempt in self.round(gang).filter(|attempt| attempt.was_unfit()).cloned().collect::<Vec<_>>() {
            if let Some(end) = &mut attempt.end {
                end.by = EndedBy::Result;
            }
            self.put_attempt(attempt);
        }
        self.conclude_round(gang);
    }

    /// Decides what happens to a gang once the attempts of all its members have ended: either all members finish, or
    /// all wait for another round. Does nothing while an attempt is live.
    pub(in crate::apply) fn conclude_round(&mut self, id: JobId) {
        let Some(gang) = self.job(id) else { return };
        if self.is_round_live(id) {
            return;
        }
        let gang = gang.clone();
        let mut round: Vec<Attempt> = self.round(id).cloned().collect();
        self.merge_round_outputs(id, &mut round);

        // Sort the member that caused the round to end first, and apply the retry rules to that member. The gang takes
        // over its retry counts and its backoff.
        round.sort_by_key(RoundCause::of);
        let Some((cause_job, next)) = self.round_verdict(&round) else { return };
        let Job { retries, not_before, avoid_worker, .. } = cause_job;
        self.update_job(Job { retries, not_before, avoid_worker, ..gang });

        // Apply the same decision to every member.
        for attempt in round {
            let (Some(job), Some(end)) = (self.job(attempt.id.job), attempt.end.clone()) else { continue };
            let is_cause = job.id == cause_job.id;
            let event_end = EndReason::from(&end.reason);
            let base = if is_cause { &cause_job } else { job };
            let mut job = Job { retries, avoid_worker, not_before: None, ..base.clone() };
            if cause_job.state.is_terminal() && !is_cause {
                // A member succeeds only if its round does, so that no dependent starts on part of a failed gang.
                let reason = if end.reason.is_success() && cause_job.state != JobState::Succeeded {
                    Reason::Evicted { eviction: Eviction::RoundEnded, exit_code: Some(0), signal: None }
                } else {
                    end.reason.clone()
                };
                finish(&mut job, reason, self.stamp());
            }

            let member = attempt.id;
            let worker = attempt.worker;
            let by = end.by;
            let state = job.state;
            self.put_attempt(Attempt { end: Some(AttemptEnd { next, ..end }), ..attempt });
            self.update_job(job);
            if state.is_terminal() {
                self.emit_attempt_end(member, worker, by, state, event_end);
            } else if is_cause {
                self.emit(&Event::JobRequeued { job: id, attempt: member.attempt, worker, end: event_end });
            }
        }
    }

    /// Decides the next state of the member that caused the round to end, as if it were a single job. That member's
    /// attempt must come first in `round`.
    fn round_verdict(&mut self, round: &[Attempt]) -> Option<(Job, RetryDecision)> {
        let cause = round.first()?;
        let mut job = self.job(cause.id.job)?.clone();
        let mut retry = self.spec(cause.id.job)?.retry;
        // The member that hits a retryable error is not always the first to exit. So if any member's exit code is
        // retryable, clear the list of codes, which makes every code retryable.
        if round.iter().flat_map(|attempt| &attempt.end).any(|end| is_retryable_exit(&end.reason, &retry)) {
            retry.exit_codes.clear();
        }

        let reason = &cause.end.as_ref()?.reason;
        let can_retry = self.may_start_again(&job, &retry);
        let now = self.stamp();
        let has_succeeded = round.iter().flat_map(|attempt| &attempt.end).all(|end| end.reason.is_success());
        let eviction = if has_succeeded { None } else { cause.own_eviction() };

        let was_stopped = job.cancel.is_some() || eviction.is_some();
        let has_fallen_back = self.review_probation(cause, &TrialEnd { reason, was_stopped, can_retry, ran_ms: None });

        let next = if has_fallen_back {
            job.not_before = None;
            RetryDecision::Requeue
        } else if RoundCause::of(cause) == RoundCause::Declined {
            self.requeue_declined(&mut job, eviction, cause.worker, reason)
        } else if let Some(eviction) = eviction {
            let (exit_code, signal) = exit_status_of(reason);
            let reason = Reason::Evicted { eviction, exit_code, signal };
            self.requeue_evicted(&mut job, &retry, eviction, reason, can_retry)
        } else {
            retry_or_finish(&mut job, &retry, reason.clone(), cause.worker, can_retry, now)
        };
        Some((job, next))
    }

    /// Turns members that only lack required outputs into successes, if each required output was written by some
    /// member.
    fn merge_round_outputs(&self, gang: JobId, round: &mut [Attempt]) {
        let reasons = || round.iter().flat_map(|attempt| &attempt.end).map(|end| &end.reason);
        let outputs = self.job_files(gang).map_or_default(|files| files.outputs);
        // Each member reports one digit per required output, which is `1` if it has found that output.
        let is_found =
            |index: usize| reasons().filter_map(Reason::found_outputs).any(|digits| digits.get(index) == Some(&b'1'));
        let lacking = outputs.iter().filter(|output| !output.optional).enumerate().find(|(index, _)| !is_found(*index));

        let pooled = match lacking.filter(|_| reasons().all(Reason::is_unmatched_output)) {
            None => Reason::Exited { code: 0 },
            // Older agents do not report which outputs they have found.
            Some(_) if reasons().any(|reason| reason.found_outputs().is_none()) => return,
            Some((_, output)) => Reason::unmatched_output(&truncate(&output.path, MAX_PATTERN_SHOWN)),
        };

        for end in round.iter_mut().flat_map(|attempt| &mut attempt.end).filter(|end| end.reason.is_unmatched_output())
        {
            end.reason = pooled.clone();
        }
    }
}

/// Whether a member has ended with a retryable exit code. For an evicted member, 137 and 143 do not count: they are how
/// a shell reports the SIGKILL or SIGTERM that stopped it.
fn is_retryable_exit(reason: &Reason, retry: &Retry) -> bool {
    match *reason {
        Reason::Evicted { exit_code: Some(code), .. } => {
            !matches!(code, 0 | 137 | 143) && retry.exit_codes.contains(&code)
        }
        _ => retry_budget(reason, retry) == Some(RetryBudget::Failure),
    }
}
