//! Propagates failures through the jobs of a file.
//!
//! A **handler** is a job with `if: failure` or `if: always`. In the core, a job that runs and succeeds hides earlier
//! failures from its descendants. A pipeline file has other rules, which this module translates into dependencies and
//! conditions:
//!
//! - **A failure reaches all descendants.** So a job inherits the dependencies of the handlers that it depends on.
//! - A `success` job that depends only on `failure` handlers is a **step** that continues those handlers. So is a job
//!   that depends only on such steps. A step ignores the failures that its handlers have handled, and gets the
//!   condition that one of them has run.
//!
//! A stored file of version 1 is not changed, but its plan notes where these rules would make a difference.

use std::collections::BTreeSet;

use hodei_state::condition::{Condition, HAS_RUN, PATTERNS_LEVEL, Predicate};

use super::{
    Comparison, MAX_TOTAL_DEPENDENCIES, PlannedJob, RunWhen, TOO_MANY_DEPENDENCIES,
    file::field_error,
    graph,
    version::{Diagnostics, Version},
};
use crate::jobfile::JobFileError;

/// The maximum number of edges to traverse in search of a difference between the versions.
const MAX_EDGES_VISITED: usize = 1_000_000;
/// If a job continues more rollbacks than this, its condition tests only one of each group of rollbacks that differ
/// only in `undoes`. This bounds the condition's size.
const MAX_ROLLBACKS_CONTINUED: usize = 24;

/// A job as the file declares it, even if the run's parameters disable it.
#[derive(Default)]
pub(super) struct DeclaredJob {
    /// The name of the job, without the values of its matrix.
    pub name: String,
    pub when: RunWhen,
    pub is_held: bool,
    /// The job's explicit dependencies, without those that its inputs imply.
    pub depends_on: Vec<u32>,
}

/// How a job relates to its upstream handlers, which are the jobs with `if: failure` or `if: always`.
#[derive(Clone, Default)]
struct HandlerContext {
    /// The positions of the `if: failure` jobs that this job continues. Such a job itself lists its own position.
    handlers: Vec<u32>,
    /// The ancestors behind the handlers that this job depends on. A successful handler would mask their failures, so
    /// version 2 makes them direct dependencies.
    hidden: Vec<u32>,
    /// Whether the job depends only on `if: failure` jobs and their steps, and so continues their work.
    is_step: bool,
}

/// Rewrites the jobs of a version 2 file so that a successful handler (`if: failure` or `if: always`) does not mask a
/// failure from later jobs. A version 1 file stays unchanged.
pub(super) fn translate(
    jobs: &mut [PlannedJob],
    declared: &[DeclaredJob],
    diagnostics: &Diagnostics,
) -> Result<(), JobFileError> {
    let flow = Flow::new(jobs, declared);
    if diagnostics.version == Version::First {
        if let Some(difference) = flow.ok().and_then(|flow| flow.first_difference()) {
            diagnostics.difference.get_or_init(|| difference);
        }
        return Ok(());
    }

    let flow = flow?;
    for at in 0..jobs.len() {
        flow.check(at, diagnostics)?;
    }

    // A job that continues a failure handler (a step) must run only if the handler has run. Any other job gets direct
    // dependencies on the ancestors whose failures a handler would mask.
    let contexts = flow.contexts;
    for (at, HandlerContext { handlers, hidden, is_step }) in contexts.into_iter().enumerate() {
        if is_step {
            jobs[at].is_handler_step = true;
            continue_handlers(jobs, at, handlers, diagnostics);
        } else if !hidden.is_empty() {
            jobs[at].dependencies.extend(hidden);
            jobs[at].dependencies.sort_unstable();
        } else {
            continue;
        }

        if jobs[at].check_dependencies().is_err() {
            let expected = "expected fewer jobs: those before a handler count as dependencies, too";
            return Err(field_error(format!("jobs.{}.depends_on", declared[at].name), expected));
        }
    }
    Ok(())
}

/// Makes the job at position `step` run only if one of the failure `handlers` that it continues has run. Disables the
/// job if all of those handlers are disabled.
fn continue_handlers(jobs: &mut [PlannedJob], step: usize, mut handlers: Vec<u32>, diagnostics: &Diagnostics) {
    handlers.retain(|at| jobs[*at as usize].when != RunWhen::Never);
    if handlers.is_empty() {
        return jobs[step].disable();
    }

    // Keep the condition small. Handlers with the same trigger, such as the combinations of a matrix, run together, so
    // testing one of them is enough. If too many remain, also merge those that differ only in `undoes`.
    let job = |at: u32| &jobs[at as usize];
    let trigger = |at: u32| (&job(at).dependencies, &job(at).comparisons, &job(at).condition);
    handlers.dedup_by_key(|at| (trigger(*at), &job(*at).undoes));
    let distinct = handlers.len();
    if distinct > MAX_ROLLBACKS_CONTINUED {
        handlers.dedup_by_key(|at| trigger(*at));
    }
    if handlers.len() < distinct {
        let first = &job(handlers[0]).name;
        let step = &jobs[step].name;
        diagnostics.warn(format!(
            "jobs.{step}.depends_on: {step} continues more than {MAX_ROLLBACKS_CONTINUED} rollbacks, so it may be skipped if {first} has \
             nothing to undo"
        ));
    }

    diagnostics.require_level(PATTERNS_LEVEL);
    jobs[step].require_first(vec![Condition::Any(handlers.into_iter().map(has_run).collect())]);
}

/// The condition that the job at this position was not skipped.
pub(super) fn has_run(job: u32) -> Condition<u32> {
    let test = Predicate::Equal("true".to_owned());
    Condition::Value { job: Some(job), key: HAS_RUN.to_owned(), default: Some(String::new()), test }
}

impl PlannedJob {
    /// All of the job's conditions, in the order of their evaluation.
    pub(super) fn conditions(&self) -> impl Iterator<Item = Condition<u32>> {
        let comparisons =
            self.comparisons.iter().cloned().map(|Comparison { job, key, default, is_equal, operand }| {
                let test = if is_equal { Predicate::Equal(operand) } else { Predicate::NotEqual(operand) };
                Condition::Value { job: Some(job), key, default, test }
            });
        comparisons.chain(self.condition.clone())
    }

    /// Adds conditions in front of the job's own, which may read values that a skipped job has not written.
    pub(super) fn require_first(&mut self, mut conditions: Vec<Condition<u32>>) {
        conditions.extend(self.conditions());
        self.comparisons = Vec::new();
        self.condition = Some(Condition::All(conditions));
    }
}

struct Flow<'a> {
    jobs: &'a [PlannedJob],
    declared: &'a [DeclaredJob],
    contexts: Vec<HandlerContext>,
}

impl<'a> Flow<'a> {
    /// Computes each job's [`HandlerContext`]. Visits the jobs in topological order, because a job's context is built
    /// from those of its dependencies.
    fn new(jobs: &'a [PlannedJob], declared: &'a [DeclaredJob]) -> Result<Self, JobFileError> {
        let mut flow = Self { jobs, declared, contexts: vec![HandlerContext::default(); jobs.len()] };

        // `work` is the cost of the analysis so far. Storing a job position costs 1, and reading one costs 1/16.
        let mut work = 0;
        for at in graph::order(jobs) {
            let job = &jobs[at];

            // A handler can succeed after a failure, and so hides the results of its ancestors. Collect those.
            let mut hidden = BTreeSet::new();
            let upstream = job.dependencies.iter().map(|index| *index as usize);
            for handler in upstream.filter(|index| flow.hides_failures(*index)) {
                let parents = &jobs[handler].dependencies;
                let context = &flow.contexts[handler];
                work += (parents.len() + context.hidden.len() + context.handlers.len()) / 16;
                hidden.extend(parents.iter().chain(&context.hidden).copied());
            }

            // Drop the ancestors that the job already depends on, directly or through the wildcard `*` (`after_rest`).
            hidden.retain(|ancestor| {
                let is_direct = job.dependencies.binary_search(ancestor).is_ok();
                let is_in_wildcard = job.after_rest && !jobs[*ancestor as usize].after_rest;
                !is_direct && !is_in_wildcard
            });

            // Find the failure handlers that the job continues. A handler lists itself, for its dependents to inherit.
            let continued = flow.continued(at).filter(|_| !job.after_rest);
            let is_step = continued.is_some();
            let handlers = match continued {
                Some(handlers) => handlers,
                None if declared[at].when == RunWhen::Failure => vec![at as u32],
                None => Vec::new(),
            };

            // Bound the time and memory of the analysis.
            work += hidden.len() + handlers.len();
            if work > MAX_TOTAL_DEPENDENCIES {
                return Err(field_error("jobs", TOO_MANY_DEPENDENCIES));
            }
            flow.contexts[at] = HandlerContext { handlers, hidden: hidden.into_iter().collect(), is_step };
        }
        Ok(flow)
    }

    /// Whether a job may run and succeed after a failure.
    fn hides_failures(&self, at: usize) -> bool {
        self.declared[at].when != RunWhen::Success || self.contexts[at].is_step
    }

    /// The failure handlers whose work a job continues. `None` unless the job has `if: success`, and each of its
    /// dependencies is a failure handler or continues one.
    fn continued(&self, at: usize) -> Option<Vec<u32>> {
        let job = &self.jobs[at];
        let DeclaredJob { when, depends_on, .. } = &self.declared[at];
        let parents = if depends_on.is_empty() && !job.after_rest { &job.dependencies } else { depends_on };

        let handlers = || parents.iter().map(|parent| &self.contexts[*parent as usize].handlers);
        let is_step = *when == RunWhen::Success && !parents.is_empty() && handlers().all(|list| !list.is_empty());
        is_step.then(|| handlers().flatten().copied().collect::<BTreeSet<_>>().into_iter().collect())
    }

    fn name(&self, at: u32) -> &str {
        &self.declared[at as usize].name
    }

    /// Reports dependencies on handlers that probably do not do what the author intends.
    fn check(&self, at: usize, diagnostics: &Diagnostics) -> Result<(), JobFileError> {
        let DeclaredJob { name, when, depends_on, .. } = &self.declared[at];

        // Warn if the job continues several failure handlers, of which only some are disabled.
        let is_disabled = |handler: &u32| self.jobs[*handler as usize].when == RunWhen::Never;
        let handlers = &self.contexts[at].handlers;
        if let Some(disabled) = handlers.iter().copied().find(is_disabled)
            && !handlers.iter().all(is_disabled)
        {
            let disabled = &self.jobs[disabled as usize].name;
            diagnostics.warn(format!(
                "jobs.{name}.depends_on: {disabled} is switched off, so a failure before it skips {name}"
            ));
        }

        // Report an `if: success` job that depends on both a failure handler and an ordinary job. Its author probably
        // wants it to run after the handler, but it runs only if nothing fails and the handler is skipped.
        if *when != RunWhen::Success || self.contexts[at].is_step {
            return Ok(());
        }
        let Some(&handler) = depends_on.iter().find_map(|parent| self.contexts[*parent as usize].handlers.first())
        else {
            return Ok(());
        };

        let field = format!("jobs.{name}.depends_on");
        let other = self.name(handler);
        if self.jobs[handler as usize].after_rest {
            return Err(field_error(
                field,
                format!("expected no `*`: to continue the failure handler {other}, list its dependencies"),
            ));
        }
        diagnostics.warn(format!(
            "{field}: {name} runs only if nothing fails, so never after the failure handler {other}; to continue that, depend on it alone"
        ));
        Ok(())
    }

    /// Describes the first job of a version 1 file that would behave differently in version 2.
    fn first_difference(&self) -> Option<String> {
        let mut edges_visited = 0;
        for (at, job) in self.jobs.iter().enumerate() {
            let DeclaredJob { name, when, .. } = &self.declared[at];
            let parent_name = |predicate: &dyn Fn(usize) -> bool| {
                job.dependencies.iter().find(|parent| predicate(**parent as usize)).map(|parent| self.name(*parent))
            };

            // The versions differ in three cases: the job continues a failure handler, a handler masks an ancestor's
            // failure from the job, or the job depends on a job with `allow_failure`.
            let difference = if let Some(handlers) = self.continued(at) {
                format!("{name} also runs if the failure handler {} is skipped", self.name(handlers[0]))
            } else if *when != RunWhen::Always
                && let Some(unreachable_failure) =
                    self.unreachable_failure(at, &self.contexts[at].hidden, &mut edges_visited)
            {
                let handler = parent_name(&|parent| self.hides_failures(parent)).unwrap_or_default();
                let effect = if *when == RunWhen::Success { "runs" } else { "does not run" };
                format!("{name} {effect} if {} fails and {handler} succeeds", self.name(unreachable_failure))
            } else if *when == RunWhen::Success
                && let Some(allowed) = parent_name(&|parent| self.jobs[parent].allow_failure)
            {
                format!("a retry reruns {allowed} if it has failed, but keeps the old result of {name}")
            } else {
                continue;
            };
            return Some(difference);
        }
        None
    }

    /// Finds a job in `hidden` whose failure cannot reach job `at` in version 1, because every path passes through a
    /// handler.
    fn unreachable_failure(&self, at: usize, hidden: &[u32], edges_visited: &mut usize) -> Option<u32> {
        let mut seen = BTreeSet::new();
        let mut stack = vec![at];
        while !hidden.is_empty()
            && *edges_visited < MAX_EDGES_VISITED
            && let Some(job) = stack.pop()
        {
            *edges_visited += self.jobs[job].dependencies.len();
            let new = self.jobs[job]
                .dependencies
                .iter()
                .filter(|parent| seen.insert(**parent))
                .map(|parent| *parent as usize);
            stack.extend(new.filter(|parent| !self.hides_failures(*parent)));
        }

        hidden.iter().copied().find(|job| !seen.contains(job))
    }
}
