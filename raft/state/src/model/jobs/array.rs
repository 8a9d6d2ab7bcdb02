//! Arrays: many tasks with one spec.
//!
//! An array is a job with one queue position. A **task** takes only four bits until a worker has capacity for it. Then
//! it becomes a job of its own, with a lease, retries and a log. So a million waiting tasks take half a megabyte.
//!
//! ```text
//! submission ──► pending job and Array ── plan: StartTask ──► job of task 1 ──► TaskStates records its result
//!                └ AddEntries, if any   └ plan: StartTask ──► job of task 2 ──► …  the array ends with its last task
//! ```
//!
//! Tasks start in the order of their numbers. A task's **position** is its place in that order: 0, 1, 2 …
//! An **entry** is a string that is passed to one task as its input.
//!
//! A **prepared** task has got its job before its turn, so that a user can hold it, update it or depend on it. It
//! stays out of the queue and counts as unstarted until a `StartTask` reaches it. A held one is passed over.
//!
//! While an array may not start another task, it leaves the queue. This wait counts as one open dependency in
//! [`JobOptions::blockers`](crate::pipeline::JobOptions).

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        extensions::{Extensions, RowExtensions, row_fields},
        invalid::{InvalidField, check},
    },
    model::{
        dependencies,
        gpu_fraction::GpuFraction,
        ids::JobId,
        job::{JobState, Reason},
        spec::Body,
    },
};

/// From this feature level on, `apply` rejects a submitted id that the cluster would derive itself, such as a task id.
pub const DERIVED_IDS_LEVEL: u32 = 4;
/// From this feature level on, tasks can be prepared and held.
pub const PREPARED_TASKS_LEVEL: u32 = 8;
/// Maximum number of prepared tasks of an array. The command that ends the array cancels all of them.
pub const MAX_PREPARED_TASKS: u32 = 1_024;
/// Maximum number of tasks of an array.
pub const MAX_TASKS: u32 = 1_000_000;
/// Maximum number of ranges of task numbers. They must fit into the array's row.
pub const MAX_RANGES: usize = 100;
/// Maximum size of the entries of an array, in bytes.
pub const MAX_ENTRY_BYTES: u64 = 64 << 20;
/// Maximum size of the entries in one command, in bytes.
pub const MAX_PART_BYTES: usize = 64 << 10;
/// Maximum number of commands over which the entries of an array may be split.
const MAX_PARTS: u32 = 2_048;
/// The byte that terminates each entry (a task's input string) in an encoded list of entries.
const END_OF_ENTRY: u8 = 0;
/// How many tasks share a row of states.
pub(crate) const TASKS_PER_ROW: u32 = 4_096;
/// An array starts no new task while this many of its tasks wait for a retry.
const MAX_WAITING: u32 = 10_000;

/// The numbers `first`, `first + step`, … of `count` tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskNumbers {
    pub first: u32,
    /// The difference between two numbers.
    pub step: u32,
    pub count: u32,
}

/// The tasks that a submission asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSet {
    /// The task numbers, in ascending order.
    pub numbers: Vec<TaskNumbers>,
    /// Maximum number of concurrent tasks; 0 means unlimited.
    pub max_parallel: u32,
    /// The number of failures after which the remaining tasks are cancelled; 0 means unlimited.
    pub max_fails: u32,
    /// Whether each task gets an entry, a string that is its input. If so, the array starts only after the client has
    /// sent all entries.
    pub has_entries: bool,
}

/// The entries (input strings) of consecutive tasks of an array, one for each task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entries {
    /// The position of the task that gets the first entry.
    pub first: u32,
    pub count: u32,
    /// The entries, encoded by [`join_entries`].
    pub body: Body,
    pub extensions: Extensions,
}

/// The state of a task as its array records it. It is available even if the task has no job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskState {
    /// The task has not started, and has no job yet.
    Unstarted,
    /// The task's job runs, waits for another attempt, or is prepared.
    Started,
    Succeeded,
    Failed,
    Cancelled,
    Timeout,
}

/// The row of an array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Array {
    pub job: JobId,
    /// The task numbers, in ascending order.
    pub numbers: Vec<TaskNumbers>,
    /// Maximum number of tasks that have started and not ended; 0 means unlimited.
    pub max_parallel: u32,
    /// The number of failures after which the remaining tasks are cancelled; 0 means unlimited.
    pub max_fails: u32,
    /// How many of the tasks' input strings have been received; `None` if the tasks take none.
    pub entries: Option<ArrivedEntries>,
    /// The number of tasks in each state.
    pub tasks: TaskCounts,
    /// The position of the next task to start. All later tasks are unstarted too, except those that had already
    /// succeeded in the array that this one retries. Prepared tasks are passed over.
    pub next_position: u32,
    /// If set, the array starts no more tasks and cancels those that have started.
    pub stopped: bool,
    /// A stopped array cancels its tasks in batches. This is the task position at which the next batch starts.
    pub cancelled_up_to: u32,
    /// The jobs of tasks are removed in batches. This is the task position at which the next batch starts.
    pub removed_up_to: u32,
    /// Why the first unsuccessful task ended. A failure takes precedence over an earlier cancellation.
    pub failure: Option<Box<Reason>>,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Array {
    /// The network port that was chosen for a gang's newest round, or 0 before the first round. The presence of this
    /// field marks the array as a gang ([`crate::gang`]).
    1, level 5, pub PORT: u16 => port;
    /// Unset if no task is prepared.
    2, level 8, pub(crate) PREPARED: PreparedCounts => prepared;
});

/// How many tasks of an array are prepared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreparedCounts {
    /// Tasks that start in their turn.
    pub ready: u32,
    pub held: u32,
}

/// The values in which a task differs from its array, because a user has updated the task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskUpdate {
    /// `Some(None)` means that the task has no timeout.
    pub timeout_ms: Option<Option<u64>>,
    pub cpu_millis: Option<u64>,
    pub memory_mb: Option<u64>,
    pub gpu: Option<u32>,
    pub gpu_fraction: Option<GpuFraction>,
}

/// Totals of the entries (the tasks' input strings) that an array has received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrivedEntries {
    pub count: u32,
    pub bytes: u64,
    /// The number of rows that hold the entries.
    pub parts: u32,
}

/// The number of tasks in each state. Unstarted tasks count only in `all`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCounts {
    pub all: u32,
    /// Tasks that wait for another attempt.
    pub waiting: u32,
    /// Tasks with a live attempt.
    pub live: u32,
    pub succeeded: u32,
    /// Tasks that failed or timed out.
    pub failed: u32,
    /// Tasks that were cancelled after their start.
    pub cancelled: u32,
}

/// The states of [`TASKS_PER_ROW`] tasks, two in a byte.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskStates {
    #[serde(with = "serde_bytes")]
    packed: Vec<u8>,
}

impl TaskCounts {
    fn counter_mut(&mut self, state: JobState) -> &mut u32 {
        match state {
            JobState::Pending => &mut self.waiting,
            JobState::Scheduled | JobState::Running => &mut self.live,
            JobState::Succeeded => &mut self.succeeded,
            JobState::Failed | JobState::Timeout => &mut self.failed,
            JobState::Cancelled => &mut self.cancelled,
        }
    }

    /// Counts a task whose job is new, or has changed its state.
    pub(crate) fn count(&mut self, before: Option<JobState>, after: JobState) {
        if let Some(before) = before {
            let count = self.counter_mut(before);
            *count = count.saturating_sub(1);
        }
        *self.counter_mut(after) += 1;
    }

    /// Tasks that were not started yet, or never will be.
    pub fn unstarted(&self) -> u32 {
        let Self { all, waiting, live, succeeded, failed, cancelled } = *self;
        all.saturating_sub(waiting + live + succeeded + failed + cancelled)
    }

    /// Tasks that were started and have not ended.
    pub fn active(&self) -> u32 {
        self.waiting.saturating_add(self.live)
    }
}

impl Array {
    pub(crate) fn new(job: JobId, tasks: TaskSet) -> Self {
        let TaskSet { numbers, max_parallel, max_fails, has_entries } = tasks;
        let all = numbers.iter().map(|range| range.count).sum();
        Self {
            job,
            numbers,
            max_parallel,
            max_fails,
            entries: has_entries.then(ArrivedEntries::default),
            tasks: TaskCounts { all, ..TaskCounts::default() },
            next_position: 0,
            stopped: false,
            cancelled_up_to: 0,
            removed_up_to: 0,
            failure: None,
            extensions: Extensions::default(),
        }
    }

    pub(crate) fn gang(job: JobId, machines: u32) -> Self {
        let numbers = vec![TaskNumbers { first: 0, step: 1, count: machines }];
        Self::new(job, TaskSet { numbers, ..TaskSet::default() }).with(Self::PORT, &0)
    }

    pub fn is_gang(&self) -> bool {
        self.extensions.has(Self::PORT)
    }

    /// The number of entries that have not arrived yet.
    pub fn missing_entries(&self) -> u32 {
        self.entries.map_or(0, |arrived| self.tasks.all.saturating_sub(arrived.count))
    }

    /// The number of tasks that may start now. A gang starts as a unit, so it yields 1 if all of its members may start,
    /// and 0 otherwise.
    pub fn startable(&self) -> u32 {
        if self.stopped || self.tasks.waiting >= MAX_WAITING || self.missing_entries() > 0 {
            return 0;
        }
        if self.is_gang() {
            let all_members_wait = self.tasks.waiting + self.tasks.unstarted() == self.tasks.all;
            return all_members_wait.into();
        }
        let prepared = self.prepared().unwrap_or_default();
        if self.next_position >= self.tasks.all && prepared.ready == 0 {
            return 0;
        }

        let allowed =
            if self.max_parallel == 0 { u32::MAX } else { self.max_parallel.saturating_sub(self.tasks.active()) };
        self.tasks.unstarted().saturating_sub(prepared.held).min(allowed)
    }

    /// Whether the array has unstarted tasks, and all of them are held.
    pub fn has_only_held_tasks(&self) -> bool {
        self.prepared().is_some_and(|prepared| prepared.held == self.tasks.unstarted())
    }

    /// Whether the array will never start another task.
    pub fn is_exhausted(&self) -> bool {
        self.stopped || (self.next_position >= self.tasks.all && !self.extensions.has(Self::PREPARED))
    }

    /// Whether all started tasks have ended, and no more will start.
    pub(crate) fn is_finished(&self) -> bool {
        self.tasks.active() == 0 && self.is_exhausted()
    }

    /// Whether the array is stopped and still has tasks to cancel.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopped && self.cancelled_up_to < self.next_position && self.tasks.active() > 0
    }

    /// Converts a task's zero-based position to its number. In the array `10-30:10`, position 1 has the number 20.
    pub fn number(&self, position: u32) -> Option<u32> {
        let mut left = position;
        for range in &self.numbers {
            if left < range.count {
                return range.step.checked_mul(left)?.checked_add(range.first);
            }
            left -= range.count;
        }
        None
    }

    /// Whether `id` belongs to one of the array's tasks.
    pub(crate) fn has_task_id(&self, id: JobId) -> bool {
        // The id contains bits 8 to 19 of the task number (see `task_id`), so only numbers with these bits are tried.
        let block = ((id.0 >> 64) as u32 & 0xfff) << 8;
        let last = self.number(self.tasks.all.saturating_sub(1)).unwrap_or_default();
        let mut numbers = (block..=last).step_by(1 << 20).flat_map(|first| first..=last.min(first | 0xff));
        numbers.any(|number| self.position(number).is_some() && task_id(self.job, number) == id)
    }

    /// Converts a task's number to its zero-based position; `None` if the array has no such task.
    pub fn position(&self, number: u32) -> Option<u32> {
        let mut before = 0;
        for range in &self.numbers {
            if let Some(distance) = number.checked_sub(range.first)
                && distance.is_multiple_of(range.step)
                && distance / range.step < range.count
            {
                return Some(before + distance / range.step);
            }
            before += range.count;
        }
        None
    }
}

impl TaskStates {
    pub(crate) fn unstarted() -> Self {
        Self { packed: vec![0; TASKS_PER_ROW as usize / 2] }
    }

    pub(crate) fn get(&self, index: u32) -> TaskState {
        let byte = self.packed.get(index as usize / 2).copied().unwrap_or_default();
        let nibble = if index.is_multiple_of(2) { byte & 15 } else { byte >> 4 };
        match nibble {
            0 => TaskState::Unstarted,
            1 => TaskState::Started,
            2 => TaskState::Succeeded,
            3 => TaskState::Failed,
            4 => TaskState::Cancelled,
            _ => TaskState::Timeout,
        }
    }

    /// Returns the states for a retry, with all unsuccessful tasks reset, and the number of successful tasks.
    pub(crate) fn only_successes(&self) -> (Self, u32) {
        let mut count = 0;
        let mut keep_success = |bits: u8| {
            let has_succeeded = bits == TaskState::Succeeded as u8;
            count += u32::from(has_succeeded);
            if has_succeeded { bits } else { 0 }
        };

        let packed = self.packed.iter().map(|byte| keep_success(byte & 15) | (keep_success(byte >> 4) << 4)).collect();
        (Self { packed }, count)
    }

    pub(crate) fn set(&mut self, index: u32, state: TaskState) {
        if let Some(byte) = self.packed.get_mut(index as usize / 2) {
            let shift = if index.is_multiple_of(2) { 0 } else { 4 };
            *byte = (*byte & !(15 << shift)) | ((state as u8) << shift);
        }
    }
}

impl From<JobState> for TaskState {
    fn from(state: JobState) -> Self {
        match state {
            JobState::Pending | JobState::Scheduled | JobState::Running => Self::Started,
            JobState::Succeeded => Self::Succeeded,
            JobState::Failed => Self::Failed,
            JobState::Cancelled => Self::Cancelled,
            JobState::Timeout => Self::Timeout,
        }
    }
}

/// Joins entries into one body. Entries must not contain NUL, which terminates each of them.
pub fn join_entries<'a>(entries: impl IntoIterator<Item = &'a str>) -> Vec<u8> {
    entries.into_iter().flat_map(|entry| entry.bytes().chain([END_OF_ENTRY])).collect()
}

pub fn split_entries(body: &[u8]) -> impl Iterator<Item = String> {
    body.split(|byte| *byte == END_OF_ENTRY).map(|entry| String::from_utf8_lossy(entry).into_owned())
}

/// The entry at a zero-based index of a list that [`join_entries`] has encoded.
pub fn entry_at(body: &[u8], index: usize) -> Option<&str> {
    let entry = body.split(|byte| *byte == END_OF_ENTRY).nth(index)?;
    std::str::from_utf8(entry).ok()
}

impl Entries {
    pub fn bytes(&self) -> u64 {
        match &self.body {
            Body::Inline(bytes) => bytes.len() as u64,
            Body::Payload { len, .. } => *len,
        }
    }
}

/// Checks that an array stays within its limits if `entries` are added.
pub(crate) fn check_entries(array: &Array, arrived: ArrivedEntries, entries: &Entries) -> Result<(), InvalidField> {
    let bytes = entries.bytes();
    let fits = bytes <= MAX_PART_BYTES as u64 && entries.count > 0 && arrived.parts < MAX_PARTS;
    check(fits, "array.entries", "at most 2,048 non-empty parts of at most 64 KiB each")?;
    check(arrived.bytes.saturating_add(bytes) <= MAX_ENTRY_BYTES, "array.entries", "at most 64 MiB")?;

    let total = arrived.count.checked_add(entries.count);
    check(total.is_some_and(|total| total <= array.tasks.all), "array.entries", "no more entries than tasks")
}

/// Checks the numbers of an array's tasks.
///
/// # Errors
/// If the numbers are not ascending, or there are too many.
pub fn check_numbers(numbers: &[TaskNumbers]) -> Result<(), InvalidField> {
    const RANGES: &str = "ranges such as 1-100 or 0-90:10";
    check((1..=MAX_RANGES).contains(&numbers.len()), "array.ids", RANGES)?;
    let total = numbers.iter().fold(0_u32, |total, range| total.saturating_add(range.count));
    check(total <= MAX_TASKS, "array.ids", "at most 1,000,000 tasks")?;

    // Each range must start after the previous one, and must not overflow.
    let mut min_first = Some(0);
    for range in numbers {
        let last = range.step.checked_mul(range.count.saturating_sub(1)).and_then(|span| span.checked_add(range.first));
        let is_ascending = min_first.is_some_and(|min| range.first >= min) && range.step > 0 && range.count > 0;
        check(is_ascending && last.is_some(), "array.ids", RANGES)?;
        min_first = last.and_then(|last| last.checked_add(1));
    }
    Ok(())
}

/// Derives the id of a task's job from the array's id and the task number. It has the timestamp of the array's id.
///
/// The twelve bits after the UUID version are equal for 256 consecutive numbers. So tasks that run at about the same
/// time are neighbours in all tables, and share the pages that are written to disk. The last 62 bits are a hash.
pub fn task_id(array: JobId, number: u32) -> JobId {
    const BLOCK_MASK: u128 = 0xfff << 64;

    let mut seed = [0; 20];
    seed[..16].copy_from_slice(&array.0.to_be_bytes());
    seed[16..].copy_from_slice(&number.to_be_bytes());

    let hashed = dependencies::derive_id(array.0, &seed).0;
    let block = u128::from(number / 256) << 64;
    JobId((hashed & !BLOCK_MASK) | (block & BLOCK_MASK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_and_numbers_belong_together() {
        let range = |first, step, count| TaskNumbers { first, step, count };
        let numbers = vec![range(0, 10, 10), range(95, 1, 3), range(1_000, 7, 1)];
        let array = Array::new(JobId(1), TaskSet { numbers, ..TaskSet::default() });
        let numbers: Vec<_> = (0..).map_while(|at| array.number(at)).collect();
        assert_eq!(numbers, [0, 10, 20, 30, 40, 50, 60, 70, 80, 90, 95, 96, 97, 1_000]);
        assert!(numbers.iter().zip(0..).all(|(number, at)| array.position(*number) == Some(at)));
        assert_eq!([5, 98, 1_007].map(|number| array.position(number)), [None; 3]);
    }

    #[test]
    fn numbers_grow_and_are_not_too_many() {
        let ok = |ranges: &[(u32, u32, u32)]| {
            let ranges: Vec<_> =
                ranges.iter().map(|&(first, step, count)| TaskNumbers { first, step, count }).collect();
            check_numbers(&ranges).is_ok()
        };
        assert!(ok(&[(1, 1, MAX_TASKS)]) && ok(&[(u32::MAX, 1, 1)]) && ok(&[(1, 1, 3), (4, 1, 1)]));
        for wrong in [&[][..], &[(0, 1, MAX_TASKS + 1)], &[(0, 0, 2)], &[(1, 1, 0)], &[(1, 1, 3), (3, 1, 1)]] {
            assert!(!ok(wrong), "{wrong:?}");
        }
        assert!(!ok(&[(u32::MAX, 1, 2)]) && !ok(&[(u32::MAX, 1, 1), (0, 1, 1)]));
    }

    #[test]
    fn entries_are_found_by_their_place() {
        let body = join_entries(["a b", "", "ü\n"]);
        assert_eq!([0, 1, 2].map(|at| entry_at(&body, at)), [Some("a b"), Some(""), Some("ü\n")]);
    }

    #[test]
    fn states_do_not_touch_their_neighbours() {
        use TaskState::{Failed, Started, Succeeded, Timeout, Unstarted};
        let mut states = TaskStates::unstarted();
        for (at, state) in [(0, Timeout), (1, Failed), (2, Started), (4_095, Succeeded)] {
            states.set(at, state);
        }
        states.set(1, Succeeded);
        let found = [0, 1, 2, 3, 4_095].map(|at| states.get(at));
        assert_eq!(found, [Timeout, Succeeded, Started, Unstarted, Succeeded]);
        let (successes, count) = states.only_successes();
        let found = [0, 1, 2, 3, 4_095].map(|at| successes.get(at));
        assert_eq!((found, count), ([Unstarted, Succeeded, Unstarted, Unstarted, Succeeded], 2));
    }

    #[test]
    fn a_task_has_a_uuid_of_the_same_time() {
        let array = JobId(0x0199_a1b2_0001_7000_8000_0000_0000_0001);
        let task = task_id(array, 7);
        assert_eq!(task.0 >> 76, array.0 >> 76);
        assert_eq!((task.0 >> 62) & 3, 2);
        assert!(task != task_id(array, 8) && task == task_id(array, 7));
    }

    #[test]
    fn tasks_with_close_numbers_have_close_ids() {
        let array = JobId(0x0199_a1b2_0001_7abc_8000_0000_0000_0001);
        let mut numbers: Vec<u32> = (0..1_024).collect();
        numbers.sort_by_key(|number| task_id(array, *number));
        assert!(numbers.iter().map(|number| number / 256).is_sorted());
        assert_eq!(task_id(array, u32::MAX).0 >> 76, array.0 >> 76, "large numbers leave time and version alone");
    }
}
