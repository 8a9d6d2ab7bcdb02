//! Stores second copies of logs for another node.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{Stream, StreamExt as _};
use hodei_api_types::{error, log_entries};
use hodei_proto::v1::{CopyLogsRequest, CopyLogsResponse, LogBatch};
use hodei_state::{State, ids::NodeId};
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};
use tonic::Status;

use crate::{
    file::LogFile,
    frame::LogKey,
    hub::{Hub, OpenMode},
    source::holders::live_gateway,
};

/// The maximum number of responses that are queued for the sending node.
const QUEUE_CAPACITY: usize = 512;
/// The maximum number of files that stay open for further entries.
const MAX_OPEN_LOGS: usize = 256;
/// How many bytes may arrive between two checks of the disk space.
pub(super) const DISK_CHECK_BYTES: usize = 16 << 20;
/// How long a successful check of the disk space stays valid for new logs.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Starts receiving the logs of another node. Each response reports how far a copy is written.
pub fn serve(
    hub: &Hub,
    requests: impl Stream<Item = Result<CopyLogsRequest, Status>> + Send + Unpin + 'static,
) -> mpsc::Receiver<Result<CopyLogsResponse, Status>> {
    let (answers, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let receiving = Receiver {
        hub: hub.clone(),
        answers,
        logs: HashMap::new(),
        progress: Arc::default(),
        turn: 0,
        unchecked_bytes: 0,
        disk_check_valid_until: Instant::now(),
    };
    hub.spawn_until_stop(receiving.run(requests));
    receiver
}

pub(super) fn key(job: &str, attempt: u32) -> Option<LogKey> {
    Some(LogKey { job: job.parse().ok()?, attempt })
}

struct IncomingLog {
    file: Arc<LogFile>,
    /// The sequence of the last entry that was queued for writing.
    queued_sequence: u64,
    /// Whether the sender waits for an answer.
    is_awaited: bool,
    /// A hole was reported to the sender. Batches still in flight are ignored until it resends the missing entries.
    has_reported_hole: bool,
    /// The value of the request counter `Receiver::turn` when this log was last used.
    turn: u64,
}

struct Receiver {
    hub: Hub,
    answers: mpsc::Sender<Result<CopyLogsResponse, Status>>,
    logs: HashMap<LogKey, IncomingLog>,
    progress: Arc<Notify>,
    /// Counts requests, to find the least recently used logs.
    turn: u64,
    /// The bytes received since the last check of the disk space.
    unchecked_bytes: usize,
    /// Until when new logs are accepted without checking the disk space.
    disk_check_valid_until: Instant,
}

/// The stream is over.
struct StreamClosed;

impl Receiver {
    async fn run(
        mut self,
        mut requests: impl Stream<Item = Result<CopyLogsRequest, Status>> + Unpin,
    ) -> Result<(), StreamClosed> {
        loop {
            let progress = self.progress.clone();
            tokio::select! {
                request = requests.next() => match request {
                    Some(Ok(request)) => self.handle_request(request).await?,
                    _ => return Ok(()),
                },
                () = progress.notified() => self.answer_written().await?,
            }
        }
    }

    /// Stores one batch of a log, or tells the sender why not. If the two copies have diverged, the sender sets the
    /// request's `anew` flag, which asks this node to discard its copy first.
    async fn handle_request(&mut self, request: CopyLogsRequest) -> Result<(), StreamClosed> {
        let CopyLogsRequest { job_id, attempt, batch, anew: replaces_copy } = request;
        let Some(key) = key(&job_id, attempt) else { return self.fail(error::invalid("job_id", "a UUID")).await };

        let state = self.hub.ledger().state();
        let is_sender_stale = is_own(&state, key, self.hub.node()) || state.was_removed(key.job);
        if is_sender_stale || (replaces_copy && self.is_local_copy_better(&state, key, batch.as_ref()).await) {
            // The response's `own` flag makes the sender stop replicating this log.
            let job_id = key.job.to_string();
            let attempt = key.attempt;
            return self.send(CopyLogsResponse { job_id, attempt, own: true, ..CopyLogsResponse::default() }).await;
        }
        if replaces_copy {
            self.logs.remove(&key);
            if let Err(error) = self.hub.discard(key).await {
                return self.fail(error::internal(error)).await;
            }
        }

        // Check the disk space for a new log, and periodically as logs grow.
        self.unchecked_bytes += batch.as_ref().map_or(0, |batch| batch.data.len());
        let may_lack_space = self.hub.is_full() || Instant::now() >= self.disk_check_valid_until;
        let is_new_log = !self.logs.contains_key(&key);
        if (is_new_log && may_lack_space) || self.unchecked_bytes >= DISK_CHECK_BYTES {
            if self.hub.is_low_on_space().await {
                return self.refuse(key, "its log size limit is reached, or its disk is full".to_owned()).await;
            }
            self.unchecked_bytes = 0;
            self.disk_check_valid_until = Instant::now() + DISK_CHECK_INTERVAL;
        }

        if is_new_log {
            let file = match self.hub.open_copy(key, OpenMode::OrCreate).await {
                Ok(Some(file)) => file,
                Ok(None) => return Ok(()),
                Err(error) => return self.refuse(key, error.to_string()).await,
            };
            file.mark_as_second_copy();
            file.listen(&self.progress);
            let queued_sequence = file.progress().tally.last_sequence;
            self.close_idle();
            self.logs.insert(
                key,
                IncomingLog { file, queued_sequence, is_awaited: false, has_reported_hole: false, turn: self.turn },
            );
        }

        self.append(key, batch).await
    }

    /// Appends a batch to an open log. Without a valid batch, only reports how far the log is written.
    async fn append(&mut self, key: LogKey, batch: Option<LogBatch>) -> Result<(), StreamClosed> {
        self.turn += 1;
        let Some(log) = self.logs.get_mut(&key) else { return Ok(()) };
        log.turn = self.turn;
        let Some(batch) = batch.filter(|batch| log_entries::check(batch).is_ok()) else {
            let file = log.file.clone();
            return self.send(self.record_position(key, &file)).await;
        };

        // The repair task may have appended entries to the same file meanwhile.
        log.queued_sequence = log.queued_sequence.max(log.file.progress().tally.last_sequence);
        if log_entries::leaves_hole(&batch, log.queued_sequence + 1) {
            let file = log.file.clone();
            if std::mem::replace(&mut log.has_reported_hole, true) {
                return Ok(());
            }
            return self.send(CopyLogsResponse { lacks: true, ..self.record_position(key, &file) }).await;
        }

        log.has_reported_hole = false;
        log.queued_sequence = log.queued_sequence.max(log_entries::last_sequence(&batch));
        log.is_awaited = true;
        let file = log.file.clone();
        let is_duplicate = file.progress().persisted_sequence() >= log.queued_sequence;
        if self.hub.append(&file, batch, 0).await.is_err() {
            return Err(StreamClosed);
        }
        // A duplicate batch causes no progress notification, so answer it now.
        if is_duplicate { self.answer_written().await } else { Ok(()) }
    }

    /// Whether to keep the local copy although the sender wants to replace it, starting with `first_batch`. The copy
    /// is kept if it is complete, or if it has entries that the replacement marks as lost.
    async fn is_local_copy_better(&self, state: &State, key: LogKey, first_batch: Option<&LogBatch>) -> bool {
        let Ok(Some(own)) = self.hub.open_copy(key, OpenMode::Existing).await else { return false };
        let tally = own.progress().tally;
        let end = state.attempt(key.job, key.attempt).and_then(|attempt| attempt.end.as_ref()?.log.as_ref());
        if let Some(end) = end {
            return (end.last_sequence, end.checksum) == (tally.last_sequence, tally.checksum);
        }

        let begins_with_gap = first_batch.is_some_and(|batch| batch.kinds.first() == Some(&log_entries::GAP));
        begins_with_gap && tally.last_sequence > 0 && tally.dropped == 0 && !tally.uncounted
    }

    /// Answers for each log whose received entries are all written, or whose write has failed.
    async fn answer_written(&mut self) -> Result<(), StreamClosed> {
        let mut done = Vec::new();
        for (key, log) in &mut self.logs {
            let progress = log.file.progress();
            let has_write_ended = progress.failed || progress.persisted_sequence() >= log.queued_sequence;
            if log.is_awaited && has_write_ended {
                log.is_awaited = false;
                done.push((*key, log.file.clone()));
            }
        }

        for (key, file) in done {
            if file.progress().failed {
                self.logs.remove(&key);
                self.report_failure(key, &file).await?;
            } else {
                self.send(self.record_position(key, &file)).await?;
            }
        }

        // Close the files of removed jobs.
        self.logs.retain(|_, log| log.is_awaited || !log.file.is_truncated());
        Ok(())
    }

    /// Reports a failed write. A refusal stops the replication of all the sender's logs, so if the log was merely
    /// removed or is too long, the response stops only this log.
    async fn report_failure(&self, key: LogKey, file: &LogFile) -> Result<(), StreamClosed> {
        let is_removed = file.is_truncated() && self.hub.ledger().state().job(key.job).is_none();
        if !is_removed && !self.hub.is_too_long(file) {
            return self.refuse(key, "it cannot write logs to its disk".to_owned()).await;
        }
        let job_id = key.job.to_string();
        let attempt = key.attempt;
        self.send(CopyLogsResponse { job_id, attempt, own: true, too_long: !is_removed, ..CopyLogsResponse::default() })
            .await
    }

    /// Records how far a copy is written, for `repair`, and returns the response that reports it.
    fn record_position(&self, key: LogKey, file: &LogFile) -> CopyLogsResponse {
        let tally = file.progress().tally;
        self.hub.received().lock().insert(key, tally.last_sequence);
        CopyLogsResponse {
            job_id: key.job.to_string(),
            attempt: key.attempt,
            last_sequence: tally.last_sequence,
            checksum: tally.checksum,
            ..CopyLogsResponse::default()
        }
    }

    async fn refuse(&self, key: LogKey, reason: String) -> Result<(), StreamClosed> {
        let job_id = key.job.to_string();
        let attempt = key.attempt;
        self.send(CopyLogsResponse { job_id, attempt, refused: reason, ..CopyLogsResponse::default() }).await
    }

    async fn send(&self, answer: CopyLogsResponse) -> Result<(), StreamClosed> {
        self.answers.send(Ok(answer)).await.map_err(|_| StreamClosed)
    }

    async fn fail(&self, status: Status) -> Result<(), StreamClosed> {
        let _ = self.answers.send(Err(status)).await;
        Err(StreamClosed)
    }

    /// Closes the least recently used files if too many are open.
    fn close_idle(&mut self) {
        if self.logs.len() >= MAX_OPEN_LOGS {
            let before = self.turn.saturating_sub(MAX_OPEN_LOGS as u64 / 2);
            self.logs.retain(|_, log| log.is_awaited || log.turn >= before);
        }
    }
}

/// Whether the agent delivers a log to this node, or has delivered it here last.
fn is_own(state: &State, key: LogKey, me: NodeId) -> bool {
    live_gateway(state, key) == Some(me) || state.log_location(key.job, key.attempt).last == Some(me)
}
