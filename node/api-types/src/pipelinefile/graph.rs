//! Validates the DAG of jobs: it has no cycle, and a job uses only the values of its ancestors.
//!
//! Jobs are nodes, and dependencies are edges. One extra node, the *rest* barrier, represents `depends_on: "*"`. It
//! depends on all jobs without `*`, and all jobs with `*` depend on it. This keeps the number of edges linear.

use super::{PlannedJob, file::field_error};
use crate::jobfile::JobFileError;

/// The maximum number of jobs that the error about a cycle lists.
const MAX_CYCLE_NAMES: usize = 10;

/// Records that the job `consumer` uses a value that the job `producer` writes.
pub(super) struct ValueUse {
    pub consumer: u32,
    pub producer: u32,
}

/// Validates the graph. `field` returns the path of the field that uses a value, for errors.
///
/// # Errors
/// A cycle, or a value of a job that does not end before the job that uses it.
pub(super) fn check(
    jobs: &[PlannedJob],
    uses: &[ValueUse],
    field: impl Fn(&ValueUse) -> String,
) -> Result<(), JobFileError> {
    let graph = Graph::new(jobs);
    let order = graph
        .order()
        .map_err(|cycle| field_error("jobs", format!("expected no cycle: {}", graph.format_cycle(&cycle))))?;

    match graph.find_invalid_use(&order, uses) {
        Some(invalid_use) => {
            let producer = &jobs[invalid_use.producer as usize].name;
            let problem = format!("expected a value of a job that ends before this one: add {producer} to depends_on");
            Err(field_error(field(invalid_use), problem))
        }
        None => Ok(()),
    }
}

/// The positions of a validated plan's jobs, in topological order.
pub(super) fn order(jobs: &[PlannedJob]) -> Vec<usize> {
    let nodes = Graph::new(jobs).order().expect("a plan has no cycle");
    nodes.into_iter().map(|node| node as usize).filter(|at| *at < jobs.len()).collect()
}

struct Graph<'a> {
    jobs: &'a [PlannedJob],
    /// The jobs without `depends_on: "*"`. They are the dependencies of the extra node `jobs.len()`, which stands for
    /// `*`.
    rest: Vec<u32>,
}

impl<'a> Graph<'a> {
    fn new(jobs: &'a [PlannedJob]) -> Self {
        let rest = (0..).zip(jobs).filter(|(_, job)| !job.after_rest).map(|(at, _)| at).collect();
        Self { jobs, rest }
    }

    fn needs(&self, node: u32) -> impl Iterator<Item = u32> {
        let (dependencies, rest) = match self.jobs.get(node as usize) {
            Some(job) => (&job.dependencies, job.after_rest.then_some(self.jobs.len() as u32)),
            None => (&self.rest, None),
        };
        dependencies.iter().copied().chain(rest)
    }

    /// Sorts all nodes topologically, by depth-first search. On failure, returns a cycle whose first node is repeated
    /// at its end.
    fn order(&self) -> Result<Vec<u32>, Vec<u32>> {
        #[derive(Clone, Copy, PartialEq)]
        enum VisitState {
            Unvisited,
            InProgress,
            Visited,
        }

        let mut states = vec![VisitState::Unvisited; self.jobs.len() + 1];
        let mut order = Vec::with_capacity(states.len());
        for start in 0..=self.jobs.len() as u32 {
            if states[start as usize] != VisitState::Unvisited {
                continue;
            }

            states[start as usize] = VisitState::InProgress;
            // The current path, with each node's unvisited dependencies.
            let mut stack = vec![(start, self.needs(start))];
            while let Some((node, dependencies)) = stack.last_mut() {
                let node = *node;
                match dependencies.next() {
                    // The dependency is already on the current path, which closes a cycle.
                    Some(next) if states[next as usize] == VisitState::InProgress => {
                        let nodes = stack.iter().map(|(node, _)| *node).skip_while(|node| *node != next);
                        return Err(nodes.chain([next]).collect());
                    }
                    Some(next) if states[next as usize] == VisitState::Unvisited => {
                        states[next as usize] = VisitState::InProgress;
                        stack.push((next, self.needs(next)));
                    }
                    Some(_) => {}
                    None => {
                        states[node as usize] = VisitState::Visited;
                        order.push(node);
                        stack.pop();
                    }
                }
            }
        }
        Ok(order)
    }

    /// Formats a cycle as `a → b → a`, without the extra node that stands for `*`.
    fn format_cycle(&self, cycle: &[u32]) -> String {
        let nodes = &cycle[..cycle.len() - 1];
        let names: Vec<_> = nodes.iter().filter_map(|at| Some(self.jobs.get(*at as usize)?.name.as_str())).collect();
        let ellipsis = if names.len() > MAX_CYCLE_NAMES { " → …" } else { "" };
        format!("{}{ellipsis} → {}", names[..names.len().min(MAX_CYCLE_NAMES)].join(" → "), names[0])
    }

    /// Finds a job that uses a value of a job that is not its ancestor. Of several, prefers those early in the plan.
    fn find_invalid_use<'u>(&self, order: &[u32], uses: &'u [ValueUse]) -> Option<&'u ValueUse> {
        // A node's rank is its index in the topological order.
        let mut ranks = vec![0; order.len()];
        for (rank, node) in order.iter().enumerate() {
            ranks[*node as usize] = rank;
        }

        // Values of direct dependencies are always valid. Group the other uses by producer.
        let is_indirect =
            |usage: &&ValueUse| self.jobs[usage.consumer as usize].dependencies.binary_search(&usage.producer).is_err();
        let mut indirect: Vec<_> = uses.iter().filter(is_indirect).collect();
        indirect.sort_by_key(|usage| ranks[usage.producer as usize]);
        let by_producer: Vec<_> = indirect.chunk_by(|a, b| a.producer == b.producer).collect();

        let invalid = by_producer.chunks(64).filter_map(|batch| self.find_invalid_use_in_batch(order, &ranks, batch));
        invalid.min_by_key(|usage| usage.consumer)
    }

    /// Finds a use of a value whose producer is not an ancestor of its consumer, for up to 64 producers in one pass.
    /// Each producer gets one bit, which is propagated to its descendants.
    ///
    /// `order` is the topological order, and `ranks` has each node's index in it. `batch` has one slice of uses for
    /// each producer, in that order.
    fn find_invalid_use_in_batch<'u>(
        &self,
        order: &[u32],
        ranks: &[usize],
        batch: &[&[&'u ValueUse]],
    ) -> Option<&'u ValueUse> {
        // Only the nodes from the first producer to the last consumer matter.
        let rank = |node: u32| ranks[node as usize];
        let first = rank(batch[0][0].producer);
        let last = batch.iter().copied().flatten().map(|usage| rank(usage.consumer)).max().unwrap_or(first);

        // Each of these nodes gets a bit mask. Set each producer's bit in its own mask.
        let mut masks = vec![0_u64; (last + 1).saturating_sub(first)];
        for (bit, uses) in batch.iter().enumerate() {
            if let Some(mask) = masks.get_mut(rank(uses[0].producer) - first) {
                *mask |= 1 << bit;
            }
        }

        // Propagate the bits to all descendants.
        for at in 0..masks.len() {
            let parents = self.needs(order[first + at]).filter_map(|node| rank(node).checked_sub(first));
            masks[at] = parents.fold(masks[at], |mask, parent| mask | masks[parent]);
        }

        // A use is invalid if the job refers to itself, or if the producer's bit has not reached it.
        let is_invalid = |usage: &ValueUse, bit: usize| {
            let mask = rank(usage.consumer).checked_sub(first).map_or(0, |at| masks[at]);
            usage.consumer == usage.producer || mask & (1 << bit) == 0
        };
        let invalid = batch
            .iter()
            .enumerate()
            .filter_map(|(bit, uses)| uses.iter().copied().find(|usage| is_invalid(usage, bit)));
        invalid.min_by_key(|usage| usage.consumer)
    }
}
