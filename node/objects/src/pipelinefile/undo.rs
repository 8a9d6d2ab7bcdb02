//! What a retry must not build on: successes that a later job, such as a rollback, has undone.
//!
//! A job names them in `undoes`. If a handler has no such key, only the user knows, and the retry has a [`Doubt`].

use std::collections::HashSet;

use super::{PlannedJob, When};

/// A retry keeps work, although a handler has run that does not say what it undoes.
#[derive(Clone, Debug)]
pub struct Doubt {
    pub job: String,
    pub handler: String,
}

/// For each job, whether one that has run undoes it.
pub(super) fn undone(jobs: &[PlannedJob], has_run: impl Fn(usize) -> bool) -> Vec<bool> {
    let have_run = jobs.iter().enumerate().filter(|(at, job)| job.undoes.is_some() && has_run(*at));
    let targets: HashSet<_> = have_run.flat_map(|(_, job)| job.undoes.iter().flatten()).collect();
    let mut is_undone = vec![false; jobs.len()];
    for targets in targets {
        is_undone[targets.start as usize..targets.end as usize].fill(true);
    }
    is_undone
}

/// The doubt about the job at `kept`. `runs_again` says which jobs have run, and are decided again.
pub(super) fn doubt(jobs: &[PlannedJob], kept: usize, runs_again: impl Fn(usize) -> bool) -> Option<Doubt> {
    let is_handler = |job: &PlannedJob| matches!(job.when, When::Failure | When::Always) || job.is_handler_step;
    let mut silent = jobs.iter().enumerate().filter(|(_, job)| is_handler(job) && job.undoes.is_none());
    let (_, handler) = silent.find(|(at, _)| *at != kept && runs_again(*at))?;
    Some(Doubt { job: jobs[kept].name.clone(), handler: handler.name.clone() })
}
