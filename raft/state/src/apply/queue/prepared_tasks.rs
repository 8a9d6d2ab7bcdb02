//! Prepares a task of an array, and queues it when its turn has come ([`crate::array`]).

use crate::{
    apply::{Context, Result},
    command::UpdateJob,
    format::invalid::check,
    model::{
        array::{MAX_PREPARED_TASKS, TaskState, TaskUpdate, task_id},
        ids::JobId,
        job::{Job, JobState},
        outcome::{Outcome, Refusal},
        pipeline::JobOptions,
    },
    state::State,
};

impl State {
    /// Gives an unstarted task a job that stays out of the queue. Does nothing if the task has a job.
    pub(in crate::apply) fn prepare_task(&mut self, context: Context, array_id: JobId, number: u32) -> Result {
        let id = task_id(array_id, number);
        let job = self.known_job(array_id)?;
        if self.task(id).is_some() {
            return Ok(Outcome::Unchanged);
        }
        if job.state.is_terminal() {
            return Err(Refusal::AlreadyTerminal { job: array_id, state: job.state });
        }

        let array = self.array(array_id).filter(|array| !array.is_gang());
        let (array, spec) = array.zip(self.spec(array_id)).ok_or(Refusal::UnknownJob { job: id })?;
        let may_start = |position: &u32| {
            *position >= array.next_position && self.task_state(array_id, *position) == TaskState::Unstarted
        };
        let position = array.position(number).filter(may_start).filter(|_| self.job(id).is_none());
        let position = position.ok_or(Refusal::UnknownJob { job: id })?;

        let prepared = array.prepared().unwrap_or_default();
        let expected = "the whole array, because 1,024 of its waiting tasks are already held, updated or depended on";
        check(prepared.ready + prepared.held < MAX_PREPARED_TASKS, "job", expected)?;

        let options =
            JobOptions { blockers: 1, ..self.task_options(id, job, position) }.with(JobOptions::PREPARED, &());
        let task = Job { owner: job.owner, ..self.pending_job(context, id, job.digest) };
        let mut array = array.clone();
        self.insert_task(task, &spec, options);
        self.inherit_task_update(array_id, number);

        self.set_task_state(array_id, position, TaskState::Started);
        array.next_position = self.next_open_task(&array, array.next_position);
        self.update_array(array);
        Ok(Outcome::Done)
    }

    /// Puts a prepared task into the queue. Its array may have changed in the meantime, so the task copies the array's
    /// spec and options again, and keeps only the values that a user has set for it.
    pub(in crate::apply) fn queue_prepared_task(&mut self, id: JobId, array_id: JobId, position: u32) {
        let (Some(job), Some(array), Some(spec)) = (self.job(array_id), self.array(array_id), self.spec(array_id))
        else {
            return;
        };
        let mut array = array.clone();
        let old = self.options_or_default(id);
        let inherited = self.task_options(id, job, position);

        let options = JobOptions { priority: old.priority, start_request: old.start_request, ..inherited };
        self.update_job_options(options, Some(&spec));
        if let Some(TaskUpdate { timeout_ms, cpu_millis, memory_mb, gpu, gpu_fraction }) = old.task_update() {
            let update = UpdateJob { timeout_ms, cpu_millis, memory_mb, gpu, gpu_fraction, ..UpdateJob::default() };
            self.write_update(id, &update);
        }

        array.tasks.count(None, JobState::Pending);
        self.update_array(array);
    }
}
