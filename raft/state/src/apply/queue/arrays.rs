//! Commands for arrays: add entries, start a task, and cancel or remove tasks.

use crate::{
    apply::{
        Context, MAX_REMOVALS, Result,
        attempts::scheduling::{CapacityCheck, out_of_date},
    },
    command::{AddEntries, validate},
    format::invalid::check,
    model::{
        array::{self, Array, ArrivedEntries, DERIVED_IDS_LEVEL, TASKS_PER_ROW, TaskState, task_id},
        gang::Assignment,
        ids::JobId,
        job::{CancelRequest, Job, JobState, Reason, StartFailure},
        outcome::{Outcome, Refusal},
        pipeline::{HoldRelease, JobOptions},
        spec::JobSpec,
    },
    state::State,
};

/// Number of low bits of [`HoldRelease::offset`] that hold the command's position within its log entry. The high bits
/// order the jobs that come from one command: tasks that wait for another attempt first, then their array.
pub(in crate::apply) const OFFSET_BITS: u32 = 10;
/// Maximum size of the entries of all arrays that are kept, in bytes.
pub const MAX_ALL_ENTRIES: u64 = 8 << 30;
/// Maximum number of tasks that one command scans.
const MAX_SCANNED_TASKS: u32 = 50_000;

impl State {
    /// Inserts an array. Its queue position is behind those of its tasks, so retried tasks start before new ones.
    pub(in crate::apply) fn insert_array(&mut self, job: Job, spec: &JobSpec, options: JobOptions, array: Array) {
        let last = u32::MAX >> OFFSET_BITS;
        let released = Some(self.release_position((job.submitted_index, job.submitted_offset), last));
        let blockers = options.blockers + u32::from(array.startable() == 0);
        self.insert_job(job, spec, Some(JobOptions { released, blockers, ..options }));
        self.update_array(array);
    }

    /// Appends a batch of entries (one input per task) to an array, and ignores a repeated batch. The array starts when
    /// all of its entries have arrived.
    pub(in crate::apply) fn add_entries(&mut self, context: Context, add: &AddEntries) -> Result {
        let id = add.array;
        let entries = &add.entries;
        let (Some(job), Some(array)) = (self.job(id), self.array(id)) else {
            return Err(Refusal::UnknownJob { job: id });
        };
        if job.owner != context.caller {
            return Err(Refusal::NotAllowed { caller: context.caller });
        }

        check(array.entries.is_some(), "array.entries", "no entries, because the array was submitted without entries")?;
        let arrived = array.entries.unwrap_or_default();
        if entries.first < arrived.count {
            return Ok(Outcome::Unchanged);
        }
        check(entries.first == arrived.count, "first", &format!("{}, the number of entries so far", arrived.count))?;
        array::check_entries(array, arrived, entries)?;
        validate::stored_body(&entries.body, "array.entries")?;
        let bytes = entries.bytes();
        check(
            self.indexes.entry_bytes.saturating_add(bytes) <= MAX_ALL_ENTRIES,
            "array.entries",
            "fewer entries, because the cluster's storage for entries is full; retry later",
        )?;

        let with_batch = ArrivedEntries {
            count: arrived.count + entries.count,
            bytes: arrived.bytes + bytes,
            parts: arrived.parts + 1,
        };
        let array = Array { entries: Some(with_batch), ..array.clone() };
        self.put_entries(id, entries.clone());
        self.update_array(array);
        Ok(Outcome::Done)
    }

    /// The queue position of one of several jobs that come from the same command: an array, one of its tasks, or a job
    /// whose last dependency the command settles. `place` orders these jobs.
    pub(crate) fn release_position(&self, (index, offset): (u64, u32), place: u32) -> HoldRelease {
        HoldRelease { index, offset: (offset & ((1 << OFFSET_BITS) - 1)) | (place << OFFSET_BITS), at: self.stamp() }
    }

    /// Creates the job of the next task and assigns it to a worker. A late or repeated command starts another task if
    /// there is one.
    pub(in crate::apply) fn start_task(
        &mut self,
        context: Context,
        array_id: JobId,
        assignment: Assignment,
        check: CapacityCheck,
    ) -> Result {
        let (job, array, spec) = self.waiting_array(array_id)?;
        let may_start = self.job_options(array_id).is_some_and(|options| options.blockers == 0) && !array.is_gang();
        let prepared_position = self.next_prepared_task(array);
        let position = prepared_position.unwrap_or(array.next_position);
        let number = array.number(position).filter(|_| may_start);
        let number = number.ok_or_else(|| out_of_date("no task of the array may start now"))?;

        let needed = self.needed_to_start(job, &spec, assignment.session.worker);
        self.check_limits(job, needed, check)?;
        self.check_worker(assignment.session, &needed, &self.tenant(job), check)?;

        // The task's id is derived from the array's. If an unrelated job has that id, the task fails.
        let id = task_id(array_id, number);
        if self.collides_with_task(id) {
            self.fail_open_task(array.clone(), format!("job {id} has the id of task {number}"));
            return Ok(Outcome::Done);
        }
        if self.job(id).is_some() && prepared_position.is_none() {
            return Err(out_of_date("the task has a job"));
        }

        let may_have_update = job.retry_of.is_some() || prepared_position.is_some();
        if job.started_at.is_none() {
            self.update_job(Job { started_at: Some(self.stamp()), ..job.clone() });
        }
        match prepared_position {
            Some(position) => self.queue_prepared_task(id, array_id, position),
            None => self.create_task(context, array_id, position),
        }

        // The worker was chosen for the array's timeout and resources. A task with its own waits for the next plan.
        if may_have_update && self.job_options(id).and_then(JobOptions::task_update).is_some() {
            return Ok(Outcome::Done);
        }
        self.assign(context, id, 1, assignment, check)
    }

    /// Looks up an array that is ready to start tasks: it is pending, and not cancelled, held or delayed.
    pub(in crate::apply) fn waiting_array(&self, array_id: JobId) -> Result<(&Job, &Array, JobSpec)> {
        let (Some(job), Some(array), Some(spec)) = (self.job(array_id), self.array(array_id), self.spec(array_id))
        else {
            return Err(Refusal::UnknownJob { job: array_id });
        };
        if job.state != JobState::Pending || job.cancel.is_some() || self.hold(job).is_some() {
            return Err(out_of_date("the array is not pending"));
        }
        if job.not_before.is_some_and(|until| until > self.stamp()) {
            return Err(out_of_date("the array waits"));
        }
        Ok((job, array, spec))
    }

    /// Creates the pending job for an unstarted task of an array. The job inherits the array's spec, owner and options.
    pub(in crate::apply) fn create_task(&mut self, context: Context, array_id: JobId, position: u32) {
        let (Some(job), Some(array), Some(spec)) = (self.job(array_id), self.array(array_id), self.spec(array_id))
        else {
            return;
        };
        let Some(number) = array.number(position) else { return };
        let id = task_id(array_id, number);
        let is_retry = job.retry_of.is_some();
        let options = self.task_options(id, job, position);

        let task = Job { owner: job.owner, ..self.pending_job(context, id, job.digest) };
        let mut array = array.clone();
        array.tasks.count(None, JobState::Pending);
        self.set_task_state(array_id, position, TaskState::Started);
        array.next_position = self.next_open_task(&array, array.next_position);
        self.put_array(array);
        self.insert_task(task, &spec, options);
        if is_retry {
            self.inherit_task_update(array_id, number);
        }
    }

    /// Fails the next task of an array without creating a job for it.
    pub(in crate::apply) fn fail_open_task(&mut self, mut array: Array, message: String) {
        self.set_task_state(array.job, array.next_position, TaskState::Failed);
        array.tasks.count(None, JobState::Failed);
        array.next_position = self.next_open_task(&array, array.next_position);
        array.failure.get_or_insert_with(|| Box::new(Reason::CouldNotStart { cause: StartFailure::Other, message }));
        self.update_array(array);
    }

    /// The position of the first unstarted task at or after `from`, or the number of tasks if there is none.
    pub(in crate::apply) fn next_open_task(&self, array: &Array, mut from: u32) -> u32 {
        let all = array.tasks.all;
        while from < all {
            let row = from / TASKS_PER_ROW;
            let Some(states) = self.task_states.get(&(array.job, row)) else { return from };
            let end = all.min((row + 1) * TASKS_PER_ROW);
            if let Some(open) =
                (from..end).find(|position| states.get(position % TASKS_PER_ROW) == TaskState::Unstarted)
            {
                return open;
            }
            from = end;
        }
        all
    }

    /// Stops an array that has unfinished tasks: no new task starts, and [`State::cancel_tasks`] cancels the started
    /// ones.
    pub(in crate::apply) fn stop_array(&mut self, id: JobId) {
        if let Some(array) = self.array(id).filter(|array| array.tasks.active() > 0).cloned() {
            self.update_array(Array { stopped: true, ..array });
        }
    }

    /// Gives up the unstarted tasks of an array, for example because no worker can be provisioned. Started tasks
    /// continue. Returns false, and does nothing, unless the job is an array with started tasks that have not ended.
    pub(in crate::apply) fn abandon_open_tasks(&mut self, id: JobId, reason: &Reason) -> bool {
        let Some(mut array) = self.array(id).filter(|array| array.tasks.active() > 0).cloned() else { return false };
        array.next_position = array.tasks.all;
        array.failure.get_or_insert_with(|| Box::new(reason.clone()));
        self.update_array(array);
        self.cancel_prepared_tasks(id);
        true
    }

    /// Cancels the next 1,000 tasks of an array that is stopped.
    pub(in crate::apply) fn cancel_tasks(&mut self, array_id: JobId) -> Result {
        let (Some(job), Some(array)) = (self.job(array_id), self.array(array_id).filter(|array| array.is_stopping()))
        else {
            return Ok(Outcome::Unchanged);
        };

        // If no user has cancelled the array, it was stopped because too many of its tasks failed.
        let request = job.cancel.as_deref().cloned().unwrap_or_else(|| CancelRequest {
            by: job.owner,
            reason: "too many tasks of the array have failed".to_string(),
            at: self.stamp(),
        });

        // Collect the started tasks, from where the previous command stopped.
        let mut position = array.cancelled_up_to;
        let until = array.next_position.min(position.saturating_add(MAX_SCANNED_TASKS));
        let mut tasks = Vec::new();
        while position < until && tasks.len() < MAX_REMOVALS {
            if self.task_state(array_id, position) == TaskState::Started
                && let Some(number) = array.number(position)
            {
                tasks.push(task_id(array_id, number));
            }
            position += 1;
        }

        for task in tasks {
            if let Some(job) = self.job(task).filter(|job| job.cancel.is_none() && !job.state.is_terminal()).cloned() {
                self.request_cancel(job, request.clone());
            }
        }

        if let Some(array) = self.array(array_id).cloned() {
            self.put_array(Array { cancelled_up_to: position, ..array });
        }
        Ok(Outcome::Done)
    }

    /// Cancels one task, or the whole gang if the task is a gang member. An unstarted task has no job yet, so its job
    /// is created and cancelled at once.
    pub(in crate::apply) fn cancel_task(
        &mut self,
        context: Context,
        array_id: JobId,
        number: u32,
        reason: &str,
    ) -> Result {
        if self.array(array_id).is_some_and(|array| array.is_gang() && number < array.tasks.all) {
            return self.cancel_job(context, array_id, reason);
        }
        if let Some(task) = self.task_job(array_id, number) {
            return self.cancel_job(context, task.id, reason);
        }

        check(reason.len() <= 256, "reason", "at most 256 bytes")?;
        let job = self.known_job(array_id)?;
        if job.state.is_terminal() {
            return Err(Refusal::AlreadyTerminal { job: array_id, state: job.state });
        }
        let id = task_id(array_id, number);
        let is_open =
            |position: &u32| self.task_state(array_id, *position) == TaskState::Unstarted && self.job(id).is_none();
        let Some(position) = self.array(array_id).and_then(|array| array.position(number)).filter(is_open) else {
            return Err(Refusal::UnknownJob { job: id });
        };

        self.create_task(context, array_id, position);
        self.cancel_job(context, id, reason)
    }

    /// Whether a job has the id of an array's task without being that task.
    pub(in crate::apply) fn collides_with_task(&self, id: JobId) -> bool {
        self.feature_level() >= DERIVED_IDS_LEVEL && self.job(id).is_some() && self.task(id).is_none()
    }

    /// Removes up to `limit` task jobs of an ended array. Returns the number removed, and whether none is left.
    pub(in crate::apply) fn remove_tasks(&mut self, array_id: JobId, limit: usize) -> (usize, bool) {
        let Some(array) = self.array(array_id).cloned() else { return (0, true) };

        let mut position = array.removed_up_to;
        let mut removed = 0;
        let until = array.tasks.all.min(position.saturating_add(MAX_SCANNED_TASKS));
        while position < until && removed < limit {
            if let Some(task) = array.number(position).map(|number| task_id(array_id, number))
                && self.job(task).is_some()
                && !self.collides_with_task(task)
            {
                self.remove_job(task);
                removed += 1;
            }
            position += 1;
        }

        let is_done = position >= array.tasks.all;
        self.put_array(Array { removed_up_to: position, ..array });
        (removed, is_done)
    }
}
