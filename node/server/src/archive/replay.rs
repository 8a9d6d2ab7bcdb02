//! Turns an archived job into the events that a subscriber of its logs gets.

use std::collections::VecDeque;

use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use hodei_api_types::log_entries;
use hodei_common::blocking::spawn_blocking;
use hodei_logs::{
    filter::{Filter, LineMatcher, TailBuffer},
    tally::Tally,
};
use hodei_proto::v1::{AttemptLogEnd, AttemptRef, JobEnd, LogBatch, LogEvent, SubscribeLogsRequest, log_event::Kind};
use hodei_state::{State, ids::JobId};
use tokio::time::timeout;
use tonic::Status;

use super::{
    Archive, ArchivedJob, OPTIONAL_READ_TIMEOUT, damaged,
    find::Tasks,
    record::{self, End, Item},
};
use crate::error;

impl Archive {
    /// The archived record of a job that is still in the state, if its logs should be read from the archive because
    /// the nodes may lack them. `None` means that the caller reads from the nodes.
    pub async fn preferred(&self, state: &State, job: JobId) -> Option<ArchivedJob> {
        if let Some(archived) = self.unseen_run(state, job).await {
            return Some(archived);
        }

        let end = state.job(job)?.finished_at.filter(|_| Self::may_lack_logs(state, job))?;
        let archived = timeout(OPTIONAL_READ_TIMEOUT, self.job(job)).await.ok()?.ok()??;
        // Use the record only if it is of the same run: the job may have run again after a restore.
        (archived.job.finished_at_ms.unsigned_abs() == end.0).then_some(archived)
    }

    /// Whether [`Archive::preferred`] may find something. This does not ask the store.
    pub fn may_be_preferred(state: &State, job: JobId) -> bool {
        state.may_have_run_since_backup(job) || Self::may_lack_logs(state, job)
    }

    /// Whether the nodes may lack an ended job's logs: the job ended before a restore, or the node that received its
    /// output has left the cluster.
    fn may_lack_logs(state: &State, job: JobId) -> bool {
        let Some((newest, Some(end))) = state.job(job).map(|job| (job.attempt, job.finished_at)) else { return false };
        let has_left = |attempt| state.log_location(job, attempt).last.is_some_and(|node| !state.is_member(node));
        state.cluster().is_some_and(|cluster| cluster.recovered_at >= Some(end)) || (1..=newest).any(has_left)
    }

    /// The tasks of an array, ordered by number, except those for which `should_skip` returns true.
    pub fn task_jobs(
        &self,
        array: JobId,
        retry_of: Option<JobId>,
        should_skip: impl Fn(JobId) -> bool + Send + 'static,
    ) -> BoxStream<'static, Result<ArchivedJob, Status>> {
        let listing = self.clone();
        let opening = self.clone();
        let next = |mut tasks: Tasks| async move { tasks.next().await.map(|task| task.map(|task| (task, tasks))) };
        let tasks = stream::once(async move { listing.tasks(array, retry_of, 0..=u32::MAX).await });
        let tasks = tasks.map_ok(move |tasks| stream::try_unfold(tasks, next)).try_flatten();

        let jobs = tasks.try_filter_map(move |task| {
            let archive = opening.clone();
            let is_skipped = should_skip(task.id());
            async move { if is_skipped { Ok(None) } else { task.open(&archive).await } }
        });
        jobs.boxed()
    }
}

impl ArchivedJob {
    /// The events that the cluster would send for this request. The last one is the job's end.
    pub fn events(
        self,
        request: &SubscribeLogsRequest,
        filter: Filter,
    ) -> BoxStream<'static, Result<LogEvent, Status>> {
        let newest = self.job.attempt;
        // Attempt 0 selects the default: all attempts when following from the start, otherwise the newest.
        let attempt = match request.attempt {
            0 if request.follow && request.tail == 0 => 1,
            0 => newest.max(1),
            requested => requested,
        };

        let replay = Replay {
            archived: self,
            attempt,
            last_attempt: if request.follow { newest } else { attempt.min(newest) },
            from_sequence: request.from_sequence,
            since_ms: request.since_ms,
            tail: (request.tail > 0).then(|| TailBuffer::new(request.tail)),
            line_matcher: LineMatcher::new(filter),
            tally: Tally::default(),
            ready: VecDeque::new(),
            is_finished: false,
        };

        let next = |mut replay: Replay| async move {
            replay.next().await.map(|kind| kind.map(|kind| (LogEvent { kind: Some(kind) }, replay)))
        };
        stream::try_unfold(replay, next).boxed()
    }
}

struct Replay {
    archived: ArchivedJob,
    /// The attempt that is being replayed.
    attempt: u32,
    last_attempt: u32,
    from_sequence: u64,
    since_ms: i64,
    tail: Option<TailBuffer>,
    line_matcher: LineMatcher,
    tally: Tally,
    ready: VecDeque<Kind>,
    is_finished: bool,
}

impl Replay {
    async fn next(&mut self) -> Result<Option<Kind>, Status> {
        while self.ready.is_empty() && !self.is_finished {
            if self.attempt > self.last_attempt {
                self.is_finished = true;
                let job = Some(std::mem::take(&mut self.archived.job));
                return Ok(Some(Kind::JobEnd(Box::new(JobEnd { job, position: None }))));
            }

            let frame = self.archived.logs.next().await?.ok_or_else(|| self.damaged("it ends within a log"))?;
            let items = spawn_blocking(move || record::decode(&frame)).await.map_err(error::internal)?;
            for item in items.map_err(|reason| self.damaged(&reason.to_string()))? {
                match item {
                    _ if self.attempt > self.last_attempt => break,
                    Item::Batch(attempt, batch) if attempt == self.attempt => self.add(batch).await?,
                    Item::End(attempt, end) if attempt == self.attempt => self.end_attempt(end).await?,
                    Item::Batch(..) | Item::End(..) => {}
                }
            }
        }
        Ok(self.ready.pop_front())
    }

    async fn add(&mut self, batch: LogBatch) -> Result<(), Status> {
        self.tally.add(&batch);
        let batch = LogBatch { attempt: Some(self.attempt_ref()), ..batch };
        let mut batch = log_entries::from_sequence(batch, self.from_sequence);
        if self.since_ms > 0 {
            batch = batch.and_then(|batch| log_entries::since(batch, self.since_ms));
        }
        let Some(batch) = batch else { return Ok(()) };

        // `since_ms` only selects the first line. Later lines pass whatever their time.
        self.since_ms = 0;
        let lines = self.line_matcher.lines(batch).await?;
        self.emit(lines);
        Ok(())
    }

    fn emit(&mut self, lines: Vec<LogBatch>) {
        match &mut self.tail {
            Some(tail) => {
                for batch in lines {
                    tail.push(batch);
                }
            }
            None => self.ready.extend(lines.into_iter().map(Kind::Batch)),
        }
    }

    /// Verifies the checksum of the current attempt's log, queues its end event, and moves on to the next attempt.
    async fn end_attempt(&mut self, end: End) -> Result<(), Status> {
        let tally = std::mem::take(&mut self.tally);
        if (tally.last_sequence, tally.checksum) != (end.last_sequence, end.checksum) {
            return Err(self.damaged("a log does not match its checksum"));
        }

        // Flush the lines that the filter and the tail buffer still hold.
        let unfinished_lines = self.line_matcher.finish().await?;
        self.emit(unfinished_lines);
        self.ready.extend(self.tail.take().into_iter().flat_map(TailBuffer::take).map(Kind::Batch));

        let attempt = self.archived.job.attempts.iter().find(|attempt| attempt.number == self.attempt);
        let log = attempt.and_then(|attempt| attempt.log);
        let lost = log.map_or(0, |log| log.last_sequence.saturating_sub(end.last_sequence));
        self.ready.push_back(Kind::AttemptEnd(AttemptLogEnd {
            attempt: Some(self.attempt_ref()),
            complete: end.complete,
            log,
            reason: attempt.and_then(|attempt| attempt.reason.clone()),
            gone: !end.missing_nodes.is_empty(),
            missing_holders: end.missing_nodes,
            restarts: self.attempt < self.archived.job.attempt
                && attempt.is_some_and(|attempt| attempt.started_at_ms > 0),
            lost,
        }));

        self.attempt += 1;
        self.from_sequence = 0;
        Ok(())
    }

    fn attempt_ref(&self) -> AttemptRef {
        let job = &self.archived.job;
        let fence =
            job.attempts.iter().find(|attempt| attempt.number == self.attempt).map_or(0, |attempt| attempt.fence);
        AttemptRef { job_id: job.id.clone(), attempt: self.attempt, fence }
    }

    fn damaged(&self, reason: &str) -> Status {
        damaged(&self.archived.logs.unread.key, reason)
    }
}
