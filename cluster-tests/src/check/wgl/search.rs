//! Searches for an order of concurrent operations that a sequential model accepts.

use std::{collections::HashSet, hash::Hash};

/// A sequential object, such as a job.
pub trait Model {
    type State: Clone + Eq + Hash;
    type Op;

    /// The state before all operations.
    fn first(&self) -> Self::State;

    /// The state after an operation. `None` if its answer is wrong in this state.
    fn step(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State>;
}

#[derive(Clone, Debug)]
pub struct Concurrent<O> {
    /// The time of the request.
    pub from: u64,
    /// When it was answered. `None` if the outcome is unknown: the operation may take effect at any time after its
    /// request, or never.
    pub to: Option<u64>,
    pub op: O,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchResult {
    /// The operations are linearizable.
    Yes,
    /// The operations are not linearizable.
    No {
        /// The operations that could come next after the longest order that the search found. The model rejected each
        /// of them.
        stuck: Vec<usize>,
    },
    /// The search reached its limit of steps.
    GaveUp,
}

/// A set of operations, with a bit for each.
type Set = u64;

struct Search<'a, M: Model> {
    model: &'a M,
    ops: &'a [Concurrent<M::Op>],
    /// Operations with an answer, which the order must contain.
    required: Set,
    /// The pairs of ordered operations and model state that the search has already visited.
    seen: HashSet<(Set, M::State)>,
    steps: usize,
    /// The longest order so far: how many answered operations it has, and the operations that could come next.
    best: (u32, Vec<usize>),
}

/// Searches for an order of at most 64 operations, in at most `steps` steps.
///
/// # Panics
/// If there are more than 64 operations.
pub fn linearizable<M: Model>(model: &M, ops: &[Concurrent<M::Op>], steps: usize) -> SearchResult {
    assert!(ops.len() <= 64, "{} operations", ops.len());
    let required = ops.iter().enumerate().filter(|(_, op)| op.to.is_some()).fold(0, |set, (at, _)| set | 1 << at);
    let mut search = Search { model, ops, required, seen: HashSet::new(), steps, best: (0, Vec::new()) };
    match search.extend(0, &model.first()) {
        Some(true) => SearchResult::Yes,
        Some(false) => SearchResult::No { stuck: search.best.1 },
        None => SearchResult::GaveUp,
    }
}

impl<M: Model> Search<'_, M> {
    /// Whether the operations that are not in `taken` can follow `state` in some order. `None` if there are no steps
    /// left.
    fn extend(&mut self, taken: Set, state: &M::State) -> Option<bool> {
        let outstanding = self.required & !taken;
        if outstanding == 0 {
            return Some(true);
        }
        if !self.seen.insert((taken, state.clone())) {
            return Some(false);
        }
        self.steps = self.steps.checked_sub(1)?;

        // An operation that was requested after another one was answered must come after that one.
        let limit = bits(outstanding).filter_map(|at| self.ops[at].to).min().unwrap_or(u64::MAX);
        let next: Vec<usize> = bits(!taken).take_while(|&at| at < self.ops.len()).collect();
        let next: Vec<usize> = next.into_iter().filter(|&at| self.ops[at].from <= limit).collect();
        self.note_progress(taken, &next);

        for at in next {
            if let Some(state) = self.model.step(state, &self.ops[at].op)
                && self.extend(taken | 1 << at, &state)?
            {
                return Some(true);
            }
        }
        Some(false)
    }

    fn note_progress(&mut self, taken: Set, next: &[usize]) {
        let done = (taken & self.required).count_ones();
        if done >= self.best.0 || self.best.1.is_empty() {
            let outstanding = next.iter().copied().filter(|&at| self.required & 1 << at != 0);
            self.best = (done, outstanding.collect());
        }
    }
}

/// The positions of the bits that are set.
fn bits(mut set: Set) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let at = (set != 0).then(|| set.trailing_zeros() as usize)?;
        set &= set - 1;
        Some(at)
    })
}
