//! Judges each worker for one job, and finds what keeps the job waiting. [`hodei_scheduler::explain::explain`] and
//! [`hodei_scheduler::backlog::backlog`] use these rules.

use std::cell::Cell;

use hodei_state::{
    State, fit,
    ids::{Caller, JobId, Millis, Now, WorkerId},
    job::{Attempt, Job},
    registry::{Capacity, Worker, WorkerState},
    spec::{Constraint, JobSpec},
};

use super::verdict::{Blocker, Shortage, WorkerVerdict};
use crate::{
    demand::{Demand, Purpose},
    memory::LeaderMemory,
    planner::{
        candidate::Candidate,
        preemption::preempts_for,
        reserved::{Rank, Reserved},
    },
    provision::pools,
};

/// Maximum number of jobs listed as holding a worker's capacity.
const MAX_HOLDERS: usize = 5;
/// Maximum number of live attempts whose time-outs one judge reads. Further workers may have room earlier, so the earliest
/// time that it finds still holds as "at the latest".
const MAX_TIMEOUTS: u32 = 10_000;

/// Judges workers for one job.
pub(crate) struct Judge<'a> {
    state: &'a State,
    memory: Option<&'a LeaderMemory>,
    now: Now,
    job: Option<&'a Job>,
    demand: &'a Demand,
    spec: &'a JobSpec,
    reserved: &'a Reserved,
    rank: Rank,
    /// Whether verdicts say which jobs hold the missing capacity, and until when. This needs a look at every live
    /// attempt of a worker.
    holders: bool,
    /// What is left of [`MAX_TIMEOUTS`].
    timeouts_left: Cell<u32>,
}

impl<'a> Judge<'a> {
    pub(crate) fn new(
        state: &'a State,
        memory: Option<&'a LeaderMemory>,
        reserved: &'a Reserved,
        now: Now,
        job: Option<&'a Job>,
        demand: &'a Demand,
        holders: bool,
    ) -> Self {
        let spec = &demand.spec;
        let rank = match job {
            Some(job) => reserved.rank(state, job, state.order(job, spec)),
            None => Rank::last_of(spec.priority),
        };
        Self { state, memory, now, job, demand, spec, reserved, rank, holders, timeouts_left: Cell::new(MAX_TIMEOUTS) }
    }

    pub(crate) fn rank(&self) -> Rank {
        self.rank
    }

    pub(crate) fn with_rank(self, rank: Rank) -> Self {
        Self { rank, ..self }
    }

    /// Whether enough workers would have room for the job if it had this rank.
    pub(crate) fn has_room_at(&self, rank: Rank) -> bool {
        let judge = Self { rank, holders: false, timeouts_left: Cell::new(0), ..*self };
        let has_room = |verdict: &WorkerVerdict| {
            matches!(verdict, WorkerVerdict::Fits(_) | WorkerVerdict::Avoided(_) | WorkerVerdict::Unheard { .. })
        };
        let verdicts = self.state.known_workers().map(|worker| judge.verdict(worker));
        verdicts.filter(has_room).nth(self.demand.machines - 1).is_some()
    }

    /// Judges one worker. Reasons that can never change are checked first.
    pub(crate) fn verdict(&self, worker: &Worker) -> WorkerVerdict {
        if let Some(constraint) = fit::constraints(self.spec).iter().find(|one| !fit::holds(one, worker)) {
            let actual = fit::actual(&constraint.attribute, worker).map(Into::into);
            return WorkerVerdict::Constraint { constraint: constraint.clone(), actual };
        }
        let made = self.state.made_worker(worker.id);
        if made.and_then(|made| made.image.as_deref()) != fit::image(self.spec) {
            let value = fit::image(self.spec).unwrap_or_default().to_string();
            let constraint = Constraint { attribute: "image".to_string(), operator: "=".to_string(), value };
            return WorkerVerdict::Constraint { constraint, actual: made.and_then(|made| made.image.clone()) };
        }
        if let Some(wanted) =
            self.spec.resources.architecture.as_ref().filter(|_| !fit::suits_architecture(self.spec, worker))
        {
            return WorkerVerdict::Architecture { wanted: wanted.clone(), actual: worker.architecture.clone() };
        }
        let purpose = Purpose::of(self.state, worker.id);
        if let Some(bar) = self.demand.bar(worker, &purpose, &self.state.tenancy(worker)) {
            return WorkerVerdict::Barred(bar);
        }
        let needed = self.demand.needed_on(worker);
        if !worker.capacity.holds(&needed) {
            return WorkerVerdict::TooSmall(shortages(&worker.capacity, &needed));
        }
        if let Some((offered, needed)) = purpose.shortfall(worker, &self.demand.requested()) {
            return WorkerVerdict::TooSmall(shortages(&offered, &needed));
        }
        if made.is_some_and(|made| !made.takes_jobs()) {
            return WorkerVerdict::TakesNone(WorkerState::Draining);
        }
        if !worker.serves() || self.state.is_revoked(Caller::Agent(worker.id)) {
            return WorkerVerdict::TakesNone(worker.state);
        }
        if let Some(at) = worker.ends_at().filter(|_| !fit::lasts(self.spec, worker, self.now.stamp)) {
            return WorkerVerdict::EndsSoon { at };
        }
        if let Some(set_aside) = worker.set_aside {
            return WorkerVerdict::SetAside(set_aside);
        }
        let on = worker.session_ref();
        if let Some(what) = self.memory.and_then(|memory| memory.lacks(on)) {
            return WorkerVerdict::Lacking { what: what.to_string() };
        }
        if self.demand.unfit.has(worker.id) {
            return WorkerVerdict::Declines;
        }
        if !worker.free().holds(&needed) {
            return WorkerVerdict::NoRoom {
                lacks: shortages(&worker.free(), &needed),
                held_by: if self.holders { self.held_by(worker) } else { Vec::new() },
                is_reserved: false,
                free_by: (self.holders && self.demand.machines == 1).then(|| self.free_by(worker)).flatten(),
            };
        }
        let left = self.reserved.left(worker.id, worker.free(), self.rank);
        if !left.holds(&needed) {
            let held_by = self.reserved.for_jobs(worker.id, self.rank).take(MAX_HOLDERS).collect();
            return WorkerVerdict::NoRoom {
                lacks: shortages(&left, &needed),
                held_by,
                is_reserved: true,
                free_by: None,
            };
        }
        let candidate = Candidate::new(self.state, worker, &self.state.weights(), self.memory, self.now);
        if self.memory.is_some() && candidate.fresh(self.spec).is_none() {
            let age = candidate.heartbeat.map(|(_, age)| age);
            let awaited = candidate.awaited_until.is_some();
            return WorkerVerdict::Unheard { age, score: candidate.score(&self.state.weights(), self.demand), awaited };
        }
        let score = candidate.score(&self.state.weights(), self.demand);
        let avoided = self.job.is_some_and(|job| job.avoid == Some(worker.id));
        if avoided { WorkerVerdict::Avoided(score) } else { WorkerVerdict::Fits(score) }
    }

    pub(crate) fn blocker(&self, workers: &[(WorkerId, WorkerVerdict)]) -> Option<Blocker> {
        let any = |is: fn(&WorkerVerdict) -> bool| workers.iter().any(|(_, verdict)| is(verdict));
        if self.job.is_some() && self.demand.unfit.withholds {
            return Some(Blocker::Checking);
        }
        if self.demand.machines > 1 {
            let count = |is: fn(&WorkerVerdict) -> bool| workers.iter().filter(|(_, verdict)| is(verdict)).count();
            let free = count(|verdict| matches!(verdict, WorkerVerdict::Fits(_) | WorkerVerdict::Avoided(_)));
            let with_unheard = free + count(|verdict| matches!(verdict, WorkerVerdict::Unheard { .. }));
            match with_unheard + count(|verdict| matches!(verdict, WorkerVerdict::NoRoom { .. })) {
                _ if free >= self.demand.machines => return None,
                _ if with_unheard >= self.demand.machines => return Some(Blocker::Heartbeat),
                able if able >= self.demand.machines => return Some(Blocker::NoRoom),
                0 => {}
                _ if any(|verdict| matches!(verdict, WorkerVerdict::Declines)) => return Some(Blocker::Declined),
                _ => return Some(Blocker::TooFewWorkers),
            }
        }
        if any(|verdict| matches!(verdict, WorkerVerdict::Fits(_))) {
            return self.awaits_better(workers).then_some(Blocker::AwaitsBetter);
        }
        if any(|verdict| matches!(verdict, WorkerVerdict::Avoided(_))) {
            return self.may_yet_answer(workers).then_some(Blocker::Avoids);
        }
        let blocker = if workers.is_empty() {
            Blocker::NoWorker
        } else if any(|verdict| matches!(verdict, WorkerVerdict::Unheard { .. })) {
            Blocker::Heartbeat
        } else if self.job.is_some_and(|job| preempts_for(self.state, job.id)) {
            Blocker::Preempting
        } else if any(|verdict| matches!(verdict, WorkerVerdict::NoRoom { .. })) {
            Blocker::NoRoom
        } else if any(|verdict| matches!(verdict, WorkerVerdict::Lacking { .. })) {
            Blocker::Lacking
        } else if any(|verdict| matches!(verdict, WorkerVerdict::Declines)) {
            Blocker::Declined
        } else if let Some(until) = set_aside_until(workers) {
            Blocker::SetAside { until }
        } else if any(|verdict| matches!(verdict, WorkerVerdict::EndsSoon { .. })) {
            Blocker::EndsSoon
        } else if any(|verdict| matches!(verdict, WorkerVerdict::TakesNone(state) if *state != WorkerState::Draining)) {
            Blocker::NoneTakesJobs
        } else if any(|verdict| matches!(verdict, WorkerVerdict::TakesNone(_))) {
            Blocker::Draining
        } else if any(|verdict| matches!(verdict, WorkerVerdict::TooSmall(_))) {
            Blocker::TooSmall
        } else if any(|verdict| matches!(verdict, WorkerVerdict::Barred(_))) {
            Blocker::Barred
        } else {
            Blocker::NoneSuits
        };
        match blocker {
            Blocker::Heartbeat | Blocker::Preempting => Some(blocker),
            // Another worker would help.
            _ => Some(pools::blocker(self.state, self.demand, self.now.stamp).unwrap_or(blocker)),
        }
    }

    /// Whether the job waits for a better worker than those on which it fits, because that worker was asked for a
    /// heartbeat.
    fn awaits_better(&self, workers: &[(WorkerId, WorkerVerdict)]) -> bool {
        let may_wait = self
            .job
            .zip(self.memory)
            .is_none_or(|(job, memory)| memory.may_await_better_until(job.id, self.now.mono).is_some());
        let fits = workers.iter().filter_map(|(_, verdict)| match verdict {
            WorkerVerdict::Fits(score) => Some(score.total()),
            _ => None,
        });
        let best = fits.max();
        may_wait
            && workers.iter().any(|(worker, verdict)| match verdict {
                WorkerVerdict::Unheard { score, awaited: true, .. } => {
                    Some(score.total()) > best && self.job.is_none_or(|job| job.avoid != Some(*worker))
                }
                _ => false,
            })
    }

    /// Whether the job should wait for a worker without a recent heartbeat, rather than return to the worker on which
    /// it has just failed.
    fn may_yet_answer(&self, workers: &[(WorkerId, WorkerVerdict)]) -> bool {
        let unheard = workers.iter().filter(|(_, verdict)| matches!(verdict, WorkerVerdict::Unheard { .. }));
        let unheard = unheard.filter(|(worker, _)| self.job.is_none_or(|job| job.avoid != Some(*worker)));
        let mut unheard = unheard.filter_map(|(worker, _)| self.state.worker(*worker));
        unheard.any(|worker| self.memory.is_some_and(|memory| memory.may_answer(worker, self.spec, self.now.mono)))
    }

    /// Some jobs that hold capacity of the worker.
    fn held_by(&self, worker: &Worker) -> Vec<JobId> {
        let live = self.state.indexes().live.range((worker.id, JobId(0), 0)..=(worker.id, JobId(u128::MAX), u32::MAX));
        live.take(MAX_HOLDERS).map(|(&(_, job, _), _)| job).collect()
    }

    /// When enough capacity will be free, at the latest, because the worker's attempts reach their time-outs.
    fn free_by(&self, worker: &Worker) -> Option<Millis> {
        self.timeouts_left.set(self.timeouts_left.get().checked_sub(worker.used.slots)?);
        let attempts = self.state.live_attempts(worker.id);
        let mut ends: Vec<_> = attempts.filter_map(|attempt| self.ends_by(attempt)).collect();
        ends.sort_by_key(|(at, _)| *at);
        let mut free = worker.free();
        ends.into_iter().find_map(|(at, freed)| {
            free = free.plus(&freed);
            free.holds(&self.demand.needed_on(worker)).then_some(at)
        })
    }

    /// When an attempt ends at the latest, and the capacity that it then frees. `None` if the attempt is not being
    /// stopped and its job has no time-out.
    fn ends_by(&self, attempt: &Attempt) -> Option<(Millis, Capacity)> {
        let spec = self.state.spec(attempt.id.job)?;
        let cancelled = self.state.job(attempt.id.job).is_some_and(|job| job.cancel.is_some());
        let by = if cancelled || attempt.taken_back.is_some() {
            self.now.stamp.plus(spec.grace_period_ms)
        } else {
            let started = attempt.started_at.unwrap_or(self.now.stamp);
            started.plus(spec.timeout_ms?).plus(spec.grace_period_ms).max(self.now.stamp)
        };
        Some((by, self.state.needed_on(attempt.id.job, &spec, attempt.worker)))
    }
}

pub(crate) fn shortages(there: &Capacity, needed: &Capacity) -> Vec<Shortage> {
    let kinds = [
        ("slots", u64::from(needed.slots), u64::from(there.slots)),
        ("cpu_millis", needed.cpu_millis, there.cpu_millis),
        ("memory_mb", needed.memory_mb, there.memory_mb),
        ("storage_mb", needed.storage_mb, there.storage_mb),
        ("gpu", u64::from(needed.gpu), u64::from(there.gpu)),
    ];
    let short = kinds.into_iter().filter(|(_, needed, there)| needed > there);
    short.map(|(what, needed, there)| Shortage { what, needed, there }).collect()
}

fn set_aside_until(workers: &[(WorkerId, WorkerVerdict)]) -> Option<Millis> {
    let set_aside = workers.iter().filter_map(|(_, verdict)| match verdict {
        WorkerVerdict::SetAside(set_aside) => Some(set_aside.until),
        _ => None,
    });
    set_aside.min()
}
