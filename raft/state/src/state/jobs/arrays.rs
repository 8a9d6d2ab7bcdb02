//! Reads and writes the rows of arrays.

use std::iter;

use crate::format::invalid::{InvalidField, check};
use crate::model::{
    array::{Array, Entries, TASKS_PER_ROW, TaskState, TaskStates, task_id},
    dependencies::pipelines_of_barrier,
    events::{EndReason, Event},
    ids::JobId,
    job::{Job, JobState, Reason, cancelled, finish},
    pipeline::{JobOptions, is_failure},
    spec::JobSpec,
};
use crate::state::{State, index};

/// Maximum number of failed tasks per array that emit an event. Tasks emit no other events.
const MAX_FAILURE_EVENTS: u32 = 100;

/// The bits of a UUID that follow its timestamp and version.
const AFTER_VERSION_MASK: u128 = (1 << 76) - 1;
/// A new id is compared with the task ids of at most this many arrays that have the same timestamp. If a collision
/// goes undetected, the affected task fails when it should start.
const MAX_ARRAYS_SEARCHED: usize = 16;

impl State {
    /// The array row of a job; `None` if the job is not an array.
    pub fn array(&self, job: JobId) -> Option<&Array> {
        self.arrays.get(&job)
    }

    pub fn arrays(&self) -> impl Iterator<Item = &Array> {
        self.arrays.iter().map(|(_, array)| array)
    }

    /// The state of a job as users see it. An array is stored as pending until it ends, but is shown as running once a
    /// task has started. A gang and all of its members are shown as running while any member is live.
    pub fn display_state(&self, job: &Job) -> JobState {
        if job.state != JobState::Pending {
            return job.state;
        }

        let started_array = self.array(job.id).filter(|_| job.started_at.is_some());
        let is_running_array = started_array.is_some_and(|array| !array.is_gang() || array.tasks.live > 0);
        let is_in_live_round = || self.gang_of(job.id).is_some_and(|gang| self.is_round_live(gang));
        if is_running_array || is_in_live_round() { JobState::Running } else { JobState::Pending }
    }

    /// The array and the number of a task; `None` if the job is not a task.
    pub fn task(&self, job: JobId) -> Option<(JobId, u32)> {
        let (array, position) = self.job_options(job).and_then(JobOptions::task)?;
        Some((array, self.array(array)?.number(position)?))
    }

    /// The state of the task at a position. It stays available after the task's job is removed.
    pub fn task_state(&self, array: JobId, position: u32) -> TaskState {
        let states = self.task_states.get(&(array, position / TASKS_PER_ROW));
        states.map_or(TaskState::Unstarted, |states| states.get(position % TASKS_PER_ROW))
    }

    /// The job of the task with this number, if it has one. If the array is a retry and the task had already succeeded,
    /// this is the task's job in the earlier array.
    pub fn task_job(&self, array: JobId, number: u32) -> Option<&Job> {
        let position = self.array(array)?.position(number)?;

        // A retry inherits successful tasks, unless it retries a gang or an array in which all tasks succeeded.
        let inherited_from = |later: &JobId| {
            let later = self.job(*later)?;
            let earlier =
                self.job(*later.retry_of.as_deref()?).filter(|job| index::position(job) < index::position(later))?;
            let tasks = self.array(earlier.id).filter(|array| !array.is_gang())?.tasks;
            let is_inherited =
                tasks.succeeded < tasks.all && self.task_state(earlier.id, position) == TaskState::Succeeded;
            is_inherited.then_some(earlier.id)
        };

        let job_in = |array| {
            self.job(task_id(array, number)).filter(|job| self.job_options(job.id).is_some_and(JobOptions::is_task))
        };
        iter::successors(Some(array), inherited_from).find_map(job_in)
    }

    /// Checks that a job id chosen by a client is not one that the cluster generates: the id of a task, of a pipeline's
    /// pseudo job (barrier), or of a schedule's future run.
    ///
    /// # Errors
    /// If the cluster derives this id itself.
    pub fn check_not_derived(&self, id: JobId) -> Result<(), InvalidField> {
        let same_timestamp = JobId(id.0 & !AFTER_VERSION_MASK)..=JobId(id.0 | AFTER_VERSION_MASK);
        let is_task =
            self.arrays.range(same_timestamp).take(MAX_ARRAYS_SEARCHED).any(|(_, array)| array.has_task_id(id));
        let is_barrier =
            pipelines_of_barrier(id).iter().any(|(pipeline, _)| self.pipeline_progress(Some(*pipeline)).is_some());
        let is_derived = is_task || is_barrier || self.is_future_run(id.0);
        check(!is_derived, "id", "a new UUIDv7, not an id that the cluster derives")
    }

    /// The row that contains the entry of the task at `position`, and the entry's index in that row.
    pub fn entries_at(&self, array: JobId, position: u32) -> Option<(&Entries, usize)> {
        let (_, entries) = self.entries.range((array, 0)..=(array, position)).next_back()?;
        let index = position.checked_sub(entries.first).filter(|index| *index < entries.count)?;
        Some((entries, index as usize))
    }

    pub(crate) fn put_entries(&mut self, array: JobId, entries: Entries) {
        self.indexes.entry_bytes += entries.bytes();
        self.entries.put((array, entries.first), entries, &mut self.dirty);
    }

    /// Copies all entries from one array to another.
    pub(crate) fn copy_entries(&mut self, from: JobId, to: JobId) {
        let parts: Vec<_> = self.entries.range((from, 0)..=(from, u32::MAX)).map(|(_, part)| part.clone()).collect();
        for part in parts {
            self.put_entries(to, part);
        }
    }

    /// Marks the tasks that succeeded in `from` as succeeded in `to`, and returns their number. Both arrays must have
    /// the same task numbers.
    pub(crate) fn copy_successes(&mut self, from: JobId, to: JobId) -> u32 {
        let rows = self.task_states.range((from, 0)..=(from, u32::MAX));
        let rows: Vec<_> = rows.map(|((_, row), states)| (*row, states.only_successes())).collect();

        let mut total = 0;
        for (row, (states, count)) in rows.into_iter().filter(|(_, (_, count))| *count > 0) {
            self.task_states.put((to, row), states, &mut self.dirty);
            total += count;
        }
        total
    }

    pub(crate) fn put_array(&mut self, array: Array) {
        self.indexes.set_array(&array);
        self.arrays.put(array.job, array, &mut self.dirty);
    }

    pub(crate) fn set_task_state(&mut self, array: JobId, position: u32, state: TaskState) {
        let key = (array, position / TASKS_PER_ROW);
        let mut states = self.task_states.get(&key).cloned().unwrap_or_else(TaskStates::unstarted);
        states.set(position % TASKS_PER_ROW, state);
        self.task_states.put(key, states, &mut self.dirty);
    }

    /// Inserts the job of a task. Unlike other jobs, it appears in no job list and emits no submission event.
    pub(crate) fn insert_task(&mut self, job: Job, spec: &JobSpec, options: JobOptions) {
        let id = job.id;
        let stamp = self.stamp();
        self.indexes.add_job(&job, spec, Some(&options), stamp);
        self.specs.insert(id, spec, &mut self.dirty);
        self.jobs.put(id, job, &mut self.dirty);
        self.job_options.put(id, options, &mut self.dirty);
    }

    /// Deletes the rows of an array whose job is removed.
    pub(crate) fn delete_array(&mut self, id: JobId) {
        let Some(array) = self.arrays.get(&id) else { return };
        self.indexes.stopping.remove(&id);

        for row in 0..=array.tasks.all / TASKS_PER_ROW {
            self.task_states.remove(&(id, row), &mut self.dirty);
        }

        let parts: Vec<_> =
            self.entries.range((id, 0)..=(id, u32::MAX)).map(|(key, part)| (*key, part.bytes())).collect();
        for (key, bytes) in parts {
            self.indexes.entry_bytes = self.indexes.entry_bytes.saturating_sub(bytes);
            self.entries.remove(&key, &mut self.dirty);
        }

        self.arrays.remove(&id, &mut self.dirty);
    }

    /// Whether an event is left out of the event log. Events about array tasks are left out, except for the first
    /// failures of each array.
    pub(crate) fn is_suppressed(&self, event: &Event) -> bool {
        let Some((array, _)) = event.job().and_then(|job| self.job_options(job)).and_then(JobOptions::task) else {
            return false;
        };
        let failed = self.array(array).map_or(0, |array| array.tasks.failed);
        let fails = |state: JobState| is_failure(state) && state != JobState::Cancelled;
        !matches!(event, Event::JobEnded { state, .. } if fails(*state) && failed <= MAX_FAILURE_EVENTS)
    }

    /// Updates an array after one of its tasks has changed state, which may end the array. Ignores other jobs.
    pub(in crate::state) fn count_in_array(&mut self, id: JobId, before: JobState, after: JobState) {
        if before == after {
            return;
        }
        let Some((array_id, position)) = self.job_options(id).and_then(JobOptions::task) else { return };
        let Some(mut array) = self.array(array_id).cloned() else { return };

        // A prepared task has counted as unstarted so far.
        let was_prepared = self.clear_prepared(id);
        array.tasks.count((!was_prepared).then_some(before), after);
        if after.is_terminal() {
            let task_state =
                if crate::armed!("bug::ended-task-open-again") { TaskState::Unstarted } else { after.into() };
            self.set_task_state(array_id, position, task_state);

            // Keep the first failure. A real failure replaces an earlier cancellation.
            let reason = || self.job(id)?.reason.as_deref();
            let takes_precedence = match array.failure.as_deref() {
                None => true,
                Some(Reason::Cancelled { .. }) => after != JobState::Cancelled,
                Some(_) => false,
            };
            if is_failure(after) && takes_precedence {
                array.failure = reason().cloned().map(Box::new);
            }

            // Decide whether the array gives up on its remaining tasks.
            let gives_up = if array.max_fails > 0 {
                array.tasks.failed >= array.max_fails
            } else {
                // If the task has failed because its program declined the workers that it ran on, the other tasks would
                // fail too. That does not hold with `max_fails`: a user who sets it expects the tasks to differ.
                after == JobState::Failed && reason().is_some_and(Reason::is_declined_by_process)
            };
            if gives_up {
                array.stopped = true;
            }
        }

        self.update_array(array);
    }

    /// Writes the row of an array. Ends the array's job if all tasks are done. Otherwise keeps that job in the queue
    /// exactly while a task may start.
    pub(crate) fn update_array(&mut self, array: Array) {
        let array = self.with_prepared_counts(array);
        let id = array.job;
        let is_over = array.is_finished();
        let is_blocked = array.startable() == 0;

        self.put_array(array);
        if is_over {
            return self.end_array(id);
        }

        let Some(options) = self.job_options(id) else { return };
        let blockers = u32::from(is_blocked) + options.dependency_state().map_or(0, |dependent| dependent.unsettled);
        if options.blockers != blockers {
            self.update_job_options(JobOptions { blockers, ..options.clone() }, None);
        }
    }

    fn end_array(&mut self, id: JobId) {
        let job = self.job(id).filter(|job| !job.state.is_terminal()).cloned();
        let Some((mut job, array)) = job.zip(self.array(id)) else { return };

        let reason = match (&job.cancel, &array.failure) {
            (Some(request), _) => cancelled(request, None),
            (None, Some(failure)) => (**failure).clone(),
            (None, None) => Reason::Exited { code: 0 },
        };
        let end = EndReason::from(&reason);

        finish(&mut job, reason, self.stamp());
        let state = job.state;
        self.update_job(job);
        self.emit(&Event::JobEnded { job: id, attempt: 0, worker: None, state, end });
    }
}
