//! Preemption: chooses which attempts of lower priority to stop for a job that fits nowhere.
//!
//! An attempt can be chosen only if its job allows preemption and has enough budget left, so that preemption never ends
//! a job for good. The plan preempts only as many attempts as necessary, all on one worker, and only if the job then
//! fits there. It prefers the worker on which the highest priority among the attempts to preempt is lowest, then the
//! worker with the fewest of them. On a worker, it preempts the lowest priority first, and among equal priorities the
//! newest attempt. Preempting a gang member stops the whole gang, so it counts as all members and is chosen after
//! smaller jobs.
//!
//! A preempted attempt is stopped as for a cancel and may use its grace period. Meanwhile, the capacity that it frees
//! is reserved for the waiting job ([`super::reserved`]). Only this job and jobs before it in the queue can use this
//! capacity.
//!
//! Under fair share, an attempt is spared if its queue or user would then have a smaller share than the waiting job's.

use std::{cmp::Reverse, collections::BTreeMap};

use hodei_state::{
    State,
    command::Command,
    ids::{AttemptRef, JobId, Millis, WorkerId},
    job::Job,
    registry::{Capacity, Worker},
};

use super::{
    Context, Request,
    backfill::forecast::has_workers,
    fleet::Fleet,
    reserved::{Reservation, Reservations},
};
use crate::placement::{
    demand::Demand,
    order::{QueueOrder, shares::ShareKey},
    pools,
};

/// Maximum number of attempts that one plan considers for preemption.
const MAX_VICTIMS: usize = 2_000;
/// Maximum number of jobs per call for which attempts are preempted.
const MAX_PREEMPTIONS: u32 = 64;
/// Maximum length of [`Preemption::rivals`].
const MAX_RIVALS: usize = 64;

/// The preemptions of one plan.
#[derive(Default)]
pub(super) struct Preemption {
    victims: Option<Victims>,
    /// The number of jobs for which this plan has preempted.
    served: u32,
    /// Under fair share, the earlier jobs that did not fit. They would take the capacity that is freed for a later job,
    /// so the plan does not preempt where one of them would fit.
    rivals: Vec<(ShareKey, Demand)>,
}

impl Preemption {
    pub(super) fn is_possible(&self, state: &State) -> bool {
        self.served < MAX_PREEMPTIONS && !state.indexes().preemptible.is_empty()
    }

    /// Whether any attempt could be preempted for this job. A gang preempts nothing.
    pub(super) fn may_serve(&self, cx: Context<'_>, Request { demand, .. }: &Request<'_>) -> bool {
        let has_lower_priority = |(priority, _): &(i32, _)| *priority < demand.spec.priority;
        demand.machines == 1
            && self.is_possible(cx.state)
            && cx.state.indexes().preemptible.get_min().is_some_and(has_lower_priority)
    }

    /// Remembers a job that did not fit, if fair share applies and the job could use preempted capacity.
    pub(super) fn add_rival(&mut self, cx: Context<'_>, Request { job, demand, precedence, .. }: &Request<'_>) {
        let Some(share_key) =
            precedence.share_key.filter(|_| self.is_possible(cx.state) && self.rivals.len() < MAX_RIVALS)
        else {
            return;
        };
        if demand.machines == 1 || has_workers(cx, demand) {
            self.rivals.extend(cx.memory.demand(cx.state, job).map(|demand| (share_key, demand)));
        }
    }

    /// Returns the commands that preempt attempts for a job, and a reservation of the freed capacity. Returns `None` if
    /// preemption would not let the job start.
    pub(super) fn preempt_for(
        &mut self,
        cx: Context<'_>,
        request: &Request<'_>,
        fleet: &mut Fleet<'_>,
        reserved: &Reservations,
        order: &QueueOrder<'_>,
    ) -> Option<(Vec<Command>, Reservation)> {
        let Context { state, memory, now } = cx;
        let Request { job, demand, precedence, .. } = request;

        // Jobs are preempted only if no pool can provision a worker.
        if !self.may_serve(cx, request) || pools::may_serve(state, demand, now.stamp) {
            return None;
        }

        let victims = self.victims.get_or_insert_with(|| Victims::new(state));
        fleet.probes += victims.len();

        // Spare a victim whose job would get the capacity right back by fair share.
        let shares = order.shares().zip(precedence.share_key);
        let is_spared =
            |share_key, holds: &_| shares.is_some_and(|(shares, own)| shares.goes_first((share_key, holds), own));

        // Returns a worker's free and reserved capacity. Returns `None` if the job cannot use the worker, or if an
        // earlier job of another queue or user (a rival) would take the freed capacity.
        let capacity_on = |worker: &Worker| {
            let free = fleet.free_on(worker);
            let freed = free.max_each(&demand.needed_on(worker));
            let is_contested = self.rivals.iter().any(|(share_key, rival)| {
                Some(*share_key) != precedence.share_key
                    && rival.accepts(state, worker, now.stamp)
                    && freed.can_hold(&rival.needed_on(worker))
            });
            let may_take = memory.may_take_jobs(state, worker) && demand.accepts(state, worker, now.stamp);
            (may_take && !is_contested).then(|| (free, reserved.on_worker(worker, *precedence)))
        };

        let (worker, attempts, releasing) = victims.take(state, job, demand, capacity_on, is_spared)?;
        self.served += 1;
        let commands = attempts.into_iter().map(|attempt| Command::Preempt { attempt, for_job: job.id }).collect();
        Some((commands, Reservation::guaranteed(state, job, &[worker], &releasing)?))
    }
}

/// An attempt that may be preempted.
#[derive(Clone, Copy, Debug)]
struct Victim {
    priority: i32,
    /// How many attempts stop if this one is preempted: the size of its gang, or 1.
    machines: u32,
    assigned_at: Millis,
    attempt: AttemptRef,
    holds: Capacity,
    share_key: ShareKey,
    /// Whether this plan already preempts the attempt.
    taken: bool,
}

/// All attempts that may be preempted, by worker. Created once per plan, when a job first needs it.
#[derive(Debug, Default)]
struct Victims {
    by_worker: BTreeMap<WorkerId, Vec<Victim>>,
}

impl Victims {
    fn new(state: &State) -> Self {
        let mut victims = Self::default();
        for &(priority, (worker, job, attempt)) in state.indexes().preemptible.iter().take(MAX_VICTIMS) {
            let (Some(row), Some(spec), Some(attempt)) = (state.job(job), state.spec(job), state.attempt(job, attempt))
            else {
                continue;
            };
            if state.may_be_preempted(row, &spec) {
                let victim = Victim {
                    priority,
                    machines: state.machines(job),
                    assigned_at: attempt.assigned_at,
                    attempt: attempt.id,
                    holds: state.footprint_on(job, &spec, worker),
                    share_key: ShareKey::of(state, row),
                    taken: false,
                };
                victims.by_worker.entry(worker).or_default().push(victim);
            }
        }

        for victims in victims.by_worker.values_mut() {
            victims
                .sort_by_key(|victim| (victim.priority, victim.machines, Reverse(victim.assigned_at), victim.attempt));
        }
        victims
    }

    /// The number of attempts that [`Victims::take`] examines.
    fn len(&self) -> usize {
        self.by_worker.values().map(Vec::len).sum()
    }

    /// Chooses the attempts that must end so that the job fits on one of the workers, and marks them as taken. Returns
    /// the worker, the attempts and the capacity that they hold.
    ///
    /// `capacity_on` returns a worker's free and reserved capacity, or `None` if the job may not use the worker.
    fn take(
        &mut self,
        state: &State,
        job: &Job,
        demand: &Demand,
        capacity_on: impl Fn(&Worker) -> Option<(Capacity, Capacity)>,
        is_spared: impl Fn(ShareKey, &Capacity) -> bool,
    ) -> Option<(WorkerId, Vec<AttemptRef>, Capacity)> {
        // A job that must start immediately, or has missed its start deadline, would fail before the victims have
        // stopped.
        let must_start_now = state.job_options(job.id).is_some_and(|options| options.start_within() == Some(0));
        let has_never_started = job.attempt == 0 && job.started_at.is_none();
        if (must_start_now && has_never_started) || state.missed_start_deadline(job) {
            return None;
        }

        // Select victims on each worker, then take the worker with the lowest victim priority and the fewest victims.
        let mut choices = Vec::new();
        for (id, victims) in &self.by_worker {
            let Some(worker) = state.worker(*id) else { continue };
            if job.avoid_worker == Some(worker.id) {
                continue;
            }
            let Some((free, reserved)) = capacity_on(worker) else { continue };

            let may_preempt = |victim: &Victim| {
                victim.priority < demand.spec.priority && !victim.taken && !is_spared(victim.share_key, &victim.holds)
            };
            let needed = demand.needed_on(worker);
            let is_enough = |capacity: Capacity| capacity.minus(&reserved).can_hold(&needed);
            let Some(indexes) = select_victims(victims, may_preempt, free, is_enough) else { continue };

            let Some(highest_priority) = indexes.iter().map(|index| victims[*index].priority).max() else { continue };
            let stopped_attempts: u32 = indexes.iter().map(|index| victims[*index].machines).sum();
            choices.push((highest_priority, stopped_attempts, worker.id, indexes));
        }
        let (_, _, worker, indexes) = choices.into_iter().min()?;

        let victims = self.by_worker.get_mut(&worker)?;
        let mut attempts = Vec::with_capacity(indexes.len());
        let mut holds = Capacity::default();
        for index in indexes {
            victims[index].taken = true;
            attempts.push(victims[index].attempt);
            holds = holds.plus(&victims[index].holds);
        }
        Some((worker, attempts, holds))
    }
}

/// Chooses victims in order until enough capacity is free, then drops those that turn out to be unnecessary.
/// Returns their indexes in `victims`, or `None` if preemption is unnecessary or would not free enough.
fn select_victims(
    victims: &[Victim],
    may_preempt: impl Fn(&Victim) -> bool,
    mut free: Capacity,
    is_enough: impl Fn(Capacity) -> bool,
) -> Option<Vec<usize>> {
    let mut chosen = Vec::new();
    for (index, victim) in victims.iter().enumerate().filter(|(_, victim)| may_preempt(victim)) {
        if is_enough(free) {
            break;
        }
        free = free.plus(&victim.holds);
        chosen.push(index);
    }
    if !is_enough(free) || chosen.is_empty() {
        return None;
    }

    for index in chosen.clone().into_iter().rev() {
        let without = free.minus(&victims[index].holds);
        if is_enough(without) {
            free = without;
            chosen.retain(|other| *other != index);
        }
    }
    Some(chosen)
}

/// Whether attempts are being preempted for a job.
pub(crate) fn preempts_for(state: &State, job: JobId) -> bool {
    let first = (job, (WorkerId(0), JobId(0), 0));
    state.indexes().preempted.range(first..).next().is_some_and(|(for_job, _)| *for_job == job)
}
