//! Checks the order of the jobs: no cycle, and a job uses only values of jobs that end before it.
//!
//! Jobs are nodes, and dependencies are edges. One more node, the *rest*, stands for "all jobs without `*` have ended": it
//! needs these jobs, and jobs with `*` need it. So there are not a million edges if many jobs have `*`.

use super::{PlannedJob, file::bad};
use crate::jobfile::BadJobFile;

/// So many jobs of a cycle are named.
const NAMED: usize = 10;

/// A job uses a value of another one.
pub(super) struct ValueUse {
    pub later: u32,
    pub earlier: u32,
}

/// `field` says where in the file a use is.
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

/// The positions of the jobs of a checked plan, each after its ancestors.
pub(super) fn order(jobs: &[PlannedJob]) -> Vec<usize> {
    let nodes = Graph::new(jobs).order().expect("a plan has no cycle");
    nodes.into_iter().map(|node| node as usize).filter(|at| *at < jobs.len()).collect()
}

struct Graph<'a> {
    jobs: &'a [PlannedJob],
    /// What the last node needs.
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

    /// All nodes, each after those that it needs. Or a cycle, whose first node is also its last.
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

    /// `a → b → a`. The first job is named at the end, too, even if it stands behind the rest.
    fn path(&self, cycle: &[u32]) -> String {
        let nodes = &cycle[..cycle.len() - 1];
        let names: Vec<_> = nodes.iter().filter_map(|at| Some(self.jobs.get(*at as usize)?.name.as_str())).collect();
        let left_out = if names.len() > NAMED { " → …" } else { "" };
        format!("{}{left_out} → {}", names[..names.len().min(NAMED)].join(" → "), names[0])
    }

    /// The first use of a job that the later one needs neither directly nor indirectly.
    ///
    /// 64 used jobs are looked for at a time: each node gets a bit for each of them that it needs. Only the nodes between
    /// the used jobs and their users are looked at.
    fn too_early<'u>(&self, order: &[u32], uses: &'u [ValueUse]) -> Option<&'u ValueUse> {
        let mut places = vec![0_usize; order.len()];
        (0..).zip(order).for_each(|(place, node)| places[*node as usize] = place);
        let place = |node: u32| places[node as usize];
        let is_indirect = |one: &&ValueUse| self.jobs[one.later as usize].needs.binary_search(&one.earlier).is_err();
        let mut indirect: Vec<_> = uses.iter().filter(is_indirect).collect();
        indirect.sort_by_key(|one| place(one.earlier));
        let mut wrong: Option<&ValueUse> = None;
        let same = |a: &&ValueUse, b: &&ValueUse| a.earlier == b.earlier;
        let used: Vec<_> = indirect.chunk_by(same).collect();
        for used in used.chunks(64) {
            let first = place(used[0][0].earlier);
            let last = used.iter().copied().flatten().map(|one| place(one.later)).max().unwrap_or(first);
            let mut found = vec![0_u64; (last + 1).saturating_sub(first)];
            for (bit, uses) in used.iter().enumerate() {
                if let Some(found) = found.get_mut(place(uses[0].earlier) - first) {
                    *found |= 1 << bit;
                }
            }
            for at in 0..found.len() {
                let needs = self.needs(order[first + at]).filter_map(|node| place(node).checked_sub(first));
                found[at] = needs.fold(found[at], |bits, need| bits | found[need]);
            }
            for (bit, uses) in used.iter().enumerate() {
                let is_early = |one: &&&ValueUse| {
                    let found = place(one.later).checked_sub(first).map_or(0, |at| found[at]);
                    one.later == one.earlier || found & (1 << bit) == 0
                };
                let early = uses.iter().copied().find(|one| is_early(&one));
                wrong = [wrong, early].into_iter().flatten().min_by_key(|one| one.later);
            }
        }
        wrong
    }
}
