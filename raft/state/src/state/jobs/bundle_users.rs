//! Finds the jobs and schedules that use bundles. These functions read whole tables.

use std::collections::BTreeSet;

use super::files::check_references;
use crate::model::{
    files::{BundleKind, Digest, OutputBundle},
    ids::JobId,
};
use crate::state::{CorruptRow, State, index::BundleUse, rows::RowKey};

impl State {
    /// Every reference of a job or an array to a bundle. Outputs may outlive their job. Reads all jobs with files.
    pub fn bundle_references(&self) -> impl Iterator<Item = (JobId, Digest, BundleKind)> {
        let uploads =
            self.job_files.iter().map(|((job, _), row)| (*job, row.files.bundles.clone(), BundleKind::Upload));
        let outputs = self.output_bundles.iter().map(|((job, _), row)| (*job, vec![row.digest], BundleKind::Output));
        let checkpoints = self.checkpoints.iter().map(|((job, _), row)| (*job, row.digests(), BundleKind::Checkpoint));
        let attempts = self.attempt_outputs.iter().map(|(job, row)| {
            let last = self.outputs(*job, None).next().map(|output| output.bundle.digest);
            let earlier = row.digests().into_iter().filter(|digest| Some(*digest) != last).collect();
            (*job, earlier, BundleKind::EarlierOutput)
        });
        let histories =
            self.attempt_histories.iter().map(|((job, _), row)| (*job, vec![row.digest], BundleKind::Record));
        let services = self.service_outputs.iter().map(|((job, _), row)| (*job, vec![row.digest], BundleKind::Record));

        let rows = uploads.chain(outputs).chain(checkpoints).chain(attempts).chain(histories).chain(services);
        rows.flat_map(|(job, digests, kind)| {
            let job = self.array_or_job(job);
            digests.into_iter().map(move |digest| (job, digest, kind))
        })
    }

    /// The uploads that schedules give to their runs.
    pub fn scheduled_bundles(&self) -> impl Iterator<Item = Digest> {
        self.scheduled_work.iter().flat_map(|(_, work)| work.bundles())
    }

    /// The unfinished jobs that have files, excluding tasks.
    fn unfinished_jobs_with_files(&self) -> impl Iterator<Item = JobId> {
        let jobs = self.job_files.iter().filter(|((_, part), _)| *part == 0).filter_map(|((job, _), _)| self.job(*job));
        jobs.filter(|job| !job.state.is_terminal()).map(|job| job.id)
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
