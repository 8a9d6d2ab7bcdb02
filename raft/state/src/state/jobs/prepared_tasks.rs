//! Reads, counts and ends the prepared tasks of arrays ([`crate::array`]).

use crate::model::{
    array::{Array, PreparedCounts},
    ids::JobId,
    job::{CancelRequest, cancelled, finish},
    pipeline::JobOptions,
};
use crate::state::State;

impl State {
    pub(crate) fn is_prepared(&self, job: JobId) -> bool {
        self.job_options(job).is_some_and(|options| options.extensions.has(JobOptions::PREPARED))
    }

    /// The job whose wait explains that of `job`: the array of a prepared task that is not held, and otherwise `job`.
    pub fn job_that_waits(&self, job: JobId) -> JobId {
        match self.job_options(job).and_then(JobOptions::prepared_key) {
            Some((array, false, _)) => array,
            _ => job,
        }
    }

    /// The jobs of an array's prepared tasks.
    pub(crate) fn prepared_tasks(&self, array: JobId) -> impl Iterator<Item = JobId> {
        self.indexes.prepared_tasks.range((array, false, 0)..=(array, true, u32::MAX)).map(|(_, task)| *task)
    }

    /// The position of the prepared task that starts next; `None` if a task without a job comes first.
    pub(crate) fn next_prepared_task(&self, array: &Array) -> Option<u32> {
        let mut ready = self.indexes.prepared_tasks.range((array.job, false, 0)..=(array.job, false, u32::MAX));
        ready.next().map(|((_, _, position), _)| *position).filter(|position| *position < array.next_position)
    }

    /// The array's row, with the current numbers of its prepared tasks.
    pub(crate) fn with_prepared_counts(&self, mut array: Array) -> Array {
        let mut counts = PreparedCounts::default();
        for ((_, is_held, _), _) in
            self.indexes.prepared_tasks.range((array.job, false, 0)..=(array.job, true, u32::MAX))
        {
            counts.held += u32::from(*is_held);
            counts.ready += u32::from(!is_held);
        }

        if counts == PreparedCounts::default() {
            array.extensions.remove(Array::PREPARED);
        } else {
            array.extensions.set(Array::PREPARED, &counts);
        }
        array
    }

    /// Updates an array after the holds of its prepared tasks may have changed. `job` is the array or one of its tasks.
    pub(crate) fn recount_prepared_tasks(&mut self, job: JobId) {
        if let Some(array) = self.array(self.array_or_job(job)).filter(|array| array.prepared().is_some()) {
            self.update_array(array.clone());
        }
    }

    /// Makes a prepared task an ordinary one. Returns whether it was prepared. The caller must update the array.
    pub(in crate::state) fn clear_prepared(&mut self, task: JobId) -> bool {
        let Some(options) = self.job_options(task).filter(|_| self.is_prepared(task)) else { return false };
        let mut options = JobOptions { blockers: 0, ..options.clone() };
        options.extensions.remove(JobOptions::PREPARED);
        self.update_job_options(options, None);
        true
    }

    /// Cancels the prepared tasks of an array that starts no more tasks, so that their dependents do not wait for ever.
    pub(crate) fn cancel_prepared_tasks(&mut self, array: JobId) {
        for task in self.prepared_tasks(array).collect::<Vec<_>>() {
            let Some(mut job) = self.job(task).cloned() else { continue };
            let request = self.job(array).and_then(|array| array.cancel.clone()).unwrap_or_else(|| {
                let reason = "its array starts no more tasks".to_string();
                Box::new(CancelRequest { by: job.owner, reason, at: self.stamp() })
            });

            finish(&mut job, cancelled(&request, None), self.stamp());
            job.cancel = Some(request);
            self.update_job(job);
        }
    }
}
