//! Reads and writes the [progress](crate::progress) that users report for jobs.

use crate::format::extensions::Extensions;
use crate::model::{ids::JobId, progress::Progress};
use crate::state::State;

impl State {
    /// The progress that a user last reported for an unfinished job. The members of a gang share their gang's.
    pub fn reported_progress(&self, job: JobId) -> Option<&str> {
        let job = self.gang_of(job).unwrap_or(job);
        self.reported_progress.get(&job).map(|progress| progress.text.as_str())
    }

    /// Replaces a job's progress. An empty text deletes it.
    pub(crate) fn set_progress(&mut self, job: JobId, text: String) {
        if text.is_empty() {
            return self.delete_progress(job);
        }
        self.reported_progress.put(job, Progress { text, extensions: Extensions::default() }, &mut self.dirty);
    }

    pub(in crate::state) fn delete_progress(&mut self, job: JobId) {
        self.reported_progress.remove(&job, &mut self.dirty);
    }
}
