//! The files that a job was submitted with: its uploads, inputs and output patterns.

use std::iter;

use crate::model::{
    files::{self, Digest, FilesPart, Input, JobFiles, Uploading},
    ids::JobId,
    job::Attempt,
    parts::MAX_WHOLE_UNPACKED,
    pipeline::JobOptions,
    provider::name_key,
    schedule::ScheduledWork,
};
use crate::state::{
    CorruptRow, State,
    index::{BundleUse, OutputConsumer, OutputOwner},
    rows::RowKey,
};

/// Maximum number of input bundles that are read to find a job's largest download.
const MAX_SIZES_READ: usize = 1_000;

impl State {
    /// The uploads that each run of a schedule gets.
    pub(in crate::state) fn schedule_bundles(&self, name: &str) -> Vec<Digest> {
        self.scheduled_work.get(&name_key(name)).map_or_default(ScheduledWork::bundles)
    }

    /// The files of a job; `None` if it has none. For a task, returns the files of its array.
    pub fn job_files(&self, job: JobId) -> Option<JobFiles> {
        let job = self.array_or_job(job);
        let JobFiles { bundles, outputs, .. } = &self.job_files.get(&(job, 0))?.files;
        Some(JobFiles {
            bundles: bundles.clone(),
            inputs: self.inputs(job).cloned().collect(),
            outputs: outputs.clone(),
        })
    }

    /// Whether a job has outputs that are not optional.
    pub(crate) fn requires_outputs(&self, job: JobId) -> bool {
        let first = self.job_files.get(&(self.array_or_job(job), 0));
        first.is_some_and(|part| part.files.outputs.iter().any(|output| !output.optional))
    }

    /// Whether a job has outputs or checkpoints.
    pub fn returns_files(&self, job: JobId) -> bool {
        let first = self.job_files.get(&(self.array_or_job(job), 0));
        self.checkpoint_options(job).is_some() || first.is_some_and(|part| !part.files.outputs.is_empty())
    }

    /// The job's array if the job is a task, and otherwise the job itself.
    pub fn array_or_job(&self, job: JobId) -> JobId {
        self.job_options(job).and_then(JobOptions::task).map_or(job, |(array, _)| array)
    }

    pub(crate) fn has_files(&self, job: JobId) -> bool {
        self.job_files.contains(&(job, 0))
    }

    pub fn uploads(&self, job: JobId) -> &[Digest] {
        self.job_files.get(&(job, 0)).map_or(&[], |part| &part.files.bundles)
    }

    /// Whether the files that were sent with a job were removed for their space.
    pub fn has_lost_uploads(&self, job: JobId) -> bool {
        self.job_files
            .get(&(self.array_or_job(job), 0))
            .is_some_and(|part| part.extensions.has(FilesPart::LOST_UPLOADS))
    }

    pub(crate) fn delete_uploads(&mut self, job: JobId) {
        let Some(mut part) = self.job_files.get(&(job, 0)).cloned() else { return };
        self.remove_uses(&std::mem::take(&mut part.files.bundles), BundleUse::Upload);
        self.job_files.put((job, 0), part.with(FilesPart::LOST_UPLOADS, &()), &mut self.dirty);
    }

    pub(crate) fn inputs(&self, job: JobId) -> impl Iterator<Item = &Input> {
        self.job_files.range((job, 0)..=(job, u32::MAX)).flat_map(|(_, part)| &part.files.inputs)
    }

    /// Whether a bundle is among a job's uploads, inputs or checkpoints. The cost does not depend on the size of
    /// upstream arrays.
    pub fn is_input_of(&self, job: JobId, digest: &Digest) -> bool {
        if self.checkpoints(job).iter().any(|checkpoint| checkpoint.digest == *digest) {
            return true;
        }
        let job = self.array_or_job(job);
        if self.uploads(job).contains(digest) {
            return true;
        }

        // Fast path: look up the bundle's producer, and check whether the job consumes its outputs. Most bundles have a
        // single producer. Only an upload sorts before that producer, so reading two of the bundle's uses suffices.
        let index = &self.indexes.files;
        let is_direct_input = |bundle_use| match bundle_use {
            BundleUse::Output { owner, .. } => {
                index.consumers.contains(&(OutputOwner::Job(owner), OutputConsumer::Input(job)))
            }
            BundleUse::Upload | BundleUse::Intermediate(_) | BundleUse::Part => false,
        };
        if index.uses_of(*digest).take(2).any(is_direct_input) {
            return true;
        }

        // Otherwise check each input. An input includes all outputs of its upstream job, and the outputs of the
        // successful tasks of the arrays that the upstream job retries.
        self.inputs(job).any(|input| {
            let failed = BundleUse::Output { owner: input.job, has_succeeded: false };
            let succeeded = self.lineage(input.job).map(|owner| BundleUse::Output { owner, has_succeeded: true });
            iter::once(failed).chain(succeeded).any(|bundle_use| index.uses.contains_key(&(*digest, bundle_use)))
        })
    }

    /// The disk space that a job's uploads, inputs and checkpoint are known to need, in bytes. For an input with a
    /// pattern, only the download counts, because the size of the matching files is unknown.
    pub fn input_bytes(&self, job: JobId) -> u64 {
        let owner = self.array_or_job(job);
        self.disk_bytes_for(self.uploads(owner), self.inputs(owner)).saturating_add(self.checkpoint_bytes(job))
    }

    pub(crate) fn disk_bytes_for<'a>(&self, uploads: &[Digest], inputs: impl Iterator<Item = &'a Input>) -> u64 {
        let inputs: Vec<_> = inputs.collect();
        let uploads = || uploads.iter().filter_map(|digest| self.bundle(digest)).map(|bundle| bundle.info);

        let whole_inputs = inputs.iter().filter(|input| input.path.is_empty());
        let input_sizes = whole_inputs.filter_map(|input| self.output_totals(input.job)).map(|(_, bytes)| bytes);
        let unpacked = uploads().map(|info| info.unpacked).chain(input_sizes).fold(0, u64::saturating_add);

        let max_per_input = (MAX_SIZES_READ / inputs.len().max(1)).max(1);
        let outputs = inputs.iter().flat_map(|input| self.outputs(input.job, None).take(max_per_input));
        let largest = uploads().chain(outputs.map(|output| output.bundle)).map(|info| info.size).max();
        let largest = largest.filter(|_| self.feature_level() >= files::LOST_OUTPUTS_LEVEL);

        hodei_common::disk_for_files(largest.unwrap_or(0), unpacked)
    }

    /// Whether one of these uploads or inputs is too large for an agent that cannot read parts.
    pub(crate) fn exceeds_whole_bundles(&self, uploads: &[Digest], inputs: &[&Input]) -> bool {
        let may_exceed =
            |input: &&&Input| self.output_totals(input.job).is_some_and(|(_, bytes)| bytes > MAX_WHOLE_UNPACKED);
        let outputs = inputs.iter().filter(may_exceed).flat_map(|input| self.outputs(input.job, None));

        let uploads = uploads.iter().filter_map(|digest| self.bundle(digest)).map(|bundle| bundle.info);
        let mut bundles = uploads.chain(outputs.take(MAX_SIZES_READ).map(|output| output.bundle));
        bundles.any(|info| info.unpacked > MAX_WHOLE_UNPACKED)
    }

    /// Whether the processes of a live attempt have exited, and its outputs are being uploaded.
    pub fn has_process_ended(&self, job: JobId, attempt: u32) -> bool {
        self.uploading.contains(&(job, attempt))
    }

    /// Stores the validated files of a new job. Validation ensures that no input refers to orphaned outputs.
    pub(crate) fn put_job_files(&mut self, job: JobId, files: JobFiles) {
        self.index_job_files(job, &files);
        for digest in &files.bundles {
            self.claim_upload(digest);
        }
        for (n, part) in (0..).zip(files.into_parts()) {
            self.job_files.put((job, n), part, &mut self.dirty);
        }
    }

    pub(super) fn index_job_files(&mut self, job: JobId, files: &JobFiles) {
        self.add_uses(&files.bundles, BundleUse::Upload);
        self.indexes
            .files
            .consumers
            .extend(files.inputs.iter().map(|input| (OutputOwner::Job(input.job), OutputConsumer::Input(job))));
    }

    /// Deletes the file rows of a removed job. Its outputs stay until nothing refers to them.
    pub(in crate::state) fn delete_job_files(&mut self, job: JobId) {
        self.delete_attempt_outputs(job);
        self.delete_checkpoints(job);

        let parts = self.job_files.range((job, 0)..=(job, u32::MAX));
        for (key, part) in parts.map(|(key, part)| (*key, part.clone())).collect::<Vec<_>>() {
            self.job_files.remove(&key, &mut self.dirty);
            self.remove_uses(&part.files.bundles, BundleUse::Upload);
            for input in part.files.inputs {
                self.release_outputs(OutputOwner::Job(input.job), OutputConsumer::Input(job));
            }
        }

        self.mark_if_orphan(OutputOwner::Job(job));
    }

    /// Records that the processes of a live attempt have exited. The row is deleted when the attempt ends.
    pub(crate) fn put_uploading(&mut self, attempt: &Attempt) {
        self.indexes.set_uploading(attempt);
        self.uploading.put((attempt.id.job, attempt.id.attempt), Uploading::default(), &mut self.dirty);
    }

    /// Rebuilds the file indexes. The attempt indexes must have been rebuilt first.
    pub(in crate::state) fn rebuild_files(&mut self) -> Result<(), CorruptRow> {
        // Read from a cheap clone, so that the indexes of `self` can be updated meanwhile.
        let rows = self.clone();
        self.rebuild_bundle_uses(&rows)?;
        self.rebuild_output_references(&rows)?;

        for (&(job, n), _) in rows.uploading.iter() {
            let live = rows.attempt(job, n).filter(|attempt| attempt.is_live());
            let attempt = live.ok_or_else(|| dangling_reference(RowKey::Uploading(job, n)))?;
            self.indexes.set_uploading(attempt);
        }
        Ok(())
    }
}

pub(super) fn check_references(all_exist: bool, key: RowKey) -> Result<(), CorruptRow> {
    if all_exist { Ok(()) } else { Err(dangling_reference(key)) }
}

fn dangling_reference(key: RowKey) -> CorruptRow {
    CorruptRow { key, reason: "it refers to a row that does not exist".to_owned() }
}
