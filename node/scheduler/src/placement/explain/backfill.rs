//! Explains the effect of reservations on a job: its expected start, and whether a shorter timeout would let it
//! backfill.

use std::cmp::Reverse;

use hodei_state::{
    State,
    ids::{Caller, Now},
    index::{
        allowed_ms,
        queue::{JobClass, class_of},
    },
    job::Job,
    registry::Capacity,
    spec::JobSpec,
};

use super::{StartEstimate, judge::Judge};
use crate::placement::{
    demand::Demand,
    memory::LeaderMemory,
    planner::{
        Context,
        backfill::{estimates::RunTime, forecast::fits_at},
        reservations_until,
        reserved::{Overtaking, Precedence, Reservations},
    },
    verdict::Blocker,
};

/// Maximum number of timeouts that [`backfill_timeout_ms`] tries. Each try costs O(workers).
const MAX_TIMEOUTS: usize = 8;
/// The shortest timeout that is worth suggesting.
const MIN_TIMEOUT_MS: u64 = 1_000;

/// The reservations that affect a job, and the job's precedence. A follower knows only the guaranteed reservations,
/// which it derives from the state.
pub(super) fn reservations(
    state: &State,
    memory: Option<&LeaderMemory>,
    now: Now,
    job: Option<&Job>,
    owner: Option<Caller>,
    spec: &JobSpec,
) -> (Reservations, Precedence) {
    let (mut precedence, class) = match job {
        Some(job) => (
            Precedence::of(state, job, state.queue_position(job, spec)),
            class_of(job, spec, state.job_options(job.id)),
        ),
        None => (Precedence::last_with_priority(spec.priority), JobClass::default()),
    };

    let Some(memory) = memory else { return (Reservations::new(state, None, now), precedence) };
    precedence.run_time = match job {
        Some(job) => memory.estimates.of(state, job, spec),
        None => memory.estimates.of_spec(owner, spec),
    };
    (reservations_until(Context { state, memory, now }, Some((precedence.order, class))), precedence)
}

/// Chooses between two predictions: `start`, and the expected start of the job's reservation. The reservation wins,
/// unless `start` follows from the timeouts of running jobs, is no later, and cannot be delayed by a backfilled job.
pub(super) fn expected_start(
    start: StartEstimate,
    blocker: Option<Blocker>,
    reserved: &Reservations,
    precedence: Precedence,
) -> StartEstimate {
    let waits_for_capacity = matches!(blocker, Some(Blocker::NoCapacity | Blocker::Share | Blocker::Limit));
    let Some(reservation) = precedence.job.and_then(|job| reserved.of(job)).filter(|_| waits_for_capacity) else {
        return start;
    };

    let footprint = reservation.footprint;
    // A job that needs only a slot cannot be overtaken, because it fits wherever a later job does.
    let needs_resources = footprint.is_exclusive || footprint.requested != Capacity { slots: 1, ..Capacity::default() };
    let may_be_delayed = needs_resources && reservation.overtaking == Overtaking::ByEstimate;

    match (start, reservation.expected_start) {
        (StartEstimate::ByTimeouts(by), Some(at)) if by <= at && !may_be_delayed => start,
        (_, Some(at)) => StartEstimate::Expected(at),
        (_, None) => start,
    }
}

/// Corrects the expected start of a job that waits for a limit. The job's reservation predicts only when that limit is
/// free, but the job also needs its workers and its other limits, which may become free later.
pub(super) fn after_limit(start: StartEstimate, cx: Context<'_>, job: &Job, demand: &Demand) -> StartEstimate {
    match start {
        StartEstimate::Expected(at) => {
            StartEstimate::Expected(fits_at(cx, job, demand).map_or(at, |fits_at| fits_at.max(at)))
        }
        other => other,
    }
}

/// The longest timeout with which the job could backfill now, if only reservations block it.
pub(super) fn backfill_timeout_ms(
    state: &State,
    judge: &Judge<'_>,
    reserved: &Reservations,
    job: Option<&Job>,
    demand: &Demand,
) -> Option<u64> {
    // A job holds capacity for its timeout, its setup and its grace period. To get the sum of setup and grace period,
    // compute that time for a job with a timeout of 0.
    let instant = JobSpec { timeout_ms: Some(0), grace_period_ms: demand.spec.grace_period_ms, ..JobSpec::default() };
    let beyond_timeout_ms = allowed_ms(&instant, job.and_then(|job| state.job_options(job.id)))?;

    // Each reservation ahead leaves a gap until its expected start. Find the longest gap that lets the job start now.
    let mut times_left: Vec<_> = reserved.times_left_ms(judge.precedence()).collect();
    times_left.sort_unstable_by_key(|ms| Reverse(*ms));
    let starts_now = |ms: &u64| {
        let precedence =
            Precedence { run_time: RunTime { estimate_ms: Some(*ms), limit_ms: Some(*ms) }, ..judge.precedence() };
        job.is_none_or(|job| reserved.blocking_limit_at(state, job, precedence).is_none())
            && judge.fits_with(precedence)
    };
    let longest = times_left.into_iter().take(MAX_TIMEOUTS).find(starts_now)?;
    longest.checked_sub(beyond_timeout_ms).filter(|ms| *ms >= MIN_TIMEOUT_MS)
}
