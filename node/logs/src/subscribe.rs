//! Sends a job's logs to one client: existing entries and then new ones, attempt after attempt, until the job ends.
//!
//! For each attempt, a subscriber reads the file that the attempt's [`source`] offers. When it has sent
//! all of it, [`verdict`] says whether to wait for more.

use std::{sync::Arc, time::Duration};

use futures::future::OptionFuture;
use hodei_api_types::{convert::to_proto, error, log_entries};
use hodei_proto::v1::{AttemptLogEnd, LogBatch, LogEvent, LogNotice, SubscribeLogsRequest, log_event::Kind};
use hodei_state::{
    State,
    ids::{AttemptRef, JobId, NodeId},
    job::JobState,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};
use tonic::Status;

pub use super::quorum::NO_QUORUM_TIMEOUT;
use super::{
    bulk::Fetch,
    cursor::Cursor,
    file::{LogFile, Progress, blocking},
    filter::{Filter, LineMatcher, TailBuffer},
    frame::LogKey,
    hub::Hub,
    quorum::{MAX_GATEWAY_NO_QUORUM_TIMEOUT, QuorumTimer, SILENT_GATEWAY_TIMEOUT},
    remote_range::RemoteRange,
    source::{self, Feed, holders::live_gateway},
    tail,
    tally::Tally,
    unreached::UnreachableOutput,
    verdict::{MissingEntriesTimer, ReadStatus, Verdict, is_awaited, is_gone, may_still_arrive, verdict},
};
use crate::instruments::FollowerGuard;

/// The maximum number of events queued for a slow client. The rest stays in the file.
const QUEUE_CAPACITY: usize = 4;
/// How long to wait until this node has opened its copy.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts serving a client. The job must exist in this node's applied state. A finished log is searched on its holder.
/// With a filter, `tail` counts matching lines.
pub fn serve(
    hub: &Hub,
    job: JobId,
    request: &SubscribeLogsRequest,
    filter: Filter,
) -> mpsc::Receiver<Result<LogEvent, Status>> {
    serve_merged(hub, job, request, filter, MergeOptions::default())
}

/// Options for a subscription that is merged with those of other jobs.
#[derive(Default)]
pub(super) struct MergeOptions {
    pub fetch: Option<Fetch>,
    pub without_job_end: bool,
}

pub(super) fn serve_merged(
    hub: &Hub,
    job: JobId,
    request: &SubscribeLogsRequest,
    filter: Filter,
    merge_options: MergeOptions,
) -> mpsc::Receiver<Result<LogEvent, Status>> {
    let (events, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let subscriber = Subscriber {
        hub: hub.clone(),
        job,
        merge_options,
        follow: request.follow,
        since_ms: request.since_ms,
        tail: if filter.passes_all() { request.tail } else { 0 },
        tail_buffer: (request.tail > 0 && !filter.passes_all()).then(|| TailBuffer::new(request.tail)),
        line_matcher: LineMatcher::new(filter.clone()),
        filter,
        next: request.from_sequence.max(1),
        quorum_timer: QuorumTimer::new(hub.quorum_loss(), Instant::now()),
        unreached: UnreachableOutput::default(),
        events,
    };

    let stop = hub.stop().clone();
    let attempt = request.attempt;
    hub.spawn(async move {
        let _following = FollowerGuard::begin();
        let events = subscriber.events.clone();
        tokio::select! {
            () = stop.cancelled() => {
                let _ = events.try_send(Err(error::unavailable("the node is stopping")));
            }
            _ = subscriber.run(attempt) => {}
        }
    });
    receiver
}

struct Subscriber {
    hub: Hub,
    job: JobId,
    merge_options: MergeOptions,
    follow: bool,
    since_ms: i64,
    tail: u64,
    /// With a filter and `tail`: buffers the last matching lines until all existing entries were searched.
    tail_buffer: Option<TailBuffer>,
    filter: Filter,
    line_matcher: LineMatcher,
    next: u64,
    quorum_timer: QuorumTimer,
    unreached: UnreachableOutput,
    events: mpsc::Sender<Result<LogEvent, Status>>,
}

/// The client is gone, or was sent an error: nothing more to do.
struct StreamClosed;

impl Subscriber {
    /// Sends the log of `attempt` (0: the default attempt). With `follow`, continues with each later attempt until the
    /// job has ended.
    async fn run(mut self, attempt: u32) -> Result<(), StreamClosed> {
        let mut job = self.hub.ledger().watch_job(self.job);
        let mut attempt = self.first_attempt(attempt);
        loop {
            job.borrow_and_update();
            let Some((newest, terminal)) = self.job_status() else {
                return self.fail(error::not_found(error::code::UNKNOWN_JOB, format!("no job {}", self.job))).await;
            };

            if attempt <= newest {
                self.read_attempt(attempt).await?;
                attempt += 1;
                self.next = 1;
                self.tail = 0;
                if self.follow {
                    continue;
                }
            } else if self.follow && !terminal {
                // The next attempt has not started yet.
                tokio::select! {
                    changed = job.changed() => changed.map_err(|_| StreamClosed)?,
                    () = self.quorum_timer.lost(self.hub.extend_timeout(NO_QUORUM_TIMEOUT)) => {
                        return self.fail_without_quorum().await;
                    }
                    () = self.events.closed() => return Err(StreamClosed),
                }
                continue;
            }
            return self.end().await;
        }
    }

    /// The attempt to start with, unless the client asked for one. With `follow` it is the first attempt, or the newest
    /// if only the last lines are wanted. Without `follow` it is the newest.
    fn first_attempt(&self, asked: u32) -> u32 {
        let newest = self.job_status().map_or(0, |(newest, _)| newest);
        match asked {
            0 if self.follow && self.tail == 0 && self.tail_buffer.is_none() => 1,
            0 => newest.max(1),
            asked => asked,
        }
    }

    fn job_status(&self) -> Option<(u32, bool)> {
        let state = self.hub.ledger().state();
        state.job(self.job).map(|job| (job.attempt, job.state.is_terminal()))
    }

    /// Ends the stream. If output is missing, an error follows the last event, so that clients which ignore the end
    /// events still notice.
    async fn end(&self) -> Result<(), StreamClosed> {
        let Some((newest, true)) = self.job_status() else { return Ok(()) };
        if !self.merge_options.without_job_end
            && let Some(end) = self.hub.ledger().describe(self.job).await
        {
            self.send(Kind::JobEnd(Box::new(end))).await?;
        }
        match self.unreached.error(newest) {
            Some(status) => self.fail(status).await,
            None => Ok(()),
        }
    }

    /// Sends one attempt's log until it is complete, or until there is no reason to wait for more entries.
    async fn read_attempt(&mut self, attempt: u32) -> Result<(), StreamClosed> {
        let key = LogKey { job: self.job, attempt };
        // Two shortcuts avoid starting a source and its cache: the whole log may have been fetched in bulk, or a holder
        // may serve the requested range directly.
        let bulk_fetch = self.merge_options.fetch.take_if(|fetch| fetch.key == key);
        let whole_log = OptionFuture::from(bulk_fetch.map(Fetch::log)).await.flatten();
        let state = self.hub.ledger().state();
        if whole_log.is_none()
            && let Some(part) = RemoteRange::new(&self.hub, &state, key, (self.next, self.tail), &self.filter)
            && !part.is_whole()
        {
            let is_complete = self.read_part(part, key, &state).await?;
            if is_complete {
                return self.attempt_end(key, &state, is_complete, &[], None).await;
            }
        }

        // Otherwise read the file that the feed names. Each iteration sends what is there, and then waits for more.
        let source = whole_log.is_none().then(|| source::of(&self.hub, key));
        let mut job = self.hub.ledger().watch_job(self.job);
        let feed = match &source {
            Some(source) => source.feed(),
            None => watch::Sender::new(Feed::complete(whole_log)).subscribe(),
        };
        let mut reader = AttemptReader::new(key, feed, self.tail == 0);
        let mut has_bypassed_cache = false;
        loop {
            job.borrow_and_update();
            let feed = self.wait_until_open(&mut reader).await?;
            let state = self.hub.ledger().state();

            // If this node cannot cache the log, try once to read directly from a holder.
            let remaining_tail = if reader.is_positioned { 0 } else { self.tail };
            if feed.cache_error.is_some()
                && !has_bypassed_cache
                && let Some(part) = RemoteRange::new(&self.hub, &state, key, (self.next, remaining_tail), &self.filter)
            {
                let is_complete = self.read_part(part, key, &state).await?;
                if is_complete {
                    return self.attempt_end(key, &state, is_complete, &[], None).await;
                }
                has_bypassed_cache = true;
                reader.is_positioned |= self.tail == 0;
            }

            // Send the available entries. Once all existing ones were searched, flush the lines that a filter buffers.
            let verdict = self.advance(&mut reader, &feed, &state).await?;
            match verdict {
                Verdict::Stop { .. } => self.finish_lines().await?,
                Verdict::Wait { .. } if feed.settled || reader.timer.is_over(Instant::now()) => {
                    self.flush_tail().await?;
                }
                _ => {}
            }
            let with_timeout = match verdict {
                Verdict::End { complete, missing, gone } => {
                    return self.attempt_end(key, &state, complete, &missing, gone).await;
                }
                Verdict::Stop { missing } if missing.is_empty() => return Ok(()),
                Verdict::Stop { missing } => return self.notice_missing(&missing).await,
                Verdict::Wait { with_timeout } => with_timeout,
            };

            // Wait for more entries, unless another node is more likely to get them.
            let until = reader.timer.until();
            let no_quorum_timeout = self.no_quorum_timeout(key, &state);
            if let Some(silent) = self.unreachable_gateway(&feed, key, &state) {
                let message = format!("the log continues on node {silent}, which this node cannot read from");
                return self.fail(error::unavailable(message)).await;
            }
            tokio::select! {
                _ = job.changed() => {}
                changed = reader.feed.changed() => changed.map_err(|_| StreamClosed)?,
                () = wait_for_growth(&mut reader.progress) => {}
                () = sleep_until(until), if with_timeout => {}
                () = self.quorum_timer.lost(no_quorum_timeout), if self.follow => {
                    return self.fail_without_quorum().await;
                }
                () = self.events.closed() => return Err(StreamClosed),
            }
        }
    }

    /// Sends a range of a finished log. Returns false if entries are missing, so that the caller must look elsewhere.
    async fn read_part(&mut self, mut part: RemoteRange, key: LogKey, state: &State) -> Result<bool, StreamClosed> {
        let attempt = state.attempt(key.job, key.attempt).map(|attempt| to_proto::attempt_ref(&attempt.id));
        while let Some(batch) = part.next().await {
            self.tail = 0;
            self.forward(LogBatch { attempt: attempt.clone(), ..batch }).await?;
            self.next = part.position();
        }
        self.next = part.position();
        Ok(part.is_over())
    }

    /// Sends the entries of a batch that the client wants.
    async fn forward(&mut self, batch: LogBatch) -> Result<(), StreamClosed> {
        let batch = if self.since_ms > 0 { log_entries::since(batch, self.since_ms) } else { Some(batch) };
        let Some(batch) = batch else { return Ok(()) };
        self.since_ms = 0;
        match self.line_matcher.lines(batch).await {
            Ok(lines) => self.send_or_buffer(lines).await,
            Err(status) => self.fail(status).await.and(Err(StreamClosed)),
        }
    }

    async fn send_or_buffer(&mut self, lines: Vec<LogBatch>) -> Result<(), StreamClosed> {
        for part in lines {
            match &mut self.tail_buffer {
                Some(last) => last.push(part),
                None => self.send(Kind::Batch(part)).await?,
            }
        }
        Ok(())
    }

    async fn flush_tail(&mut self) -> Result<(), StreamClosed> {
        let last = self.tail_buffer.take().into_iter().flat_map(TailBuffer::take).collect();
        self.send_or_buffer(last).await
    }

    /// Flushes the lines that the filter has buffered. Called when no more of this attempt will be read.
    async fn finish_lines(&mut self) -> Result<(), StreamClosed> {
        match self.line_matcher.finish().await {
            Ok(unfinished) => self.send_or_buffer(unfinished).await?,
            Err(status) => return self.fail(status).await.and(Err(StreamClosed)),
        }
        self.flush_tail().await
    }

    /// Returns the feed once this node's copy is open. Until then, the log would look empty.
    async fn wait_until_open(&self, reader: &mut AttemptReader) -> Result<Feed, StreamClosed> {
        let until = Instant::now() + OPEN_TIMEOUT;
        loop {
            let feed = reader.current_feed();
            if !feed.opening {
                return Ok(feed);
            }
            tokio::select! {
                changed = reader.feed.changed() => changed.map_err(|_| StreamClosed)?,
                () = sleep_until(until) => {
                    let message = "this node has not opened its copy of the log yet: retry in a minute";
                    return self.fail(error::unavailable(message)).await.and(Err(StreamClosed));
                }
                () = self.events.closed() => return Err(StreamClosed),
            }
            reader.timer.record_data(Instant::now());
        }
    }

    /// Sends the available entries, and decides whether to wait for more.
    async fn advance(
        &mut self,
        reader: &mut AttemptReader,
        feed: &Feed,
        state: &State,
    ) -> Result<Verdict, StreamClosed> {
        let attempt = state.attempt(self.job, reader.key.attempt);
        let end = attempt.and_then(|attempt| attempt.end.as_ref());
        if end.is_some() {
            reader.timer.ended(Instant::now());
        }
        if feed.cache_error.is_some() {
            reader.timer.record_cache_error(Instant::now());
        }
        let awaited =
            attempt.is_some_and(|attempt| is_awaited(state, attempt, &feed.missing)) && feed.cache_error.is_none();
        reader.timer.set_timeout(self.follow, awaited, Instant::now());

        // A lost attempt has no recorded log length, so only the holders can tell where its log ends. Their answers
        // count only if they were given after the attempt's end.
        let is_current = feed.ended || end.is_none_or(|end| end.log.is_some());
        let settled = feed.settled && is_current;
        let asked_all = feed.asked_all && is_current;
        if !reader.is_positioned {
            let has_found_tail = self.seek_to_tail(reader, feed, settled).await?;
            if !has_found_tail {
                return Ok(Verdict::Wait { with_timeout: true });
            }
        }

        let fence = attempt.map_or(0, |attempt| attempt.id.fence);
        let file_tally = match &feed.file {
            Some(file) => self.drain(file, reader, fence).await?,
            None => Some(Tally::default()),
        };

        // If the file was truncated during the read, the rest must be delivered again. Count at least the last entry as
        // missing, so that the log is not reported as complete.
        let settled = settled && file_tally.is_some();
        let totals = end.and_then(|end| end.log.as_ref());
        let before_last = totals.map_or(u64::MAX, |totals| totals.last_sequence.saturating_sub(1));
        let incomplete_tally = Tally { last_sequence: before_last.min(self.next - 1), ..Tally::default() };
        let tally = file_tally.unwrap_or(incomplete_tally);

        let Some(attempt) = attempt else {
            // The job was removed while its log was read.
            if feed.file.as_ref().is_some_and(|file| file.is_truncated()) {
                let message = format!("the output is incomplete, because job {} was removed", self.job);
                return self.fail(error::not_found(error::code::UNKNOWN_JOB, message)).await.and(Err(StreamClosed));
            }
            return Ok(Verdict::End { complete: false, missing: Vec::new(), gone: None });
        };

        let follow = self.follow;
        let missing = feed.missing.as_slice();
        let has_cache_error = feed.cache_error.is_some();
        let gone = is_gone(state, attempt, asked_all, missing);
        // Check the timer only now, because sending resets it. Do not wait for entries that will never come.
        let never_comes = gone && !may_still_arrive(state, attempt, missing);
        let timed_out = never_comes || reader.timer.is_over(Instant::now());

        let verdict = verdict(&ReadStatus { end, tally, settled, missing, gone, has_cache_error, follow, timed_out });
        match (&verdict, &feed.cache_error) {
            (Verdict::End { complete: false, .. } | Verdict::Stop { .. }, Some(message)) => {
                // Other nodes may have the rest, so send the client to a node that can cache it.
                let status = error::unavailable(format!("this node cannot cache the log: {message}"));
                self.fail(status).await.and(Err(StreamClosed))
            }
            _ => Ok(verdict),
        }
    }

    /// Moves `next` to the start of the last `tail` lines. Returns false if the log's end is not known yet.
    async fn seek_to_tail(
        &mut self,
        reader: &mut AttemptReader,
        feed: &Feed,
        settled: bool,
    ) -> Result<bool, StreamClosed> {
        let len = feed.file.as_ref().map_or(0, |file| file.progress().len);
        if std::mem::replace(&mut reader.seen_len, len) != len {
            reader.timer.record_data(Instant::now());
        }
        if !settled && !reader.timer.is_over(Instant::now()) {
            return Ok(false);
        }

        if let Some(file) = feed.file.clone() {
            let tail = self.tail;
            match blocking(move || tail::start_sequence(&file, tail)).await {
                Ok(start) => self.next = self.next.max(start),
                Err(_) if feed.file.as_ref().is_some_and(|file| file.is_truncated()) => return Ok(false),
                Err(error) => return self.fail(error::internal(error)).await.and(Err(StreamClosed)),
            }
        }
        reader.is_positioned = true;
        Ok(true)
    }

    /// Sends all entries from `next` on. Returns the file's totals from just before the last read, or `None` if the
    /// file was truncated meanwhile.
    async fn drain(
        &mut self,
        file: &Arc<LogFile>,
        reader: &mut AttemptReader,
        fence: u64,
    ) -> Result<Option<Tally>, StreamClosed> {
        let key = reader.key;
        let attempt = to_proto::attempt_ref(&AttemptRef { job: key.job, attempt: key.attempt, fence });
        loop {
            let tally = file.progress().tally;
            let batches = match reader.cursor.read(file, self.next).await {
                Ok(batches) if batches.is_empty() => return Ok(Some(tally)),
                Ok(batches) => batches,
                Err(_) if file.is_truncated() => return Ok(None),
                Err(error) => return self.fail(error::internal(error)).await.and(Err(StreamClosed)),
            };

            let next = self.next;
            for batch in batches {
                let Some(batch) = log_entries::from_sequence(batch, self.next) else { continue };
                self.next = log_entries::last_sequence(&batch) + 1;
                self.forward(LogBatch { attempt: Some(attempt.clone()), ..batch }).await?;
            }
            if self.next > next {
                // Reset the timers after sending, so that waiting for a slow client does not cause a timeout.
                reader.timer.record_data(Instant::now());
                self.quorum_timer.record_data(Instant::now());
            }
        }
    }

    async fn attempt_end(
        &mut self,
        key: LogKey,
        state: &State,
        complete: bool,
        missing: &[NodeId],
        gone: Option<u64>,
    ) -> Result<(), StreamClosed> {
        self.finish_lines().await?;
        let attempt = state.attempt(key.job, key.attempt);
        let end = attempt.and_then(|attempt| attempt.end.as_ref());
        let has_started = attempt.is_some_and(|attempt| attempt.started_at.is_some());
        let event = AttemptLogEnd {
            attempt: attempt.map(|attempt| to_proto::attempt_ref(&attempt.id)),
            complete,
            log: end.and_then(|end| end.log.as_ref()).map(to_proto::log_end),
            missing_holders: missing.iter().map(ToString::to_string).collect(),
            gone: gone.is_some(),
            lost: gone.unwrap_or_default(),
            restarts: has_started && has_next_attempt(state, key),
            reason: end.map(|end| to_proto::named_reason(state, &end.reason)),
        };
        self.unreached.record(&event);
        self.send(Kind::AttemptEnd(event)).await
    }

    async fn notice_missing(&self, missing: &[NodeId]) -> Result<(), StreamClosed> {
        let nodes: Vec<String> = missing.iter().map(ToString::to_string).collect();
        let text = format!("parts of the log are on nodes that do not answer: {}", nodes.join(", "));
        self.send(Kind::Notice(LogNotice { text })).await
    }

    async fn send(&self, kind: Kind) -> Result<(), StreamClosed> {
        self.events.send(Ok(LogEvent { kind: Some(kind) })).await.map_err(|_| StreamClosed)
    }

    /// How long to keep a reader without a majority. The gateway waits longer: it still receives lines, and a reader
    /// that it sends away cannot reconnect without a majority.
    fn no_quorum_timeout(&self, key: LogKey, state: &State) -> Duration {
        let is_gateway = live_gateway(state, key) == Some(self.hub.node());
        let lease = state.spec(key.job).filter(|_| is_gateway).map(|spec| Duration::from_millis(spec.lost_after_ms));
        lease.map_or(NO_QUORUM_TIMEOUT, |lease| lease.clamp(NO_QUORUM_TIMEOUT, MAX_GATEWAY_NO_QUORUM_TIMEOUT))
    }

    /// The gateway of a running attempt, if it has not answered this node for too long. Another node may reach the
    /// gateway, unless the gateway died together with the agent. The caller needs no timer for this check: each failed
    /// request changes the feed, which wakes the subscriber.
    fn unreachable_gateway(&self, feed: &Feed, key: LogKey, state: &State) -> Option<NodeId> {
        let silent = feed.silent.filter(|silent| self.follow && live_gateway(state, key) == Some(silent.gateway))?;
        (silent.last_failed_at >= self.quorum_timer.quiet_since(silent.since) + SILENT_GATEWAY_TIMEOUT)
            .then_some(silent.gateway)
    }

    async fn fail_without_quorum(&self) -> Result<(), StreamClosed> {
        let message =
            "this node reaches no majority or lags behind it, and may be cut off from the node that receives the log";
        self.fail(error::unavailable(message)).await
    }

    async fn fail(&self, status: Status) -> Result<(), StreamClosed> {
        let _ = self.events.send(Err(status)).await;
        Err(StreamClosed)
    }
}

/// One attempt's log while it is read.
struct AttemptReader {
    key: LogKey,
    feed: watch::Receiver<Feed>,
    progress: Option<watch::Receiver<Progress>>,
    cursor: Cursor,
    pulled: u64,
    timer: MissingEntriesTimer,
    /// Whether it is known where the last `tail` lines begin.
    is_positioned: bool,
    /// The file's length at the last try to find the tail. The reader keeps waiting while the length grows.
    seen_len: u64,
}

impl AttemptReader {
    fn new(key: LogKey, feed: watch::Receiver<Feed>, is_positioned: bool) -> Self {
        let cursor = Cursor::default();
        let timer = MissingEntriesTimer::new(Instant::now());
        Self { key, feed, progress: None, cursor, pulled: 0, timer, is_positioned, seen_len: 0 }
    }

    /// Returns the current feed and marks it as seen, so that only later changes wake the subscriber.
    fn current_feed(&mut self) -> Feed {
        let feed = self.feed.borrow_and_update().clone();
        // New entries restart the timer for missing entries, unless this node cannot cache them: it would then pull
        // the same entries forever.
        if std::mem::replace(&mut self.pulled, feed.pulled) != feed.pulled && feed.cache_error.is_none() {
            self.timer.record_data(Instant::now());
        }
        self.progress = feed.file.as_ref().map(|file| {
            let mut progress = file.watch();
            progress.borrow_and_update();
            progress
        });
        feed
    }
}

/// Waits until the file grows; forever if there is none.
async fn wait_for_growth(progress: &mut Option<watch::Receiver<Progress>>) {
    if let Some(progress) = progress
        && progress.changed().await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}

/// Whether another attempt is known to follow this one. A gang member is also pending while the rest of its round runs,
/// even if that round is the last.
fn has_next_attempt(state: &State, key: LogKey) -> bool {
    let Some(job) = state.job(key.job) else { return false };
    let is_round_live = state.gang_of(job.id).is_some_and(|gang| state.live_attempts_of(gang).next().is_some());
    key.attempt < job.attempt || (job.state == JobState::Pending && !is_round_live)
}
