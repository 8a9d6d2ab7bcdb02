//! Finds the blockers of many jobs at once, by the rules of [`super::explain`].
//!
//! Workers are judged once for each class of jobs, and no plan is computed, so this adds little to the cost of a job
//! list.

use std::{cell::LazyCell, collections::BTreeMap};

use hodei_state::{
    State,
    ids::{JobId, Now},
    index::queue::class_of,
    job::{Job, JobState},
    limit::BlockingLimit,
};

use super::{
    apply_attempt_cap, demand_of, job_blocker,
    judge::Judge,
    misfit::{self, Misfit},
    overdue_ids,
};
use crate::placement::{
    demand::{Demand, UnfitWorkers},
    memory::LeaderMemory,
    order::{is_behind_by_share, shares::ShareKey},
    planner::{preemption::preempts_for, reserved::Reservations},
    verdict::Blocker,
};

/// Maximum number of worker verdicts per call. Jobs of further classes are omitted.
const MAX_VERDICTS: usize = 200_000;

/// What keeps a job waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    pub blocker: Blocker,
    /// The blocking limit, if the blocker is [`Blocker::Limit`].
    pub limit: Option<BlockingLimit>,
    /// Set if the job waits for a worker, but no worker or pool could ever run it.
    pub misfit: Option<Misfit>,
}

/// Why each of these jobs waits. Omits jobs that are not pending or not blocked.
pub fn waits(state: &State, memory: Option<&LeaderMemory>, now: Now, jobs: &[JobId]) -> BTreeMap<JobId, Wait> {
    let reserved = Reservations::new(state, memory, now);
    let max_classes = (MAX_VERDICTS / state.known_workers().count().max(1)).max(1);

    // Two caches: why each class gets no worker, and whether each queue and user is behind others by fair share.
    let mut wait_by_class = BTreeMap::new();
    let mut is_behind_by_key = BTreeMap::new();
    let overdue = LazyCell::new(|| overdue_ids(state, memory, now));

    let mut wait_of = |id: JobId| {
        // A gang member has the same blocker as its gang.
        let job = state.job(state.gang_of(id).unwrap_or(id))?;
        if state.display_state(job) != JobState::Pending {
            return None;
        }

        let demand = demand_of(state, memory, now, job)?;
        let spec = &demand.spec;
        let limit =
            state.pipeline_limit(job).or_else(|| reserved.blocking_limit(state, job, state.queue_position(job, spec)));
        let postponement = memory.and_then(|memory| memory.postponement(state, job.id));
        if let Some(blocker) = job_blocker(state, now, Some(job), postponement, limit.is_some()) {
            return Some(Wait { blocker, limit: limit.filter(|_| blocker == Blocker::Limit), misfit: None });
        }

        // Judge the workers once per class and priority. A job whose verdicts may differ gets its own cache entry.
        let is_special =
            job.avoid_worker.is_some() || demand.unfit != UnfitWorkers::default() || preempts_for(state, job.id);
        let class = (class_of(job, spec, state.job_options(job.id)), spec.priority, is_special.then_some(job.id));
        if wait_by_class.len() >= max_classes && !wait_by_class.contains_key(&class) {
            return None;
        }
        let class_wait =
            wait_by_class.entry(class).or_insert_with(|| for_worker(state, memory, &reserved, now, job, &demand));
        let mut wait = class_wait.clone()?;

        // Blame fair share if another queue or user goes first.
        if wait.blocker == Blocker::NoCapacity {
            let usage = memory.map(|memory| &memory.recent_usage);
            let share_key = ShareKey::of(state, job);
            let is_behind =
                *is_behind_by_key.entry(share_key).or_insert_with(|| is_behind_by_share(state, usage, now, job));
            if is_behind && !overdue.contains(&job.id) {
                wait.blocker = Blocker::Share;
            }
        }
        Some(wait)
    };

    jobs.iter().filter_map(|id| Some((*id, wait_of(*id)?))).collect()
}

/// What keeps a job in the queue from getting a worker.
fn for_worker(
    state: &State,
    memory: Option<&LeaderMemory>,
    reserved: &Reservations,
    now: Now,
    job: &Job,
    demand: &Demand,
) -> Option<Wait> {
    let judge = Judge::new(state, memory, reserved, now, Some(job), demand);
    let verdicts = judge.verdicts(state.known_workers());
    let blocker = apply_attempt_cap(judge.blocker(&verdicts), state, memory, 0)?;

    // If workers have declined the job, do not report that it can never run: the missing directory, account or program
    // may still be installed.
    let misfit = (demand.unfit == UnfitWorkers::default()).then(|| misfit::of_demand(state, demand)).flatten();
    Some(Wait { blocker, limit: None, misfit })
}
