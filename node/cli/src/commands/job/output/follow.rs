//! Follows the output of a job. The server may change on the way, but each line is printed once and in order.
//!
//! If a stream breaks, a new one is opened on the next server, from the entry after the last one printed. This
//! continues until the job ends or the user interrupts it, even through an outage of the cluster.

use std::{io, time::Duration};

use hodei_api_types::{
    error,
    log_entries::{self, GAP, STDERR},
};
use hodei_client::resuming::{ResumingStream, StreamItem};
use hodei_proto::v1::{AttemptLogEnd, Job, LogBatch, LogEvent, SubscribeLogsRequest, log_event::Kind};
use tonic::{Code, Status};

use super::{
    completeness::{Completeness, report_gap},
    restarts,
};
use crate::{
    client::Client,
    commands::job::{interactive::session::terminal, selector},
    exit::Failure,
    output,
};

/// The delay before another server is asked for missing output.
const MISSING_OUTPUT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How many streams may break in a row without `follow`. This is enough to try each node of a large cluster.
const MAX_BROKEN_STREAMS: usize = 7;

/// How many bytes to write at once.
const MAX_BUFFERED_BYTES: usize = 256 << 10;

/// Why a [`Follower`] has stopped.
pub enum FollowEnd {
    Ended(Box<Job>),
    /// All output so far was printed, and the job has not ended.
    Printed,
    /// All output that could be reached was printed. The rest is on nodes that do not answer. Only without `follow`.
    PartlyUnreachable,
}

/// Which part of a job's output to print.
#[derive(Clone, Debug, Default)]
pub struct OutputSelection {
    pub job: String,
    /// The attempt to print. With `follow`, later attempts are printed too.
    /// 0 selects the newest attempt without `follow`, and all attempts with it.
    pub attempt: u32,
    pub follow: bool,
    /// Start this many entries before the current end of the log. 0 means all entries.
    pub tail: u64,
    /// Skip entries before this time, in Unix milliseconds. 0 means all entries.
    pub since_ms: i64,
}

/// Prints a job's output.
pub struct Follower<'a> {
    client: &'a Client,
    selection: OutputSelection,
    /// The attempt to resume from, or 0 if it is not known yet.
    attempt: u32,
    /// The sequence number to resume from, in the log of `attempt`.
    next_sequence: u64,
    /// How many streams in a row have broken without delivering output.
    broken_streams: usize,
    completeness: Completeness,
    sinks: Sinks,
}

impl<'a> Follower<'a> {
    /// Creates a follower that starts at the first selected entry.
    pub fn new(client: &'a Client, selection: OutputSelection) -> Self {
        let sinks = Sinks::default();
        Self {
            client,
            selection,
            attempt: 0,
            next_sequence: 1,
            broken_streams: 0,
            completeness: Completeness::default(),
            sinks,
        }
    }

    /// Makes later calls of [`Self::run`] continue until the job ends.
    pub fn follow(&mut self) {
        self.selection.follow = true;
    }

    /// Prints output until the job ends or, without `follow`, until the current end of the log.
    ///
    /// # Errors
    /// The request is rejected, no server answers (only without `follow`), or the output cannot be written.
    pub async fn run(&mut self) -> Result<FollowEnd, Failure> {
        let mut stream = ResumingStream::new(self.client, self.selection.follow, output::note_reconnect);
        loop {
            match self.read(&mut stream).await? {
                StreamEnd::Finished(_) if self.completeness.has_unreachable_output() && !self.selection.follow => {
                    return Ok(FollowEnd::PartlyUnreachable);
                }
                StreamEnd::Finished(followed) => return Ok(followed),
                StreamEnd::OutputUnreachable => stream.resume_quietly(MISSING_OUTPUT_RETRY_DELAY).await,
                StreamEnd::Broken(reason) => {
                    self.broken_streams += 1;
                    if self.broken_streams > MAX_BROKEN_STREAMS && !self.selection.follow {
                        return Err(Failure::unreachable(reason));
                    }
                    stream.resume(&reason).await;
                }
            }
        }
    }

    fn request(&self) -> SubscribeLogsRequest {
        let is_resuming = self.attempt > 0;
        SubscribeLogsRequest {
            job: selector(&self.selection.job),
            attempt: if is_resuming { self.attempt } else { self.selection.attempt },
            follow: self.selection.follow,
            from_sequence: self.next_sequence,
            tail: if is_resuming { 0 } else { self.selection.tail },
            since_ms: if is_resuming { 0 } else { self.selection.since_ms },
        }
    }

    /// Prints the events of one stream until it ends or breaks.
    async fn read(&mut self, stream: &mut ResumingStream<'_, SubscribeLogsRequest>) -> Result<StreamEnd, Failure> {
        loop {
            // Keep output buffered only while more output is immediately available.
            let item = match stream.try_next() {
                Some(item) => item,
                None => {
                    self.sinks.flush().await?;
                    stream.next(|| self.request()).await?
                }
            };
            let is_output = matches!(item, StreamItem::Message(LogEvent { kind: Some(Kind::Batch(_)) }));
            if !is_output || self.sinks.are_full() {
                self.sinks.flush().await?;
            }

            let event = match item {
                StreamItem::Message(LogEvent { kind: Some(kind) }) => kind,
                StreamItem::Message(LogEvent { kind: None }) => continue,
                StreamItem::End if self.selection.follow => {
                    return Ok(StreamEnd::Broken("the stream ended early".to_owned()));
                }
                StreamItem::End => return Ok(StreamEnd::Finished(FollowEnd::Printed)),
                StreamItem::Broken(status) if is_rejection(&status) => return Err(Failure::from_status(&status)),
                StreamItem::Broken(status) => return Ok(StreamEnd::Broken(status.message().to_owned())),
            };
            stream.mark_recovered();

            match event {
                Kind::Batch(batch) => self.print(&batch).await?,
                Kind::AttemptEnd(end) => {
                    let must_retry = self.finish_attempt(&end);
                    if must_retry {
                        return Ok(StreamEnd::OutputUnreachable);
                    }
                }
                Kind::Notice(notice) => self.completeness.notice("", &notice),
                Kind::JobEnd(end) => {
                    let job = end.job.ok_or_else(|| Failure::other("invalid response from the node"))?;
                    return Ok(StreamEnd::Finished(FollowEnd::Ended(Box::new(job))));
                }
            }
        }
    }

    /// Handles the end of an attempt's log, and sets the position from which a reconnect resumes. Returns whether the
    /// log must be requested again, because a part of it is on nodes that do not answer.
    fn finish_attempt(&mut self, end: &AttemptLogEnd) -> bool {
        let number = end.attempt.as_ref().map_or(self.attempt, |attempt| attempt.attempt);
        let is_unreachable = self.completeness.attempt_end(&format!("attempt {number}"), end);

        // Retry only if the attempt is known to have a log: a lost attempt may have written nothing.
        if is_unreachable && self.selection.follow && end.log.is_some() {
            let is_at_other_attempt = self.attempt > 0 && self.attempt != number;
            if is_at_other_attempt {
                self.move_to_attempt(number);
            }
            return true;
        }

        if self.selection.follow {
            restarts::report_log_end("", end);
            self.move_to_attempt(number + 1);
        } else if self.attempt != number {
            self.move_to_attempt(number);
        }
        false
    }

    /// Sets the position to the start of an attempt's log.
    fn move_to_attempt(&mut self, number: u32) {
        self.attempt = number;
        self.next_sequence = 1;
    }

    /// Writes the new entries of a batch to the output buffers.
    async fn print(&mut self, batch: &LogBatch) -> Result<(), Failure> {
        if log_entries::check(batch).is_err() {
            return Err(Failure::other("the node sent a damaged batch of log entries"));
        }

        let number = batch.attempt.as_ref().map_or(self.attempt, |attempt| attempt.attempt);
        if number != self.attempt {
            self.move_to_attempt(number);
        }

        // A batch that is entirely new and from one stream is written in one piece.
        let kind = batch.kinds[0];
        let is_new = batch.first_sequence >= self.next_sequence;
        if kind != GAP && is_new && batch.kinds.iter().all(|other| *other == kind) {
            self.sinks.write(kind == STDERR, &batch.data).await?;
        } else {
            for entry in log_entries::entries(batch).filter(|entry| entry.sequence >= self.next_sequence) {
                if entry.kind == GAP {
                    self.sinks.flush().await?;
                    report_gap("", entry.lost_lines());
                } else {
                    self.sinks.write(entry.kind == STDERR, entry.data).await?;
                }
            }
        }

        self.next_sequence = self.next_sequence.max(log_entries::last_sequence(batch) + 1);
        self.broken_streams = 0;
        Ok(())
    }
}

enum StreamEnd {
    Finished(FollowEnd),
    Broken(String),
    /// The next lines are on nodes that do not answer.
    OutputUnreachable,
}

/// Whether a node has rejected the request, so that a retry cannot help.
pub fn is_rejection(status: &Status) -> bool {
    let detail = error::detail(status);
    detail.is_some() && !matches!(status.code(), Code::Unavailable | Code::Internal | Code::DeadlineExceeded)
}

/// Buffered stdout and stderr. If a pipe is closed, its output is discarded, and the job keeps running.
#[derive(Default)]
struct Sinks {
    out: Vec<u8>,
    err: Vec<u8>,
    out_closed: bool,
    err_closed: bool,
}

impl Sinks {
    /// Buffers output. Flushes the other stream first, to preserve the order between stdout and stderr.
    async fn write(&mut self, stderr: bool, bytes: &[u8]) -> Result<(), Failure> {
        let other = if stderr { &self.out } else { &self.err };
        if !other.is_empty() {
            self.flush().await?;
        }

        let buffer = if stderr { &mut self.err } else { &mut self.out };
        buffer.extend_from_slice(bytes);
        Ok(())
    }

    fn are_full(&self) -> bool {
        self.out.len() + self.err.len() >= MAX_BUFFERED_BYTES
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        flush_buffer(false, &mut self.out, &mut self.out_closed).await?;
        flush_buffer(true, &mut self.err, &mut self.err_closed).await
    }
}

async fn flush_buffer(stderr: bool, bytes: &mut Vec<u8>, is_closed: &mut bool) -> Result<(), Failure> {
    let bytes = std::mem::take(bytes);
    let written = if *is_closed || bytes.is_empty() { Ok(()) } else { terminal::show(stderr, bytes).await };
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            *is_closed = true;
            Ok(())
        }
        written => written.map_err(|error| Failure::other(format!("cannot write the output: {error}"))),
    }
}
