//! Chooses the worker that is kept free for a large job ([`crate::blocked`] says when this is done).
//!
//! Nobody knows which worker will have room first. The choice falls on the one whose attempts have run for the shortest
//! time: where jobs are short, they end soon.

use crate::{
    fit::{lasts, suits, suits_image},
    ids::{Now, WorkerId},
    job::Job,
    leader_memory::LeaderMemory,
    registry::{Capacity, Worker},
    spec::JobSpec,
    state::State,
};

/// Maximum number of workers whose attempts are looked at for one choice.
const MAX_LOOKED_AT: usize = 64;

/// The worker that will probably have room for the job first. One that `is_taken` by a job ahead is chosen only if
/// all are.
pub(crate) fn choose_worker(
    state: &State,
    memory: &LeaderMemory,
    now: Now,
    job: &Job,
    spec: &JobSpec,
    is_taken: impl Fn(&Worker) -> bool,
) -> Option<WorkerId> {
    let needed = Capacity::needed(&spec.resources);
    let able = state.known_workers().filter(|worker| {
        worker.capacity.holds(&needed)
            && memory.may_take_jobs(state, worker)
            && memory.may_answer(worker, spec, now.mono)
            && suits(spec, worker)
            && lasts(spec, worker, now.stamp)
            && suits_image(spec, state.made_worker(worker.id))
    });
    let mut able: Vec<&Worker> = able.collect();
    able.sort_by_cached_key(|worker| (is_taken(worker), worker.used.slots));
    able.truncate(MAX_LOOKED_AT);
    let avoided = |worker: &Worker| job.avoid == Some(worker.id);
    able.into_iter()
        .min_by_key(|worker| (is_taken(worker), avoided(worker), busy_ms(state, worker, &needed, now)))
        .map(|one| one.id)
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
