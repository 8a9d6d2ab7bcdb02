//! Runs ended jobs again. A retry is a new job that means the same as the old one, minus the tasks that succeeded.

use super::{Context, Result, needs::NewJob};
use crate::format::invalid::check;
use crate::model::{
    array::{Array, TaskSet},
    ids::JobId,
    job::{Job, JobState},
    needs::{ANCESTRY_LEVEL, Dependent, Needs},
    outcome::{Outcome, Refusal},
    pipeline::Terms,
    schedule::TRACKING_LEVEL,
    spec::JobSpec,
};
use crate::state::State;

impl State {
    /// Runs a job again that ended without success. This creates a new job of the caller with the same spec and a link
    /// to the old job, which does not change. A repeated command is recognised by the new job's id as long as that job
    /// is kept.
    pub(super) fn retry_job(&mut self, context: Context, id: JobId, of: JobId) -> Result {
        check(id != JobId(0), "id", "a UUIDv7")?;
        if let Some(known) = self.known_retry(context, id, of) {
            return known;
        }
        let old = self.known_job(of)?;
        if !old.state.is_terminal() || old.state == JobState::Succeeded {
            return Err(Refusal::NothingToRetry { job: of, state: old.state });
        }
        self.run_again(context, id, of, None)
    }

    /// The answer to a request for a new job that runs another one again, if the new job exists or existed.
    pub(super) fn known_retry(&self, context: Context, id: JobId, of: JobId) -> Option<Result> {
        if let Some(existing) = self.job(id) {
            let same = existing.owner == context.caller && existing.retry_of.as_deref() == Some(&of);
            return Some(if same {
                Ok(Outcome::Submitted { job: id, existing: true })
            } else {
                Err(Refusal::PayloadMismatch { job: id })
            });
        }
        let removed = self.tombstones.get(&id).is_some_and(|tombstone| tombstone.until > self.stamp());
        removed.then_some(Err(Refusal::JobRemoved { job: id }))
    }

    /// Creates a job that runs an ended one again, with the same spec unless there is a new one. It belongs to the same
    /// pipeline and is not held.
    pub(super) fn run_again(&mut self, context: Context, id: JobId, of: JobId, new_spec: Option<&JobSpec>) -> Result {
        let old = self.known_job(of)?;
        if let Some((array, _)) = self.task(of) {
            check(false, "job", &format!("a whole job, not a task: retry {array} to rerun its unsuccessful tasks"))?;
        }
        let Some(spec) = new_spec.cloned().or_else(|| self.spec(of)) else {
            return Err(Refusal::UnknownJob { job: of });
        };
        let job = Job { retry_of: Some(Box::new(of)), ..self.pending_job(context, id, old.digest) };
        let attended = self.terms(of).and_then(Terms::attended);
        check(attended.as_ref().is_none_or(|it| !it.input), "job", "a job whose input can be repeated")?;
        let terms = self.terms(of).map(|terms| self.retried_terms(id, old, terms).with_attended(attended.as_ref()));
        let pipeline = terms.as_ref().and_then(|terms| terms.pipeline);
        check(
            self.planned(pipeline).is_none(),
            "job",
            "a job without a pipeline file: use `pipeline retry` to rerun unsuccessful jobs",
        )?;
        self.check_id(id)?;
        self.check_pipeline(pipeline)?;
        self.check_secrets(&spec, context.caller)?;
        self.check_queued_bytes(&spec)?;
        let needs = self.retried_needs(of)?;
        let files = self.retried_files(of);
        files.iter().try_for_each(|files| self.check_files(files, pipeline, needs.as_ref()))?;
        match terms {
            Some(terms) => {
                let job = Job { not_before: self.not_before_for(terms.start_at), ..job };
                let array = self.retried_array(id, of);
                self.insert_dependent(NewJob { job, spec: &spec, terms, array, files }, needs);
            }
            None => self.insert_job(job, &spec, None),
        }
        if self.feature_level() >= TRACKING_LEVEL {
            self.reopen_run(id.0);
        }
        Ok(Outcome::Submitted { job: id, existing: false })
    }

    /// The terms of a retry, without its needs. It has as much time to start as the old job had.
    fn retried_terms(&self, id: JobId, old: &Job, terms: &Terms) -> Terms {
        let Terms { pipeline, description, queue, limits, priority, start_at, start_by, .. } = terms.clone();
        let within_ms = terms.start_within();
        let terms = Terms { job: id, pipeline, description, queue, limits, priority, ..Terms::default() };
        if self.feature_level() < ANCESTRY_LEVEL {
            return terms;
        }
        let from = start_at.map_or(0, |at| at.0).max(old.submitted_at.0);
        self.with_start_times(terms, start_at, within_ms.or(start_by.map(|by| by.0.saturating_sub(from))))
    }

    /// The needs of a retry: the newest retry of each job that the old one depended on.
    fn retried_needs(&self, of: JobId) -> std::result::Result<Option<Needs>, Refusal> {
        let terms = self.terms(of).filter(|terms| terms.has_ancestry());
        let Some(dependent) = terms.and_then(Terms::dependent) else {
            // Of a job from an earlier level, only the dependency that stopped it is known.
            let failed = self.skipped_for(of).filter(|_| self.feature_level() >= ANCESTRY_LEVEL);
            let failed = failed.map(|failed| self.known_job(failed)).transpose()?;
            return Ok(failed.map(|failed| Needs { jobs: vec![failed.id], ..Needs::default() }));
        };
        let Dependent { open, failed, after_rest, when, comparisons, allow_failure, uses_values } = dependent;
        let mut jobs = Vec::new();
        for earlier in self.dependencies(of).map(|earlier| self.newest_retry(earlier)) {
            match self.known_job(earlier) {
                Ok(_) => jobs.push(earlier),
                // It was removed, but it is known to have succeeded.
                Err(_) if open == 0 && failed.is_none() => {}
                Err(_) => return Err(Refusal::JobRemoved { job: earlier }),
            }
        }
        jobs.sort_unstable();
        jobs.dedup();
        Ok(Some(Needs { jobs, after_rest, when, comparisons, allow_failure, uses_values }))
    }

    /// The array of a retry, with the entries and the successes of the old one; `None` if that is no array.
    fn retried_array(&mut self, id: JobId, of: JobId) -> Option<Array> {
        let Array { numbers, max_parallel, max_fails, entries, .. } = self.array(of)?.clone();
        let tasks = TaskSet { numbers, max_parallel, max_fails, has_entries: false };
        let mut array = Array { entries, ..Array::new(id, tasks) };
        self.copy_entries(of, id);
        self.resume_array(&mut array, of);
        Some(array)
    }

    /// Takes over the tasks that have succeeded in an ended array with the same numbers, unless all have. Returns false if
    /// there is no such array.
    pub(super) fn resume_array(&mut self, array: &mut Array, of: JobId) -> bool {
        let has_ended = self.job(of).is_some_and(|job| job.state.is_terminal());
        let Some(old) = self.array(of).filter(|old| has_ended && old.numbers == array.numbers) else { return false };
        if old.tasks.succeeded < old.tasks.all {
            array.tasks.succeeded = self.copy_successes(of, array.job);
        }
        array.next = self.next_open(array, 0);
        true
    }
}
