//! What a user can choose for a retry, and what the retry tells about the work that it keeps.
//!
//! A [`Repair`] only adds to the jobs that [the rules](super::retry) run again. Hodei cannot know whether a kept result
//! is still good, so [`KeptWork`] names the doubtful ones.

use std::collections::BTreeSet;

use hodei_state::{
    job::{Job, Reason},
    mark::Mark,
};

use super::{
    Plan, PlannedJob, RunWhen,
    file::field_error,
    graph,
    retry::{JobHistory, Verdict, with_ancestor, with_descendant},
};
use crate::jobfile::JobFileError;

/// The maximum number of kept jobs that get a warning of their own.
const MAX_WARNINGS: usize = 100;

/// A user's choices for a retry.
#[derive(Clone, Copy, Default)]
pub struct Repair<'a> {
    /// The jobs or matrices that start over with their descendants.
    pub from: &'a [String],
    /// The plan of the previous run, if the retry has another file. See [`Plan::check_same_shape`].
    pub previous_plan: Option<&'a Plan>,
    pub has_new_uploads: bool,
}

impl Repair<'_> {
    /// Repeats the [approvals](super::approval) that do not cover the jobs after them that run again. `latest_run`
    /// finds the job whose result the retry would keep.
    ///
    /// An approval that was skipped or rejected covers nothing. One that a user has marked as succeeded covers only
    /// the file and the uploads of its run.
    pub(super) fn repeat_approvals<'s>(
        &self,
        jobs: &[PlannedJob],
        verdicts: &mut [Verdict],
        latest_run: impl Fn(usize) -> Option<&'s Job>,
    ) {
        let is_changed = self.previous_plan.is_some() || self.has_new_uploads;
        let order = graph::order(jobs);
        let runs_again = |at: usize| verdicts[at] != Verdict::Keep;
        let precedes_rerun = with_descendant(jobs, &order, runs_again);
        let guards_rerun = with_descendant(jobs, &order, |at| runs_again(at) && jobs[at].when == RunWhen::Success);

        for at in (0..jobs.len()).filter(|at| jobs[*at].is_held && precedes_rerun[*at]) {
            let is_repeated = match latest_run(at).and_then(|job| job.reason.as_deref()) {
                Some(Reason::Marked { mark, .. }) => is_changed || *mark == Mark::Failed,
                Some(Reason::Skipped { .. }) => guards_rerun[at] && verdicts[at] == Verdict::Keep,
                _ => false,
            };
            if is_repeated {
                verdicts[at] = Verdict::Repeat;
            }
        }
    }

    /// Computes for each job whether it is named in `from`, or descends from such a job.
    pub(super) fn chosen(&self, jobs: &[PlannedJob]) -> Result<Vec<bool>, JobFileError> {
        let selects = |name: &str, job: &PlannedJob| {
            job.name.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        if let Some(unknown) = self.from.iter().find(|name| !jobs.iter().any(|job| selects(name, job))) {
            return Err(field_error("from", format!("expected a job of the pipeline, and none is named {unknown:?}")));
        }

        let is_named = |at: usize| self.from.iter().any(|name| selects(name, &jobs[at]));
        let is_descendant = with_ancestor(jobs, &graph::order(jobs), |at, _| is_named(at));
        Ok((0..jobs.len()).map(|at| is_descendant[at] || is_named(at)).collect())
    }
}

impl Plan {
    /// Checks that the results of a run of `previous` fit this plan. They are recorded by position and task number.
    ///
    /// # Errors
    /// The versions, job names, dependencies or tasks differ.
    pub fn check_same_shape(&self, previous: &Self) -> Result<(), JobFileError> {
        let differs = |field: String, what: &str| {
            Err(field_error(field, format!("expected {what} of the first run; use `pipeline run` for this file")))
        };
        if self.version != previous.version {
            return differs("version".to_owned(), "the version");
        }

        let names: Vec<_> = self.jobs.iter().map(|job| &job.name).collect();
        let previous_names: Vec<_> = previous.jobs.iter().map(|job| &job.name).collect();
        if names != previous_names {
            let new = BTreeSet::from_iter(names);
            let old = BTreeSet::from_iter(previous_names);
            return match new.symmetric_difference(&old).next() {
                Some(name) => differs(format!("jobs.{name}"), "the job names"),
                None => differs("jobs".to_owned(), "matrix values in the order"),
            };
        }

        let tasks = |job: &PlannedJob| job.spec.array.clone().map(|array| (array.count, array.ids, array.entries));
        for (job, old) in self.jobs.iter().zip(&previous.jobs) {
            if job.declared_dependencies != old.declared_dependencies || job.after_rest != old.after_rest {
                return differs(format!("jobs.{}.depends_on", job.name), "the dependencies");
            }
            if tasks(job) != tasks(old) {
                return differs(format!("jobs.{}.array", job.name), "the tasks");
            }
        }
        Ok(())
    }
}

/// The results that a retry takes from earlier runs.
#[derive(Clone, Debug, Default)]
pub struct KeptWork {
    /// The names of the jobs that do not run again.
    pub jobs: Vec<String>,
    /// The number of tasks that do not run again, although their arrays do.
    pub tasks: u64,
    pub warnings: Vec<String>,
}

impl KeptWork {
    pub(super) fn new(jobs: &[PlannedJob], history: &[JobHistory], verdicts: &[Verdict], repair: Repair<'_>) -> Self {
        let follows_rerun = with_ancestor(jobs, &graph::order(jobs), |at, _| verdicts[at] != Verdict::Keep);

        let mut kept = Self::default();
        for (at, job) in jobs.iter().enumerate() {
            let name = &job.name;
            let work = match (verdicts[at], history[at].reusable_tasks) {
                (Verdict::Keep, _) => {
                    kept.jobs.push(name.clone());
                    name.clone()
                }
                (Verdict::Repeat, _) | (Verdict::Resume, 0) => continue,
                (Verdict::Resume, tasks) => {
                    kept.tasks += u64::from(tasks);
                    format!("{tasks} of the tasks of {name}")
                }
            };

            let doubt = if repair.previous_plan.is_some_and(|previous| previous.jobs[at] != *job) {
                "the file changes that job"
            } else if follows_rerun[at] && job.when != RunWhen::Never {
                "a job before it runs again"
            } else {
                continue;
            };
            kept.warnings.push(format!("the retry keeps {work}, although {doubt}; `--from {name}` repeats it"));
        }

        let further = kept.warnings.len().saturating_sub(MAX_WARNINGS);
        if further > 0 {
            kept.warnings.truncate(MAX_WARNINGS);
            kept.warnings.push(format!("further kept jobs that may be stale: {further}"));
        }
        kept
    }
}
