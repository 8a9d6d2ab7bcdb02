//! Reads and writes the rows of [usage histories](crate::history).

use crate::model::{history::AttemptHistory, ids::JobId};
use crate::state::{State, index::BundleUse};

impl State {
    /// The stored usage history of an attempt.
    pub fn attempt_history(&self, job: JobId, attempt: u32) -> Option<&AttemptHistory> {
        self.attempt_histories.get(&(job, attempt))
    }

    /// Replaces the history of an attempt. The earlier bundle becomes unused, and is removed.
    pub(crate) fn put_attempt_history(&mut self, job: JobId, attempt: u32, history: AttemptHistory) {
        self.delete_attempt_history(job, attempt);
        self.add_uses(&[history.digest], BundleUse::Intermediate(job));
        self.claim_upload(&history.digest);
        self.attempt_histories.put((job, attempt), history, &mut self.dirty);
    }

    pub(in crate::state) fn delete_attempt_history(&mut self, job: JobId, attempt: u32) {
        let Some(digest) = self.attempt_history(job, attempt).map(|history| history.digest) else { return };
        self.remove_uses(&[digest], BundleUse::Intermediate(job));
        self.attempt_histories.remove(&(job, attempt), &mut self.dirty);
    }
}
