//! Reads the rows of bundles, of the files of jobs and of the archive.

use std::{
    collections::BTreeSet,
    iter,
    ops::Bound::{Excluded, Unbounded},
};

use super::State;
use crate::{
    files::{self, ArchiveMark, Bundle, BundleInfo, Digest, Input, JobFiles, OutputRef, Outputs},
    ids::{JobId, Millis, NodeId, PipelineId},
    index::{BundleUse, Owner, Taker},
    job::Job,
    needs::planned_job,
    outcome::Refusal,
    pipeline::Terms,
    provider::name_key,
    schedule::ScheduledWork,
};

impl State {
    #[must_use]
    pub fn bundle(&self, digest: &Digest) -> Option<&Bundle> {
        self.bundles.get(digest)
    }

    /// All bundles, ordered by digest.
    pub fn bundles(&self) -> impl Iterator<Item = &Bundle> {
        self.bundles.iter().map(|(_, bundle)| bundle)
    }

    /// The members that have a bundle, sorted. A node that was replaced is named by the node that took over its data.
    #[must_use]
    pub fn holders(&self, bundle: &Bundle) -> Vec<NodeId> {
        self.living(&bundle.holders)
    }

    pub(crate) fn living(&self, holders: &[NodeId]) -> Vec<NodeId> {
        let now = holders.iter().map(|holder| self.data_holder(*holder)).filter(|holder| self.is_member(*holder));
        now.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The bundles whose [`State::holders`] pass a test. The others cost nothing.
    pub fn bundles_held(&self, by: impl Fn(&[NodeId]) -> bool) -> impl Iterator<Item = &Bundle> {
        let alike = self.indexes.files.by_holders.iter().filter(move |(holders, _)| by(&self.living(holders)));
        alike.flat_map(|(_, digests)| digests.iter()).filter_map(|digest| self.bundle(digest))
    }

    /// The number of [`State::bundles_held`]. The cost does not depend on it.
    #[must_use]
    pub fn count_bundles_held(&self, by: impl Fn(&[NodeId]) -> bool) -> usize {
        let alike = self.indexes.files.by_holders.iter().filter(|(holders, _)| by(&self.living(holders)));
        alike.map(|(_, digests)| digests.len()).sum()
    }

    /// The uploads that a job or a schedule names. Outputs cost nothing.
    pub fn used_uploads(&self) -> impl Iterator<Item = BundleInfo> {
        self.indexes.files.sent.iter().filter_map(|digest| self.bundle(digest)).map(|bundle| bundle.info)
    }

    /// Checks that a job or a schedule can refer to these uploads.
    ///
    /// # Errors
    /// There are too many, or one is not known.
    pub fn check_bundles(&self, digests: &[Digest]) -> Result<(), Refusal> {
        files::check_bundles(digests)?;
        digests
            .iter()
            .find(|digest| self.bundle(digest).is_none())
            .map_or(Ok(()), |digest| Err(files::unknown_bundle(digest)))
    }

    /// The uploads that each run of a schedule gets.
    pub(super) fn schedule_bundles(&self, name: &str) -> Vec<Digest> {
        self.scheduled_work.get(&name_key(name)).map(ScheduledWork::bundles).unwrap_or_default()
    }

    /// The files of a job; `None` if it has none. A task has those of its array.
    #[must_use]
    pub fn job_files(&self, job: JobId) -> Option<JobFiles> {
        let job = self.whole(job);
        let JobFiles { bundles, outputs, .. } = &self.job_files.get(&(job, 0))?.files;
        Some(JobFiles {
            bundles: bundles.clone(),
            inputs: self.inputs(job).cloned().collect(),
            outputs: outputs.clone(),
        })
    }

    /// Whether a job has outputs that are not optional.
    pub(crate) fn requires_outputs(&self, job: JobId) -> bool {
        let first = self.job_files.get(&(self.whole(job), 0));
        first.is_some_and(|part| part.files.outputs.iter().any(|output| !output.optional))
    }

    /// The array of a task; any other job itself.
    fn whole(&self, job: JobId) -> JobId {
        self.terms(job).and_then(Terms::task).map_or(job, |(array, _)| array)
    }

    pub(crate) fn has_files(&self, job: JobId) -> bool {
        self.job_files.contains(&(job, 0))
    }

    pub(crate) fn sent(&self, job: JobId) -> &[Digest] {
        self.job_files.get(&(job, 0)).map_or(&[], |part| &part.files.bundles)
    }

    pub(crate) fn inputs(&self, job: JobId) -> impl Iterator<Item = &Input> {
        self.job_files.range((job, 0)..=(job, u32::MAX)).flat_map(|(_, part)| &part.files.inputs)
    }

    /// The row of a job or an array that declares outputs. A removed one has it as long as its outputs are needed.
    pub(crate) fn kept_outputs(&self, owner: JobId) -> Option<&Outputs> {
        self.outputs.get(&owner).filter(|_| !self.indexes.files.orphans.contains(&Owner::Job(owner)))
    }

    /// A job that declares outputs, and then the arrays whose successful tasks it has taken over, newest first.
    fn lineage(&self, owner: JobId) -> impl Iterator<Item = JobId> {
        iter::successors(self.kept_outputs(owner).map(|_| owner), |later| self.outputs.get(later)?.earlier)
    }

    /// The outputs of a job, of a task, or of the tasks of an array whose numbers come after `after`, ordered by number. An array
    /// also has those of the tasks that had succeeded in the arrays that it retries.
    pub fn outputs(&self, job: JobId, after: Option<u32>) -> impl Iterator<Item = OutputRef> {
        let (owner, first, last) = self.task(job).map_or((job, 0, u32::MAX), |(array, number)| (array, number, number));
        let is_array = self.outputs.get(&owner).is_some_and(|outputs| outputs.is_array);
        let first = after.map_or(Some(first), |after| after.checked_add(1).map(|next| next.max(first)));
        let of_run = |run: JobId| {
            let rows = self.output_bundles.range((run, first.filter(|first| *first <= last)?)..=(run, last));
            Some(rows.filter(move |(_, row)| run == owner || row.has_succeeded).peekable())
        };
        let mut runs: Vec<_> = self.lineage(owner).filter_map(of_run).collect();
        iter::from_fn(move || {
            let heads = runs.iter_mut().filter_map(|rows| Some((rows.peek()?.0.1, rows)));
            let (&(owner, number), row) = heads.min_by_key(|(number, _)| *number)?.1.next()?;
            let bundle = self.bundle(&row.digest)?.info;
            Some(OutputRef { task: is_array.then_some(number), owner, bundle, has_succeeded: row.has_succeeded })
        })
    }

    /// The number and the size of the files in [`State::outputs`]; `None` if there are no outputs. Costs O(1).
    #[must_use]
    pub fn output_totals(&self, job: JobId) -> Option<(u64, u64)> {
        if let Some(task) = self.task(job) {
            let info = self.bundle(&self.output_bundles.get(&task)?.digest)?.info;
            return Some((info.files.into(), info.unpacked));
        }
        let all = self.kept_outputs(job)?.all;
        (all.bundles > 0).then_some((all.files, all.bytes))
    }

    /// The jobs of earlier runs that declare outputs and that a retried pipeline has left out, with their names. These jobs and
    /// their pipelines may have been removed.
    pub fn taken_over(&self, pipeline: PipelineId) -> impl Iterator<Item = (JobId, String)> {
        let earlier = |later: &PipelineId| self.run_outputs.get(later)?.earlier;
        let runs = iter::successors(self.pipeline(pipeline).and_then(|_| earlier(&pipeline)), earlier);
        let mut names = BTreeSet::new();
        runs.flat_map(|run| self.indexes.files.jobs_of(run)).filter_map(move |job| {
            let (_, name) = self.outputs.get(&job)?.run.as_ref()?;
            (self.job(planned_job(pipeline, name)).is_none() && names.insert(name)).then(|| (job, name.clone()))
        })
    }

    /// Whether a job gets this bundle. The cost does not depend on the number of tasks whose outputs it gets.
    #[must_use]
    pub fn is_input_of(&self, job: JobId, digest: &Digest) -> bool {
        let (job, index) = (self.whole(job), &self.indexes.files);
        // Most outputs have one owner, which is found without a look at each input.
        let is_taken = |why| match why {
            BundleUse::Output { owner, .. } => index.takers.contains(&(Owner::Job(owner), Taker::Input(job))),
            BundleUse::Sent => false,
        };
        let has =
            |owner, has_succeeded| index.uses.contains_key(&(*digest, BundleUse::Output { owner, has_succeeded }));
        self.sent(job).contains(digest)
            || index.uses_of(*digest).take(2).any(is_taken)
            || self
                .inputs(job)
                .any(|input| has(input.job, false) || self.lineage(input.job).any(|owner| has(owner, true)))
    }

    /// The size of the files that a job is known to get, in bytes. An input with a pattern counts nothing, because it may be any
    /// part of the outputs.
    #[must_use]
    pub fn input_bytes(&self, job: JobId) -> u64 {
        let job = self.whole(job);
        self.bytes_of(self.sent(job), self.inputs(job))
    }

    pub(crate) fn bytes_of<'a>(&self, sent: &[Digest], inputs: impl Iterator<Item = &'a Input>) -> u64 {
        let sent = sent.iter().filter_map(|digest| self.bundle(digest)).map(|bundle| bundle.info.unpacked);
        let taken = inputs.filter(|input| input.path.is_empty()).filter_map(|input| self.output_totals(input.job));
        sent.chain(taken.map(|(_, bytes)| bytes)).fold(0, u64::saturating_add)
    }

    /// The jobs with files that have not ended, without tasks.
    fn open_jobs_with_files(&self) -> impl Iterator<Item = JobId> {
        let jobs = self.job_files.iter().filter(|((_, part), _)| *part == 0).filter_map(|((job, _), _)| self.job(*job));
        jobs.filter(|job| !job.state.is_terminal()).map(|job| job.id)
    }

    /// The bundles that would stay if all ended jobs were removed now, apart from what pipelines keep for their own ended jobs.
    /// Reads all bundles and all jobs with files.
    #[must_use]
    pub fn pinned_bundles(&self) -> BTreeSet<Digest> {
        let young = self.bundles().filter(|bundle| bundle.expires_at() > self.stamp()).map(|bundle| bundle.info.digest);
        let mut pinned: BTreeSet<_> =
            young.chain(self.scheduled_work.iter().flat_map(|(_, work)| work.bundles())).collect();
        let mut owners = BTreeSet::new();
        for job in self.open_jobs_with_files() {
            pinned.extend(self.sent(job));
            owners.extend(self.inputs(job).map(|input| input.job).chain([job]));
        }
        pinned
            .extend(owners.into_iter().flat_map(|owner| self.outputs(owner, None)).map(|output| output.bundle.digest));
        pinned
    }

    /// How many jobs that have not ended, and how many schedules, refer to bundles. A restored cluster has none of these on its
    /// disks. An array counts once.
    #[must_use]
    pub fn without_inputs(&self) -> (usize, usize) {
        let refers = |job: &JobId| {
            !self.sent(*job).is_empty() || self.inputs(*job).any(|input| self.output_totals(input.job).is_some())
        };
        let jobs = self.open_jobs_with_files().filter(refers).count();
        (jobs, self.scheduled_work.iter().filter(|(_, work)| !work.bundles().is_empty()).count())
    }

    /// Whether the processes of a live attempt have ended, and its outputs are on their way.
    #[must_use]
    pub fn has_process_ended(&self, job: JobId, attempt: u32) -> bool {
        self.uploading.contains(&(job, attempt))
    }

    /// How far the archive has come; `None` if there is none, or it has not begun.
    #[must_use]
    pub fn archive_mark(&self) -> Option<&ArchiveMark> {
        self.archive_mark.get(&())
    }

    /// The ended jobs, tasks too, that come after this end and id, in that order. Further jobs may still end at the newest
    /// [`State::stamp`], with any id. So the order is final only for earlier ends.
    pub fn ended_after(&self, after: (Millis, JobId)) -> impl Iterator<Item = &Job> {
        self.indexes.ended.range((Excluded(after), Unbounded)).filter_map(|(_, job)| self.job(*job))
    }

    /// The rows of an owner's outputs, by number.
    pub(crate) fn output_numbers(&self, owner: JobId) -> impl Iterator<Item = u32> {
        self.output_bundles.range((owner, 0)..=(owner, u32::MAX)).map(|((_, number), _)| *number)
    }
}
