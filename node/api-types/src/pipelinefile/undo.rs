//! Analyzes `undoes`: the jobs whose effects a job reverts.
//!
//! A job with `undoes` is a **rollback** if it is a `failure` handler or a step of one. Otherwise it is a **teardown**.

use std::collections::BTreeSet;

use hodei_state::dependencies::MAX_UNDONE;

use super::{MAX_TOTAL_DEPENDENCIES, PlannedJob, RunWhen};

/// The maximum number of edges that [`Teardowns`] traverses for one retry. After that, the retry simply reruns the
/// remaining jobs whose effects were undone.
const MAX_EDGES_VISITED: usize = 20_000_000;

impl PlannedJob {
    /// Whether the job has `if: failure`, or continues the work of such a job.
    pub(super) fn handles_failure(&self) -> bool {
        self.when == RunWhen::Failure || self.is_handler_step
    }

    /// The jobs that this job undoes, as positions in the complete plan. There may be duplicates.
    pub(super) fn undone(&self) -> impl Iterator<Item = usize> {
        self.undoes.iter().flatten().cloned().flatten().map(|at| at as usize)
    }
}

/// Whether the `undoes` lists of all failure handlers fit the limits of the state, which stores a row for each entry.
pub(super) fn are_lists_small(jobs: &[PlannedJob]) -> bool {
    let count = |job: &PlannedJob| job.undoes.iter().flatten().map(ExactSizeIterator::len).sum::<usize>();
    let counts = || jobs.iter().filter(|job| job.handles_failure()).map(count);
    counts().all(|count| count <= MAX_UNDONE) && counts().sum::<usize>() <= MAX_TOTAL_DEPENDENCIES
}

/// Computes for each job whether it is listed in the `undoes` of a job that satisfies `predicate`.
pub(super) fn undone_by(jobs: &[PlannedJob], predicate: impl Fn(usize) -> bool) -> Vec<bool> {
    let undoers = jobs.iter().enumerate().filter(|(at, job)| job.undoes.is_some() && predicate(*at));
    let ranges: BTreeSet<_> =
        undoers.flat_map(|(_, job)| job.undoes.iter().flatten()).map(|range| (range.start, range.end)).collect();

    let mut is_undone = vec![false; jobs.len()];
    for (start, end) in ranges {
        is_undone[start as usize..end as usize].fill(true);
    }
    is_undone
}

/// Computes for each job whether its `undoes` lists a job that satisfies `predicate`.
pub(super) fn undoing(jobs: &[PlannedJob], predicate: impl Fn(usize) -> bool) -> Vec<bool> {
    // With prefix sums, each range is tested in constant time.
    let mut count_before = vec![0];
    for at in 0..jobs.len() {
        count_before.push(count_before[at] + u32::from(predicate(at)));
    }

    let undoes_any = |job: &PlannedJob| {
        job.undoes.iter().flatten().any(|range| count_before[range.start as usize] < count_before[range.end as usize])
    };
    jobs.iter().map(undoes_any).collect()
}

/// Finds out whether the jobs of a retry need a setup job that was torn down.
///
/// ```text
/// start ──► migrate ──► test ──► stop (undoes start) ──► publish
///              └──► mail
/// ```
///
/// `migrate` and `test` need `start`, because `stop` waits for them. `mail` does not, unless it depends on `start`
/// itself, and `publish` never does.
pub(super) struct Teardowns<'a> {
    jobs: &'a [PlannedJob],
    /// Each job's direct dependencies, by position. The last node stands for `depends_on: "*"` (see [`super::graph`]).
    parents: Vec<Vec<usize>>,
    children: Vec<Vec<usize>>,
    undoers: Vec<usize>,
    edges_visited: usize,
}

impl<'a> Teardowns<'a> {
    pub(super) fn new(jobs: &'a [PlannedJob]) -> Self {
        let rest = jobs.len();
        let mut parents = vec![Vec::new(); rest + 1];
        let mut children = parents.clone();
        for (at, job) in jobs.iter().enumerate() {
            let barrier_edge = if job.after_rest { (rest, at) } else { (at, rest) };
            for (parent, child) in job.dependencies.iter().map(|parent| (*parent as usize, at)).chain([barrier_edge]) {
                parents[child].push(parent);
                children[parent].push(child);
            }
        }

        let undoers = (0..rest).filter(|at| jobs[*at].undoes.is_some() && !jobs[*at].handles_failure()).collect();
        Self { jobs, parents, children, undoers, edges_visited: 0 }
    }

    /// Whether any job that runs again needs the job at position `setup`.
    pub(super) fn is_needed(&mut self, setup: usize, runs_again: impl Fn(usize) -> bool) -> bool {
        if self.edges_visited > MAX_EDGES_VISITED {
            return true;
        }

        let undoes_setup =
            |at: &usize| self.jobs[*at].undoes.iter().flatten().any(|range| range.contains(&(setup as u32)));
        let teardowns: BTreeSet<_> = self.undoers.iter().copied().filter(undoes_setup).collect();
        self.edges_visited += self.undoers.len();

        let descendants = reachable(&self.children, [setup], &mut self.edges_visited);
        let before = reachable(&self.parents, teardowns.iter().copied(), &mut self.edges_visited);
        let after = reachable(&self.children, teardowns.iter().copied(), &mut self.edges_visited);

        // A descendant needs the setup if a teardown waits for it, or if it depends on the setup directly and does not
        // come after a teardown.
        let needs_setup = |at: &usize| {
            let is_direct_dependent =
                !after.contains(at) && self.jobs[*at].declared_dependencies.contains(&(setup as u32));
            !teardowns.contains(at) && (before.contains(at) || is_direct_dependent)
        };
        descendants.into_iter().filter(|at| *at < self.jobs.len() && runs_again(*at)).any(|at| needs_setup(&at))
    }
}

/// The nodes that are reachable from `starts` over at least one edge.
fn reachable(
    edges: &[Vec<usize>],
    starts: impl IntoIterator<Item = usize>,
    edges_visited: &mut usize,
) -> BTreeSet<usize> {
    let mut stack: Vec<_> = starts.into_iter().collect();
    let mut seen = BTreeSet::new();
    while let Some(node) = stack.pop() {
        *edges_visited += edges[node].len();
        stack.extend(edges[node].iter().filter(|next| seen.insert(**next)));
    }
    seen
}
