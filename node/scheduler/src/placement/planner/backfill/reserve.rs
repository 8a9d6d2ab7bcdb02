//! Decides one job's reservation: whether it has one, on which workers, and what it withholds from later jobs.

use std::collections::BTreeSet;

use hodei_state::{
    State,
    array::Array,
    ids::{JobId, Millis, Mono},
    job::Job,
    limit::{Group, LimitBound, Measure},
    registry::{Capacity, Worker},
    score::Backfill,
};

use super::{
    contested,
    forecast::{ChargedAttempts, Forecast, has_workers, is_eligible},
    timeline::{Ends, Timeline},
};
use crate::placement::{
    demand::Demand,
    order::QueueItem,
    planner::{
        Context,
        blocked::{BlockedJob, Supply},
        decisions::Decisions,
        reserved::{Overtaking, Precedence, Reservation, Reservations},
    },
    pools,
};

/// Maximum number of workers and attempts that one plan reads for reservations. Beyond it, jobs keep the reservation
/// that they have.
const MAX_PROBES: usize = 100_000;

/// The work budget and the cache that all forecasts of one plan share.
#[derive(Default)]
pub(super) struct Forecaster {
    probes: usize,
    charged: Option<ChargedAttempts>,
}

/// The forecasts for the workers and limits that one job waits for.
#[derive(Default)]
struct JobForecast {
    /// `None` if the job reserves no workers.
    workers: Option<Forecast>,
    /// The resource quotas in which later jobs may backfill.
    limits: Vec<(LimitBound, Timeline<u64>)>,
}

impl Forecaster {
    /// Computes a blocked job's reservation. Returns `None` if the job may not have one.
    pub(super) fn reserve(
        &mut self,
        cx: Context<'_>,
        job: &Job,
        (order, class): QueueItem,
        waiting: &mut BlockedJob,
        reserved: &Reservations,
        decisions: &Decisions,
    ) -> Option<Reservation> {
        let state = cx.state;
        let previous = reserved.of(job.id);
        if self.probes >= MAX_PROBES {
            return previous.cloned();
        }

        // The job reserves the limits that have blocked it so far, or all of its limits once it waits for a worker.
        let precedence = Precedence::of(state, job, order);
        let mut bounds: Vec<_> = state.limits_on(job).collect();
        if !bounds.iter().all(|bound| reserved.can_reserve(*bound, precedence)) {
            return None;
        }
        bounds.retain(|bound| waiting.needs_capacity || waiting.limits.contains(&bound.key));

        let demand = cx.demand(job)?;
        let supply = self.supply(cx, &demand, waiting)?;
        let mut reservation = Reservation::new(job.id, class, precedence, demand.footprint);
        let mut forecast = JobForecast::default();

        // Only the first of the jobs that compete for workers or for a quota gets a full reservation.
        let is_first = match (waiting.needs_capacity, supply) {
            // A pool will provision a new worker, so there is no existing worker to compete for.
            (true, Supply::Pool) => true,
            // The job waits for existing workers. It is first if enough of them are not wanted by earlier jobs.
            (true, Supply::Workers) => {
                let workers = self.uncontested(cx, &demand, precedence, reserved);
                reservation.eligible = workers.iter().map(|worker| worker.id).collect();
                forecast.workers = self.forecast(cx, job, &demand, workers, waiting, decisions);
                forecast.workers.is_some()
            }
            // The job waits for a limit. It is first unless an earlier job waits for the same quota.
            (false, _) => !waiting.limits.last().is_some_and(|limit| reserved.is_awaited(*limit, precedence)),
        };
        if !is_first {
            // Reserve only the named limits, so that their jobs keep their order.
            waiting.workers.clear();
            bounds.retain(|bound| matches!(bound.key, (Group::Named(_), _)));
            reservation.limits = bounds.iter().map(|bound| (*bound, bound.needed)).collect();
            return Some(reservation);
        }

        forecast.limits = self.quota_timelines(cx, &bounds, precedence, waiting, reserved, decisions);

        // After a preemption or between a gang's rounds, backfill must not rely on estimates. Estimates count only
        // while attempts from before `since` block the job, and no attempt is older than time 0.
        if previous.is_some_and(|previous| previous.is_guaranteed) || state.indexes().paused_gangs.contains(&job.id) {
            waiting.since = Some(Millis(0));
        }
        forecast.fill(cx, &mut reservation, &bounds, waiting)?;
        bind_arrays(cx, &mut reservation, previous, waiting);
        Some(reservation)
    }

    /// The timelines of the resource quotas in which later jobs may backfill. A quota that a job ahead has reserved is
    /// left out, because two reservations must not count on the end of the same attempt.
    fn quota_timelines(
        &mut self,
        cx: Context<'_>,
        bounds: &[LimitBound],
        precedence: Precedence,
        waiting: &BlockedJob,
        reserved: &Reservations,
        decisions: &Decisions,
    ) -> Vec<(LimitBound, Timeline<u64>)> {
        let mut timelines = Vec::new();
        for &bound in bounds {
            let (_, measure) = bound.key;
            if measure == Measure::Jobs || reserved.is_reserved_ahead(bound.key, precedence) {
                continue;
            }

            let attempts = self.charged.get_or_insert_with(|| ChargedAttempts::read(cx));
            let timeline = attempts.timeline(cx, bound, waiting.since, decisions);
            self.probes += timeline.attempts();
            timelines.push((bound, timeline));
        }
        timelines
    }

    /// Where the job will get its workers. Returns `None` if neither a pool nor the existing workers can run it.
    fn supply(&mut self, cx: Context<'_>, demand: &Demand, waiting: &mut BlockedJob) -> Option<Supply> {
        waiting.supply(cx.now.mono, || {
            if pools::may_serve(cx.state, demand, cx.now.stamp) {
                return Some(Supply::Pool);
            }
            self.probes += cx.state.worker_count();
            has_workers(cx, demand).then_some(Supply::Workers)
        })
    }

    /// The workers that could run the job, except those on which an earlier competing job could run, and those
    /// that it must leave to jobs with GPUs.
    fn uncontested<'a>(
        &mut self,
        cx: Context<'a>,
        demand: &Demand,
        precedence: Precedence,
        reserved: &Reservations,
    ) -> Vec<&'a Worker> {
        self.probes += cx.state.worker_count();
        let contested: Vec<_> = contested(cx, reserved, demand, precedence).collect();
        let left_to_gpu_jobs: BTreeSet<_> = reserved.left_to_gpu_jobs(cx.state, precedence, demand).collect();
        let is_free = |worker: &&Worker| {
            !left_to_gpu_jobs.contains(&worker.id)
                && contested.iter().all(|theirs| theirs.binary_search(&worker.id).is_err())
        };
        cx.state.known_workers().filter(is_free).filter(|worker| is_eligible(cx, demand, worker)).collect()
    }

    /// Builds the job's forecast on these workers. Returns `None` if there are too few.
    fn forecast(
        &mut self,
        cx: Context<'_>,
        job: &Job,
        demand: &Demand,
        mut workers: Vec<&Worker>,
        waiting: &BlockedJob,
        decisions: &Decisions,
    ) -> Option<Forecast> {
        let spare_workers = workers.len().checked_sub(demand.machines)?;
        if spare_workers > 0 {
            // A job does not wait for the worker on which it has just failed.
            workers.retain(|worker| {
                job.avoid_worker != Some(worker.id) || worker.free().can_hold(&demand.needed_on(worker))
            });
        }

        let precedence = Precedence::of(cx.state, job, cx.state.queue_position(job, &demand.spec));
        let forecast = Forecast::new(cx, demand, workers, Some(waiting), Some(precedence), decisions);
        self.probes += forecast.attempts();
        Some(forecast)
    }
}

impl JobForecast {
    /// Whether the attempts that predate the reservation are enough to block its job. The first call sets
    /// `waiting.since`, so that exactly the attempts that exist then predate it.
    fn is_blocked_by_older(&self, waiting: &mut BlockedJob) -> bool {
        if self.workers.is_none() && self.limits.is_empty() {
            return false;
        }

        let limits = || self.limits.iter().map(|(_, timeline)| timeline);
        let since = *waiting.since.get_or_insert_with(|| {
            let on_workers = self.workers.iter().filter_map(Forecast::newest_attempt);
            on_workers.chain(limits().filter_map(Timeline::newest)).max().unwrap_or_default()
        });
        self.workers.as_ref().is_some_and(|forecast| !forecast.fits_beside_older(since))
            || limits().any(|timeline| !timeline.fits_beside_older(since))
    }

    /// Sets a reservation's workers, limits and expected start. Returns `None` if the job never fits on the forecast's
    /// workers.
    fn fill(
        mut self,
        Context { state, now, .. }: Context<'_>,
        reservation: &mut Reservation,
        bounds: &[LimitBound],
        waiting: &mut BlockedJob,
    ) -> Option<()> {
        // The reservation is tentative, and trusts estimates, while attempts that predate it block the job anyway.
        let overtaking = match state.backfill() {
            Backfill::Estimates if self.is_blocked_by_older(waiting) => Overtaking::ByEstimate,
            Backfill::Estimates | Backfill::Timeouts => Overtaking::ByTimeout,
            Backfill::Off => Overtaking::Never,
        };
        let is_tentative = overtaking == Overtaking::ByEstimate;
        if is_tentative {
            self.trust_estimates();
        }

        // A tentative reservation chooses its workers in every plan, and a firm one keeps them.
        let ends = if is_tentative { Ends::Expected } else { Ends::Certain };
        let (start, workers) = match &self.workers {
            Some(forecast) if is_tentative => {
                waiting.workers.clear();
                let (start, workers) = forecast.earliest(ends, ends)?;
                (Some(start), workers)
            }
            Some(forecast) => {
                let start = keep_workers(forecast, waiting, now.mono)?;
                (Some(start), waiting.workers.clone())
            }
            None => (self.start_by_limits(waiting, now.stamp), Vec::new()),
        };

        // Keep free the part of the job's needs that running attempts will not release by the expected start. If
        // backfill is off or the start is unknown, keep everything that the job needs.
        let may_overtake_until = start.filter(|_| overtaking != Overtaking::Never);
        for worker in workers {
            let released = match (&self.workers, may_overtake_until) {
                (Some(forecast), Some(start)) => forecast.released_by(worker, start, ends),
                _ => Capacity::default(),
            };
            let withheld = reservation.needed_on(state, worker).minus(&released);
            reservation.workers.insert(worker, withheld);
            reservation.expected_release.insert(worker, released);
        }
        for bound in bounds {
            let timeline = self.limits.iter().find(|(other, _)| other == bound);
            let withheld = match (timeline, may_overtake_until) {
                (Some((_, timeline)), Some(start)) => timeline.withheld(start, ends),
                _ => bound.needed,
            };
            reservation.limits.push((*bound, withheld));
        }

        reservation.expected_start = start;
        reservation.admits_fillers = start.is_some_and(|start| start > now.stamp);
        reservation.overtaking = overtaking;
        reservation.outranks_shares = !is_tentative && reservation.precedence.share_key.is_some();
        Some(())
    }

    fn trust_estimates(&mut self) {
        if let Some(forecast) = &mut self.workers {
            forecast.trust_estimates();
        }
        for (_, timeline) in &mut self.limits {
            timeline.trust_estimates();
        }
    }

    /// When the job will fit the limit that it waits for. Returns `None` if it waits for a pool, which is
    /// unpredictable.
    fn start_by_limits(&self, waiting: &BlockedJob, now: Millis) -> Option<Millis> {
        let awaited = waiting.limits.last().filter(|_| !waiting.needs_capacity)?;
        let (_, timeline) = self.limits.iter().find(|(bound, _)| bound.key == *awaited)?;
        timeline.fits_at(Ends::Expected, now)
    }
}

/// Decides whether a firm reservation stays on its workers or moves to others, and returns its expected start.
fn keep_workers(forecast: &Forecast, waiting: &mut BlockedJob, now: Mono) -> Option<Millis> {
    // Choose again if the hold period has ended, or if a kept worker is no longer eligible.
    let Some(start) = forecast.start_on(&waiting.workers).filter(|_| waiting.holds_workers(now)) else {
        let (start, workers) = forecast.earliest(Ends::Expected, Ends::Certain)?;
        waiting.hold_workers(workers, now);
        return Some(start);
    };

    // Otherwise move only if timeouts guarantee an earlier start.
    let Some((earlier, workers)) = forecast.earliest(Ends::Certain, Ends::Certain).filter(|(at, _)| *at < start) else {
        return Some(start);
    };
    waiting.workers = workers;
    Some(earlier)
}

/// Sets the earlier arrays that must stay off the reserved workers: those of the job's `previous` reservation, plus the
/// [`capped_arrays`] once the job has waited long enough.
fn bind_arrays(cx: Context<'_>, reservation: &mut Reservation, previous: Option<&Reservation>, waiting: &BlockedJob) {
    if reservation.workers.is_empty() {
        return;
    }

    reservation.bound_arrays = previous.map_or_default(|previous| previous.bound_arrays.clone());
    if waiting.may_bind_arrays(cx.now.mono) {
        let arrays = capped_arrays(cx.state, reservation);
        reservation.bound_arrays.extend(arrays);
    }
}

/// Whether an array has unstarted tasks, but has reached its limit of parallel tasks.
pub(super) fn is_capped(array: &Array) -> bool {
    array.startable() == 0 && !array.is_exhausted()
}

/// The arrays that keep a job off its reserved workers by refilling each slot that their tasks free: earlier arrays at
/// their `--max-parallel` with the job's priority, queue and user. Empty unless the job would fit without their tasks.
fn capped_arrays(state: &State, Reservation { workers, footprint, precedence, .. }: &Reservation) -> BTreeSet<JobId> {
    // If a task belongs to such an array, returns the array and the capacity that the task holds.
    let capped = |task: JobId, worker| {
        let array = state.array(state.array_or_job(task)).filter(|array| is_capped(array))?;
        let job = state.job(array.job)?;
        let spec = state.spec(array.job)?;
        let Precedence { share_key, order, .. } = Precedence::of(state, job, state.queue_position(job, &spec));
        let has_same_priority = order.0 == precedence.order.0;
        let is_peer = share_key == precedence.share_key && has_same_priority && order < precedence.order;
        is_peer.then(|| (job.id, state.footprint_on(job.id, &spec, worker)))
    };

    let mut arrays = BTreeSet::new();
    for worker in workers.keys().filter_map(|id| state.worker(*id)) {
        let needed = &footprint.on(&worker.capacity);
        let mut free = worker.free();
        if free.can_hold(needed) {
            continue;
        }

        for (array, holds) in state.live_attempts(worker.id).filter_map(|attempt| capped(attempt.id.job, worker.id)) {
            free = free.plus(&holds);
            arrays.insert(array);
        }
        if !free.can_hold(needed) {
            return BTreeSet::new();
        }
    }
    arrays
}
