//! Validates the DAG of jobs: it has no cycle, and a job uses only the values of its ancestors.
//!
//! Jobs are nodes, and dependencies are edges. One extra node, the *rest* barrier, represents `depends_on: "*"`. It
//! depends on all jobs without `*`, and all jobs with `*` depend on it. This keeps the number of edges linear.

use super::{PlannedJob, file::bad};
use crate::jobfile::BadJobFile;

/// The maximum number of jobs that the error about a cycle lists.
const NAMED: usize = 10;

/// Records that the job `later` uses a value that the job `earlier` writes.
pub(super) struct ValueUse {
    pub later: u32,
    pub earlier: u32,
}

/// Validates the graph. `field` returns the path of the field that uses a value, for errors.
///
/// # Errors
/// A cycle, or a value of a job that does not end before the job that uses it.
pub(super) fn check(
    jobs: &[PlannedJob],
    uses: &[ValueUse],
    field: impl Fn(&ValueUse) -> String,
) -> Result<(), BadJobFile> {
    let graph = Graph::new(jobs);
    let order = graph.order().map_err(|cycle| bad("jobs", format!("expected no cycle: {}", graph.path(&cycle))))?;

    match graph.too_early(&order, uses) {
        Some(early) => {
            let earlier = &jobs[early.earlier as usize].name;
            let problem = format!("expected a value of a job that ends before this one: add {earlier} to depends_on");
            Err(bad(field(early), problem))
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
    /// The dependencies of the rest barrier, which is the node `jobs.len()`.
    rest: Vec<u32>,
}

impl<'a> Graph<'a> {
    fn new(jobs: &'a [PlannedJob]) -> Self {
        let rest = (0..).zip(jobs).filter(|(_, job)| !job.after_rest).map(|(at, _)| at).collect();
        Self { jobs, rest }
    }

    fn needs(&self, node: u32) -> impl Iterator<Item = u32> {
        let (needs, rest) = match self.jobs.get(node as usize) {
            Some(job) => (&job.needs, job.after_rest.then_some(self.jobs.len() as u32)),
            None => (&self.rest, None),
        };
        needs.iter().copied().chain(rest)
    }

    /// Sorts all nodes topologically, by depth-first search. On failure, returns a cycle whose first node is repeated
    /// at its end.
    fn order(&self) -> Result<Vec<u32>, Vec<u32>> {
        #[derive(Clone, Copy, PartialEq)]
        enum VisitState {
            No,
            Begun,
            Done,
        }

        let mut seen = vec![VisitState::No; self.jobs.len() + 1];
        let mut order = Vec::with_capacity(seen.len());
        for start in 0..=self.jobs.len() as u32 {
            if seen[start as usize] != VisitState::No {
                continue;
            }

            seen[start as usize] = VisitState::Begun;
            // The current path, with each node's unvisited dependencies.
            let mut way = vec![(start, self.needs(start))];
            while let Some((node, needs)) = way.last_mut() {
                let node = *node;
                match needs.next() {
                    Some(next) if seen[next as usize] == VisitState::Begun => {
                        let nodes = way.iter().map(|(node, _)| *node).skip_while(|node| *node != next);
                        return Err(nodes.chain([next]).collect());
                    }
                    Some(next) if seen[next as usize] == VisitState::No => {
                        seen[next as usize] = VisitState::Begun;
                        way.push((next, self.needs(next)));
                    }
                    Some(_) => {}
                    None => {
                        seen[node as usize] = VisitState::Done;
                        order.push(node);
                        way.pop();
                    }
                }
            }
        }
        Ok(order)
    }

    /// Formats a cycle as `a → b → a`, without the rest barrier.
    fn path(&self, cycle: &[u32]) -> String {
        let nodes = &cycle[..cycle.len() - 1];
        let names: Vec<_> = nodes.iter().filter_map(|at| Some(self.jobs.get(*at as usize)?.name.as_str())).collect();
        let left_out = if names.len() > NAMED { " → …" } else { "" };
        format!("{}{left_out} → {}", names[..names.len().min(NAMED)].join(" → "), names[0])
    }

    /// Finds a use of a value whose producer is not an ancestor of its consumer. Prefers consumers at low positions.
    fn too_early<'u>(&self, order: &[u32], uses: &'u [ValueUse]) -> Option<&'u ValueUse> {
        // A node's rank is its index in the topological order.
        let mut ranks = vec![0; order.len()];
        for (rank, node) in order.iter().enumerate() {
            ranks[*node as usize] = rank;
        }

        // Values of direct dependencies are always valid. Group the other uses by producer.
        let is_indirect =
            |usage: &&ValueUse| self.jobs[usage.later as usize].needs.binary_search(&usage.earlier).is_err();
        let mut indirect: Vec<_> = uses.iter().filter(is_indirect).collect();
        indirect.sort_by_key(|usage| ranks[usage.earlier as usize]);
        let by_producer: Vec<_> = indirect.chunk_by(|a, b| a.earlier == b.earlier).collect();

        let invalid = by_producer.chunks(64).filter_map(|batch| self.find_invalid_use_in_batch(order, &ranks, batch));
        invalid.min_by_key(|usage| usage.later)
    }

    /// Checks the uses of up to 64 producers in one pass, with one bit for each producer. `batch` has the uses of each
    /// producer, and is sorted by the producers' ranks.
    fn find_invalid_use_in_batch<'u>(
        &self,
        order: &[u32],
        ranks: &[usize],
        batch: &[&[&'u ValueUse]],
    ) -> Option<&'u ValueUse> {
        // Only the nodes from the first producer to the last consumer matter.
        let rank = |node: u32| ranks[node as usize];
        let first = rank(batch[0][0].earlier);
        let last = batch.iter().copied().flatten().map(|usage| rank(usage.later)).max().unwrap_or(first);

        // Each of these nodes gets a bit mask. Set each producer's bit in its own mask.
        let mut masks = vec![0_u64; (last + 1).saturating_sub(first)];
        for (bit, uses) in batch.iter().enumerate() {
            if let Some(mask) = masks.get_mut(rank(uses[0].earlier) - first) {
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
            let mask = rank(usage.later).checked_sub(first).map_or(0, |at| masks[at]);
            usage.later == usage.earlier || mask & (1 << bit) == 0
        };
        let invalid = batch
            .iter()
            .enumerate()
            .filter_map(|(bit, uses)| uses.iter().copied().find(|usage| is_invalid(usage, bit)));
        invalid.min_by_key(|usage| usage.later)
    }
}
