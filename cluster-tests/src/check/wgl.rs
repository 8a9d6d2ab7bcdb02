//! S7: the status of each job is linearizable. This means that the operations on a job can be put in an order that
//! agrees with real time and in which each answer is right.
//!
//! The search for this order uses the algorithm of Wing and Gong, with Lowe's cache. The next operation is any that was
//! requested before the earliest answer of an operation that is not yet ordered. The search applies it to a model of
//! the job and continues from there. It never visits the same pair of ordered operations and model state twice.
//!
//! Operations that failed are left out. Operations with an unknown outcome may take effect at any time after their
//! request, or never.
//!
//! The search is limited by a number of steps and not by time, so that the verdict is always the same. If a job exceeds
//! a limit, the verdict is unknown.

mod model;
mod search;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

pub use self::{
    model::{Action, JobModel, MAX_ATTEMPT},
    search::{Concurrent, Model, SearchResult, linearizable},
};
use super::{Judge, observations};
use crate::history::{Evidence, Op, Outcome, RecordIndex, Reply, Request};

/// How many operations on one job can be judged.
pub const MAX_OPERATIONS: usize = 40;
/// How many operations on one job may be open at the same time. Those with an unknown outcome stay open.
pub const MAX_CONCURRENT: usize = 8;
/// How many steps the search takes for one job before it gives up.
const MAX_STEPS: usize = 2_000_000;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut jobs: BTreeMap<&str, Vec<(RecordIndex, Concurrent<Action>)>> = BTreeMap::new();
    for op in evidence.ops() {
        if let Some((job, action)) = action(&op) {
            let answered = op.reply().is_some();
            let to = if answered { op.to_ns } else { None };
            let at = op.returned.filter(|_| answered).unwrap_or(op.invoked);
            jobs.entry(job).or_default().push((at, Concurrent { from: op.from_ns, to, op: action }));
        }
    }
    let model = JobModel::default();
    for (job, ops) in jobs {
        let (records, ops): (Vec<_>, Vec<_>) = ops.into_iter().unzip();
        // Without a read, no answer can be wrong.
        if !ops.iter().any(|op| matches!(op.op, Action::Read(_))) {
            continue;
        }
        judge.judged(1);
        let concurrent = concurrency(&ops);
        if ops.len() > MAX_OPERATIONS || concurrent > MAX_CONCURRENT {
            let bounds = format!("{MAX_OPERATIONS} and {MAX_CONCURRENT} can be judged");
            let text = format!("job {job} has {} operations, {concurrent} at once; {bounds}", ops.len());
            judge.unknown(text);
            continue;
        }
        let Some(renumbered) = renumber_attempts(&ops) else {
            judge.unknown(format!("job {job} was read in {MAX_ATTEMPT} attempts or more, too many to judge"));
            continue;
        };
        match linearizable(&model, &renumbered, MAX_STEPS) {
            SearchResult::Yes => {}
            SearchResult::GaveUp => {
                judge.unknown(format!("job {job}: no order of its operations found in {MAX_STEPS} steps"));
            }
            SearchResult::No { stuck } => {
                let lines: Vec<_> = stuck.iter().map(|&op| describe(judge, records[op], &ops[op].op)).collect();
                let text = format!("job {job} is not linearizable: whatever the order of its {} operations", ops.len());
                judge.invalid(format!("{text}, nothing explains {}", lines.join(" or ")));
            }
        }
    }
}

/// Numbers the attempts that reads have seen from 1 on, without gaps. `None` if they are still too many for the model.
///
/// The verdict stays the same, because a job that can begin one further attempt can begin any number of them.
fn renumber_attempts(ops: &[Concurrent<Action>]) -> Option<Vec<Concurrent<Action>>> {
    // 0 means that no attempt has begun, so it keeps its number.
    let mut seen = BTreeSet::from([0]);
    for op in ops {
        if let Action::Read(Some(status)) = op.op {
            seen.insert(status.attempt);
        }
    }
    let numbers: BTreeMap<u32, u32> = seen.into_iter().zip(0..MAX_ATTEMPT).collect();

    let mut renumbered = ops.to_vec();
    for op in &mut renumbered {
        if let Action::Read(Some(status)) = &mut op.op {
            status.attempt = *numbers.get(&status.attempt)?;
        }
    }
    Some(renumbered)
}

fn describe(judge: &Judge<'_>, at: RecordIndex, action: &Action) -> String {
    format!("{} ({action})", judge.line(at))
}

/// The job that an operation is about, and what the operation means to the model. `None` if it says nothing about a
/// job.
fn action<'a>(op: &Op<'a>) -> Option<(&'a str, Action)> {
    let known = match op.outcome {
        Outcome::Fail(_) => return None,
        Outcome::Ok(reply) => Some(reply),
        Outcome::Info => None,
    };
    match (op.request, known) {
        (Request::Submit(_), Some(Reply::Submit(done))) if done.job != op.key => Some((&done.job, Action::Known)),
        (Request::Submit(_), Some(Reply::Submit(done))) => Some((op.key, Action::Submit { existing: done.existing })),
        // The submission may have made this job, or found another one under its key. The search tries both: with this
        // operation and without it.
        (Request::Submit(_), _) => Some((op.key, Action::Submit { existing: true })),
        (Request::Get(_), Some(Reply::Get(job_view))) if observations::is_linearizable(op.request) => {
            Some((op.key, Action::Read(observations::status_of(job_view))))
        }
        (Request::Cancel, Some(Reply::Cancel(accepted))) => Some((op.key, Action::Cancel(Some(accepted.state)))),
        (Request::Cancel, _) => Some((op.key, Action::Cancel(None))),
        _ => None,
    }
}

/// The largest number of operations that are open at the same time.
fn concurrency<O>(ops: &[Concurrent<O>]) -> usize {
    let mut edges: Vec<(u64, bool)> = ops.iter().map(|op| (op.from, true)).collect();
    edges.extend(ops.iter().filter_map(|op| Some((op.to?, false))));
    // At equal times, beginnings come before ends.
    edges.sort_by_key(|&(t_ns, begins)| (t_ns, !begins));
    let (mut open, mut most) = (0_usize, 0);
    for (_, begins) in edges {
        open = if begins { open + 1 } else { open - 1 };
        most = most.max(open);
    }
    most
}
