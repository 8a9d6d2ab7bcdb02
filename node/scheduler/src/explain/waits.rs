//! Says for many jobs at once what keeps each of them waiting, by the rules of [`super::explain`].
//!
//! Workers are judged once for each class of jobs, and nothing is planned, so a list costs little more than its rows.

use std::collections::BTreeMap;

use hodei_state::{
    State,
    ids::{JobId, Now},
    index::queue::class_of,
    job::{Job, JobState},
    limit::FullLimit,
};

use super::{
    demand_of,
    judge::Judge,
    misfit::{self, Misfit},
    or_capped,
    verdict::Blocker,
    withheld,
};
use crate::{
    demand::Demand,
    memory::LeaderMemory,
    order::yields,
    planner::{preemption::preempts_for, reserved::Reserved},
    start_checks::Unfit,
};

/// The most verdicts on workers for one call. Jobs of further classes are left out.
const MAX_VERDICTS: usize = 200_000;

/// What keeps a job waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    pub blocker: Blocker,
    /// With [`Blocker::Limit`].
    pub limit: Option<FullLimit>,
    /// Set if the job waits for a worker, and fits nothing.
    pub misfit: Option<Misfit>,
}

/// The waits of these jobs. A job is left out if it is not pending, or if nothing is in its way.
#[must_use]
pub fn waits(state: &State, memory: Option<&LeaderMemory>, now: Now, jobs: &[JobId]) -> BTreeMap<JobId, Wait> {
    let reserved = Reserved::new(state, memory, now);
    let max_classes = (MAX_VERDICTS / state.known_workers().count().max(1)).max(1);
    let mut classes = BTreeMap::new();
    let mut shares = BTreeMap::new();
    let mut wait_of = |id: JobId| {
        // A member waits for whatever its gang waits for.
        let job = state.job(state.gang_of(id).unwrap_or(id))?;
        if state.shown_state(job) != JobState::Pending {
            return None;
        }
        let demand = demand_of(state, memory, job)?;
        let spec = &demand.spec;
        let limit = state.pipeline_limit(job).or_else(|| reserved.full_limit(state, job, state.order(job, spec)));
        let has_outage = memory.is_some_and(|memory| memory.outage(state, spec).is_some());
        if let Some(blocker) = withheld(state, now, Some(job), has_outage, limit.is_some()) {
            return Some(Wait { blocker, limit: limit.filter(|_| blocker == Blocker::Limit), misfit: None });
        }
        let is_special = job.avoid.is_some() || demand.unfit != Unfit::default() || preempts_for(state, job.id);
        let class = (class_of(spec, job.owner, state.terms(job.id)), spec.priority, is_special.then_some(job.id));
        if classes.len() >= max_classes && !classes.contains_key(&class) {
            return None;
        }
        let judged = classes.entry(class).or_insert_with(|| for_worker(state, memory, &reserved, now, job, &demand));
        let mut wait = judged.clone()?;
        if wait.blocker == Blocker::NoRoom
            && *shares.entry(state.queue_and_user(job)).or_insert_with(|| yields(state, memory, now, job))
        {
            wait.blocker = Blocker::Share;
        }
        Some(wait)
    };
    jobs.iter().filter_map(|id| Some((*id, wait_of(*id)?))).collect()
}

/// What keeps a job in the queue from getting a worker.
fn for_worker(
    state: &State,
    memory: Option<&LeaderMemory>,
    reserved: &Reserved,
    now: Now,
    job: &Job,
    demand: &Demand,
) -> Option<Wait> {
    let judge = Judge::new(state, memory, reserved, now, Some(job), demand, false);
    let verdicts: Vec<_> = state.known_workers().map(|worker| (worker.id, judge.verdict(worker))).collect();
    let blocker = or_capped(judge.blocker(&verdicts), state, memory, 0)?;
    // A machine may still get the directory, the account or the program that it lacks.
    let misfit = (demand.unfit == Unfit::default()).then(|| misfit::of_demand(state, demand)).flatten();
    Some(Wait { blocker, limit: None, misfit })
}
