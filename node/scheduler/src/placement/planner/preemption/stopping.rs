//! The reservations of the jobs whose victims are still stopping.
//!
//! The state records for which job an attempt is preempted, but not where that job will start. These can differ: a
//! victim may free only quota, and a gang may also need idle workers. So a new leader chooses the workers again.

use std::collections::BTreeMap;

use hodei_state::{
    State,
    ids::{JobId, Millis, WorkerId},
    index::LiveKey,
    job::{Job, JobState},
    registry::Worker,
};

use super::holdings::Holdings;
use crate::placement::{
    demand::Demand,
    planner::reserved::{Precedence, Reservation, Reservations},
};

/// Gives each such job a guaranteed reservation, unless the job could not start anyway.
pub(crate) fn reserve_for_preemptions(reserved: &mut Reservations, state: &State, now: Millis) {
    let mut victims_by_job = BTreeMap::<JobId, Vec<LiveKey>>::new();
    for &(job, victim) in &state.indexes().preempted {
        victims_by_job.entry(job).or_default().push(victim);
    }
    let all_releasing = Holdings::of(state, victims_by_job.values().flatten().copied());

    for (id, victims) in victims_by_job {
        let Some(job) = state.job(id).filter(|job| can_start_after(state, job, &all_releasing)) else {
            reserved.release(id);
            continue;
        };

        let releasing = Holdings::of(state, victims);
        let workers = match reserved.of(id).filter(|known| known.is_guaranteed) {
            Some(known) => known.workers.keys().copied().collect(),
            None => choose_workers(reserved, state, now, job, &releasing),
        };
        if let Some(reservation) = Reservation::guaranteed(state, job, &workers, &releasing) {
            reserved.put(reservation);
        }
    }
}

/// Whether a job still waits, and its limits will allow it to start.
fn can_start_after(state: &State, job: &Job, releasing: &Holdings) -> bool {
    job.state == JobState::Pending
        && state.hold(job).is_none()
        && state.limits_on(job).all(|bound| {
            let used = state.indexes().groups.counted(bound.key).saturating_sub(releasing.of_limit(bound.key));
            bound.max.saturating_sub(used) >= bound.needed
        })
}

/// The suitable workers on which a job will fit, those of its victims first. If they are too few, other workers of its
/// victims fill up, because they come closest.
fn choose_workers(
    reserved: &Reservations,
    state: &State,
    now: Millis,
    job: &Job,
    releasing: &Holdings,
) -> Vec<WorkerId> {
    let Some(demand) = Demand::of(state, job) else { return Vec::new() };
    let precedence = Precedence::of(state, job, state.queue_position(job, &demand.spec));

    let has_victims = |worker: &Worker| releasing.on_worker(worker.id).slots > 0;
    let will_fit = |worker: &Worker| {
        let usable = reserved.usable_capacity(worker.id, worker.free(), precedence);
        worker.takes_jobs() && usable.plus(&releasing.on_worker(worker.id)).can_hold(&demand.needed_on(worker))
    };

    let mut workers: Vec<_> = state.known_workers().filter(|worker| has_victims(worker) || will_fit(worker)).collect();
    workers.retain(|worker| demand.accepts(state, worker, now));
    workers.sort_by_cached_key(|worker| (!will_fit(worker), !has_victims(worker)));
    workers.iter().take(demand.machines).map(|worker| worker.id).collect()
}
