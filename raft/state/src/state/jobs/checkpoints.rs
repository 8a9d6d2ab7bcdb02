//! Reads and writes checkpoints ([`crate::checkpoint`]).

use crate::model::{
    array::task_id,
    checkpoint::{Checkpoint, CheckpointOptions, Checkpoints, NO_FALLBACK_LEVEL, Resume},
    files::Bundle,
    ids::{AttemptRef, JobId},
    job::Attempt,
};
use crate::state::{State, index::BundleUse};

impl State {
    /// What a job saves. A task has the options of its array.
    pub fn checkpoint_options(&self, job: JobId) -> Option<&CheckpointOptions> {
        // Spares most clusters the lookup of a task's array.
        if self.checkpoint_options.len() == 0 {
            return None;
        }
        self.checkpoint_options.get(&self.array_or_job(job))
    }

    /// The key of the row from which a job resumes. `None` for a job without a checkpoint directory, and for an array,
    /// whose tasks have a row each.
    pub(crate) fn checkpoint_key(&self, job: JobId) -> Option<(JobId, u32)> {
        self.checkpoint_options(job)?;
        if self.machines(job) > 1 {
            return Some((self.array_or_job(job), 0));
        }
        self.array(job).is_none().then(|| self.task(job).unwrap_or((job, 0)))
    }

    /// The job that saves the checkpoints of `job`: rank 0 in a gang, and otherwise the job itself.
    pub(crate) fn checkpoint_writer(&self, job: JobId) -> JobId {
        if self.machines(job) > 1 { task_id(self.array_or_job(job), 0) } else { job }
    }

    /// The checkpoints of a job, a task or a gang, newest first.
    pub fn checkpoints(&self, job: JobId) -> Vec<Checkpoint> {
        self.checkpoint_row(job).map_or_default(|row| row.kept.clone())
    }

    /// The checkpoints from which a retry resumes with [`Resume::Newest`] and with [`Resume::Previous`].
    pub fn newest_and_previous_checkpoint(&self, job: JobId) -> Vec<Checkpoint> {
        self.checkpoint_row(job)
            .map_or_default(|row| row.kept.first().copied().into_iter().chain(row.previous()).collect())
    }

    /// What the last crash of a job, a task or a gang has left.
    pub fn unconfirmed_checkpoint(&self, job: JobId) -> Option<Checkpoint> {
        self.checkpoint_row(job)?.unconfirmed()
    }

    /// Whether a job has fallen back from a checkpoint on probation, and no attempt has shown yet if that has helped.
    pub fn has_fallen_back(&self, job: JobId) -> bool {
        let is_set_aside = |row: &Checkpoints| row.suspect().is_some_and(|suspect| !row.kept.contains(&suspect));
        self.feature_level() < NO_FALLBACK_LEVEL && self.checkpoint_row(job).is_some_and(is_set_aside)
    }

    fn checkpoint_row(&self, job: JobId) -> Option<&Checkpoints> {
        self.checkpoints.get(&self.checkpoint_key(job)?)
    }

    /// The rows of an array's tasks, by task number. That of a single job has the number 0.
    pub(crate) fn checkpoint_rows(&self, owner: JobId) -> impl Iterator<Item = (u32, &Checkpoints)> {
        self.checkpoints.range((owner, 0)..=(owner, u32::MAX)).map(|((_, number), row)| (*number, row))
    }

    /// The checkpoints of each task of an array, by task number.
    pub fn checkpoints_by_task(&self, owner: JobId) -> impl Iterator<Item = (u32, &[Checkpoint])> {
        self.checkpoint_rows(owner).map(|(number, row)| (number, row.kept.as_slice()))
    }

    /// The unconfirmed checkpoints of an array's tasks, by task number.
    pub fn unconfirmed_by_task(&self, owner: JobId) -> impl Iterator<Item = (u32, Checkpoint)> {
        self.checkpoint_rows(owner).filter_map(|(number, row)| Some((number, row.unconfirmed()?)))
    }

    /// Another retry of `original` than `retry` that has saved a newer checkpoint than `original` has.
    pub fn retry_with_newer_checkpoint(&self, original: JobId, retry: JobId) -> Option<JobId> {
        let saved_at = |job| self.checkpoints_by_task(job).filter_map(|(_, kept)| Some(kept.first()?.saved_at)).max();
        self.checkpoint_options(original)?;

        let others = self.retries_of(original).into_iter().map(|(_, other)| other).filter(|other| *other != retry);
        others.max_by_key(|other| saved_at(*other)).filter(|newest| saved_at(*newest) > saved_at(original))
    }

    /// The checkpoints from which an attempt may resume, newest first. A rank that starts late does not get what rank 0
    /// has saved in the same round.
    pub fn checkpoints_before(&self, attempt: AttemptRef) -> Vec<Checkpoint> {
        let mut checkpoints = self.checkpoints(attempt.job);
        checkpoints.retain(|saved| saved.attempt < attempt.attempt || saved.job != self.checkpoint_writer(attempt.job));
        checkpoints
    }

    /// Whether a job, or any task of an array, has the checkpoint that `resume` names.
    pub fn can_resume(&self, owner: JobId, resume: Resume) -> bool {
        Checkpoints::default().offers(resume) || self.checkpoint_rows(owner).any(|(_, row)| row.offers(resume))
    }

    /// Whether no member holds a checkpoint's bundle, or one of its parts.
    pub fn is_checkpoint_lost(&self, checkpoint: &Checkpoint) -> bool {
        self.bundle(&checkpoint.digest).is_none_or(|bundle| !self.is_stored(bundle))
    }

    /// Why a save of the job's newest attempt has failed or is overdue.
    pub fn checkpoint_error(&self, job: JobId) -> Option<&str> {
        let row = self.checkpoint_row(job)?;
        let (reporting_attempt, _) = row.reported;
        let newest_attempt = self.job(self.checkpoint_writer(job))?.attempt;
        row.error.as_deref().filter(|_| reporting_attempt == newest_attempt)
    }

    /// The running jobs whose saves have failed for a whole interval. Nodes ask every few seconds, so jobs without
    /// checkpoints are not read.
    pub fn jobs_with_failing_saves(&self) -> impl Iterator<Item = JobId> {
        let writer = |&(owner, number): &(JobId, u32)| self.array(owner).map_or(owner, |_| task_id(owner, number));
        let newest_attempt = |job: JobId| self.attempt(job, self.job(job)?.attempt);

        let failing = self.checkpoints.iter().filter(|(_, row)| row.extensions.has(Checkpoints::FAILING));
        failing
            .map(move |(key, _)| writer(key))
            .filter(move |job| newest_attempt(*job).is_some_and(Attempt::is_live))
            .filter(|job| self.checkpoint_error(*job).is_some())
    }

    /// The disk space for restoring the largest checkpoint of a job, or of any task of an array, in bytes.
    pub(crate) fn checkpoint_bytes(&self, job: JobId) -> u64 {
        let disk_bytes = |bundle: &Bundle| hodei_common::disk_for_files(bundle.info.size, bundle.info.unpacked);
        self.checkpoint_bundles(job).map(disk_bytes).max().unwrap_or(0)
    }

    /// The bundles from which a job, or any task of an array, may resume.
    pub(crate) fn checkpoint_bundles(&self, job: JobId) -> impl Iterator<Item = &Bundle> {
        let keys = self.checkpoint_key(job).map_or((job, 0)..=(job, u32::MAX), |key| key..=key);
        let checkpoints = self.checkpoints.range(keys).flat_map(|(_, row)| &row.kept);
        checkpoints.filter_map(|checkpoint| self.bundle(&checkpoint.digest))
    }

    pub(crate) fn put_checkpoint_options(&mut self, job: JobId, options: CheckpointOptions) {
        self.checkpoint_options.put(job, options, &mut self.dirty);
    }

    pub(crate) fn put_checkpoints(&mut self, (owner, number): (JobId, u32), row: Checkpoints) {
        self.delete_checkpoint_row(owner, number);
        self.add_uses(&row.digests(), BundleUse::Intermediate(owner));
        self.checkpoints.put((owner, number), row, &mut self.dirty);
    }

    /// Deletes the checkpoints and the options of a removed job or array.
    pub(in crate::state) fn delete_checkpoints(&mut self, owner: JobId) {
        if !self.checkpoint_options.contains(&owner) {
            return;
        }

        let numbers: Vec<_> = self.checkpoints_by_task(owner).map(|(number, _)| number).collect();
        for number in numbers {
            self.delete_checkpoint_row(owner, number);
        }
        self.checkpoint_options.remove(&owner, &mut self.dirty);
    }

    fn delete_checkpoint_row(&mut self, owner: JobId, number: u32) {
        let Some(digests) = self.checkpoints.get(&(owner, number)).map(Checkpoints::digests) else { return };
        self.remove_uses(&digests, BundleUse::Intermediate(owner));
        self.checkpoints.remove(&(owner, number), &mut self.dirty);
    }
}
