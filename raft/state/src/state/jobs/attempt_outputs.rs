//! Reads and writes the outputs of a job's individual attempts.

use crate::model::{
    files::{AttemptOutputs, BundleInfo},
    ids::JobId,
};
use crate::state::{State, index::BundleUse};

impl State {
    /// The attempts of a job or a task whose outputs are kept, with their bundles, newest first.
    pub fn attempt_outputs(&self, job: JobId) -> Vec<(u32, BundleInfo)> {
        let Some(row) = self.attempt_outputs.get(&job) else {
            return self.final_attempt_outputs(job).into_iter().collect();
        };
        row.kept.iter().filter_map(|(attempt, digest)| Some((*attempt, self.bundle(digest)?.info))).collect()
    }

    fn final_attempt_outputs(&self, job: JobId) -> Option<(u32, BundleInfo)> {
        let row = self.output_bundles.get(&self.task(job).unwrap_or((job, 0)))?;
        // An array has no attempts. The row under its number 0 belongs to a task.
        let job = self.job(job).filter(|job| job.attempt > 0)?;
        Some((job.attempt, self.bundle(&row.digest)?.info))
    }

    pub(crate) fn put_attempt_outputs(&mut self, job: JobId, row: AttemptOutputs) {
        self.delete_attempt_outputs(job);
        self.add_uses(&row.digests(), BundleUse::Intermediate(job));
        self.attempt_outputs.put(job, row, &mut self.dirty);
    }

    pub(in crate::state) fn delete_attempt_outputs(&mut self, job: JobId) {
        let Some(digests) = self.attempt_outputs.get(&job).map(AttemptOutputs::digests) else { return };
        self.remove_uses(&digests, BundleUse::Intermediate(job));
        self.attempt_outputs.remove(&job, &mut self.dirty);
    }
}
