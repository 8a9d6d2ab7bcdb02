//! Waits until one of some jobs has ended, or more tasks of an array have. This is `WatchJobs` for clients that poll.

use std::ops::RangeInclusive;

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
        files::{TaskFile, WantedFile},
    },
    describe, error,
};

/// The tasks of a larger array are listed on a blocking thread.
const MAX_TASKS_LISTED_AT_ONCE: u32 = 1_000;

/// A job, and how many of its tasks the caller knows to have ended. Without that number, only the job's end counts.
#[derive(Clone, Debug)]
pub struct Awaited {
    pub job: JobId,
    pub ended_tasks: Option<u32>,
    pub file: Option<WantedFile>,
}

/// A job that has come further than the caller knew.
#[derive(Debug)]
pub struct Advance {
    pub id: JobId,
    /// `None`: there is no such job.
    pub job: Option<v1::Job>,
    /// `None`: it is no array, or only the archive has it.
    pub tasks: Option<EndedTasks>,
    pub files: Vec<TaskFile>,
}

/// Ranges of task numbers. A range also spans the numbers that no task has.
#[derive(Debug, Default)]
pub struct EndedTasks {
    pub succeeded: Vec<RangeInclusive<u32>>,
    pub unsuccessful: Vec<RangeInclusive<u32>>,
}

impl Jobs {
    /// The jobs that have advanced, as soon as there is one. Nothing if there is none `until` then. After a million tasks,
    /// the other jobs are left for the next request.
    ///
    /// # Errors
    /// Bad input, no quorum, or the archive cannot be read.
    #[boxed]
    pub async fn wait(&self, call: Call, awaited: Vec<Awaited>, until: Instant) -> Result<Vec<Advance>, Status> {
        if awaited.is_empty() || awaited.len() > MAX_JOBS {
            return Err(error::invalid("jobs", "1 to 1,000 jobs"));
        }
        call.view(&self.handle, false).await?;
        let mut waits: FuturesUnordered<_> = awaited.iter().map(|awaited| awaited.advance(&self.handle)).collect();
        let waiting = self.background.stop().run_until_cancelled(timeout_at(until, waits.next()));
        if waiting.await.is_none() {
            return Err(error::unavailable("the node is stopping"));
        }

        let (View { state, .. }, mut advances, mut listed) = (self.handle.view(), Vec::new(), 0);
        let by = call.again().by;
        let mut wanted = Vec::new();
        for awaited in awaited.iter().filter(|awaited| awaited.has_advanced(&state)) {
            let id = awaited.job;
            wanted.extend(awaited.file.as_ref().map(|file| (id, file)));
            let job = match (describe::job(&self.handle, &state, id, call.env_reader()).await, &self.archive) {
                (None, Some(archive)) => {
                    let archived = timeout_at(by, archive.job(id)).await;
                    archived.map_err(|_| error::unavailable("the archive does not answer in time"))??.map(|it| it.job)
                }
                (job, _) => job,
            };
            let job = call.filter(&state, job);
            let count = state.array(id).map_or(0, |array| array.tasks.all);
            listed += count;
            let list = move |state: &State| Some(EndedTasks::of(state, state.array(id)?));
            let tasks = if count <= MAX_TASKS_LISTED_AT_ONCE {
                list(&state)
            } else {
                let state = state.clone();
                spawn_blocking(move || list(&state)).await.map_err(error::internal)?
            };
            advances.push(Advance { id, job, tasks, files: Vec::new() });
            if listed >= MAX_TASKS {
                break;
            }
        }
        for file in self.files.small_outputs(call, &state, &wanted).await {
            if let Some(advance) = advances.iter_mut().find(|advance| advance.id == file.job) {
                advance.files.push(file);
            }
        }
        Ok(advances)
    }
}

impl Awaited {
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
                TaskState::Open | TaskState::Started => continue,
                TaskState::Succeeded => &mut ended.succeeded,
                TaskState::Failed | TaskState::Cancelled | TaskState::Timeout => &mut ended.unsuccessful,
            };
            let first = ranges.pop_if(|last| Some(*last.end()) == before).map_or(number, |last| *last.start());
            ranges.push(first..=number);
        }
        ended
    }
}
