//! Reads and writes the rows of bundles, of the files of jobs, of the archive and of retention, and keeps their references counted.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    ops::Bound::{Excluded, Unbounded},
};

use super::{
    CorruptRow, State,
    index::{BundleUse, Owner, Taker},
    rows::RowKey,
};
use crate::model::{
    files::{
        self, ArchiveMark, Bundle, BundleInfo, Digest, Input, JobFiles, OutputBundle, OutputRef, Outputs, RunOutputs,
        Uploading,
    },
    ids::{JobId, Millis, NodeId, PipelineId},
    job::{Attempt, Job},
    needs::planned_job,
    outcome::Refusal,
    pipeline::Terms,
    provider::name_key,
    retention::Policy,
    schedule::ScheduledWork,
};

/// Among how many bundles of a job's inputs the largest is looked for.
const MAX_SIZES_READ: usize = 1_000;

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
    pub(crate) fn whole(&self, job: JobId) -> JobId {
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
            let rows = rows.filter(|((_, task), _)| *task != 3 || !crate::armed!("bug::output-left-out"));
            Some(rows.filter(move |(_, row)| run == owner || row.has_succeeded).peekable())
        };
        let mut runs: Vec<_> = self.lineage(owner).filter_map(of_run).collect();
        iter::from_fn(move || {
            let heads = runs.iter_mut().filter_map(|rows| Some((rows.peek()?.0.1, rows)));
            let (&(owner, number), row) = heads.min_by_key(|(number, _)| *number)?.1.next()?;
            // A task whose outputs were lost has run again.
            runs.iter_mut().for_each(|rows| _ = rows.next_if(|((_, task), _)| *task == number));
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
        let job = self.whole(job);
        let index = &self.indexes.files;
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

    /// The disk space that the files of a job are known to need, in bytes. Of an input with a pattern only the download counts,
    /// because it may be any part of the outputs.
    #[must_use]
    pub fn input_bytes(&self, job: JobId) -> u64 {
        let job = self.whole(job);
        self.bytes_of(self.sent(job), self.inputs(job))
    }

    pub(crate) fn bytes_of<'a>(&self, sent: &[Digest], inputs: impl Iterator<Item = &'a Input>) -> u64 {
        let inputs: Vec<_> = inputs.collect();
        let sent = || sent.iter().filter_map(|digest| self.bundle(digest)).map(|bundle| bundle.info);
        let taken = inputs.iter().filter(|input| input.path.is_empty()).filter_map(|it| self.output_totals(it.job));
        let unpacked =
            sent().map(|info| info.unpacked).chain(taken.map(|(_, bytes)| bytes)).fold(0, u64::saturating_add);
        let each = (MAX_SIZES_READ / inputs.len().max(1)).max(1);
        let outputs = inputs.iter().flat_map(|input| self.outputs(input.job, None).take(each));
        let largest = sent().chain(outputs.map(|output| output.bundle)).map(|info| info.size).max();
        let largest = largest.filter(|_| self.feature_level() >= files::LOST_OUTPUTS_LEVEL);
        hodei_common::disk_for_files(largest.unwrap_or(0), unpacked)
    }

    /// Whether any bundle is gone for good. That is rare, and only then are the outputs of tasks looked at.
    #[must_use]
    pub fn lacks_bundles(&self) -> bool {
        self.archive_mark().is_none() && self.count_bundles_held(<[NodeId]>::is_empty) > 0
    }

    /// Whether no member holds a bundle, and no archive could.
    #[must_use]
    pub fn is_bundle_lost(&self, digest: &Digest) -> bool {
        self.archive_mark().is_none() && self.bundle(digest).is_some_and(|bundle| self.holders(bundle).is_empty())
    }

    /// The lost outputs of a job that has succeeded, or of such tasks of an array.
    pub fn lost_outputs(&self, job: JobId) -> impl Iterator<Item = OutputRef> {
        let outputs = self.lacks_bundles().then(|| self.outputs(job, None)).into_iter().flatten();
        outputs.filter(|output| output.has_succeeded && self.is_bundle_lost(&output.bundle.digest))
    }

    /// Those of them that a retry makes again.
    pub fn outputs_to_remake(&self, job: JobId) -> impl Iterator<Item = OutputRef> {
        self.lost_outputs(job).take_while(|_| self.feature_level() >= files::LOST_OUTPUTS_LEVEL)
    }

    /// Whether a job that has not ended gets the outputs of this one, or has taken them over.
    pub(crate) fn has_unfinished_taker(&self, job: JobId) -> bool {
        self.indexes.files.takers_of(Owner::Job(job)).any(|taker| match taker {
            Taker::Input(later) | Taker::Retry(Owner::Job(later)) => {
                self.job(later).is_some_and(|it| !it.state.is_terminal())
            }
            Taker::Retry(Owner::Run(_)) => false,
        })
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

    /// For each job or array, the size of its uploads and outputs that a node holds. Reads all jobs with files.
    #[must_use]
    pub fn bundle_bytes_on(&self, node: NodeId) -> BTreeMap<JobId, u64> {
        let outputs = self.output_bundles.iter().map(|((job, _), row)| (*job, &row.digest));
        let sent = self.job_files.iter().flat_map(|((job, _), part)| part.files.bundles.iter().map(|it| (*job, it)));
        let mut bytes = BTreeMap::new();
        for (job, digest) in outputs.chain(sent) {
            if let Some(bundle) = self.bundle(digest).filter(|bundle| self.holders(bundle).contains(&node)) {
                *bytes.entry(job).or_default() += bundle.info.size;
            }
        }
        bytes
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

    /// One upload of a bundle has got the job or schedule that it was for. From then on that keeps it, so its removal frees disks.
    pub(crate) fn claim(&mut self, digest: &Digest) {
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

    /// Deletes the outputs of a gang's last round.
    pub(crate) fn clear_outputs(&mut self, gang: JobId) {
        let Some(outputs) = self.outputs.get(&gang).cloned() else { return };
        self.output_numbers(gang).collect::<Vec<_>>().into_iter().for_each(|rank| self.delete_output(gang, rank));
        let none = files::Totals::default();
        self.outputs.put(gang, Outputs { all: none, succeeded: none, ..outputs }, &mut self.dirty);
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
        if let Some(mark) = self.archive_mark().filter(|_| self.awaits_archive(job)) {
            self.set_archive_mark(Some(ArchiveMark { lost: mark.lost.saturating_add(1), ..mark.clone() }));
        }
    }

    /// Whether a job has ended, and an archive does not have it yet.
    #[must_use]
    pub fn awaits_archive(&self, job: JobId) -> bool {
        let ended = self.job(job).and_then(|job| job.finished_at);
        ended.zip(self.archive_mark()).is_some_and(|(at, mark)| (at, job) > mark.through)
    }

    #[must_use]
    pub fn retention_policy(&self) -> Policy {
        self.retention.get(&()).cloned().unwrap_or_default()
    }

    pub(crate) fn put_retention_policy(&mut self, policy: Policy) {
        self.retention.put((), policy, &mut self.dirty);
    }

    /// Whether a job or an array was removed within the last hour, or longer ago if it had an idempotency key.
    #[must_use]
    pub fn was_removed(&self, job: JobId) -> bool {
        self.tombstones.contains(&job)
    }

    /// Changes whenever a job or an array is removed.
    #[must_use]
    pub fn removals_hash(&self) -> u128 {
        self.tombstones.hash()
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
