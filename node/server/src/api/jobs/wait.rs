//! Long polling, as an alternative to `WatchJobs`: waits until a job, or another task of an array, has ended.

use std::{ops::RangeInclusive, time::Duration};

use async_recursion::async_recursion as boxed;
use futures::{StreamExt as _, stream::FuturesUnordered};
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1;
use hodei_raft::{Handle, Topic, View};
use hodei_state::{
    State,
    array::{Array, MAX_TASKS, TaskState},
    ids::JobId,
};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{Jobs, watch::MAX_JOBS};
use crate::{
    api::{
        Call,
        storage::files::{RequestedOutput, TaskFile},
    },
    describe, error,
};

/// The tasks of an array with more tasks than this are listed on a blocking thread.
const MAX_TASKS_LISTED_INLINE: u32 = 1_000;
/// How long a wait trusts this node's state, before it checks that the node still follows a leader.
const CATCH_UP_DELAY: Duration = Duration::from_millis(50);

/// A job to wait for. With `ended_tasks`, the wait also ends once more than that many tasks have ended.
#[derive(Clone, Debug)]
pub struct AwaitedJob {
    pub job: JobId,
    pub ended_tasks: Option<u32>,
    pub file: Option<RequestedOutput>,
}

/// An awaited job that has ended or is gone, or an array with more ended tasks than the caller knew of.
#[derive(Debug)]
pub struct JobProgress {
    pub id: JobId,
    /// `None`: there is no such job.
    pub job: Option<v1::Job>,
    /// `None` if the job is not an array, or is only in the archive.
    pub tasks: Option<EndedTasks>,
    pub files: Vec<TaskFile>,
}

/// Ranges of task numbers. A range may include numbers that the array does not use.
#[derive(Debug, Default)]
pub struct EndedTasks {
    pub succeeded: Vec<RangeInclusive<u32>>,
    pub unsuccessful: Vec<RangeInclusive<u32>>,
}

impl Jobs {
    /// Waits until an awaited job has ended or has more ended tasks, and returns all such jobs. The result is empty if
    /// `until` passes first.
    /// Once the response covers a million tasks, the remaining jobs are left for the next request.
    #[boxed]
    pub async fn wait(&self, call: Call, awaited: Vec<AwaitedJob>, until: Instant) -> Result<Vec<JobProgress>, Status> {
        if awaited.is_empty() || awaited.len() > MAX_JOBS {
            return Err(error::invalid("jobs", "1 to 1,000 jobs"));
        }

        let stop = self.background.stop_token();
        let waited = stop.run_until_cancelled(self.await_progress(call, &awaited, until)).await;
        waited.ok_or_else(|| error::unavailable("the node is stopping"))??;

        // Describe each job that has progressed, and collect its requested output files in `requested_files`.
        let View { state, .. } = self.handle.view();
        let mut advances = Vec::new();
        let mut listed_tasks = 0;
        let deadline = call.with_new_deadline().deadline;
        let mut requested_files = Vec::new();
        for awaited in awaited.iter().filter(|awaited| awaited.has_advanced(&state)) {
            let id = awaited.job;
            if let Some(file) = &awaited.file {
                requested_files.push((id, file));
            }
            let job = self.describe_or_archived(call, &state, id, deadline).await?;
            let job = call.redact(&state, job);

            let count = state.array(id).map_or(0, |array| array.tasks.all);
            listed_tasks += count;
            let list_ended_tasks = move |state: &State| Some(EndedTasks::of(state, state.array(id)?));
            let tasks = if count <= MAX_TASKS_LISTED_INLINE {
                list_ended_tasks(&state)
            } else {
                let state = state.clone();
                spawn_blocking(move || list_ended_tasks(&state)).await.map_err(error::internal)?
            };

            advances.push(JobProgress { id, job, tasks, files: Vec::new() });
            if listed_tasks >= MAX_TASKS {
                break;
            }
        }

        for file in self.files.small_outputs(call, &state, &requested_files).await {
            if let Some(advance) = advances.iter_mut().find(|advance| advance.id == file.job) {
                advance.files.push(file);
            }
        }
        Ok(advances)
    }

    /// An end is final, so it needs no quorum. Only the absence of a job or of progress does.
    async fn await_progress(&self, call: Call, awaited: &[AwaitedJob], until: Instant) -> Result<(), Status> {
        let any_progress = || async {
            let mut waits: FuturesUnordered<_> = awaited.iter().map(|awaited| awaited.advance(&self.handle)).collect();
            waits.next().await;
        };
        let knows_all = || self.handle.inspect(|state| awaited.iter().all(|awaited| state.job(awaited.job).is_some()));

        // A request that does not wait asks for the state of all its jobs now.
        let trusted_until = Instant::now() + CATCH_UP_DELAY;
        if until > trusted_until && knows_all() && timeout_at(trusted_until, any_progress()).await.is_ok() {
            return Ok(());
        }

        call.view(&self.handle, false).await?;
        let _ = timeout_at(until, any_progress()).await;
        Ok(())
    }

    async fn describe_or_archived(
        &self,
        call: Call,
        state: &State,
        id: JobId,
        by: Instant,
    ) -> Result<Option<v1::Job>, Status> {
        let job = describe::job(&self.handle, state, id, call.env_reader()).await;
        let (None, Some(archive)) = (&job, &self.archive) else { return Ok(job) };

        let lookup = timeout_at(by, archive.job(id)).await;
        let archived = lookup.map_err(|_| error::unavailable("timed out reading the archive"))??;
        Ok(archived.map(|archived| archived.job))
    }
}

impl AwaitedJob {
    async fn advance(&self, handle: &Handle) {
        let mut changes = handle.subscribe(Topic::Job(self.job));
        while !handle.inspect(|state| self.has_advanced(state)) && changes.changed().await.is_ok() {}
    }

    fn has_advanced(&self, state: &State) -> bool {
        let tasks = state.array(self.job).map(|array| array.tasks);
        let ended = tasks.map(|tasks| tasks.succeeded + tasks.failed + tasks.cancelled);
        state.job(self.job).is_none_or(|job| job.state.is_terminal())
            || self.ended_tasks.zip(ended).is_some_and(|(known, ended)| ended > known)
    }
}

impl EndedTasks {
    fn of(state: &State, array: &Array) -> Self {
        let mut ended = Self::default();
        let mut previous = None;
        let numbers = array.numbers.iter().flat_map(|range| (0..range.count).map(|at| range.first + at * range.step));
        for (position, number) in (0..).zip(numbers) {
            let before = previous.replace(number);
            let ranges = match state.task_state(array.job, position) {
                TaskState::Unstarted | TaskState::Started => continue,
                TaskState::Succeeded => &mut ended.succeeded,
                TaskState::Failed | TaskState::Cancelled | TaskState::Timeout => &mut ended.unsuccessful,
            };

            // Extend the last range if it ends with the previous task.
            let first = ranges.pop_if(|last| Some(*last.end()) == before).map_or(number, |last| *last.start());
            ranges.push(first..=number);
        }
        ended
    }
}
