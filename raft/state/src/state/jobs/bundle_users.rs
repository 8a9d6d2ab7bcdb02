//! Finds the jobs and schedules that use bundles. These functions read whole tables.

use std::collections::{BTreeMap, BTreeSet};

use super::files::check_references;
use crate::model::{
    files::{Digest, OutputBundle},
    ids::{JobId, NodeId},
};
use crate::state::{CorruptRow, State, index::BundleUse, rows::RowKey};

impl State {
    /// The bundles that each job or array has besides its uploads and final outputs: checkpoints, usage histories, the
    /// output of services, and the outputs of earlier attempts. Reads all of them.
    pub fn intermediate_bundles(&self) -> BTreeSet<(JobId, Digest)> {
        let checkpoints = self.checkpoints.iter().map(|((owner, _), row)| (*owner, row.digests()));
        let outputs = self.attempt_outputs.iter().map(|(job, row)| (self.array_or_job(*job), row.digests()));
        let histories =
            self.attempt_histories.iter().map(|((job, _), row)| (self.array_or_job(*job), vec![row.digest]));
        let services = self.service_outputs.iter().map(|((job, _), row)| (self.array_or_job(*job), vec![row.digest]));

        let mut bundles = BTreeSet::new();
        for (owner, digests) in checkpoints.chain(outputs).chain(histories).chain(services) {
            let final_uses = [false, true].map(|has_succeeded| BundleUse::Output { owner, has_succeeded });
            let is_final =
                |digest| final_uses.iter().any(|used| self.indexes.files.uses.contains_key(&(digest, *used)));
            bundles.extend(digests.into_iter().filter(|digest| !is_final(*digest)).map(|digest| (owner, digest)));
        }
        bundles
    }

    /// The unfinished jobs that have files, excluding tasks.
    fn unfinished_jobs_with_files(&self) -> impl Iterator<Item = JobId> {
        let jobs = self.job_files.iter().filter(|((_, part), _)| *part == 0).filter_map(|((job, _), _)| self.job(*job));
        jobs.filter(|job| !job.state.is_terminal()).map(|job| job.id)
    }

    /// The bundles and parts that would remain if all ended jobs were removed now. Ignores outputs that pipelines keep for their
    /// ended jobs. Reads all bundles and all jobs with files.
    pub fn pinned_bundles(&self) -> BTreeSet<Digest> {
        let unexpired = self.bundles().filter(|bundle| bundle.expires_at() > self.stamp());
        let mut pinned: BTreeSet<_> = unexpired.map(|bundle| bundle.info.digest).collect();
        pinned.extend(self.scheduled_work.iter().flat_map(|(_, work)| work.bundles()));

        let mut owners = BTreeSet::new();
        for job in self.unfinished_jobs_with_files() {
            pinned.extend(self.uploads(job));
            owners.extend(self.inputs(job).map(|input| input.job).chain([job]));
        }

        for owner in owners {
            pinned.extend(self.outputs(owner, None).map(|output| output.bundle.digest));
        }
        for (owner, digest) in self.intermediate_bundles() {
            if self.job(owner).is_some_and(|job| !job.state.is_terminal()) {
                pinned.insert(digest);
            }
        }

        let parts: Vec<_> = pinned.iter().flat_map(|bundle| self.parts(bundle)).map(|part| part.digest).collect();
        pinned.extend(parts);
        pinned
    }

    /// For each job or array, the size of its bundles that a node holds. Reads all jobs with files.
    pub fn bundle_bytes_on(&self, node: NodeId) -> BTreeMap<JobId, u64> {
        let outputs = self.output_bundles.iter().map(|((job, _), row)| (*job, &row.digest));
        let uploads =
            self.job_files.iter().flat_map(|((job, _), part)| part.files.bundles.iter().map(|digest| (*job, digest)));
        let intermediate = self.intermediate_bundles();

        let mut bytes = BTreeMap::new();
        let mut counted_parts = BTreeSet::new();
        for (job, digest) in outputs.chain(uploads).chain(intermediate.iter().map(|(job, digest)| (*job, digest))) {
            for piece in self.bundle(digest).into_iter().flat_map(|bundle| self.pieces(bundle)) {
                let is_new = !piece.is_part() || counted_parts.insert((job, piece.info.digest));
                if is_new && self.holders(piece).contains(&node) {
                    *bytes.entry(job).or_default() += piece.info.size;
                }
            }
        }
        bytes
    }

    /// Counts the unfinished jobs and the schedules that need bundles, in this order. They are affected by a restore,
    /// after which the bundles are missing from the nodes' disks. An array counts as one job.
    pub fn count_bundle_users(&self) -> (usize, usize) {
        let needs_bundles = |job: &JobId| {
            !self.uploads(*job).is_empty() || self.inputs(*job).any(|input| self.output_totals(input.job).is_some())
        };
        let resuming = self.checkpoints.iter().filter(|(_, row)| !row.kept.is_empty()).map(|((owner, _), _)| *owner);
        let resuming = resuming.filter(|owner| self.job(*owner).is_some_and(|job| !job.state.is_terminal()));
        let jobs: BTreeSet<_> = self.unfinished_jobs_with_files().filter(needs_bundles).chain(resuming).collect();

        let schedules = self.scheduled_work.iter().filter(|(_, work)| !work.bundles().is_empty()).count();
        (jobs.len(), schedules)
    }

    pub(super) fn rebuild_bundle_uses(&mut self, rows: &Self) -> Result<(), CorruptRow> {
        let exist = |digests: &[Digest]| digests.iter().all(|digest| rows.bundles.contains(digest));
        for (&(job, n), part) in rows.job_files.iter() {
            check_references(rows.jobs.contains(&job) && exist(&part.files.bundles), RowKey::JobFiles(job, n))?;
            self.index_job_files(job, &part.files);
        }
        for (&name, work) in rows.scheduled_work.iter() {
            check_references(exist(&work.bundles()), RowKey::ScheduledWork(name))?;
            self.add_uses(&work.bundles(), BundleUse::Upload);
        }
        for (&(owner, n), &OutputBundle { digest, has_succeeded, .. }) in rows.output_bundles.iter() {
            check_references(rows.outputs.contains(&owner) && exist(&[digest]), RowKey::OutputBundle(owner, n))?;
            self.add_uses(&[digest], BundleUse::Output { owner, has_succeeded });
        }
        for (&job, row) in rows.attempt_outputs.iter() {
            check_references(rows.jobs.contains(&job) && exist(&row.digests()), RowKey::AttemptOutputs(job))?;
            self.add_uses(&row.digests(), BundleUse::Intermediate(job));
        }
        for (&(owner, n), row) in rows.checkpoints.iter() {
            check_references(rows.jobs.contains(&owner) && exist(&row.digests()), RowKey::Checkpoints(owner, n))?;
            self.add_uses(&row.digests(), BundleUse::Intermediate(owner));
        }
        for (&(job, n), row) in rows.attempt_histories.iter() {
            check_references(
                rows.attempts.contains(&(job, n)) && exist(&[row.digest]),
                RowKey::AttemptHistory(job, n),
            )?;
            self.add_uses(&[row.digest], BundleUse::Intermediate(job));
        }
        for (&(job, n), row) in rows.service_outputs.iter() {
            check_references(rows.jobs.contains(&job) && exist(&[row.digest]), RowKey::ServiceOutput(job, n))?;
            self.add_uses(&[row.digest], BundleUse::Intermediate(job));
        }
        self.rebuild_part_uses(rows)?;

        for bundle in rows.bundles() {
            self.indexes.files.add_bundle(bundle);
        }
        Ok(())
    }
}
