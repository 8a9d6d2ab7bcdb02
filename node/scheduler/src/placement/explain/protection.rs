//! Explains why a job does not preempt a job of lower priority.

use hodei_state::{ids::JobId, limit::BlockingLimit};

use crate::placement::{
    demand::Demand,
    order::shares::Shares,
    planner::{
        Context,
        backfill::forecast::is_eligible,
        preemption::victims::{Victim, Victims},
        reserved::Precedence,
    },
};

/// A job that holds the limit or a worker for which this job waits, and that only its better share protects.
pub(super) fn protected_job(
    cx: Context<'_>,
    waiting: Precedence,
    demand: &Demand,
    limit: Option<&BlockingLimit>,
) -> Option<JobId> {
    let state = cx.state;
    let shares = Shares::new(state, Some(&cx.memory.recent_usage), cx.now)?;

    let is_protected = |victim: &Victim| victim.yields_to(waiting, None) && !victim.yields_to(waiting, Some(&shares));
    let is_in_the_way = |victim: &Victim| match limit {
        Some(limit) => victim.holds.of_limit((limit.group, limit.measure)) > 0,
        None => victim.holds.workers().filter_map(|id| state.worker(id)).any(|worker| {
            // The victim must hold a resource of which the worker has too little free.
            let lacking = demand.needed_on(worker).minus(&worker.free());
            is_eligible(cx, demand, worker) && lacking.minus(&victim.holds.on_worker(worker.id)) != lacking
        }),
    };

    let victim = Victims::new(cx).running.into_iter().find(|victim| is_protected(victim) && is_in_the_way(victim))?;
    Some(state.gang_of(victim.attempt.job).unwrap_or(victim.attempt.job))
}
