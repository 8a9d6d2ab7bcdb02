//! The outputs of jobs, arrays and pipeline runs, and the references that keep them after their owner's removal.

use std::{collections::BTreeSet, iter};

use super::files::check_references;
use crate::model::{
    dependencies::planned_job_id,
    files::{self, OutputBundle, OutputRef, Outputs, RunOutputs},
    ids::{JobId, PipelineId},
};
use crate::state::{
    CorruptRow, State,
    index::{BundleUse, OutputConsumer, OutputOwner},
    rows::RowKey,
};

impl State {
    /// The outputs row of a job or an array. It outlives the job as long as something refers to the outputs.
    pub(crate) fn kept_outputs(&self, owner: JobId) -> Option<&Outputs> {
        self.outputs.get(&owner).filter(|_| !self.indexes.files.orphans.contains(&OutputOwner::Job(owner)))
    }

    /// `owner`, followed by the retried arrays from which it inherits outputs, newest first. Empty if it keeps no
    /// outputs.
    pub(super) fn lineage(&self, owner: JobId) -> impl Iterator<Item = JobId> {
        iter::successors(self.kept_outputs(owner).map(|_| owner), |later| self.outputs.get(later)?.retry_of)
    }

    /// The outputs of a job, a task or an array, ordered by task number and starting after the number `after`. An array
    /// also inherits the outputs of the successful tasks of the arrays that it retries.
    pub fn outputs(&self, job: JobId, after: Option<u32>) -> impl Iterator<Item = OutputRef> {
        // Determine the range of task numbers to read. A task's outputs are stored under its array, and those of a
        // single job under the number 0. `start` is `None` if `after` leaves nothing to read.
        let (owner, first, last) = match self.task(job) {
            Some((array, number)) => (array, number, number),
            None => (job, 0, u32::MAX),
        };
        let is_array = self.outputs.get(&owner).is_some_and(|outputs| outputs.is_array);
        let start = match after {
            Some(after) => after.checked_add(1).map(|next| next.max(first)),
            None => Some(first),
        };
        let start = start.filter(|start| *start <= last);

        // Open a cursor over the output rows of the owner, and one for each array that it retries, newest first. The
        // retried arrays contribute only their successful tasks.
        let open_cursor = |run: JobId| {
            let rows = self.output_bundles.range((run, start?)..=(run, last));
            let rows = rows.filter(|((_, task), _)| *task != 3 || !crate::armed!("bug::output-left-out"));
            Some(rows.filter(move |(_, row)| run == owner || row.has_succeeded).peekable())
        };
        let mut cursors: Vec<_> = self.lineage(owner).filter_map(open_cursor).collect();

        // Merge the cursors by task number. On a tie, the first cursor wins, which is that of the newest run.
        iter::from_fn(move || {
            let heads = cursors.iter_mut().filter_map(|cursor| {
                let &(&(_, number), _) = cursor.peek()?;
                Some((number, cursor))
            });
            let (_, next_cursor) = heads.min_by_key(|(number, _)| *number)?;
            let (&(run, number), row) = next_cursor.next()?;

            // A task that was rerun because its outputs were lost appears in several runs. Skip the older rows.
            for cursor in &mut cursors {
                cursor.next_if(|((_, task), _)| *task == number);
            }

            let bundle = self.bundle(&row.digest)?.info;
            Some(OutputRef { task: is_array.then_some(number), owner: run, bundle, has_succeeded: row.has_succeeded })
        })
    }

    /// The number and the size of the files in [`State::outputs`]; `None` if there are no outputs. Costs O(1).
    pub fn output_totals(&self, job: JobId) -> Option<(u64, u64)> {
        if let Some(task) = self.task(job) {
            let info = self.bundle(&self.output_bundles.get(&task)?.digest)?.info;
            return Some((info.files.into(), info.unpacked));
        }

        let all = self.kept_outputs(job)?.all;
        (all.bundles > 0).then_some((all.files, all.bytes))
    }

    /// The ids and names of the jobs from which a pipeline retry inherits outputs, because it does not rerun them.
    /// These jobs and their pipelines may have been removed.
    pub fn inherited_outputs(&self, pipeline: PipelineId) -> impl Iterator<Item = (JobId, String)> {
        let earlier = |later: &PipelineId| self.run_outputs.get(later)?.retry_of;
        let runs = iter::successors(self.pipeline(pipeline).and_then(|_| earlier(&pipeline)), earlier);

        // If several earlier runs have a job of the same name, the newest run wins.
        let mut seen_names = BTreeSet::new();
        runs.flat_map(|run| self.indexes.files.jobs_of(run)).filter_map(move |job| {
            let (_, name) = self.outputs.get(&job)?.run.as_ref()?;
            let is_rerun = self.job(planned_job_id(pipeline, name)).is_some();
            (!is_rerun && seen_names.insert(name)).then(|| (job, name.clone()))
        })
    }

    /// The lost outputs of a successful job, or of the successful tasks of an array.
    pub fn lost_outputs(&self, job: JobId) -> impl Iterator<Item = OutputRef> {
        let outputs = self.has_lost_bundles().then(|| self.outputs(job, None)).into_iter().flatten();
        outputs.filter(|output| output.has_succeeded && self.is_bundle_lost(&output.bundle.digest))
    }

    /// The [lost outputs](State::lost_outputs) that a retry produces again.
    pub fn outputs_to_recreate(&self, job: JobId) -> impl Iterator<Item = OutputRef> {
        self.lost_outputs(job).take_while(|_| self.feature_level() >= files::LOST_OUTPUTS_LEVEL)
    }

    /// Whether an unfinished job uses the outputs of `job` as inputs, or has inherited them as a retry.
    pub fn has_unfinished_consumer(&self, job: JobId) -> bool {
        self.indexes.files.consumers_of(OutputOwner::Job(job)).any(|consumer| match consumer {
            OutputConsumer::Input(later) | OutputConsumer::Retry(OutputOwner::Job(later)) => {
                self.job(later).is_some_and(|later| !later.state.is_terminal())
            }
            OutputConsumer::Retry(OutputOwner::Run(_)) => false,
        })
    }

    /// The task numbers for which `owner` has an output bundle, in order.
    pub(crate) fn output_numbers(&self, owner: JobId) -> impl Iterator<Item = u32> {
        self.output_bundles.range((owner, 0)..=(owner, u32::MAX)).map(|((_, number), _)| *number)
    }

    pub(super) fn release_outputs(&mut self, owner: OutputOwner, consumer: OutputConsumer) {
        self.indexes.files.consumers.remove(&(owner, consumer));
        self.mark_if_orphan(owner);
    }

    /// Marks outputs for removal if their owner is gone and nothing refers to them.
    pub(crate) fn mark_if_orphan(&mut self, owner: OutputOwner) {
        let is_owner_gone = match owner {
            OutputOwner::Job(job) => {
                self.outputs.get(&job).is_some_and(|outputs| outputs.run.is_none()) && !self.has_files(job)
            }
            OutputOwner::Run(run) => self.run_outputs.contains(&run) && self.pipeline(run).is_none(),
        };

        if is_owner_gone && !self.indexes.files.has_consumers(owner) {
            self.indexes.files.orphans.insert(owner);
        }
    }

    /// Inserts the outputs row of a new job, and the row of its pipeline run if that is missing.
    pub(crate) fn insert_outputs(&mut self, job: JobId, outputs: Outputs) {
        if let Some((run, _)) = outputs.run.as_ref().filter(|(run, _)| !self.run_outputs.contains(run)) {
            self.insert_run_outputs(*run, RunOutputs::default());
        }
        self.index_outputs(job, &outputs);
        self.outputs.put(job, outputs, &mut self.dirty);
    }

    fn index_outputs(&mut self, job: JobId, outputs: &Outputs) {
        let index = &mut self.indexes.files;
        if let Some(earlier) = outputs.retry_of {
            index.consumers.insert((OutputOwner::Job(earlier), OutputConsumer::Retry(OutputOwner::Job(job))));
        }
        if let Some((run, _)) = &outputs.run {
            index.by_run.insert((*run, job));
        }
    }

    pub(crate) fn insert_run_outputs(&mut self, run: PipelineId, outputs: RunOutputs) {
        self.index_run_outputs(run, &outputs);
        self.run_outputs.put(run, outputs, &mut self.dirty);
    }

    fn index_run_outputs(&mut self, run: PipelineId, outputs: &RunOutputs) {
        if let Some(earlier) = outputs.retry_of {
            self.indexes
                .files
                .consumers
                .insert((OutputOwner::Run(earlier), OutputConsumer::Retry(OutputOwner::Run(run))));
        }
    }

    /// Records the output bundle of an array's task, or of a single job under the number 0.
    pub(crate) fn put_output(&mut self, (owner, number): (JobId, u32), row: OutputBundle) {
        let Some(mut outputs) = self.outputs.get(&owner).cloned() else { return };
        let Some(bundle) = self.bundle(&row.digest).cloned() else { return };

        outputs.all.add(&bundle.info);
        if row.has_succeeded {
            outputs.succeeded.add(&bundle.info);
        }
        self.outputs.put(owner, outputs, &mut self.dirty);

        self.add_uses(&[row.digest], BundleUse::Output { owner, has_succeeded: row.has_succeeded });
        self.claim_upload(&row.digest);
        self.output_bundles.put((owner, number), row, &mut self.dirty);
    }

    /// Deletes the outputs of a gang's last round.
    pub(crate) fn clear_outputs(&mut self, gang: JobId) {
        let Some(outputs) = self.outputs.get(&gang).cloned() else { return };
        for rank in self.output_numbers(gang).collect::<Vec<_>>() {
            self.delete_output(gang, rank);
        }

        let zero = files::OutputTotals::default();
        self.outputs.put(gang, Outputs { all: zero, succeeded: zero, ..outputs }, &mut self.dirty);
    }

    /// Does one step of deleting the outputs of a job or pipeline run that nothing refers to any more. The caller
    /// repeats this until `orphan` has left the index of orphans.
    ///
    /// Each call deletes one output of the job, or detaches one job from the run. The last call deletes the orphan's
    /// own row.
    pub(crate) fn delete_orphan_row(&mut self, orphan: OutputOwner) {
        let earlier = match orphan {
            OutputOwner::Job(owner) => {
                let first = self.output_numbers(owner).next();
                if let Some(number) = first {
                    return self.delete_output(owner, number);
                }

                let earlier = self.outputs.get(&owner).and_then(|outputs| outputs.retry_of);
                self.outputs.remove(&owner, &mut self.dirty);
                earlier.map(OutputOwner::Job)
            }
            OutputOwner::Run(run) => {
                let first = self.indexes.files.jobs_of(run).next();
                if let Some(job) = first {
                    return self.leave_run(run, job);
                }

                let earlier = self.run_outputs.get(&run).and_then(|outputs| outputs.retry_of);
                self.run_outputs.remove(&run, &mut self.dirty);
                earlier.map(OutputOwner::Run)
            }
        };

        // The orphan is gone. If it was a retry, it no longer keeps the outputs of the earlier job or run alive.
        self.indexes.files.orphans.remove(&orphan);
        if let Some(earlier) = earlier {
            self.release_outputs(earlier, OutputConsumer::Retry(orphan));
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
        self.mark_if_orphan(OutputOwner::Job(job));
    }

    pub(super) fn rebuild_output_references(&mut self, rows: &Self) -> Result<(), CorruptRow> {
        for (&job, outputs) in rows.outputs.iter() {
            let run_exists = outputs.run.as_ref().is_none_or(|(run, _)| rows.run_outputs.contains(run));
            let earlier_exists = outputs.retry_of.is_none_or(|earlier| rows.outputs.contains(&earlier));
            check_references(run_exists && earlier_exists, RowKey::Outputs(job))?;
            self.index_outputs(job, outputs);
        }
        for (&run, outputs) in rows.run_outputs.iter() {
            let earlier_exists = outputs.retry_of.is_none_or(|earlier| rows.run_outputs.contains(&earlier));
            check_references(earlier_exists, RowKey::RunOutputs(run))?;
            self.index_run_outputs(run, outputs);
        }

        // Orphans can be recognised only after all references are indexed.
        for (&job, _) in rows.outputs.iter() {
            self.mark_if_orphan(OutputOwner::Job(job));
        }
        for (&run, _) in rows.run_outputs.iter() {
            self.mark_if_orphan(OutputOwner::Run(run));
        }
        Ok(())
    }
}
