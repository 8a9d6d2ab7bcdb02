//! Reads the logs of an ended job from the cluster, and encodes the frames of its [record].

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use hodei_common::blocking::spawn_blocking;
use hodei_logs::{
    filter::Filter,
    hub::Hub,
    merge::{self, NamedJob},
    subscribe,
    tally::Tally,
    unreached::UnreachableOutput,
};
use hodei_proto::v1::{AttemptLogEnd, LogEvent, SubscribeLogsRequest, log_event::Kind};
use hodei_state::{State, ids::JobId};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::{
    batch::{Batch, Interruption},
    record::{self, End, Header, Item},
};
use crate::error;

/// The approximate size of the JSON in a frame, in bytes.
const FRAME_WEIGHT: usize = 512 << 10;
/// Logs up to this size are prefetched together in one request.
const MAX_PREFETCHED_BYTES: u64 = 16 << 10;
/// How long after a job's end its agent may still deliver output.
const LATE_OUTPUT_WINDOW_MS: u64 = 120_000;

/// Fetches the first attempt's log of each job in one request. Omits logs that are large or incomplete.
pub async fn prefetch(hub: &Hub, state: &State, jobs: &[JobId]) -> HashMap<JobId, Vec<LogEvent>> {
    let is_small = |job: &JobId| {
        let log = state.attempt(*job, 1).and_then(|attempt| attempt.end.as_ref()?.log.as_ref());
        log.is_some_and(|log| log.bytes + 16 * log.last_sequence <= MAX_PREFETCHED_BYTES)
    };
    let request = merge::Request {
        jobs: jobs.iter().copied().filter(is_small).map(|job| NamedJob { job, name: String::new() }).collect(),
        follow: false,
        future_jobs: None,
        since_ms: 0,
        tail: 0,
        attempt: 1,
        filter: Filter::default(),
        without_job_ends: true,
    };

    let mut merged = merge::serve(hub, request);
    let mut logs = HashMap::<JobId, Vec<LogEvent>>::new();
    while let Some(Ok(log)) = merged.recv().await {
        if let Ok(job) = log.job_id.parse() {
            logs.entry(job).or_default().extend(log.event);
        }
    }

    logs.retain(
        |_, events| matches!(events.last(), Some(LogEvent { kind: Some(Kind::AttemptEnd(end)) }) if end.complete),
    );
    logs
}

pub struct Recording<'a> {
    batch: &'a Batch<'a>,
    job: JobId,
    /// Taken when the first frame is encoded.
    header: Option<Header>,
    finished_at_ms: i64,
    /// The attempts whose logs remain to be read, starting with the current attempt.
    attempts: VecDeque<u32>,
    events: Option<BoxStream<'static, Result<LogEvent, Status>>>,
    tally: Tally,
    /// How many of the job's logs lack lines that had reached a node.
    pub incomplete: u64,
}

impl<'a> Recording<'a> {
    /// Starts the recording of a job. `prefetched` is the log of its first attempt, if [`prefetch`] has read it.
    pub fn new(batch: &'a Batch<'a>, job: JobId, header: Header, prefetched: Option<Vec<LogEvent>>) -> Self {
        Self {
            batch,
            job,
            finished_at_ms: header.job.finished_at_ms,
            attempts: (1..=header.job.attempt).collect(),
            header: Some(header),
            events: prefetched.map(|events| stream::iter(events).map(Ok).boxed()),
            tally: Tally::default(),
            incomplete: 0,
        }
    }

    pub fn is_finished(&self) -> bool {
        self.header.is_none() && self.attempts.is_empty()
    }

    /// Reads about [`FRAME_WEIGHT`] bytes of logs, and returns them as encoded frames. The first call includes the
    /// header. Returns `None` when the record is complete.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Interruption> {
        if self.is_finished() {
            return Ok(None);
        }

        let mut items = Vec::new();
        let mut weight = 0;
        while weight < FRAME_WEIGHT
            && let Some(&attempt) = self.attempts.front()
        {
            let event = self.next_event(attempt).await;
            let log_end = match event.map(|event| event.kind) {
                Ok(Some(Kind::Batch(batch))) => {
                    self.tally.add(&batch);
                    weight += record::weight(&batch);
                    items.push(Item::Batch(attempt, batch));
                    continue;
                }
                Ok(Some(Kind::AttemptEnd(end))) => Ok(end),
                Ok(_) => continue,
                Err(status) => Err(status),
            };

            // The attempt's log has ended, or cannot be read any further.
            let end = self.end_attempt(attempt, log_end).await?;
            items.push(Item::End(attempt, end));
        }

        let header = self.header.take();
        let frames = spawn_blocking(move || record::encode(header.as_ref(), &items)).await.map_err(error::internal)?;
        Ok(Some(frames.map_err(error::internal)?))
    }

    /// The next event of an attempt's log. Subscribes to the log on first use, unless it was prefetched.
    async fn next_event(&mut self, attempt: u32) -> Result<LogEvent, Status> {
        let events = self.events.get_or_insert_with(|| {
            let request = SubscribeLogsRequest { attempt, ..SubscribeLogsRequest::default() };
            ReceiverStream::new(subscribe::serve(self.batch.hub, self.job, &request, Filter::default())).boxed()
        });
        events.next().await.unwrap_or_else(|| Err(error::unavailable("the log has no end")))
    }

    async fn end_attempt(&mut self, attempt: u32, end: Result<AttemptLogEnd, Status>) -> Result<End, Interruption> {
        if let Some((reason, is_permanent)) = self.loss_reason(&end) {
            // Do not overwrite a record of the same attempts with an incomplete record.
            let archived = self.batch.archive.job(self.job).await?;
            if archived.is_some_and(|archived| Some(&archived.job.attempt) >= self.attempts.back()) {
                return Err(Interruption::AlreadyArchived);
            }
            self.batch
                .accept_loss(&format!("the log of job {}, attempt {attempt}: {reason}", self.job), is_permanent)?;
            self.incomplete += 1;
        }

        self.attempts.pop_front();
        self.events = None;
        let end = end.unwrap_or_default();
        Ok(End::of(&std::mem::take(&mut self.tally), end.complete, end.missing_holders))
    }

    /// Why a log is incomplete, and whether the loss is permanent. Lines that were lost with their worker do not count,
    /// because no node ever had them.
    fn loss_reason(&self, end: &Result<AttemptLogEnd, Status>) -> Option<(String, bool)> {
        let end = match end {
            Ok(end) => end,
            Err(status) => return Some((status.message().to_owned(), status.code() == Code::NotFound)),
        };

        let mut unreached = UnreachableOutput::default();
        unreached.record(end);
        if let Some(status) = unreached.error(self.attempts.back().copied().unwrap_or_default()) {
            return Some((status.message().to_owned(), false));
        }

        let is_late = self.batch.now.0.saturating_sub(self.finished_at_ms.unsigned_abs()) > LATE_OUTPUT_WINDOW_MS;
        let is_truncated = !end.complete && (end.log.is_some() || end.gone);
        is_truncated.then(|| ("no node has all of it".to_owned(), is_late))
    }
}
