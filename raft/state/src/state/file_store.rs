//! Writes the rows of bundles, of the files of jobs and of the archive, and keeps their references counted.

use super::{CorruptRow, State};
use crate::{
    files::{ArchiveMark, Bundle, Digest, JobFiles, OutputBundle, Outputs, RunOutputs, Uploading},
    ids::{JobId, PipelineId},
    index::{BundleUse, Owner, Taker},
    job::Attempt,
    row_key::RowKey,
};

impl State {
    pub(crate) fn put_bundle(&mut self, bundle: Bundle) {
        if let Some(old) = self.bundles.get(&bundle.info.digest) {
            self.indexes.files.remove_bundle(old);
        }
        self.indexes.files.add_bundle(&bundle);
        self.bundles.put(bundle.info.digest, bundle, &mut self.dirty);
    }

    pub(crate) fn delete_bundle(&mut self, digest: &Digest) {
        if let Some(old) = self.bundles.get(digest) {
            self.indexes.files.remove_bundle(old);
        }
        self.bundles.remove(digest, &mut self.dirty);
    }

    pub(super) fn add_uses(&mut self, digests: &[Digest], why: BundleUse) {
        for bundle in digests.iter().filter_map(|digest| self.bundles.get(digest)) {
            self.indexes.files.add_use(bundle, why);
        }
    }

    pub(super) fn remove_uses(&mut self, digests: &[Digest], why: BundleUse) {
        for bundle in digests.iter().filter_map(|digest| self.bundles.get(digest)) {
            self.indexes.files.remove_use(bundle, why);
        }
    }

    /// Stores the checked files of a new job. The outputs that it takes are still kept, so none becomes needed again.
    pub(crate) fn put_job_files(&mut self, job: JobId, files: JobFiles) {
        self.count_job_files(job, &files);
        files.bundles.iter().for_each(|digest| self.claim(digest));
        for (n, part) in (0..).zip(files.into_parts()) {
            self.job_files.put((job, n), part, &mut self.dirty);
        }
    }

    /// One upload of a bundle has got the job that it was for. From then on the job keeps it, so removing jobs frees disks.
    fn claim(&mut self, digest: &Digest) {
        if let Some(bundle) = self.bundle(digest).filter(|bundle| bundle.unclaimed > 0).cloned() {
            self.put_bundle(Bundle { unclaimed: bundle.unclaimed - 1, ..bundle });
        }
    }

    fn count_job_files(&mut self, job: JobId, files: &JobFiles) {
        self.add_uses(&files.bundles, BundleUse::Sent);
        self.indexes.files.takers.extend(files.inputs.iter().map(|input| (Owner::Job(input.job), Taker::Input(job))));
    }

    /// Deletes the files of a job that is gone. Its outputs stay until nothing needs them.
    pub(super) fn delete_job_files(&mut self, job: JobId) {
        let parts = self.job_files.range((job, 0)..=(job, u32::MAX));
        for (key, part) in parts.map(|(key, part)| (*key, part.clone())).collect::<Vec<_>>() {
            self.job_files.remove(&key, &mut self.dirty);
            self.remove_uses(&part.files.bundles, BundleUse::Sent);
            for input in part.files.inputs {
                self.release(Owner::Job(input.job), Taker::Input(job));
            }
        }
        self.may_be_orphan(Owner::Job(job));
    }

    fn release(&mut self, owner: Owner, taker: Taker) {
        self.indexes.files.takers.remove(&(owner, taker));
        self.may_be_orphan(owner);
    }

    /// Notes outputs for removal if nothing needs them.
    pub(crate) fn may_be_orphan(&mut self, owner: Owner) {
        let is_left = match owner {
            Owner::Job(job) => {
                self.outputs.get(&job).is_some_and(|outputs| outputs.run.is_none()) && !self.has_files(job)
            }
            Owner::Run(run) => self.run_outputs.contains(&run) && self.pipeline(run).is_none(),
        };
        if is_left && !self.indexes.files.has_takers(owner) {
            self.indexes.files.orphans.insert(owner);
        }
    }

    /// Inserts the row of a new job that declares outputs, and that of its run.
    pub(crate) fn insert_outputs(&mut self, job: JobId, outputs: Outputs) {
        if let Some((run, _)) = outputs.run.as_ref().filter(|(run, _)| !self.run_outputs.contains(run)) {
            self.insert_run_outputs(*run, RunOutputs::default());
        }
        self.count_outputs(job, &outputs);
        self.outputs.put(job, outputs, &mut self.dirty);
    }

    fn count_outputs(&mut self, job: JobId, outputs: &Outputs) {
        let index = &mut self.indexes.files;
        index.takers.extend(outputs.earlier.map(|earlier| (Owner::Job(earlier), Taker::Retry(Owner::Job(job)))));
        index.by_run.extend(outputs.run.as_ref().map(|(run, _)| (*run, job)));
    }

    pub(crate) fn insert_run_outputs(&mut self, run: PipelineId, outputs: RunOutputs) {
        self.count_run_outputs(run, &outputs);
        self.run_outputs.put(run, outputs, &mut self.dirty);
    }

    fn count_run_outputs(&mut self, run: PipelineId, outputs: &RunOutputs) {
        let taken = outputs.earlier.map(|earlier| (Owner::Run(earlier), Taker::Retry(Owner::Run(run))));
        self.indexes.files.takers.extend(taken);
    }

    /// Records what a job, or the task of an array with this number, has left. A job without tasks has the number 0.
    pub(crate) fn put_output(&mut self, (owner, number): (JobId, u32), row: OutputBundle) {
        let (Some(mut outputs), Some(bundle)) = (self.outputs.get(&owner).cloned(), self.bundle(&row.digest).cloned())
        else {
            return;
        };
        outputs.all.add(&bundle.info);
        if row.has_succeeded {
            outputs.succeeded.add(&bundle.info);
        }
        self.outputs.put(owner, outputs, &mut self.dirty);
        self.add_uses(&[row.digest], BundleUse::Output { owner, has_succeeded: row.has_succeeded });
        self.claim(&row.digest);
        self.output_bundles.put((owner, number), row, &mut self.dirty);
    }

    /// Deletes or changes one row of outputs that nothing needs. Their own row goes last.
    pub(crate) fn dismantle(&mut self, orphan: Owner) {
        let earlier = match orphan {
            Owner::Job(owner) => {
                let first = self.output_numbers(owner).next();
                if let Some(number) = first {
                    return self.delete_output(owner, number);
                }
                let earlier = self.outputs.get(&owner).and_then(|outputs| outputs.earlier);
                self.outputs.remove(&owner, &mut self.dirty);
                earlier.map(Owner::Job)
            }
            Owner::Run(run) => {
                let first = self.indexes.files.jobs_of(run).next();
                if let Some(job) = first {
                    return self.leave_run(run, job);
                }
                let earlier = self.run_outputs.get(&run).and_then(|outputs| outputs.earlier);
                self.run_outputs.remove(&run, &mut self.dirty);
                earlier.map(Owner::Run)
            }
        };
        self.indexes.files.orphans.remove(&orphan);
        if let Some(earlier) = earlier {
            self.release(earlier, Taker::Retry(orphan));
        }
    }

    fn delete_output(&mut self, owner: JobId, number: u32) {
        if let Some(&OutputBundle { digest, has_succeeded, .. }) = self.output_bundles.get(&(owner, number)) {
            self.remove_uses(&[digest], BundleUse::Output { owner, has_succeeded });
        }
        self.output_bundles.remove(&(owner, number), &mut self.dirty);
    }

    fn leave_run(&mut self, run: PipelineId, job: JobId) {
        self.indexes.files.by_run.remove(&(run, job));
        if let Some(outputs) = self.outputs.get(&job).cloned() {
            self.outputs.put(job, Outputs { run: None, ..outputs }, &mut self.dirty);
        }
        self.may_be_orphan(Owner::Job(job));
    }

    /// Notes that the processes of a live attempt have ended. The row goes when the attempt ends.
    pub(crate) fn put_uploading(&mut self, attempt: &Attempt) {
        self.indexes.set_uploading(attempt);
        self.uploading.put((attempt.id.job, attempt.id.attempt), Uploading::default(), &mut self.dirty);
    }

    pub(crate) fn set_archive_mark(&mut self, mark: Option<ArchiveMark>) {
        match mark {
            Some(mark) => self.archive_mark.put((), mark, &mut self.dirty),
            None => self.archive_mark.remove(&(), &mut self.dirty),
        }
    }

    /// Counts a job that is about to be removed, if the archive does not have it.
    pub(super) fn count_if_unarchived(&mut self, job: JobId) {
        let Some(mark) = self.archive_mark() else { return };
        if self.job(job).and_then(|job| job.finished_at).is_some_and(|at| (at, job) > mark.through) {
            self.set_archive_mark(Some(ArchiveMark { lost: mark.lost.saturating_add(1), ..mark.clone() }));
        }
    }

    /// Rebuilds the indexes of files, after those of attempts.
    pub(super) fn rebuild_files(&mut self) -> Result<(), CorruptRow> {
        let rows = self.clone();
        let require = |holds: bool, key: RowKey| {
            if holds {
                Ok(())
            } else {
                Err(CorruptRow { key, why: "it refers to a row that does not exist".to_owned() })
            }
        };
        let exist = |digests: &[Digest]| digests.iter().all(|digest| rows.bundles.contains(digest));
        for (&(job, n), part) in rows.job_files.iter() {
            require(rows.jobs.contains(&job) && exist(&part.files.bundles), RowKey::JobFiles(job, n))?;
            self.count_job_files(job, &part.files);
        }
        for (&name, work) in rows.scheduled_work.iter() {
            require(exist(&work.bundles()), RowKey::ScheduledWork(name))?;
            self.add_uses(&work.bundles(), BundleUse::Sent);
        }
        for (&(owner, n), &OutputBundle { digest, has_succeeded, .. }) in rows.output_bundles.iter() {
            require(rows.outputs.contains(&owner) && exist(&[digest]), RowKey::OutputBundle(owner, n))?;
            self.add_uses(&[digest], BundleUse::Output { owner, has_succeeded });
        }
        rows.bundles().for_each(|bundle| self.indexes.files.add_bundle(bundle));
        for (&job, outputs) in rows.outputs.iter() {
            let has_run = outputs.run.as_ref().is_none_or(|(run, _)| rows.run_outputs.contains(run));
            require(
                has_run && outputs.earlier.is_none_or(|earlier| rows.outputs.contains(&earlier)),
                RowKey::Outputs(job),
            )?;
            self.count_outputs(job, outputs);
        }
        for (&run, outputs) in rows.run_outputs.iter() {
            require(
                outputs.earlier.is_none_or(|earlier| rows.run_outputs.contains(&earlier)),
                RowKey::RunOutputs(run),
            )?;
            self.count_run_outputs(run, outputs);
        }
        rows.outputs.iter().for_each(|(job, _)| self.may_be_orphan(Owner::Job(*job)));
        rows.run_outputs.iter().for_each(|(run, _)| self.may_be_orphan(Owner::Run(*run)));
        for (&(job, n), _) in rows.uploading.iter() {
            let live = rows.attempt(job, n).filter(|attempt| attempt.is_live());
            require(live.is_some(), RowKey::Uploading(job, n))?;
            live.into_iter().for_each(|attempt| self.indexes.set_uploading(attempt));
        }
        Ok(())
    }
}
