//! Explains why an object is not linearizable.
//!
//! The *culprit* is the first answer that no order allows: the history before that answer is linearizable. For a register, the
//! search is repeated with other answers in its place, which shows what the culprit could have returned.

use std::{collections::BTreeSet, fmt::Display};

use super::{
    Concurrent, JobModel, MAX_OPERATIONS, MAX_STEPS, Model, Object, SearchResult, action, linearizable, objects,
    register::{self, Access, RegisterModel},
    renumber_attempts,
};
use crate::history::Evidence;

/// An object that is not linearizable.
#[derive(Debug)]
pub struct Counterexample {
    /// The object's name, such as `register limit/a`.
    pub object: String,
    /// The operations that were requested before the culprit was answered, in the order of their requests.
    pub operations: Vec<Operation>,
    /// Why no order exists, in whole sentences.
    pub reason: String,
}

#[derive(Debug)]
pub struct Operation {
    pub client: u32,
    pub from_ns: u64,
    /// The time of the answer. `None` if the outcome is unknown.
    pub to_ns: Option<u64>,
    /// What the operation did, such as `read as 1`.
    pub text: String,
    pub role: Role,
}

/// The role of an operation in the explanation of a counterexample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Culprit,
    Cited,
    Context,
}

/// Returns a counterexample for each register and each job that is not linearizable.
pub fn counterexamples(evidence: &Evidence) -> Vec<Counterexample> {
    let mut found = Vec::new();
    for (key, register) in objects(evidence, register::access) {
        if let Some(culprit) = culprit(&RegisterModel, &register.ops) {
            let mut example = Counterexample::new(evidence, format!("register {key}"), &register, culprit);
            example.add_possible_answers(&register.ops, culprit);
            example.add_overwrite(&register.ops, culprit);
            found.push(example);
        }
    }

    let model = JobModel::default();
    for (id, job) in objects(evidence, action) {
        if let Some(culprit) = renumber_attempts(&job.ops).and_then(|ops| culprit(&model, &ops)) {
            found.push(Counterexample::new(evidence, format!("job {id}"), &job, culprit));
        }
    }
    found
}

/// The index of the first answer that no order allows. `None` if there is an order, or the search cannot tell.
fn culprit<M: Model<Op: Clone>>(model: &M, ops: &[Concurrent<M::Op>]) -> Option<usize> {
    let has_no_order = |ops: &[_]| matches!(linearizable(model, ops, MAX_STEPS), SearchResult::No { .. });
    if ops.len() > MAX_OPERATIONS || !has_no_order(ops) {
        return None;
    }

    let mut answered: Vec<usize> = (0..ops.len()).filter(|&at| ops[at].to.is_some()).collect();
    answered.sort_by_key(|&at| ops[at].to);
    answered.into_iter().find(|&at| has_no_order(&until_answer(ops, at)))
}

/// Truncates the history at the moment when the operation `answered` returned. Operations keep their indexes. An
/// operation that was still open becomes optional: the search may omit it, or apply it with its eventual result.
fn until_answer<O: Clone>(ops: &[Concurrent<O>], answered: usize) -> Vec<Concurrent<O>> {
    let now = ops[answered].to.unwrap_or(u64::MAX);
    let requested = ops.iter().take_while(|op| op.from <= now);
    requested.map(|op| Concurrent { to: op.to.filter(|&to| to <= now), ..op.clone() }).collect()
}

impl Counterexample {
    fn new<O: Clone + Display>(evidence: &Evidence, name: String, object: &Object<O>, culprit: usize) -> Self {
        let operation = |at: usize| Operation {
            client: evidence.record(object.records[at]).proc,
            from_ns: object.ops[at].from,
            to_ns: object.ops[at].to,
            text: object.ops[at].op.to_string(),
            role: if at == culprit { Role::Culprit } else { Role::Context },
        };
        let operations: Vec<_> = (0..until_answer(&object.ops, culprit).len()).map(operation).collect();

        let reason =
            format!("No order that agrees with real time and the other answers allows {}.", operations[culprit]);
        Self { object: name, operations, reason }
    }

    fn add_possible_answers(&mut self, ops: &[Concurrent<Access>], culprit: usize) {
        let with_answer = match ops[culprit].op {
            Access::Read(_) => Access::Read,
            Access::Increment(_) => |value| Access::Increment(Some(value)),
            Access::Set(_) => return,
        };

        // Every value is one that was set, or 0, plus some of the increments.
        let increments = ops.iter().filter(|op| matches!(op.op, Access::Increment(_))).count() as u64;
        let bases = ops.iter().filter_map(|op| if let Access::Set(value) = op.op { Some(value) } else { None });
        let values: BTreeSet<u64> = bases.chain([0]).flat_map(|base| base..=base.saturating_add(increments)).collect();

        let mut history = until_answer(ops, culprit);
        let mut possible = Vec::new();
        for value in values {
            history[culprit].op = with_answer(value);
            if linearizable(&RegisterModel, &history, MAX_STEPS) == SearchResult::Yes {
                possible.push(value.to_string());
            }
        }
        if !possible.is_empty() {
            self.reason += &format!(" The answer had to be {}.", possible.join(" or "));
        }
    }

    fn add_overwrite(&mut self, ops: &[Concurrent<Access>], culprit: usize) {
        let Some(cited @ [write, proof, overwrite]) = overwrite(&until_answer(ops, culprit), culprit) else { return };
        for at in cited {
            self.operations[at].role = Role::Cited;
        }

        let shown_by = if proof == write { "it".to_owned() } else { self.operations[proof].to_string() };
        self.reason += &format!(
            " Only {} wrote the value that was read, and it had taken effect when {shown_by} returned. After that, {} began \
             and returned before the read began. So the write took effect twice, or the read was stale.",
            self.operations[write], self.operations[overwrite],
        );
    }
}

/// Explains a read of a value that was already overwritten. Returns the indexes of three operations: the only write of
/// the value, the first operation that returned with the value, and a later operation with a different value.
fn overwrite(ops: &[Concurrent<Access>], culprit: usize) -> Option<[usize; 3]> {
    let Access::Read(value) = ops[culprit].op else { return None };
    let indexes = || (0..ops.len()).filter(|&at| at != culprit);
    let shows_value = |at: usize| ops[at].op == Access::Set(value) || ops[at].op == Access::Read(value);

    // The explanation needs a single source of the value: one write, and neither the initial 0 nor an increment.
    let writes: Vec<usize> = indexes().filter(|&at| ops[at].op == Access::Set(value)).collect();
    let [write] = writes[..] else { return None };
    if value == 0 || ops.iter().any(|op| matches!(op.op, Access::Increment(_))) {
        return None;
    }

    let (shown_ns, proof) = indexes().filter(|&at| shows_value(at)).filter_map(|at| Some((ops[at].to?, at))).min()?;
    let is_between = |at: usize| shown_ns < ops[at].from && ops[at].to.is_some_and(|to| to < ops[culprit].from);
    let overwrite = indexes().find(|&at| is_between(at) && !shows_value(at))?;
    Some([write, proof, overwrite])
}

impl Display for Operation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "client {}'s “{}”", self.client, self.text)
    }
}
