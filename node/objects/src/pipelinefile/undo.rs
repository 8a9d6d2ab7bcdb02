//! Analyzes `undoes`: the jobs whose effects a job reverts.
//!
//! A job with `undoes` is a **rollback** if it is a `failure` handler or a step of one. Otherwise it is a **teardown**.

use std::collections::BTreeSet;

use hodei_state::needs::MAX_UNDONE;

use super::{MAX_NEEDS, PlannedJob, When};

/// The maximum number of edges that [`Teardowns`] traverses for one retry. After that, every torn-down job counts as
/// needed.
const MAX_FOLLOWED: usize = 20_000_000;

impl PlannedJob {
    /// Whether the job is a `failure` handler or a step of one.
    pub(super) fn handles_failure(&self) -> bool {
        self.when == When::Failure || self.is_handler_step
    }

    /// The jobs that this job undoes, as positions in the complete plan. There may be duplicates.
    pub(super) fn undone(&self) -> impl Iterator<Item = usize> {
        self.undoes.iter().flatten().cloned().flatten().map(|at| at as usize)
    }
}

/// Whether the `undoes` lists of all rollbacks are small enough to store. Each entry takes a row.
pub(super) fn are_lists_small(jobs: &[PlannedJob]) -> bool {
    let count = |job: &PlannedJob| job.undoes.iter().flatten().map(ExactSizeIterator::len).sum::<usize>();
    let counts = || jobs.iter().filter(|job| job.handles_failure()).map(count);
    counts().all(|count| count <= MAX_UNDONE) && counts().sum::<usize>() <= MAX_NEEDS
}

/// Computes for each job whether it is listed in the `undoes` of a job that satisfies `holds`.
pub(super) fn named(jobs: &[PlannedJob], holds: impl Fn(usize) -> bool) -> Vec<bool> {
    let undoers = jobs.iter().enumerate().filter(|(at, job)| job.undoes.is_some() && holds(*at));
    let ranges: BTreeSet<_> =
        undoers.flat_map(|(_, job)| job.undoes.iter().flatten()).map(|range| (range.start, range.end)).collect();

    let mut is_named = vec![false; jobs.len()];
    for (start, end) in ranges {
        is_named[start as usize..end as usize].fill(true);
    }
    is_named
}

/// Computes for each job whether its `undoes` lists a job that satisfies `holds`.
pub(super) fn naming(jobs: &[PlannedJob], holds: impl Fn(usize) -> bool) -> Vec<bool> {
    // With prefix sums, each range is tested in constant time.
    let mut count_before = vec![0];
    for at in 0..jobs.len() {
        count_before.push(count_before[at] + u32::from(holds(at)));
    }

    let names_any = |job: &PlannedJob| {
        job.undoes.iter().flatten().any(|range| count_before[range.start as usize] < count_before[range.end as usize])
    };
    jobs.iter().map(names_any).collect()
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
    /// The edges in both directions, including those of the rest barrier (see [`super::graph`]).
    parents: Vec<Vec<usize>>,
    children: Vec<Vec<usize>>,
    undoers: Vec<usize>,
    followed: usize,
}

impl<'a> Teardowns<'a> {
    pub(super) fn new(jobs: &'a [PlannedJob]) -> Self {
        let rest = jobs.len();
        let mut parents = vec![Vec::new(); rest + 1];
        let mut children = parents.clone();
        for (at, job) in jobs.iter().enumerate() {
            let with_rest = if job.after_rest { (rest, at) } else { (at, rest) };
            for (parent, child) in job.needs.iter().map(|need| (*need as usize, at)).chain([with_rest]) {
                parents[child].push(parent);
                children[parent].push(child);
            }
        }

        let undoers = (0..rest).filter(|at| jobs[*at].undoes.is_some() && !jobs[*at].handles_failure()).collect();
        Self { jobs, parents, children, undoers, followed: 0 }
    }

    /// Whether any job that runs again needs the job at position `setup`.
    pub(super) fn is_needed(&mut self, setup: usize, runs_again: impl Fn(usize) -> bool) -> bool {
        if self.followed > MAX_FOLLOWED {
            return true;
        }

        let names_setup = |at: &usize| self.jobs[*at].undoes.iter().flatten().any(|it| it.contains(&(setup as u32)));
        let teardowns: BTreeSet<_> = self.undoers.iter().copied().filter(names_setup).collect();
        self.followed += self.undoers.len();

        let descendants = reachable(&self.children, [setup], &mut self.followed);
        let before = reachable(&self.parents, teardowns.iter().copied(), &mut self.followed);
        let after = reachable(&self.children, teardowns.iter().copied(), &mut self.followed);

        // A descendant needs the setup if a teardown waits for it, or if it depends on the setup directly and does not
        // come after a teardown.
        let is_user = |at: &usize| {
            let is_beside = !after.contains(at) && self.jobs[*at].named_needs.contains(&(setup as u32));
            !teardowns.contains(at) && (before.contains(at) || is_beside)
        };
        descendants.into_iter().filter(|at| *at < self.jobs.len() && runs_again(*at)).any(|at| is_user(&at))
    }
}

/// The nodes that are reachable from `starts` over at least one edge.
fn reachable(edges: &[Vec<usize>], starts: impl IntoIterator<Item = usize>, followed: &mut usize) -> BTreeSet<usize> {
    let mut open: Vec<_> = starts.into_iter().collect();
    let mut seen = BTreeSet::new();
    while let Some(node) = open.pop() {
        *followed += edges[node].len();
        open.extend(edges[node].iter().filter(|next| seen.insert(**next)));
    }
    seen
}
