//! Reads and writes the rows of arrays.

use std::iter;

use super::{State, index};
use crate::format::invalid::{Invalid, check};
use crate::model::{
    array::{Array, Entries, PER_ROW, TaskState, TaskStates, task_id},
    events::{End, Event},
    ids::JobId,
    job::{Job, JobState, Reason, cancelled, finish},
    needs::pipeline_of,
    pipeline::{Terms, is_failure},
    spec::JobSpec,
};

/// The failures of so many tasks are events. The other ends of tasks are not.
const FAILURES_TOLD: u32 = 100;

/// The bits of a UUID after its time and version.
const AFTER_VERSION: u128 = (1 << 76) - 1;
/// Maximum number of arrays of the same millisecond whose task ids a new id is compared with. If an id slips through, the
/// task fails when it is due.
const MAX_SAME_TIME: usize = 16;

impl State {
    /// The array of a job; `None` for any other job.
    #[must_use]
    pub fn array(&self, job: JobId) -> Option<&Array> {
        self.arrays.get(&job)
    }

    pub fn arrays(&self) -> impl Iterator<Item = &Array> {
        self.arrays.iter().map(|(_, array)| array)
    }

    /// The state of a job as people see it. An array is pending until it ends, and they see it run once a task was
    /// started. A gang and all of its members run as long as one member does.
    #[must_use]
    pub fn shown_state(&self, job: &Job) -> JobState {
        let array = || self.array(job.id).filter(|_| job.started_at.is_some());
        let runs = job.state == JobState::Pending
            && (array().is_some_and(|array| !array.is_gang() || array.tasks.live > 0)
                || self.gang_of(job.id).is_some_and(|gang| self.is_round_live(gang)));
        if runs { JobState::Running } else { job.state }
    }

    /// The array to which a job belongs, and its number there; `None` if the job is no task.
    #[must_use]
    pub fn task(&self, job: JobId) -> Option<(JobId, u32)> {
        let (array, position) = self.terms(job).and_then(Terms::task)?;
        Some((array, self.array(array)?.number(position)?))
    }

    /// The state of the task at a position. A task that was started has a job, unless that was removed.
    #[must_use]
    pub fn task_state(&self, array: JobId, position: u32) -> TaskState {
        let states = self.task_states.get(&(array, position / PER_ROW));
        states.map_or(TaskState::Open, |states| states.get(position % PER_ROW))
    }

    /// The job of an array's task with this number; `None` if it has none. A task that had succeeded before a retry has
    /// the job of that run.
    #[must_use]
    pub fn task_job(&self, array: JobId, number: u32) -> Option<&Job> {
        let position = self.array(array)?.position(number)?;
        let earlier = |later: &JobId| {
            let later = self.job(*later)?;
            let earlier =
                self.job(*later.retry_of.as_deref()?).filter(|it| index::position(it) < index::position(later))?;
            let tasks = self.array(earlier.id).filter(|array| !array.is_gang())?.tasks;
            let is_kept = tasks.succeeded < tasks.all && self.task_state(earlier.id, position) == TaskState::Succeeded;
            is_kept.then_some(earlier.id)
        };
        let own = |array| self.job(task_id(array, number)).filter(|job| self.terms(job.id).is_some_and(Terms::is_task));
        iter::successors(Some(array), earlier).find_map(own)
    }

    /// Checks that a client's id is not that of a task or of a future run, and does not stand for a part of a pipeline.
    ///
    /// # Errors
    /// The cluster derives this id.
    pub fn check_not_derived(&self, id: JobId) -> Result<(), Invalid> {
        let same_time = JobId(id.0 & !AFTER_VERSION)..=JobId(id.0 | AFTER_VERSION);
        let is_task = self.arrays.range(same_time).take(MAX_SAME_TIME).any(|(_, array)| array.has_task_id(id));
        let is_part = pipeline_of(id).iter().any(|(pipeline, _)| self.planned(Some(*pipeline)).is_some());
        check(
            !is_task && !is_part && !self.is_future_run(id.0),
            "id",
            "a new UUIDv7, not an id that the cluster derives",
        )
    }

    /// The entries of an array among which that of a position is, and its place among them.
    #[must_use]
    pub fn entries_at(&self, array: JobId, position: u32) -> Option<(&Entries, usize)> {
        let (_, entries) = self.entries.range((array, 0)..=(array, position)).next_back()?;
        let at = position.checked_sub(entries.first).filter(|at| *at < entries.count)?;
        Some((entries, at as usize))
    }

    pub(crate) fn put_entries(&mut self, array: JobId, entries: Entries) {
        self.indexes.entry_bytes += entries.bytes();
        self.entries.put((array, entries.first), entries, &mut self.dirty);
    }

    /// Gives an array the entries of another one.
    pub(crate) fn copy_entries(&mut self, from: JobId, to: JobId) {
        let all: Vec<_> = self.entries.range((from, 0)..=(from, u32::MAX)).map(|(_, part)| part.clone()).collect();
        all.into_iter().for_each(|entries| self.put_entries(to, entries));
    }

    /// Notes of an array which tasks of another one with the same numbers have succeeded. Returns how many.
    pub(crate) fn copy_successes(&mut self, from: JobId, to: JobId) -> u32 {
        let rows = self.task_states.range((from, 0)..=(from, u32::MAX));
        let rows: Vec<_> = rows.map(|((_, row), states)| (*row, states.only_successes())).collect();
        let mut all = 0;
        for (row, (states, count)) in rows.into_iter().filter(|(_, (_, count))| *count > 0) {
            self.task_states.put((to, row), states, &mut self.dirty);
            all += count;
        }
        all
    }

    pub(crate) fn put_array(&mut self, array: Array) {
        self.indexes.set_array(&array);
        self.arrays.put(array.job, array, &mut self.dirty);
    }

    pub(crate) fn note_task(&mut self, array: JobId, position: u32, state: TaskState) {
        let key = (array, position / PER_ROW);
        let mut states = self.task_states.get(&key).cloned().unwrap_or_else(TaskStates::open);
        states.set(position % PER_ROW, state);
        self.task_states.put(key, states, &mut self.dirty);
    }

    /// Inserts the job of a task. It is on no list, and its submission is no event.
    pub(crate) fn insert_task(&mut self, job: Job, spec: &JobSpec, terms: Terms) {
        let id = job.id;
        let stamp = self.stamp();
        self.indexes.add_job(&job, spec, Some(&terms), stamp);
        self.specs.insert(id, spec, &mut self.dirty);
        self.jobs.put(id, job, &mut self.dirty);
        self.terms.put(id, terms, &mut self.dirty);
    }

    /// Deletes the rows of an array whose job is removed.
    pub(crate) fn delete_array(&mut self, id: JobId) {
        let Some(array) = self.arrays.get(&id) else { return };
        self.indexes.stopping.remove(&id);
        for row in 0..=array.tasks.all / PER_ROW {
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

    /// Whether an event is about a task and not told.
    pub(crate) fn is_untold(&self, event: &Event) -> bool {
        let Some((array, _)) = event.job().and_then(|job| self.terms(job)).and_then(Terms::task) else { return false };
        let failed = self.array(array).map_or(0, |array| array.tasks.failed);
        let fails = |state: JobState| is_failure(state) && state != JobState::Cancelled;
        !matches!(event, Event::JobEnded { state, .. } if fails(*state) && failed <= FAILURES_TOLD)
    }

    /// Counts the new state of a task's job for its array, which may end with it.
    pub(super) fn follow_task(&mut self, id: JobId, before: JobState, after: JobState) {
        if before == after {
            return;
        }
        let Some((of, position)) = self.terms(id).and_then(Terms::task) else { return };
        let Some(mut array) = self.array(of).cloned() else { return };
        array.tasks.count(Some(before), after);
        if after.is_terminal() {
            let noted = if crate::armed!("bug::ended-task-open-again") { TaskState::Open } else { after.into() };
            self.note_task(of, position, noted);
            let is_cancelled = |reason: &Reason| matches!(reason, Reason::Cancelled { .. });
            let is_first =
                array.failure.as_deref().is_none_or(|first| is_cancelled(first) && after != JobState::Cancelled);
            if is_failure(after) && is_first {
                array.failure = self.job(id).and_then(|job| job.reason.clone());
            }
            array.stopped |= array.max_fails > 0 && array.tasks.failed >= array.max_fails;
            // No worker is fit for the other tasks either. An array with a limit of its own says that its tasks differ.
            let is_declined = || self.job(id).and_then(|job| job.reason.as_deref()).is_some_and(Reason::is_own_decline);
            array.stopped |= array.max_fails == 0 && after == JobState::Failed && is_declined();
        }
        self.change_array(array);
    }

    /// Writes the row of an array. Ends its job if the array is over, and takes the job out of the queue as long as no
    /// task may start.
    pub(crate) fn change_array(&mut self, array: Array) {
        let id = array.job;
        let is_over = array.is_over();
        let waits = u32::from(array.startable() == 0);
        self.put_array(array);
        if is_over {
            return self.end_array(id);
        }
        let Some(terms) = self.terms(id) else { return };
        let open_needs = waits + terms.dependent().map_or(0, |dependent| dependent.open);
        if terms.open_needs != open_needs {
            self.update_terms(Terms { open_needs, ..terms.clone() }, None);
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
        let end = End::from(&reason);
        finish(&mut job, reason, self.stamp());
        let state = job.state;
        self.update_job(job);
        self.emit(&Event::JobEnded { job: id, attempt: 0, worker: None, state, end });
    }
}
