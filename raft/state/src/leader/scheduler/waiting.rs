//! What the plan does for a job that cannot start: it preempts attempts, or reserves capacity and limits.

use super::{
    MAX_PREEMPTIONS, Planner,
    blocked::{Obstacle, Target, Waiting},
    limits::starts,
    preemption::Victims,
    reserved::{Rank, Reservation, Resource},
};
use crate::command::Command;
use crate::leader::{demand::Demand, memory::LeaderMemory, order::shares::Party, provision::pools};
use crate::model::{
    ids::{JobId, Now, WorkerId},
    job::Job,
    limit::{Bound, LimitKey},
    registry::{Capacity, Worker},
};
use crate::state::{State, index::queue::Class};

/// Maximum number of workers and attempts per call that are looked at to choose workers for reservations.
const MAX_CHOICE_PROBES: usize = 10_000;
/// Maximum number of attempts that count for one choice, which looks at those of a few workers only.
const MAX_CHOICE_ATTEMPTS: usize = 1_000;
/// Maximum number of rivals that a plan remembers.
const MAX_RIVALS: usize = 64;
/// Maximum number of workers whose attempts are looked at for one choice.
const MAX_LOOKED_AT: usize = 64;

/// A job that this plan has found no room for. It goes before the jobs that the plan takes afterwards.
pub(super) struct Rival {
    party: Option<Party>,
    demand: Demand,
    has_reservation: bool,
}

impl Planner<'_> {
    /// How many jobs like this one its limits let start.
    pub(super) fn places(&self, job: &Job, rank: Rank) -> u32 {
        let free = self.planned.free_for(self.state, job);
        starts(free.map(|(bound, free)| (bound, self.reserved.left_of(bound.key, free, rank))))
    }

    /// Handles the first job of a class for which a limit has no place.
    pub(super) fn await_limits(&mut self, job: &Job, class: Class, rank: Rank) {
        let mut full: Vec<_> = self.planned.free_for(self.state, job).collect();
        full.retain(|(bound, free)| self.reserved.left_of(bound.key, *free, rank) < bound.needed);
        if self.order.shares().is_some() && full.iter().all(|(bound, free)| *free >= bound.needed) {
            full.iter().for_each(|(bound, _)| self.reserved.make_firm(Resource::Limit(bound.key), rank));
        }
        let is_taken = |key: LimitKey| self.planned.counts(key) || self.state.indexes.admission.is_held(key.0);
        let is_lost = |(bound, free): &&(Bound, u64)| {
            (*free < bound.needed && is_taken(bound.key)) || self.reserved.is_claimed(bound.key, rank)
        };
        let obstacle = match full.iter().find(is_lost) {
            Some((bound, _)) => Obstacle::Overtaken(bound.key),
            None => Obstacle::Limits(full.into_iter().map(|(bound, _)| bound.key).collect()),
        };
        self.reserve(job, class, rank, &obstacle);
    }

    /// Handles the first job of a class that fits on no worker. `hopeful`: it fits if a worker sends a heartbeat.
    pub(super) fn await_capacity(&mut self, job: &Job, demand: Demand, class: Class, rank: Rank, hopeful: bool) {
        if self.passed.contains_key(&class) {
            return;
        }
        // Do not preempt while jobs wait for a better worker: each of them reserves room on two workers and will free
        // one of them.
        let is_served = match hopeful || !self.awaiting_better.is_empty() {
            true => self.reserved.of(job.id).is_some_and(|reservation| !reservation.workers.is_empty()),
            false => demand.machines == 1 && self.preempt(job, &demand, rank),
        };
        if !is_served {
            self.reserve(job, class, rank, &Obstacle::Capacity);
        }
        if !hopeful && self.rivals.len() < MAX_RIVALS && !exceeds_fleet(self.state, self.memory, self.now, &demand) {
            self.rivals.push(Rival { party: rank.party, demand, has_reservation: self.reserved.of(job.id).is_some() });
        }
    }

    /// Gives a job its reservation, if it has waited long enough and would be the next to use what is reserved.
    fn reserve(&mut self, job: &Job, class: Class, rank: Rank, obstacle: &Obstacle) {
        let is_between_rounds = self.state.indexes.paused_gangs.contains(&job.id);
        let mut waiting = self.blocked.waiting((rank.order, class), obstacle, self.now.mono, !is_between_rounds);
        let may_take_job = |ids: &[WorkerId]| {
            self.memory.demand(self.state, job).is_some_and(|demand| {
                ids.iter().all(|id| self.state.worker(*id).is_some_and(|worker| self.may_take(worker, &demand)))
            })
        };
        if matches!(&waiting.target, Some(Target::Workers(ids)) if !may_take_job(ids)) {
            (waiting.target, waiting.choose_at) = (None, self.now.mono);
        }
        // A job that waits for one place of its first limit has nothing to keep: each plan offers it a free one before later jobs.
        let collects =
            || self.state.limits_on(job).any(|bound| bound.needed > 1 && waiting.limits.contains(&bound.key));
        let may_reserve = (waiting.needs_capacity || waiting.limits.len() > 1 || collects())
            && self.state.limits_on(job).all(|limit| self.reserved.has_place(limit, rank));
        if may_reserve && self.now.mono >= waiting.choose_at && self.choice_probes < MAX_CHOICE_PROBES {
            waiting.choose(self.choose_target(job, rank), self.now.mono);
        }
        let reservation = may_reserve.then(|| self.reservation(job, class, rank, &waiting)).flatten();
        self.has_released |= self.reserved.of(job.id).is_some_and(|old| {
            old.resources().any(|resource| reservation.iter().flat_map(Reservation::resources).all(|it| it != resource))
        });
        match reservation {
            Some(reservation) => self.reserved.put(reservation),
            None => self.reserved.release(job.id),
        }
        self.blocked.put(class, waiting);
    }

    /// Whether a worker may get the job once it has room.
    fn may_take(&self, worker: &Worker, demand: &Demand) -> bool {
        self.memory.may_take_jobs(self.state, worker) && demand.accepts(self.state, worker, self.now.stamp)
    }

    fn choose_target(&mut self, job: &Job, rank: Rank) -> Option<Target> {
        let (state, demand) = (self.state, self.memory.demand(self.state, job)?);
        self.choice_probes += 1 + state.workers.len() + state.indexes.live.len().min(MAX_CHOICE_ATTEMPTS);
        if pools::may_serve(state, &demand, self.now.stamp) {
            return Some(Target::Pool);
        }
        let is_taken = |worker: &Worker| self.reserved.is_taken(worker.id, rank);
        choose_workers(state, self.memory, self.now, job, &demand, is_taken).map(Target::Workers)
    }

    fn reservation(&self, job: &Job, class: Class, rank: Rank, waiting: &Waiting) -> Option<Reservation> {
        let target = waiting.target.as_ref()?;
        let needed = Capacity::needed(&self.state.spec(job.id)?.resources);
        let is_firm = self.reserved.of(job.id).is_some_and(|reservation| reservation.is_firm);
        let workers = match target {
            Target::Workers(ids) if waiting.needs_capacity => ids.clone(),
            Target::Workers(_) | Target::Pool => Vec::new(),
        };
        let earlier = self.reserved.of(job.id).filter(|_| !workers.is_empty());
        let mut passes = earlier.map(|reservation| reservation.passes.clone()).unwrap_or_default();
        for id in &workers {
            let worker = self.state.worker(*id)?;
            let mut rivals = self.rivals_on(worker).filter(|(rival, _)| !rival.has_reservation);
            let is_contested = !is_firm
                && passes.is_empty()
                && rivals.any(|(_, wanted)| !worker.capacity.holds(&wanted.plus(&needed)));
            if is_contested || !self.reserved.has_capacity(worker, &needed, rank) {
                return None;
            }
        }
        let limits = self.state.limits_on(job);
        let limits = limits.filter(|limit| waiting.needs_capacity || waiting.limits.contains(&limit.key)).collect();
        let before = waiting.before(self.now.mono);
        if before == rank.order {
            passes.extend(capped_arrays(self.state, &workers, &needed, rank));
        }
        Some(Reservation { job: job.id, class, rank, before, workers, needed, limits, is_firm, passes })
    }

    /// The rivals that could run on a worker, with what they need.
    fn rivals_on(&self, worker: &Worker) -> impl Iterator<Item = (&Rival, Capacity)> {
        let rivals = self.rivals.iter().filter(|rival| rival.demand.accepts(self.state, worker, self.now.stamp));
        rivals.map(|rival| (rival, rival.demand.needed()))
    }

    pub(super) fn may_preempt(&self) -> bool {
        self.preemptions < MAX_PREEMPTIONS && !self.state.indexes.victims.is_empty()
    }

    /// Preempts attempts of lower priority, if the job starts afterwards. Returns whether it does.
    fn preempt(&mut self, job: &Job, demand: &Demand, rank: Rank) -> bool {
        let cheapest = self.state.indexes.victims.get_min().map(|(priority, _)| *priority);
        if !self.may_preempt() || cheapest.is_none_or(|priority| priority >= demand.spec.priority) {
            return false;
        }
        // Jobs are preempted only if no pool can make a worker.
        if pools::may_serve(self.state, demand, self.now.stamp) {
            return false;
        }
        let mut victims = self.victims.take().unwrap_or_else(|| Victims::new(self.state));
        self.probes += victims.len();
        // With a better share, the victim's job would be the next to get the capacity.
        let shares = self.order.shares().zip(rank.party);
        let is_spared = |party, holds: &_| shares.is_some_and(|(shares, own)| shares.goes_first((party, holds), own));
        let room = |worker: &Worker| self.room_to_preempt(worker, demand, rank);
        let chosen = victims.take(self.state, job, demand, room, is_spared);
        self.victims = Some(victims);
        let Some((worker, attempts, releasing)) = chosen else { return false };
        self.preemptions += 1;
        self.commands.extend(attempts.into_iter().map(|attempt| Command::Preempt { attempt, for_job: job.id }));
        if let Some(reservation) = Reservation::preempting(self.state, job, worker, &releasing) {
            self.reserved.put_before_later_jobs(reservation);
        }
        true
    }

    /// What is free on a worker, and what is reserved there for others. `None`: the worker may not get the job, or one with
    /// a better share waits for what preemption would free.
    fn room_to_preempt(&self, worker: &Worker, demand: &Demand, rank: Rank) -> Option<(Capacity, Capacity)> {
        let at = self.candidates.binary_search_by_key(&worker.id, |candidate| candidate.worker.id);
        let free = at.map_or_else(|_| worker.free(), |at| self.candidates[at].free);
        let freed = free.or_more(&demand.needed());
        let is_contested = self.order.shares().is_some()
            && self.rivals_on(worker).any(|(rival, wanted)| rival.party != rank.party && freed.holds(&wanted));
        let may_preempt = !is_contested && self.may_take(worker, demand);
        may_preempt.then(|| (free, self.reserved.on_worker(worker.id, rank)))
    }
}

/// The earlier arrays of a job's party and priority that run as many tasks as they may, if only these keep it from its workers.
fn capped_arrays(state: &State, workers: &[WorkerId], needed: &Capacity, rank: Rank) -> Vec<JobId> {
    let capped = |task: JobId| {
        let array = state.array(state.whole(task)).filter(|it| it.startable() == 0 && !it.starts_no_more())?;
        let (job, spec) = (state.job(array.job)?, state.spec(array.job)?);
        let Rank { party, order, .. } = Rank::of(state, job, state.order(job, &spec));
        let is_peer = party == rank.party && order.0 == rank.order.0 && order < rank.order;
        is_peer.then(|| (job.id, Capacity::needed(&spec.resources)))
    };
    let mut arrays = Vec::new();
    for worker in workers.iter().filter_map(|id| state.worker(*id)).filter(|worker| !worker.free().holds(needed)) {
        let mut free = worker.free();
        for (array, holds) in state.live_attempts(worker.id).filter_map(|attempt| capped(attempt.id.job)) {
            free = free.plus(&holds);
            arrays.push(array);
        }
        if !free.holds(needed) {
            return Vec::new();
        }
    }
    arrays
}

/// The workers that could run a job if they were empty.
fn able<'a>(
    state: &'a State,
    memory: &'a LeaderMemory,
    now: Now,
    demand: &'a Demand,
) -> impl Iterator<Item = &'a Worker> {
    state.known_workers().filter(move |worker| {
        demand.accepts(state, worker, now.stamp)
            && memory.may_take_jobs(state, worker)
            && memory.may_answer(worker, &demand.spec, now.mono)
    })
}

/// Whether this is a gang that has too few such workers. It keeps no job from them.
pub(super) fn exceeds_fleet(state: &State, memory: &LeaderMemory, now: Now, demand: &Demand) -> bool {
    demand.machines > 1 && able(state, memory, now, demand).nth(demand.machines - 1).is_none()
}

/// The workers that will probably have room for the job first, one for each of its machines. One that `is_taken` by a job ahead is chosen only if
/// all are. [`crate::leader::scheduler::blocked`] says when a worker is kept free.
///
/// Nobody knows which worker will have room first. The choice falls on the one whose attempts have run for the shortest
/// time: where jobs are short, they end soon.
pub(super) fn choose_workers(
    state: &State,
    memory: &LeaderMemory,
    now: Now,
    job: &Job,
    demand: &Demand,
    is_taken: impl Fn(&Worker) -> bool,
) -> Option<Vec<WorkerId>> {
    let needed = demand.needed();
    let mut able: Vec<&Worker> = able(state, memory, now, demand).collect();
    able.sort_by_cached_key(|worker| (is_taken(worker), worker.used.slots));
    able.truncate(MAX_LOOKED_AT + demand.machines - 1);
    // A gang starts on the worker that it avoids rather than wait for another.
    let avoided =
        |worker: &Worker| job.avoid == Some(worker.id) && (demand.machines == 1 || !worker.free().holds(&needed));
    able.sort_by_cached_key(|worker| {
        (is_taken(worker), avoided(worker), busy_ms(state, worker, &needed, now), !worker.free().holds(&needed))
    });
    Some(able.get(..demand.machines)?.iter().map(|worker| worker.id).collect())
}

/// How long the attempts have run that must end before the worker has room. The youngest are expected to end first.
fn busy_ms(state: &State, worker: &Worker, needed: &Capacity, now: Now) -> u64 {
    let mut attempts: Vec<_> = state.live_attempts(worker.id).collect();
    attempts.sort_by_key(|attempt| std::cmp::Reverse(attempt.assigned_at));
    let (mut free, mut longest) = (worker.free(), 0);
    for attempt in attempts {
        if free.holds(needed) {
            break;
        }
        let spec = state.spec(attempt.id.job);
        free = free.plus(&spec.map_or_else(Capacity::default, |spec| Capacity::needed(&spec.resources)));
        longest = now.stamp.0.saturating_sub(attempt.assigned_at.0);
    }
    longest
}
