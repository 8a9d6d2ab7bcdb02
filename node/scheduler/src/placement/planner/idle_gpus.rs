//! Keeps jobs without GPUs from filling a worker whose GPUs another job waits for.
//!
//! A large array would otherwise get each slot that becomes free, and the walk would never reach the later job. So
//! these reservations are computed before the walk. Each worker with free GPUs is reserved for the first job that could
//! use them. The job may thus hold several workers, until the first has enough slots, cores and memory.
//!
//! Such a reservation binds only earlier jobs that need no GPU, have no higher priority, and could also run on a worker
//! without GPUs. They may still backfill if their timeout allows it. They do not reserve the worker themselves, so the
//! two jobs never wait for each other. Later jobs meet the job's ordinary reservation.

use std::collections::BTreeMap;

use hodei_state::{
    State,
    ids::{Millis, WorkerId},
    registry::{Capacity, Worker},
    score::Backfill,
};

use super::{
    Context,
    backfill::{
        forecast::{Forecast, eligible_workers, is_eligible},
        timeline::Ends,
    },
    decisions::Decisions,
    reserved::{Overtaking, Precedence, Reservation, Reservations, Resource},
};
use crate::placement::{demand::Demand, order::QueueItem};

/// Maximum number of families of jobs with GPUs that are considered.
const MAX_FAMILIES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct IdleGpus {
    reservations: BTreeMap<WorkerId, Reservation>,
    /// The workers without GPUs that take jobs.
    plain_workers: Vec<WorkerId>,
}

impl IdleGpus {
    /// Costs O(log classes) unless jobs with and without GPUs wait.
    pub(super) fn reserve(cx: Context<'_>) -> Self {
        let Context { state, memory, .. } = cx;
        let queue = &state.indexes().queue;
        let mut idle = Self::default();
        if queue.gpu_family_heads().next().is_none() || !queue.has_jobs_without_gpus() {
            return idle;
        }

        // A full worker gets no jobs anyway, unless they are assigned ahead.
        let open = state.indexes().available.iter().chain(memory.short_jobs().map(|(worker, _)| worker));
        let mut workers: Vec<_> = open.filter_map(|id| state.worker(*id)).filter(|it| it.free().gpu > 0).collect();
        if workers.is_empty() {
            return idle;
        }

        let is_plain = |worker: &&Worker| worker.capacity.gpu == 0 && memory.may_take_jobs(state, worker);
        idle.plain_workers = state.known_workers().filter(is_plain).map(|worker| worker.id).collect();
        if idle.plain_workers.is_empty() {
            return idle;
        }

        let others = Reservations::of_last_plan(cx);
        let mut heads: Vec<_> = queue.gpu_family_heads().take(MAX_FAMILIES).collect();
        heads.sort_unstable();
        for item in heads {
            idle.reserve_for(cx, item, &workers, &others);
            workers.retain(|worker| !idle.reservations.contains_key(&worker.id));
            if workers.is_empty() {
                break;
            }
        }
        idle
    }

    /// Reserves those of `workers` on which the job lacks no GPU, unless it also waits for something else.
    fn reserve_for(&mut self, cx: Context<'_>, (order, class): QueueItem, workers: &[&Worker], others: &Reservations) {
        let Context { state, memory, .. } = cx;
        let Some(job) = state.queued_job(order).filter(|job| !memory.is_postponed(state, job.id)) else { return };
        let Some(demand) = cx.demand(job).filter(|demand| !demand.unfit.awaits_check) else { return };
        let run_time = memory.estimates.of(state, job, &demand.spec);
        let precedence = Precedence { run_time, ..Precedence::of(state, job, order) };
        if others.blocking_limit_at(state, job, precedence).is_some() {
            return;
        }

        let empty = Reservation::new(job.id, class, precedence, demand.footprint);
        let is_usable = |worker: &&Worker| has_gpus(worker, &empty, others);
        if demand.machines > 1 && eligible_workers(cx, &demand).filter(is_usable).count() < demand.machines {
            return;
        }

        for worker in workers.iter().copied().filter(is_usable).filter(|worker| is_eligible(cx, &demand, worker)) {
            self.reservations.insert(worker.id, on_worker(cx, empty.clone(), &demand, worker));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reservations.is_empty()
    }

    /// Whether any worker is reserved, and workers without GPUs could run this job instead.
    pub(super) fn has_alternative(&self, state: &State, demand: &Demand, now: Millis) -> bool {
        if self.is_empty() || demand.requested().gpu > 0 {
            return false;
        }
        let workers = self.plain_workers.iter().filter_map(|id| state.worker(*id));
        workers.filter(|worker| demand.verdict_on(state, worker, now).allows()).nth(demand.machines - 1).is_some()
    }

    /// The reservation on a resource that a job must respect.
    pub(super) fn against(&self, resource: Resource, precedence: Precedence) -> Option<&Reservation> {
        let Resource::Worker(worker) = resource else { return None };
        self.reservations.get(&worker).filter(|reservation| binds(reservation, precedence))
    }

    pub(super) fn all_against(&self, precedence: Precedence) -> impl Iterator<Item = &Reservation> {
        self.reservations.values().filter(move |reservation| binds(reservation, precedence))
    }

    /// Whether the `others` keep a job from its limits, or from the GPUs of a worker that it has reserved.
    pub(super) fn is_any_displaced(&self, state: &State, others: &Reservations) -> bool {
        self.reservations.iter().any(|(worker, reservation)| {
            let limit =
                state.job(reservation.job).and_then(|job| others.blocking_limit_at(state, job, reservation.precedence));
            limit.is_some() || state.worker(*worker).is_some_and(|worker| !has_gpus(worker, reservation, others))
        })
    }
}

fn binds(reservation: &Reservation, precedence: Precedence) -> bool {
    precedence.yields_to_gpu_jobs
        && precedence.priority() <= reservation.precedence.priority()
        && !precedence.is_always_behind(reservation.precedence)
}

/// Whether a worker has enough GPUs for the reserving job that are neither used nor reserved for `others`.
fn has_gpus(worker: &Worker, reservation: &Reservation, others: &Reservations) -> bool {
    let usable = others.usable_capacity(worker.id, worker.free(), reservation.precedence);
    usable.gpu >= reservation.footprint.on(&worker.capacity).gpu
}

/// Fills in a reservation for one worker. It withholds what timeouts will not free by the expected start. A gang's
/// start depends on other workers too, so no job backfills on its reservation.
fn on_worker(cx: Context<'_>, mut reservation: Reservation, demand: &Demand, worker: &Worker) -> Reservation {
    let needed = demand.needed_on(worker);
    let mut released = Capacity::default();

    if !worker.free().can_hold(&needed) && demand.machines == 1 && cx.state.backfill() != Backfill::Off {
        let forecast = Forecast::new(cx, demand, vec![worker], None, None, &Decisions::default());
        if let Some((start, _)) = forecast.earliest(Ends::Expected, Ends::Certain) {
            released = forecast.released_by(worker.id, start, Ends::Certain);
            reservation.expected_start = Some(start);
            reservation.overtaking = Overtaking::ByTimeout;
        }
    }

    reservation.workers.insert(worker.id, needed.minus(&released));
    reservation.expected_release.insert(worker.id, released);
    reservation
}
