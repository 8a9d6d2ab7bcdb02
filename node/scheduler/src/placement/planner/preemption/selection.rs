//! Chooses the victims for one job, and the workers on which it will start.
//!
//! 1. For each quota that is too full, take its victims in order until the job fits.
//! 2. On each worker, do the same. Keep the workers with the lowest [`Cost`], as many as the job has machines.
//! 3. Drop each victim without which the job still fits.
//!
//! Attempts that are already being preempted count as ended. So if a large victim frees enough for two jobs, the second
//! job stops no other.

use std::{
    cell::Cell,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use hodei_state::{
    ids::{Millis, WorkerId},
    limit::LimitBound,
    registry::{Capacity, Worker},
};

use super::{holdings::Holdings, tasks::needed_by_tasks, victims::Victims};
use crate::placement::{
    order::shares::Shares,
    planner::{Request, backfill::forecast::is_eligible, fleet::Fleet, limits::PlannedUsage, reserved::Reservations},
    pools,
};

#[derive(Default)]
pub(super) struct Selection {
    /// Indexes into [`Victims::running`].
    pub(super) victims: BTreeSet<usize>,
    /// Empty if a pool will provision the job's worker.
    pub(super) workers: Vec<WorkerId>,
    /// What the victims hold.
    released: Holdings,
}

/// The harm of stopping some victims. Costs are compared field by field, and stopping none is the lowest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    highest_priority: Option<i32>,
    attempts: u32,
    oldest_start: Reverse<Option<Millis>>,
}

pub(super) struct Selector<'s, 'a> {
    request: &'s Request<'s>,
    /// The worker of each task of the same array that has just been served.
    earlier_tasks: &'s [WorkerId],
    victims: &'s Victims,
    fleet: &'s Fleet<'a>,
    reserved: &'s Reservations,
    /// The job's limits, each with the amount that is in use.
    limits: Vec<(LimitBound, u64)>,
    probes: Cell<usize>,
    has_met_reservation: Cell<bool>,
}

impl<'s, 'a> Selector<'s, 'a> {
    pub(super) fn new(
        request: &'s Request<'s>,
        earlier_tasks: &'s [WorkerId],
        victims: &'s Victims,
        fleet: &'s Fleet<'a>,
        reserved: &'s Reservations,
        planned: &PlannedUsage,
    ) -> Self {
        let state = fleet.cx.state;
        let used = |bound: LimitBound| {
            let by_earlier_tasks = bound.max_used.saturating_mul(earlier_tasks.len() as u64);
            planned.counted(state, bound.key).saturating_add(by_earlier_tasks)
        };
        let limits = state.limits_on(request.job).map(|bound| (bound, used(bound))).collect();
        Self {
            request,
            earlier_tasks,
            victims,
            fleet,
            reserved,
            limits,
            probes: Cell::new(0),
            has_met_reservation: Cell::new(false),
        }
    }

    /// How many victims and workers were examined, for the plan's work budget.
    pub(super) fn probes(&self) -> usize {
        self.probes.get()
    }

    /// Whether the job would have fitted on some worker, but for a reservation.
    pub(super) fn has_met_reservation(&self) -> bool {
        self.has_met_reservation.get()
    }

    /// Returns `None` if preemption would not let the job start, or is unnecessary. Only a later task of an array may
    /// get a selection without victims.
    pub(super) fn select(&self, shares: Option<&Shares<'_>>) -> Option<Selection> {
        let cx = self.fleet.cx;
        if !self.fits_limits(&self.victims.total) {
            return None;
        }

        // No job is preempted for a worker if a pool can provision one.
        let has_pool = pools::may_serve(cx.state, &self.request.demand, cx.now.stamp);
        let machines = if has_pool { 0 } else { self.request.demand.machines };
        if has_pool && self.fits_limits(&Holdings::default()) {
            return None;
        }

        let running = &self.victims.running;
        self.probes.update(|probes| probes + running.len());
        let mut candidates: Vec<_> = (0..running.len()).collect();
        candidates.retain(|index| running[*index].yields_to(self.request.precedence, shares));

        // The earlier tasks will change the shares when they start.
        let is_later_task = !self.earlier_tasks.is_empty();
        if is_later_task {
            candidates.retain(|index| !running[*index].job.depends_on_shares(self.request.precedence));
        }

        // One victim may free both a quota and a worker. So also try the victims that hold a full quota on their own.
        let mut in_quota = candidates.clone();
        in_quota.retain(|index| self.holds_full_limit(*index, &Holdings::default()));

        let selections = [in_quota, candidates].into_iter().filter_map(|among| self.select_among(&among, machines));
        let best = selections.min_by_key(|selection| self.cost(&selection.victims))?;
        (is_later_task || !best.victims.is_empty()).then_some(best)
    }

    fn select_among(&self, candidates: &[usize], machines: usize) -> Option<Selection> {
        if candidates.is_empty() {
            return None;
        }

        let mut selection = Selection::default();
        for &index in candidates {
            if self.holds_full_limit(index, &selection.released) {
                self.add(&mut selection, index);
            }
        }
        if !self.fits_limits(&selection.released) {
            return None;
        }

        let choices = self.workers_by_cost(candidates, &selection);
        for index in choices.get(..machines)?.iter().flat_map(|(_, victims)| victims) {
            self.add(&mut selection, *index);
        }

        // A victim that is a gang may free more workers than the one for which it was chosen.
        let mut workers: Vec<_> = choices.into_iter().map(|(worker, _)| worker).collect();
        workers.retain(|worker| self.fits_on(worker, selection.released.on_worker(worker.id)));
        self.drop_unnecessary(&mut selection, &workers, machines);
        selection.workers = self.first_fitting(&workers, &selection.released, machines)?;
        Some(selection)
    }

    fn add(&self, selection: &mut Selection, index: usize) {
        if selection.victims.insert(index) {
            selection.released.add(&self.victims.running[index].holds);
        }
    }

    /// The workers that the job could get, cheapest first, each with the victims that it needs besides `selection`.
    fn workers_by_cost(&self, candidates: &[usize], selection: &Selection) -> Vec<(&'a Worker, BTreeSet<usize>)> {
        let cx = self.fleet.cx;
        let Request { job, demand, .. } = self.request;

        let mut by_worker = BTreeMap::<WorkerId, Vec<usize>>::new();
        for &index in candidates.iter().filter(|index| !selection.victims.contains(index)) {
            for worker in self.victims.running[index].holds.workers() {
                by_worker.entry(worker).or_default().push(index);
            }
        }

        // Workers without victims count too, for the other members of a gang or for a job that lacks only quota.
        let mut choices = Vec::new();
        self.probes.update(|probes| probes + cx.state.worker_count());
        for worker in cx.state.known_workers() {
            let on_worker = by_worker.remove(&worker.id).unwrap_or_default();
            let victims = self.victims_on(worker, &on_worker, selection.released.on_worker(worker.id));
            if let Some(victims) = victims.filter(|_| is_eligible(cx, demand, worker)) {
                choices.push((worker, victims));
            }
        }

        // The worker on which the job has just failed is the last resort.
        choices.sort_by_cached_key(|(worker, victims)| (job.avoid_worker == Some(worker.id), self.cost(victims)));
        choices
    }

    /// The victims that the job needs on a worker of which `released` is freed anyway. `None` if all are not enough.
    fn victims_on(&self, worker: &Worker, candidates: &[usize], mut released: Capacity) -> Option<BTreeSet<usize>> {
        let holds = |index: usize| self.victims.running[index].holds.on_worker(worker.id);

        let mut count = 0;
        while !self.fits_on(worker, released) {
            released = released.plus(&holds(*candidates.get(count)?));
            count += 1;
        }

        // A later, larger victim may make earlier ones unnecessary.
        let mut victims = BTreeSet::new();
        for &index in candidates[..count].iter().rev() {
            let without = released.minus(&holds(index));
            if self.fits_on(worker, without) {
                released = without;
            } else {
                victims.insert(index);
            }
        }
        Some(victims)
    }

    /// One of these workers for each machine, if the job fits on enough of them once `released` is free.
    fn first_fitting(&self, workers: &[&Worker], released: &Holdings, machines: usize) -> Option<Vec<WorkerId>> {
        let fitting = workers.iter().filter(|worker| self.fits_on(worker, released.on_worker(worker.id)));
        let ids: Vec<_> = fitting.take(machines).map(|worker| worker.id).collect();
        (ids.len() == machines).then_some(ids)
    }

    fn drop_unnecessary(&self, selection: &mut Selection, workers: &[&Worker], machines: usize) {
        for index in selection.victims.clone().into_iter().rev() {
            selection.victims.remove(&index);
            selection.released.remove(&self.victims.running[index].holds);

            let released = &selection.released;
            let fits = self.fits_limits(released) && self.first_fitting(workers, released, machines).is_some();
            if !fits {
                self.add(selection, index);
            }
        }
    }

    fn cost(&self, indexes: &BTreeSet<usize>) -> Cost {
        let victims = || indexes.iter().map(|index| &self.victims.running[*index]);
        Cost {
            highest_priority: victims().map(|victim| victim.job.priority).max(),
            attempts: victims().map(|victim| victim.machines).sum(),
            oldest_start: Reverse(victims().map(|victim| victim.assigned_at).min()),
        }
    }

    /// Whether the job fits on a worker once `released` is free.
    fn fits_on(&self, worker: &Worker, released: Capacity) -> bool {
        let Request { demand, precedence, .. } = self.request;
        let released = released.plus(&self.victims.stopping.on_worker(worker.id));
        let needed = demand.needed_on(worker);
        let taken = needed_by_tasks(self.earlier_tasks, worker.id, &needed);
        let free = self.fleet.free_on(worker).plus(&released).minus(&taken);
        if !free.can_hold(&needed) {
            return false;
        }

        let fits =
            free.minus(&self.reserved.withheld_after_preemption(worker, &released, *precedence)).can_hold(&needed);
        self.has_met_reservation.update(|has_met| has_met || !fits);
        fits
    }

    fn fits_limits(&self, released: &Holdings) -> bool {
        self.limits.iter().all(|limit| self.fits_limit(*limit, released))
    }

    fn fits_limit(&self, (bound, used): (LimitBound, u64), released: &Holdings) -> bool {
        let released = released.of_limit(bound.key).saturating_add(self.victims.stopping.of_limit(bound.key));
        let free = bound.max.saturating_sub(used.saturating_sub(released));
        self.reserved.usable_after_preemption(bound, free, released, self.request.precedence) >= bound.needed
    }

    /// Whether a victim holds part of a limit that is too full for the job, even once `released` is free.
    fn holds_full_limit(&self, index: usize, released: &Holdings) -> bool {
        let holds = &self.victims.running[index].holds;
        self.limits
            .iter()
            .any(|&(bound, used)| holds.of_limit(bound.key) > 0 && !self.fits_limit((bound, used), released))
    }
}
