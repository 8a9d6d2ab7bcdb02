//! S7: the status of each job, and each register, is linearizable. This means that the operations on such an
//! object can be put in an order that agrees with real time and in which each answer is right.
//!
//! So a change takes effect at most once. In this history, a retry has applied A's write again:
//!
//! ```text
//! A  |----------------- set 1 -----------------|  |- read 1 -|
//! B      |- read 1 -|  |- set 2 -|
//! ```
//!
//! B's read puts `set 1` before `set 2`, so A must read 2. Without B's read, the history would be linearizable.
//!
//! The search for an order uses the algorithm of Wing and Gong, with Lowe's cache. The next operation is any that was
//! requested before the earliest answer of an operation that is not yet ordered. The search applies it to a model of
//! the object and continues from there. It never visits the same pair of ordered operations and model state twice.
//!
//! Operations that failed are left out, with one exception: a cancel or a removal that is refused because its object
//! does not exist counts as a read. An operation with an unknown outcome may take effect once, at any time after its
//! request, or never.
//!
//! The search is limited by a number of steps and not by time, so that the verdict is always the same. If an object
//! exceeds a limit, the verdict is unknown.

mod counterexample;
mod model;
mod register;
mod search;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use self::register::{Access, RegisterModel};
use super::{Judge, observations};
use crate::history::{
    Evidence, Op, Outcome, RecordIndex, Reply, Request,
    limits::{MAX_CONCURRENT, MAX_OPERATIONS},
};

pub use self::{
    counterexample::{Counterexample, Operation, Role, counterexamples},
    model::{Action, JobModel, MAX_ATTEMPT},
    search::{Concurrent, Model, SearchResult, linearizable},
};

/// How many steps the search takes for one object before it gives up.
const MAX_STEPS: usize = 2_000_000;

/// The operations on one job or register.
struct Object<O> {
    ops: Vec<Concurrent<O>>,
    /// For each operation, the record that a finding names: its answer, or its request if the outcome is unknown.
    records: Vec<RecordIndex>,
}

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    check_jobs(evidence, judge);
    check_registers(evidence, judge);
}

fn check_jobs(evidence: &Evidence, judge: &mut Judge<'_>) {
    let model = JobModel::default();
    for (id, job) in objects(evidence, action) {
        // Without a read, no answer can be wrong.
        if !job.ops.iter().any(|op| matches!(op.op, Action::Read(_))) {
            continue;
        }

        judge.judged(1);
        let name = format!("job {id}");
        if !job.is_within_bounds(judge, &name) {
            continue;
        }
        match renumber_attempts(&job.ops) {
            Some(renumbered) => job.report(judge, &name, linearizable(&model, &renumbered, MAX_STEPS)),
            None => judge.unknown(format!("{name} was read in {MAX_ATTEMPT} attempts or more, too many to judge")),
        }
    }
}

fn check_registers(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut writes_by_kind: BTreeMap<&str, usize> = BTreeMap::new();
    for (key, register) in objects(evidence, register::access) {
        judge.judged(1);
        let name = format!("register {key}");
        if register.is_within_bounds(judge, &name) {
            register.report(judge, &name, linearizable(&RegisterModel, &register.ops, MAX_STEPS));
        }

        let kind = key.split_once('/').map_or(key, |(kind, _)| kind);
        let acknowledged = register.ops.iter().filter(|op| op.to.is_some() && !matches!(op.op, Access::Read(_)));
        *writes_by_kind.entry(kind).or_default() += acknowledged.count();
    }

    if !writes_by_kind.is_empty() {
        let counts: Vec<_> = writes_by_kind.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        judge.remark(format!("writes of registers: {}", counts.join(", ")));
    }
}

/// Groups operations by their object. `interpret` returns the object of an operation and what it means to the model.
fn objects<'a, O>(
    evidence: &'a Evidence,
    interpret: fn(&Op<'a>) -> Option<(&'a str, O)>,
) -> BTreeMap<&'a str, Object<O>> {
    let mut objects = BTreeMap::new();
    for op in evidence.ops() {
        let Some((key, meaning)) = interpret(&op) else { continue };
        let is_answered = !matches!(op.outcome, Outcome::Info);

        let object = objects.entry(key).or_insert_with(|| Object { ops: Vec::new(), records: Vec::new() });
        object.ops.push(Concurrent { from: op.from_ns, to: op.to_ns.filter(|_| is_answered), op: meaning });
        object.records.push(op.returned.filter(|_| is_answered).unwrap_or(op.invoked));
    }
    objects
}

impl<O: Display> Object<O> {
    /// Whether the search can judge the object. If not, the verdict is unknown.
    fn is_within_bounds(&self, judge: &mut Judge<'_>, name: &str) -> bool {
        let count = self.ops.len();
        let concurrent = concurrency(&self.ops);
        let is_within = count <= MAX_OPERATIONS && concurrent <= MAX_CONCURRENT;
        if !is_within {
            let bounds = format!("{MAX_OPERATIONS} and {MAX_CONCURRENT} can be judged");
            judge.unknown(format!("{name} has {count} operations, {concurrent} at once; {bounds}"));
        }
        is_within
    }

    fn report(&self, judge: &mut Judge<'_>, name: &str, result: SearchResult) {
        match result {
            SearchResult::Yes => {}
            SearchResult::GaveUp => {
                judge.unknown(format!("{name}: no order of its operations found in {MAX_STEPS} steps"));
            }
            SearchResult::No { stuck } => {
                let describe = |at: usize| format!("{} ({})", judge.line(self.records[at]), self.ops[at].op);
                let lines: Vec<_> = stuck.into_iter().map(describe).collect();
                let text =
                    format!("{name} is not linearizable: whatever the order of its {} operations", self.ops.len());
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

/// The job that an operation is about, and what the operation means to the model. `None` if it says nothing about a
/// job.
fn action<'a>(op: &Op<'a>) -> Option<(&'a str, Action)> {
    // A failed operation has no effect. But a cancel that finds no job is a read of the job's absence.
    let reply = match op.outcome {
        Outcome::Fail(failure) if matches!(op.request, Request::Cancel) && failure.code == "unknown_job" => {
            return Some((op.key, Action::Read(None)));
        }
        Outcome::Fail(_) => return None,
        Outcome::Ok(reply) => Some(reply),
        Outcome::Info => None,
    };
    match (op.request, reply) {
        (Request::Submit(_), Some(Reply::Submit(submitted))) if submitted.job != op.key => {
            Some((&submitted.job, Action::Known))
        }
        (Request::Submit(_), Some(Reply::Submit(submitted))) => {
            Some((op.key, Action::Submit { existing: submitted.existing }))
        }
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
    let mut open = 0_usize;
    let mut most = 0;
    for (_, begins) in edges {
        open = if begins { open + 1 } else { open - 1 };
        most = most.max(open);
    }
    most
}
