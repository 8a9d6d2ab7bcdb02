//! Follows the output of a job. The server may change on the way, but each line is printed once and in order.
//!
//! If a stream breaks, a new one is opened on the next server, from the entry after the last one printed. This
//! continues until the job ends or the user interrupts it, even through an outage of the cluster.

use std::{io, time::Duration};

use hodei_api_types::{
    error,
    log_entries::{self, GAP, STDERR},
};
use hodei_client::resuming::{Next, Resuming};
use hodei_proto::v1::{Job, LogBatch, LogEvent, SubscribeLogsRequest, log_event::Kind};
use tonic::{Code, Status};

use super::{
    completeness::{Completeness, tell_gap},
    selector,
    session::terminal,
};
use crate::{client::Client, exit::Failure, output};

/// The delay before another server is asked for missing output.
const MISSING_OUTPUT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How many streams may break in a row without `follow`. This is enough to try each node of a large cluster.
const MAX_BREAKS: usize = 7;

/// How many bytes to write at once.
const MAX_BUFFERED_BYTES: usize = 256 << 10;

/// Why a [`Follower`] has stopped.
pub enum FollowEnd {
    Ended(Box<Job>),
    /// All output so far was printed, and the job has not ended.
    Printed,
    /// All output that could be reached was printed. The rest is on nodes that do not answer. Only without `follow`.
    Lacking,
}

/// Which part of a job's output to print.
#[derive(Clone, Debug, Default)]
pub struct OutputSelection {
    pub job: String,
    /// The attempt; with `follow`, also the later ones. 0 means the newest attempt, and with `follow` all attempts.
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
    wanted: OutputSelection,
    /// The attempt to resume from, or 0 if it is not known yet.
    attempt: u32,
    /// The sequence number to resume from, in the log of `attempt`.
    next: u64,
    /// How many streams in a row have broken without delivering output.
    breaks: usize,
    completeness: Completeness,
    sinks: Sinks,
}

impl<'a> Follower<'a> {
    /// Creates a follower that starts at the first selected entry.
    #[must_use]
    pub fn new(client: &'a Client, wanted: OutputSelection) -> Self {
        let sinks = Sinks::default();
        Self { client, wanted, attempt: 0, next: 1, breaks: 0, completeness: Completeness::default(), sinks }
    }

    /// Makes later calls of [`Self::run`] continue until the job ends.
    pub fn follow(&mut self) {
        self.wanted.follow = true;
    }

    /// Prints output until the job ends or, without `follow`, until the current end of the log.
    ///
    /// # Errors
    /// The request is rejected, no server answers (only without `follow`), or the output cannot be written.
    pub async fn run(&mut self) -> Result<FollowEnd, Failure> {
        let mut stream = Resuming::new(self.client, self.wanted.follow, output::note_reconnect);
        loop {
            match self.read(&mut stream).await? {
                Step::Done(_) if self.completeness.is_lacking() && !self.wanted.follow => {
                    return Ok(FollowEnd::Lacking);
                }
                Step::Done(followed) => return Ok(followed),
                Step::Missing => stream.resume_quietly(MISSING_OUTPUT_RETRY_DELAY).await,
                Step::Broken(why) => {
                    self.breaks += 1;
                    if self.breaks > MAX_BREAKS && !self.wanted.follow {
                        return Err(Failure::unreachable(why));
                    }
                    stream.resume(&why).await;
                }
            }
        }
    }

    fn request(&self) -> SubscribeLogsRequest {
        let begun = self.attempt > 0;
        SubscribeLogsRequest {
            job: selector(&self.wanted.job),
            attempt: if begun { self.attempt } else { self.wanted.attempt },
            follow: self.wanted.follow,
            from_sequence: self.next,
            tail: if begun { 0 } else { self.wanted.tail },
            since_ms: if begun { 0 } else { self.wanted.since_ms },
        }
    }

    /// Prints the events of one stream until it ends or breaks.
    async fn read(&mut self, stream: &mut Resuming<'_, SubscribeLogsRequest>) -> Result<Step, Failure> {
        loop {
            // Keep output buffered only while more output is immediately available.
            let event = match stream.ready() {
                Some(event) => event,
                None => {
                    self.sinks.flush().await?;
                    stream.next(|| self.request()).await?
                }
            };
            let is_output = matches!(event, Next::Message(LogEvent { kind: Some(Kind::Batch(_)) }));
            if !is_output || self.sinks.are_full() {
                self.sinks.flush().await?;
            }

            let event = match event {
                Next::Message(LogEvent { kind: Some(kind) }) => kind,
                Next::Message(LogEvent { kind: None }) => continue,
                Next::End if self.wanted.follow => return Ok(Step::Broken("the stream ended early".to_owned())),
                Next::End => return Ok(Step::Done(FollowEnd::Printed)),
                Next::Broken(status) if is_definite(&status) => return Err(Failure::from_status(&status)),
                Next::Broken(status) => return Ok(Step::Broken(status.message().to_owned())),
            };
            stream.recovered();

            match event {
                Kind::Batch(batch) => self.print(&batch).await?,
                Kind::AttemptEnd(end) => {
                    let number = end.attempt.as_ref().map_or(self.attempt, |attempt| attempt.attempt);
                    let missing = self.completeness.attempt_end(&format!("attempt {number}"), &end);
                    // Wait only for lines that are known to exist. A lost attempt may have written none.
                    if missing && self.wanted.follow && end.log.is_some() {
                        if self.attempt > 0 && self.attempt != number {
                            self.move_to_attempt(number);
                        }
                        return Ok(Step::Missing);
                    }

                    if self.wanted.follow {
                        self.move_to_attempt(number + 1);
                    } else if self.attempt != number {
                        self.move_to_attempt(number);
                    }
                }
                Kind::Notice(notice) => self.completeness.notice("", &notice),
                Kind::JobEnd(end) => {
                    let job = end.job.ok_or_else(|| Failure::other("invalid response from the node"))?;
                    return Ok(Step::Done(FollowEnd::Ended(Box::new(job))));
                }
            }
        }
    }

    /// Sets the position to the start of an attempt's log.
    fn move_to_attempt(&mut self, number: u32) {
        self.attempt = number;
        self.next = 1;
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
        let is_new = batch.first_sequence >= self.next;
        if kind != GAP && is_new && batch.kinds.iter().all(|other| *other == kind) {
            self.sinks.write(kind == STDERR, &batch.data).await?;
        } else {
            for entry in log_entries::entries(batch).filter(|entry| entry.sequence >= self.next) {
                if entry.kind == GAP {
                    self.sinks.flush().await?;
                    tell_gap("", entry.lost());
                } else {
                    self.sinks.write(entry.kind == STDERR, entry.data).await?;
                }
            }
        }

        self.next = self.next.max(log_entries::last_sequence(batch) + 1);
        self.breaks = 0;
        Ok(())
    }
}

enum Step {
    Done(FollowEnd),
    Broken(String),
    /// The next lines are on nodes that do not answer.
    Missing,
}

/// Whether a node has rejected the request, so that a retry cannot help.
pub fn is_definite(status: &Status) -> bool {
    let detail = error::detail(status);
    detail.is_some() && !matches!(status.code(), Code::Unavailable | Code::Internal | Code::DeadlineExceeded)
}

/// Buffered stdout and stderr. If a pipe is closed, its output is discarded, and the job keeps running.
#[derive(Default)]
struct Sinks {
    out: Vec<u8>,
    err: Vec<u8>,
    out_gone: bool,
    err_gone: bool,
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
        put(false, &mut self.out, &mut self.out_gone).await?;
        put(true, &mut self.err, &mut self.err_gone).await
    }
}

async fn put(stderr: bool, bytes: &mut Vec<u8>, gone: &mut bool) -> Result<(), Failure> {
    let bytes = std::mem::take(bytes);
    let written = if *gone || bytes.is_empty() { Ok(()) } else { terminal::show(stderr, bytes).await };
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            *gone = true;
            Ok(())
        }
        written => written.map_err(|error| Failure::other(format!("cannot write the output: {error}"))),
    }
}
