//! The scheduler: decides which pending job runs on which worker. It only proposes commands. `apply` checks every
//! decision again, so a plan based on an old state wastes at most a log entry.
//!
//! Jobs are taken by priority, then by age. For each job, the scheduler
//!
//! 1. filters the workers: by free capacity, by what the job demands (`demand`), and by a heartbeat that is recent
//!    enough to base a lease on,
//! 2. takes the worker with the best score (`score`), and among equal scores the first. The worker on which the job has
//!    just failed is taken only if the job fits on no other.
//!
//! If a worker's heartbeat is too old for the job's lease, the plan asks the worker for a new one. If this worker would
//! score better than the best of the others, the job waits for it. Meanwhile, the job reserves room on both workers. It
//! waits at most half a second after the request, and half a second in total (`LeaderMemory`). If the worker has not
//! answered by then, no job waits for it until it sends a heartbeat again.
//!
//! A job that others would pass for ever gets a reservation of a worker and of its limits (`blocked`, `reserved`).
//!
//! Pipelines that hold limits as a whole get them here, too (`pipelines`).
//!
//! A gang gets all of its workers in one command (`gangs`).
//!
//! A worker that lacks something, such as disk space, gets no jobs until its heartbeats report that it lacks nothing.
//!
//! A job whose secret source is down is passed over, with its class ([`crate::secret_link`]).
//!
//! While the nodes' memory [caps the attempts](Liveness::cap_attempts), jobs start only as others end.
//!
//! A job whose limits are reached is passed over, with its class ([`crate::limit`]). With weights, jobs are not taken by
//! priority, but by fair share ([`crate::leader::order::shares`]).
//!
//! # Cost
//!
//! For jobs with equal requirements, the workers are ranked once per plan (`ranking`), which costs O(workers with a
//! free slot). After that, each such job costs O(log workers), and with weights O(log classes) more. Once a job does
//! not fit, the rest of its class is skipped (see `queue`), so the number of pending jobs does not matter.
//!
//! The worst case is very many classes that fit nowhere. The work for them is bounded per call, and the next call goes
//! on with the others. Classes that need more than any worker has left cost O(1) each. If preemptible attempts run and
//! a job of higher priority fits nowhere, the plan looks at these attempts once (`preemption`).

mod ahead;
pub(crate) mod blocked;
pub(crate) mod candidate;
mod due;
mod gangs;
pub(crate) mod limits;
mod pipelines;
pub(crate) mod preemption;
mod ranking;
pub(crate) mod reserved;
pub(crate) mod short_jobs;
mod waiting;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use self::{
    blocked::Blocked,
    candidate::Candidate,
    limits::Planned,
    preemption::Victims,
    ranking::Ranking,
    reserved::{Rank, Reservation, Reserved, Resource},
    waiting::Rival,
};
use super::{
    demand::{Demand, DemandKey, key_of},
    liveness::Liveness,
    memory::LeaderMemory,
    order::{QueueOrder, usage::RecentUsage},
};
use crate::command::Command;
use crate::format::more::More;
use crate::model::{
    gang::Assignment,
    ids::{JobId, Millis, Mono, Now, WorkerId},
    job::Job,
    registry::Capacity,
    score::{Choice, Weights},
};
use crate::state::{
    State,
    index::queue::{Class, Order},
};

/// Maximum number of decisions per call. The next call continues.
const MAX_COMMANDS: usize = 1_024;
/// Maximum number of workers ranked per call, summed over all classes.
const MAX_PROBES: usize = 200_000;
/// Maximum number of jobs per call for which attempts are preempted.
const MAX_PREEMPTIONS: u32 = 64;
/// Maximum number of jobs per call that are considered without success.
const MAX_MISSES: u32 = 10_000;
/// Maximum number of jobs per class and call that are passed because of unfit workers.
const MAX_PASSED: u32 = 256;

/// Makes a plan. Pass it to [`Liveness::planned`]. Call this again when its commands are applied, or when jobs or
/// workers have changed.
#[must_use]
pub fn plan(state: &State, liveness: &Liveness, now: Now) -> Plan {
    let mut planner = Planner::new(state, liveness, now);
    planner.place_all();
    planner.place_ahead();
    planner.finish()
}

/// The decision for one job.
enum Placement {
    /// Assign the job to this candidate, based on this heartbeat, for this reason.
    On(usize, u64, Choice),
    /// Assign the members of the gang to these candidates.
    Round(Vec<(usize, Assignment)>),
    /// The job waits for the first of these candidates to send a heartbeat. If it does not, the job goes to the second.
    AwaitBetter(usize, usize),
    /// The job cannot be assigned now because it avoids a worker, or because room is being made for it. Other jobs of
    /// its class may fit.
    Later,
    /// Only workers that are unfit for this job have room. Other jobs of its class may fit.
    OnlyUnfit { hopeful: bool },
    /// Neither this job nor any other of its class fits. `hopeful`: there is room if a worker sends a heartbeat again.
    /// `reserved`: there is room, but it is reserved for others.
    Nowhere { hopeful: bool, reserved: bool },
}

/// Where a walk through the queue goes on after a job.
enum Next {
    /// With the same job: another task of the array may find a worker.
    Same,
    /// With the next job of its class.
    InClass,
    /// Without its class.
    OtherClass,
}

struct Planner<'a> {
    state: &'a State,
    memory: &'a LeaderMemory,
    now: Now,
    weights: Weights,
    /// Workers that had a free slot when the plan began.
    candidates: Vec<Candidate<'a>>,
    /// How many of the candidates still have a free slot.
    open: usize,
    /// The largest amount of each resource that any candidate had free when the plan began. A job that needs more fits
    /// nowhere.
    largest: Capacity,
    rankings: BTreeMap<DemandKey, Ranking>,
    /// The candidate of each assignment so far.
    assigned: Vec<usize>,
    misfits: BTreeSet<Class>,
    /// What no worker has room for. Classes that differ only in what limits count need the same.
    unfit: BTreeSet<DemandKey>,
    /// How many jobs of each class were passed because workers are or may be unfit for them.
    passed: BTreeMap<Class, u32>,
    /// What this plan starts, by what limits count.
    planned: Planned,
    /// How many tasks of each array this plan starts.
    tasks: BTreeMap<JobId, u32>,
    blocked: Blocked,
    choice_probes: usize,
    rivals: Vec<Rival>,
    order: QueueOrder<'a>,
    /// Whether there are more classes than fair share compares at once.
    has_more_classes: bool,
    /// Whether a firm reservation has ended after it may have kept jobs from starting.
    has_released: bool,
    reserved: Reserved,
    victims: Option<Victims>,
    preemptions: u32,
    asked: BTreeSet<WorkerId>,
    awaiting_better: Vec<JobId>,
    /// When the first of the waiting jobs stops waiting.
    await_until: Option<Mono>,
    commands: Vec<Command>,
    probes: usize,
    misses: u32,
}

impl<'a> Planner<'a> {
    fn new(state: &'a State, liveness: &'a Liveness, now: Now) -> Self {
        let (memory, weights) = (liveness.memory(), state.weights());
        let nothing_to_do = state.indexes.queue.is_empty() && state.indexes.backoff.is_empty();
        let available = state.indexes.available.iter().filter(|_| !nothing_to_do).filter_map(|id| state.worker(*id));
        let candidates: Vec<_> = available
            .filter(|worker| memory.may_take_jobs(state, worker))
            .map(|worker| Candidate::new(state, worker, &weights, Some(memory), now))
            .collect();
        let free = candidates.iter().map(|candidate| candidate.free);
        Self {
            state,
            memory,
            now,
            weights,
            open: candidates.len(),
            largest: free.fold(Capacity::default(), |largest, free| largest.or_more(&free)),
            candidates,
            rankings: BTreeMap::new(),
            assigned: Vec::new(),
            misfits: BTreeSet::new(),
            unfit: BTreeSet::new(),
            passed: BTreeMap::new(),
            planned: Planned::default(),
            tasks: BTreeMap::new(),
            blocked: memory.blocked.clone(),
            choice_probes: 0,
            rivals: Vec::new(),
            order: QueueOrder::new(state, Some(memory), now, |class| memory.blocked.is_passed_over(class)),
            has_more_classes: false,
            has_released: false,
            reserved: Reserved::for_plan(state, memory, now),
            victims: None,
            preemptions: 0,
            asked: BTreeSet::new(),
            awaiting_better: Vec::new(),
            await_until: None,
            commands: Vec::new(),
            probes: 0,
            misses: 0,
        }
    }

    /// Walks the queue as long as a job could be placed.
    fn place_all(&mut self) {
        let at_once = if self.order.shares().is_some() { 1 } else { u32::MAX };
        while self.may_go_on() {
            let Some(item) = self.order.next() else {
                self.has_more_classes = self.order.is_truncated();
                break;
            };
            match self.place(item, at_once) {
                Next::Same => self.order.put(item),
                Next::InClass => self.order.continue_class(item),
                Next::OtherClass => {}
            }
        }
    }

    fn may_go_on(&self) -> bool {
        let is_capped = self.commands.len() as u64 >= self.memory.attempts_left(self.state);
        let bounded = self.commands.len() < MAX_COMMANDS && !is_capped && !self.is_tired();
        bounded && (self.open > 0 || self.may_preempt())
    }

    /// Whether so much was looked at in vain that the next plan should go on.
    fn is_tired(&self) -> bool {
        self.probes >= MAX_PROBES || self.misses >= MAX_MISSES || self.has_more_classes
    }

    /// Tries to place a job, or at most so many tasks of an array.
    fn place(&mut self, (order, class): (Order, Class), at_once: u32) -> Next {
        if self.misfits.contains(&class) || self.blocked.is_passed_over(class) {
            return Next::OtherClass;
        }
        let Some(job) = self.state.queued_job(order) else { return Next::OtherClass };
        if self.memory.awaits_source(self.state, job.id) {
            self.misses += 1;
            self.misfits.insert(class);
            return Next::OtherClass;
        }
        let rank = Rank::of(self.state, job, order);
        let room = self.places(job, rank);
        if room == 0 {
            self.await_limits(job, class, rank);
        }
        let key = key_of(self.state, job, class);
        if room == 0 || (self.unfit.contains(&key) && self.reserved.of(job.id).is_none()) {
            self.misses += 1;
            self.misfits.insert(class);
            return Next::OtherClass;
        }
        let Some(demand) = self.memory.demand(self.state, job) else { return Next::OtherClass };
        if demand.unfit.withholds {
            return self.pass(class);
        }
        // An array stays at its place as long as a task finds a worker.
        let started = self.tasks.get(&job.id).copied().unwrap_or_default();
        let tasks = self.state.array(job.id).map_or(1, |array| array.startable().saturating_sub(started)).min(room);
        let left = self.memory.attempts_left(self.state).saturating_sub(self.commands.len() as u64);
        let tasks = tasks.min(u32::try_from(left).unwrap_or(u32::MAX));
        if tasks == 0 {
            return Next::InClass;
        }
        for _ in 1..tasks.min(at_once) {
            if !self.may_go_on() {
                break;
            }
            let Placement::On(at, heartbeat, choice) = self.choose(job, &demand, key, rank) else { break };
            self.assign(job, &demand, (order, class), (at, heartbeat), choice);
        }
        match self.choose(job, &demand, key, rank) {
            Placement::On(at, heartbeat, choice) => self.assign(job, &demand, (order, class), (at, heartbeat), choice),
            Placement::Round(members) => self.start_round(job, &demand, (order, class), members),
            Placement::AwaitBetter(better, fallback) => self.await_better(job, &demand, better, fallback),
            Placement::Later => self.misses += 1,
            Placement::OnlyUnfit { .. } | Placement::Nowhere { .. } if preemption::preempts_for(self.state, job.id) => {
                self.misses += 1;
                return Next::InClass;
            }
            Placement::OnlyUnfit { hopeful } => {
                self.await_capacity(job, demand, class, rank, hopeful);
                return self.pass(class);
            }
            Placement::Nowhere { hopeful, reserved } => {
                self.misses += 1;
                self.await_capacity(job, demand, class, rank, hopeful);
                self.misfits.insert(class);
                // With weights, a reservation that binds this job need not bind the later ones.
                if !reserved || self.order.shares().is_none() {
                    self.unfit.insert(key);
                }
                return Next::OtherClass;
            }
        }
        if tasks > at_once { Next::Same } else { Next::InClass }
    }

    /// Goes on behind a job that waits for a reason of its own.
    fn pass(&mut self, class: Class) -> Next {
        self.misses += 1;
        let passed = self.passed.entry(class).or_default();
        *passed += 1;
        if *passed < MAX_PASSED {
            return Next::InClass;
        }
        self.misfits.insert(class);
        Next::OtherClass
    }

    fn choose(&mut self, job: &Job, demand: &Demand, key: DemandKey, rank: Rank) -> Placement {
        if self.open == 0 || !self.largest.holds(&demand.needed()) {
            return Placement::Nowhere { hopeful: false, reserved: false };
        }
        let ranking = self.ranked(demand, key);
        let placement = match demand.machines {
            1 => self.best_of(&ranking, job, demand, rank),
            _ => self.best_for_gang(&ranking, job, demand, rank),
        };
        self.rankings.insert(key, ranking);
        placement
    }

    /// The ranking for a job's requirements, updated by the assignments since it was last used.
    fn ranked(&mut self, demand: &Demand, key: DemandKey) -> Ranking {
        match self.rankings.remove(&key) {
            Some(mut ranking) => {
                ranking.follow(&self.assigned, &self.candidates, &self.weights, demand);
                ranking
            }
            None => {
                self.probes += self.candidates.len();
                Ranking::new(&self.candidates, &self.weights, demand, self.assigned.len())
            }
        }
    }

    fn best_of(&mut self, ranking: &Ranking, job: &Job, demand: &Demand, rank: Rank) -> Placement {
        let (spec, mut on_avoided) = (&demand.spec, None);
        for at in ranking.best() {
            let candidate = &self.candidates[at];
            let Some(heartbeat) = candidate.fresh(spec).filter(|_| self.takes(at, demand, rank)) else {
                self.probes += 1;
                continue;
            };
            let place = Placement::On(at, heartbeat, ranking.choice(candidate, &self.weights, spec));
            if job.avoid != Some(candidate.worker.id) {
                let better = self.better(ranking, job, demand, rank, at);
                return better.map_or(place, |better| Placement::AwaitBetter(better, at));
            }
            on_avoided = Some(place);
        }
        let stale = ranking.stale.iter().map(|at| self.candidates[*at].worker);
        self.asked.extend(stale.clone().map(|worker| worker.id));
        let hopeful = stale
            .filter(|worker| job.avoid != Some(worker.id) && !demand.unfit.has(worker.id))
            .any(|worker| self.memory.may_answer(worker, spec, self.now.mono));
        match on_avoided {
            Some(place) if !hopeful => place,
            Some(_) => Placement::Later,
            None if ranking.best().any(|at| demand.unfit.has(self.candidates[at].worker.id)) => {
                Placement::OnlyUnfit { hopeful }
            }
            None => {
                // Each ranked worker has room, so only reservations keep the job from it.
                for at in ranking.best().filter(|_| self.order.shares().is_some()) {
                    self.reserved.make_firm(Resource::Worker(self.candidates[at].worker.id), rank);
                }
                Placement::Nowhere { hopeful, reserved: ranking.best().next().is_some() }
            }
        }
    }

    /// Whether the candidate fits this job, without the capacity that is reserved there for jobs before it.
    fn takes(&self, at: usize, demand: &Demand, rank: Rank) -> bool {
        let candidate = &self.candidates[at];
        let Candidate { worker, free, .. } = candidate;
        // Different requirements may have the same hash, and then share a ranking. What fits one may not fit the other.
        candidate.suits(demand)
            && !demand.unfit.has(worker.id)
            && (self.reserved.is_empty() || self.reserved.left(worker.id, *free, rank).holds(&demand.needed()))
    }

    /// A worker that scores better for the job than the candidate `than`, but must send a heartbeat first.
    fn better(&mut self, ranking: &Ranking, job: &Job, demand: &Demand, rank: Rank, than: usize) -> Option<usize> {
        self.memory.may_await_better_until(job.id, self.now.mono)?;
        let serves = |at: &usize| job.avoid != Some(self.candidates[*at].worker.id) && self.takes(*at, demand, rank);
        let better = ranking.better(than).find(serves)?;
        // If this worker does not answer, the next one may. Ask all better workers at once.
        if self.asked.insert(self.candidates[better].worker.id) {
            self.asked.extend(ranking.better(than).map(|at| self.candidates[at].worker.id));
        }
        Some(better)
    }

    /// Reserves room for the job on both candidates, so that it can go to either.
    fn await_better(&mut self, job: &Job, demand: &Demand, better: usize, fallback: usize) {
        self.misses += 1;
        self.awaiting_better.push(job.id);
        let until = [self.candidates[better].awaited_until, self.memory.may_await_better_until(job.id, self.now.mono)];
        self.await_until = self.await_until.into_iter().chain(until.into_iter().flatten()).min();
        self.count(job, demand);
        self.take(better, demand);
        self.take(fallback, demand);
    }

    fn take(&mut self, at: usize, demand: &Demand) {
        let candidate = &mut self.candidates[at];
        candidate.free = candidate.free.minus(&demand.needed());
        candidate.tenancy.serve(&demand.tenant);
        if candidate.free.slots == 0 {
            self.open -= 1;
        }
        self.assigned.push(at);
    }

    /// Counts a job that is about to start for its limits and its share. It needs no reservation any more.
    fn count(&mut self, job: &Job, demand: &Demand) {
        self.planned.add(self.state, job, 1);
        self.reserved.release(job.id);
        self.order.charge(job, &demand.needed(), demand.machines);
    }

    fn assign(
        &mut self,
        job: &Job,
        demand: &Demand,
        item: (Order, Class),
        (at, heartbeat): (usize, u64),
        choice: Choice,
    ) {
        self.take(at, demand);
        self.count(job, demand);
        self.blocked.started(item);
        let on = self.candidates[at].worker.session_ref();
        let attempt = job.attempt.saturating_add(1);
        self.commands.push(match self.state.array(job.id) {
            Some(_) => {
                *self.tasks.entry(job.id).or_default() += 1;
                let more = More::default();
                Command::StartTask { array: job.id, on, heartbeat, choice, ahead: false, more }
            }
            None => Command::Assign { job: job.id, attempt, on, heartbeat, choice },
        });
    }

    /// Assigns further jobs ahead, to workers that end many. With weights, the next turn is known only when a job has ended.
    fn place_ahead(&mut self) {
        if self.commands.len() < MAX_COMMANDS && self.order.shares().is_none() && self.memory.attempt_cap.is_none() {
            let placed = self.commands.iter().filter_map(subject).chain(self.awaiting_better.iter().copied()).collect();
            self.commands.extend(ahead::plan(self.state, self.memory, self.now, &placed));
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Commands to propose: assigns, preemptions, drains whose deadline has passed, and workers that are no longer set
    /// aside. Propose them only in the term of the [`crate::Liveness`] that the plan was based on.
    pub commands: Vec<Command>,
    /// Workers whose gateways must ask for a heartbeat, because jobs wait for it. Each plan names them again until the
    /// heartbeat has arrived.
    pub ask_heartbeat: Vec<WorkerId>,
    /// Jobs that could be assigned, but wait for a better worker to answer.
    pub awaiting_better: Vec<JobId>,
    /// Classes that found no room.
    pub(crate) blocked: Blocked,
    /// What is reserved for waiting jobs.
    pub(crate) reservations: Arc<[Reservation]>,
    /// The usage of queues and users, with what this plan assigns.
    pub(crate) recent_usage: RecentUsage,
    /// When to plan again, unless something else triggers a plan earlier: at the next end of a backoff, deadline of a
    /// drain or end of a set-aside period, soon if jobs wait for a heartbeat, or at once if this plan ended early or
    /// released a reservation.
    pub wake_at: Option<Millis>,
}

impl Plan {
    /// The jobs that the plan assigns, or for which it makes room.
    pub fn jobs(&self) -> impl Iterator<Item = JobId> {
        self.commands.iter().filter_map(subject)
    }
}

/// The job that a decision is about.
pub(crate) fn subject(command: &Command) -> Option<JobId> {
    match command {
        Command::Assign { job, .. } | Command::AssignAhead { job, .. } | Command::StartTask { array: job, .. } => {
            Some(*job)
        }
        Command::Preempt { for_job: job, .. } | Command::StartRound { gang: job, .. } => Some(*job),
        _ => None,
    }
}
