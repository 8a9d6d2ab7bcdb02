//! Finds out whether a job fits nothing: no known worker could run it even if it were empty, and no pool could provide one.
//!
//! A worker that is busy, drained or disconnected still counts, and so does a pool that is full, failing or switched off. A
//! cluster without any worker or pool says nothing about the workers to come, so every job may fit it.

use hodei_state::{
    State,
    ids::{Mono, Now},
    spec::Constraint,
};

use super::{
    Subject,
    judge::Judge,
    verdict::{PoolVerdict, Shortage, WorkerVerdict},
};
use crate::{demand::Demand, planner::reserved::Reserved, provision::pools};

/// The most workers that [`fits_nothing`] examines, because each submission asks it.
const MAX_WORKERS: usize = 2_000;

/// Why a job fits nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Misfit {
    /// Even the largest workers that suit the job lack this. It is empty if each of them lacks something else.
    TooSmall(Vec<Shortage>),
    /// Fewer workers could run a member of the gang than it has members.
    TooFewWorkers { needed: usize, there: usize },
    /// The workers that are large enough end before the job's timeout would pass.
    EndTooSoon,
    /// The workers that meet the constraints are kept for other jobs.
    Barred,
    /// No worker meets all constraints. If all of them fail the same one, this is it.
    NoneSuits(Option<Constraint>),
}

/// Whether a job or a spec is known to fit nothing. It stops at the first worker that would do.
#[must_use]
pub fn fits_nothing(state: &State, subject: Subject<'_>) -> bool {
    subject.demand(state).is_some_and(|demand| !may_fit(state, &demand, MAX_WORKERS))
}

/// Why a job or a spec fits nothing; `None` if it may fit.
#[must_use]
pub fn misfit(state: &State, subject: Subject<'_>) -> Option<Misfit> {
    of_demand(state, &subject.demand(state)?)
}

pub(super) fn of_demand(state: &State, demand: &Demand) -> Option<Misfit> {
    (!may_fit(state, demand, usize::MAX)).then(|| cause(state, demand))
}

fn may_fit(state: &State, demand: &Demand, max_workers: usize) -> bool {
    let is_empty = state.known_workers().next().is_none() && state.pools().next().is_none();
    is_empty
        || able_workers(state, demand, max_workers) == demand.machines
        || state.known_workers().nth(max_workers).is_some()
        || state.pools().any(|pool| may_provide(&pools::verdict(state, pool, demand, state.stamp())))
}

/// How many workers could run the job, up to the number that it needs. A worker that ends soon stands for its successor.
fn able_workers(state: &State, demand: &Demand, max_workers: usize) -> usize {
    let workers = state.known_workers().take(max_workers);
    workers.filter(|worker| demand.accepts(state, worker, worker.opened_at)).take(demand.machines).count()
}

fn may_provide(verdict: &PoolVerdict) -> bool {
    match verdict {
        PoolVerdict::Serves { .. }
        | PoolVerdict::NoProvider
        | PoolVerdict::Full { .. }
        | PoolVerdict::Trouble { .. }
        | PoolVerdict::ImageFails { .. } => true,
        PoolVerdict::Missing
        | PoolVerdict::OtherImages
        | PoolVerdict::Unsuitable
        | PoolVerdict::Barred(_)
        | PoolVerdict::Declines
        | PoolVerdict::TooSmall(_)
        | PoolVerdict::EndsTooSoon { .. } => false,
    }
}

/// What is wrong with the workers that come closest.
fn cause(state: &State, demand: &Demand) -> Misfit {
    let there = able_workers(state, demand, usize::MAX);
    if there > 0 {
        return Misfit::TooFewWorkers { needed: demand.machines, there };
    }
    let now = Now { mono: Mono(0), stamp: state.stamp() };
    let reserved = Reserved::default();
    let judge = Judge::new(state, None, &reserved, now, None, demand, false);
    let verdicts: Vec<_> = state.known_workers().map(|worker| judge.verdict(worker)).collect();
    if verdicts.iter().any(|verdict| matches!(verdict, WorkerVerdict::EndsSoon { .. })) {
        return Misfit::EndTooSoon;
    }
    let of_workers = verdicts.iter().filter_map(|verdict| match verdict {
        WorkerVerdict::TooSmall(lacks) => Some(lacks.clone()),
        _ => None,
    });
    let of_pools = state.pools().filter_map(|pool| match pools::verdict(state, pool, demand, now.stamp) {
        PoolVerdict::TooSmall(lacks) => Some(lacks),
        _ => None,
    });
    if let Some(lacks) = of_workers.chain(of_pools).reduce(|all, one| common_shortages(all, &one)) {
        return Misfit::TooSmall(lacks);
    }
    if verdicts.iter().any(|verdict| matches!(verdict, WorkerVerdict::Barred(_))) {
        return Misfit::Barred;
    }
    let mut failed = verdicts.iter().map(failed_constraint);
    let first = failed.next().flatten();
    Misfit::NoneSuits(first.filter(|first| failed.all(|other| other.as_ref() == Some(first))))
}

/// The resources that both lack, each with the larger amount that there is.
fn common_shortages(mut shortages: Vec<Shortage>, others: &[Shortage]) -> Vec<Shortage> {
    shortages.retain_mut(|shortage| {
        let Some(other) = others.iter().find(|other| other.what == shortage.what) else { return false };
        shortage.there = shortage.there.max(other.there);
        true
    });
    shortages
}

fn failed_constraint(verdict: &WorkerVerdict) -> Option<Constraint> {
    match verdict {
        WorkerVerdict::Constraint { constraint, .. } => Some(constraint.clone()),
        WorkerVerdict::Architecture { wanted, .. } => {
            Some(Constraint { attribute: "architecture".to_owned(), operator: "=".to_owned(), value: wanted.clone() })
        }
        _ => None,
    }
}
