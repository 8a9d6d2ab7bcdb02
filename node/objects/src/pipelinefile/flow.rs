//! How failures flow through the jobs of version 2. The core stops a failure at each job that runs, so this translates:
//!
//! - **A failure reaches all descendants.** A job gets the needs of the handlers before it, too.
//! - A `success` job whose `depends_on` has only `failure` handlers, or such **steps**, continues these handlers. It sees no failure
//!   that they have handled, and gets the condition that one of them has run.
//!
//! In the first version, the places where this would change something get a warning.

use std::collections::BTreeSet;

use hodei_state::condition::{Condition, HAS_RUN, Test};

use super::{
    Comparison, MAX_NEEDS, NEEDS, PlannedJob, When,
    file::bad,
    graph,
    version::{Findings, Version},
};
use crate::jobfile::BadJobFile;

/// The most dependencies that are followed for the warnings of one file.
const MAX_FOLLOWED: usize = 1_000_000;
/// So many rollbacks that differ only in what they undo fit into the condition of a step.
const MAX_ROLLBACKS_CONTINUED: usize = 24;

/// What the file says of a job, whatever its parameters are.
#[derive(Default)]
pub(super) struct Written {
    /// The name of the job, without the values of its matrix.
    pub name: String,
    pub when: When,
    /// Its needs without those that only its inputs bring.
    pub depends_on: Vec<u32>,
}

#[derive(Clone, Default)]
struct Place {
    /// For a `failure` handler, itself. For a step, the handlers that it continues.
    handlers: Vec<u32>,
    /// The ancestors whose failure handlers would hide.
    hidden: Vec<u32>,
    is_step: bool,
}

pub(super) fn translate(jobs: &mut [PlannedJob], written: &[Written], findings: &Findings) -> Result<(), BadJobFile> {
    let flow = Flow::new(jobs, written);
    if findings.version == Version::First {
        flow.iter().for_each(|flow| flow.warn_of_differences(findings));
        return Ok(());
    }
    let flow = flow?;
    (0..jobs.len()).try_for_each(|at| flow.check(at, findings))?;
    let places = flow.places;
    for (at, Place { handlers, hidden, is_step }) in places.into_iter().enumerate() {
        if is_step {
            jobs[at].is_handler_step = true;
            continue_handlers(jobs, at, handlers, findings);
        } else if !hidden.is_empty() {
            jobs[at].needs.extend(hidden);
            jobs[at].needs.sort_unstable();
        } else {
            continue;
        }
        if jobs[at].check_needs().is_err() {
            let expected = "expected fewer jobs: those before a handler count as dependencies, too";
            return Err(bad(format!("jobs.{}.depends_on", written[at].name), expected));
        }
    }
    Ok(())
}

fn continue_handlers(jobs: &mut [PlannedJob], step: usize, mut handlers: Vec<u32>, findings: &Findings) {
    handlers.retain(|at| jobs[*at as usize].when != When::Never);
    if handlers.is_empty() {
        return jobs[step].switch_off();
    }
    // The combinations of a matrix mostly run together.
    let job = |at: u32| &jobs[at as usize];
    let trigger = |at: u32| (&job(at).needs, &job(at).comparisons, &job(at).condition);
    handlers.dedup_by_key(|at| (trigger(*at), &job(*at).undoes));
    let distinct = handlers.len();
    if distinct > MAX_ROLLBACKS_CONTINUED {
        handlers.dedup_by_key(|at| trigger(*at));
    }
    if handlers.len() < distinct {
        let first = &job(handlers[0]).name;
        let step = &jobs[step].name;
        findings.warn(format!(
            "jobs.{step}.depends_on: {step} continues more than {MAX_ROLLBACKS_CONTINUED} rollbacks, so it may be skipped if {first} has \
             nothing to undo"
        ));
    }
    let value = |job, key: &str, default, test| Condition::Value { job: Some(job), key: key.to_owned(), default, test };
    let has_run = |job| value(job, HAS_RUN, Some(String::new()), Test::Equal("true".to_owned()));
    // First, because a handler that has not run has written no values.
    let mut all = vec![Condition::Any(handlers.into_iter().map(has_run).collect())];
    for Comparison { job, key, default, is_equal, other } in std::mem::take(&mut jobs[step].comparisons) {
        all.push(value(job, &key, default, if is_equal { Test::Equal(other) } else { Test::NotEqual(other) }));
    }
    all.extend(jobs[step].condition.take());
    jobs[step].condition = Some(Condition::All(all));
}

struct Flow<'a> {
    jobs: &'a [PlannedJob],
    written: &'a [Written],
    places: Vec<Place>,
}

impl<'a> Flow<'a> {
    fn new(jobs: &'a [PlannedJob], written: &'a [Written]) -> Result<Self, BadJobFile> {
        let mut flow = Self { jobs, written, places: vec![Place::default(); jobs.len()] };
        let mut work = 0;
        for at in graph::order(jobs) {
            let job = &jobs[at];
            let mut hidden = BTreeSet::new();
            for handler in job.needs.iter().map(|at| *at as usize).filter(|at| flow.hides_failures(*at)) {
                let needs = &jobs[handler].needs;
                let place = &flow.places[handler];
                work += (needs.len() + place.hidden.len() + place.handlers.len()) / 16;
                hidden.extend(needs.iter().chain(&place.hidden).copied());
            }
            // With `*`, a job sees the failures of all jobs without.
            hidden.retain(|at| {
                job.needs.binary_search(at).is_err() && (!job.after_rest || jobs[*at as usize].after_rest)
            });
            let continued = flow.continued(at).filter(|_| !job.after_rest);
            let is_step = continued.is_some();
            let own = (written[at].when == When::Failure).then_some(at as u32);
            let handlers = continued.unwrap_or_else(|| own.into_iter().collect());
            work += hidden.len() + handlers.len();
            if work > MAX_NEEDS {
                return Err(bad("jobs", NEEDS));
            }
            flow.places[at] = Place { handlers, hidden: hidden.into_iter().collect(), is_step };
        }
        Ok(flow)
    }

    /// Whether a job may run and succeed after a failure.
    fn hides_failures(&self, at: usize) -> bool {
        self.written[at].when != When::Success || self.places[at].is_step
    }

    /// The handlers of a `success` job that follows nothing but handlers and their steps.
    fn continued(&self, at: usize) -> Option<Vec<u32>> {
        let (job, Written { when, depends_on, .. }) = (&self.jobs[at], &self.written[at]);
        let parents = if depends_on.is_empty() && !job.after_rest { &job.needs } else { depends_on };
        let handlers = || parents.iter().map(|parent| &self.places[*parent as usize].handlers);
        let follows = *when == When::Success && !parents.is_empty() && handlers().all(|of| !of.is_empty());
        follows.then(|| handlers().flatten().copied().collect::<BTreeSet<_>>().into_iter().collect())
    }

    fn name(&self, at: u32) -> &str {
        &self.written[at as usize].name
    }

    /// Finds a job that looks like the step of a handler, but would run only if that is skipped.
    fn check(&self, at: usize, findings: &Findings) -> Result<(), BadJobFile> {
        let Written { name, when, depends_on } = &self.written[at];
        let is_off = |handler: &&u32| self.jobs[**handler as usize].when == When::Never;
        let handlers = &self.places[at].handlers;
        if let Some(off) = handlers.iter().find(is_off).filter(|_| !handlers.iter().all(|it| is_off(&it))) {
            let off = &self.jobs[*off as usize].name;
            findings
                .warn(format!("jobs.{name}.depends_on: {off} is switched off, so a failure before it skips {name}"));
        }
        let handler = depends_on.iter().find_map(|parent| self.places[*parent as usize].handlers.first());
        let Some(&handler) = handler.filter(|_| *when == When::Success && !self.places[at].is_step) else {
            return Ok(());
        };
        let field = format!("jobs.{name}.depends_on");
        let other = self.name(handler);
        if self.jobs[handler as usize].after_rest {
            return Err(bad(
                field,
                format!("expected no `*`: to continue the failure handler {other}, list its dependencies"),
            ));
        }
        findings.warn(format!(
            "{field}: {name} runs only if nothing fails, so never after the failure handler {other}; to continue that, depend on it alone"
        ));
        Ok(())
    }

    fn warn_of_differences(&self, findings: &Findings) {
        let mut followed = 0;
        for (at, job) in self.jobs.iter().enumerate().take_while(|_| !findings.is_full()) {
            let (Written { name, when, .. }, place) = (&self.written[at], &self.places[at]);
            let parent =
                |is: &dyn Fn(usize) -> bool| job.needs.iter().find(|it| is(**it as usize)).map(|it| self.name(*it));
            let difference = if let Some(handlers) = self.continued(at) {
                format!("{name} also runs if the failure handler {} is skipped", self.name(handlers[0]))
            } else if *when != When::Always
                && let Some(unseen) = self.unseen(at, &place.hidden, &mut followed)
            {
                let handler = parent(&|it| self.hides_failures(it)).unwrap_or_default();
                let effect = if *when == When::Success { "runs" } else { "does not run" };
                format!("{name} {effect} if {} fails and {handler} succeeds", self.name(unseen))
            } else if let Some(allowed) = parent(&|it| self.jobs[it].allow_failure).filter(|_| *when == When::Success) {
                format!("a retry reruns {allowed} if it has failed, but keeps the old result of {name}")
            } else {
                continue;
            };
            findings.warn(format!("jobs.{name}.depends_on: without `version = 2`, {difference}"));
        }
    }

    /// One of the `hidden` jobs whose failure reaches a job on no other way in the first version.
    fn unseen(&self, at: usize, hidden: &[u32], followed: &mut usize) -> Option<u32> {
        let mut seen = BTreeSet::new();
        let mut open = vec![at];
        while let Some(job) = open.pop().filter(|_| !hidden.is_empty() && *followed < MAX_FOLLOWED) {
            *followed += self.jobs[job].needs.len();
            let new = self.jobs[job].needs.iter().filter(|parent| seen.insert(**parent)).map(|parent| *parent as usize);
            open.extend(new.filter(|parent| !self.hides_failures(*parent)));
        }
        hidden.iter().copied().find(|job| !seen.contains(job))
    }
}
