//! Whether a running job may get a longer timeout.
//!
//! Backfill lets a job overtake a reservation because its timeout is short. If the job could then extend that timeout,
//! every job could overtake. A user may delay their own waiting jobs, though.

use hodei_state::{
    State,
    ids::{JobId, Now},
};

use super::{
    memory::LeaderMemory,
    planner::{Context, reservations_until, reserved::Resource},
};

/// The first waiting job of another owner that has reserved a worker or a limit of the job `running`.
pub fn reserving_job(state: &State, memory: &LeaderMemory, now: Now, running: JobId) -> Option<JobId> {
    let workers = state.live_attempts_of(running).map(|attempt| Resource::Worker(attempt.worker));
    let limits = state.limits_on(state.job(running)?).map(|bound| Resource::Limit(bound.key));
    let held: Vec<_> = workers.chain(limits).collect();

    let owner_of = |job| state.job(job).map(|job| job.owner);
    let reserved = reservations_until(Context { state, memory, now }, None);
    let mut of_others = reserved.all().filter(|reservation| owner_of(reservation.job) != owner_of(running));
    let first = of_others.find(|reservation| reservation.resources().any(|resource| held.contains(&resource)))?;
    Some(first.job)
}
