//! Keeps copies of logs for another node.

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
    hub::{Hub, Open},
    source::holders::live_gateway,
};

/// Most answers that may wait.
const QUEUE: usize = 512;
/// Most files that stay open for further entries.
const OPEN: usize = 256;
/// How many bytes may come before the disk is looked at again.
pub(super) const DISK_CHECK_BYTES: usize = 16 << 20;
/// Further logs that begin within this time do not look at the disk again.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Begins to take the logs of another node. Each answer says how far a copy is written.
#[must_use]
pub fn serve(
    hub: &Hub,
    requests: impl Stream<Item = Result<CopyLogsRequest, Status>> + Send + Unpin + 'static,
) -> mpsc::Receiver<Result<CopyLogsResponse, Status>> {
    let (answers, receiver) = mpsc::channel(QUEUE);
    let receiving = Receiver {
        hub: hub.clone(),
        answers,
        logs: HashMap::new(),
        progress: Arc::default(),
        turn: 0,
        unlooked: 0,
        room_until: Instant::now(),
    };
    hub.spawn_until_stop(receiving.run(requests));
    receiver
}

pub(super) fn key(job: &str, attempt: u32) -> Option<LogKey> {
    Some(LogKey { job: job.parse().ok()?, attempt })
}

struct Log {
    file: Arc<LogFile>,
    /// The sequence of the last entry that was handed to the file.
    handed: u64,
    /// Whether the sender waits for an answer.
    is_awaited: bool,
    /// The sender knows that entries are missing, and what it sent before is passed over.
    is_lacking: bool,
    turn: u64,
}

struct Receiver {
    hub: Hub,
    answers: mpsc::Sender<Result<CopyLogsResponse, Status>>,
    logs: HashMap<LogKey, Log>,
    progress: Arc<Notify>,
    turn: u64,
    /// Bytes that came since the disk was looked at.
    unlooked: usize,
    /// Until when the disk counts as having room for new logs.
    room_until: Instant,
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
                    Some(Ok(request)) => self.take(request).await?,
                    _ => return Ok(()),
                },
                () = progress.notified() => self.answer_written().await?,
            }
        }
    }

    async fn take(&mut self, request: CopyLogsRequest) -> Result<(), StreamClosed> {
        let CopyLogsRequest { job_id, attempt, batch, anew } = request;
        let Some(key) = key(&job_id, attempt) else { return self.fail(error::invalid("job_id", "a UUID")).await };
        let state = self.hub.ledger().state();
        if is_own(&state, key, self.hub.node()) || state.was_removed(key.job) {
            // The sender is behind: the agent has moved to this node, or the job is gone. This answer stops it.
            let job_id = key.job.to_string();
            let attempt = key.attempt;
            return self.send(CopyLogsResponse { job_id, attempt, own: true, ..CopyLogsResponse::default() }).await;
        }
        if anew && self.is_better(&state, key, batch.as_ref()).await {
            let job_id = key.job.to_string();
            let attempt = key.attempt;
            return self.send(CopyLogsResponse { job_id, attempt, own: true, ..CopyLogsResponse::default() }).await;
        }
        if anew {
            self.logs.remove(&key);
            if let Err(error) = self.hub.discard(key).await {
                return self.fail(error::internal(error)).await;
            }
        }
        self.unlooked += batch.as_ref().map_or(0, |batch| batch.data.len());
        let may_lack_room = self.hub.is_full() || Instant::now() >= self.room_until;
        if (may_lack_room && !self.logs.contains_key(&key)) || self.unlooked >= DISK_CHECK_BYTES {
            if self.hub.has_little_room().await {
                return self.refuse(key, "its log size limit is reached, or its disk is full".to_owned()).await;
            }
            (self.unlooked, self.room_until) = (0, Instant::now() + DISK_CHECK_INTERVAL);
        }
        if !self.logs.contains_key(&key) {
            let file = match self.hub.copy(key, Open::OrCreate).await {
                Ok(Some(file)) => file,
                Ok(None) => return Ok(()),
                Err(error) => return self.refuse(key, error.to_string()).await,
            };
            file.is_second();
            file.listen(&self.progress);
            let handed = file.progress().tally.last_sequence;
            self.close_idle();
            self.logs.insert(key, Log { file, handed, is_awaited: false, is_lacking: false, turn: self.turn });
        }
        self.turn += 1;
        let Some(log) = self.logs.get_mut(&key) else { return Ok(()) };
        log.turn = self.turn;
        let Some(batch) = batch.filter(|batch| log_entries::check(batch).is_ok()) else {
            let file = log.file.clone();
            return self.answer(key, &file, false).await;
        };
        // `repair` may have appended, too.
        log.handed = log.handed.max(log.file.progress().tally.last_sequence);
        if log_entries::leaves_hole(&batch, log.handed + 1) {
            let file = log.file.clone();
            let is_told = std::mem::replace(&mut log.is_lacking, true);
            return if is_told { Ok(()) } else { self.answer(key, &file, true).await };
        }
        log.is_lacking = false;
        log.handed = log.handed.max(log_entries::last_sequence(&batch));
        log.is_awaited = true;
        let file = log.file.clone();
        let is_known = file.progress().kept() >= log.handed;
        if self.hub.append(&file, batch, 0).await.is_err() {
            return Err(StreamClosed);
        }
        if is_known { self.answer_written().await } else { Ok(()) }
    }

    /// Whether this node's copy of a log is whole, or more so than the one that is to replace it.
    async fn is_better(&self, state: &State, key: LogKey, anew: Option<&LogBatch>) -> bool {
        let Ok(Some(own)) = self.hub.copy(key, Open::Existing).await else { return false };
        let tally = own.progress().tally;
        let end = state.attempt(key.job, key.attempt).and_then(|attempt| attempt.end.as_ref()?.log.as_ref());
        if let Some(end) = end {
            return (end.last_sequence, end.checksum) == (tally.last_sequence, tally.checksum);
        }
        let begins_with_gap = anew.is_some_and(|batch| batch.kinds.first() == Some(&log_entries::GAP));
        begins_with_gap && tally.last_sequence > 0 && tally.dropped == 0 && !tally.uncounted
    }

    /// Answers for all logs of which everything is written that came.
    async fn answer_written(&mut self) -> Result<(), StreamClosed> {
        let is_done = |log: &&mut Log| {
            let progress = log.file.progress();
            log.is_awaited && (progress.failed || progress.kept() >= log.handed)
        };
        let mut done = Vec::new();
        for (key, log) in &mut self.logs {
            if is_done(&log) {
                log.is_awaited = false;
                done.push((*key, log.file.clone()));
            }
        }
        for (key, file) in done {
            if file.progress().failed {
                self.logs.remove(&key);
                self.tell_failure(key, &file).await?;
            } else {
                self.answer(key, &file, false).await?;
            }
        }

        // Close the files of removed jobs.
        self.logs.retain(|_, log| log.is_awaited || !log.file.is_cut());
        Ok(())
    }

    /// A refusal would cost all logs of the sender their second copies here.
    async fn tell_failure(&self, key: LogKey, file: &LogFile) -> Result<(), StreamClosed> {
        let is_removed = file.is_cut() && self.hub.ledger().state().job(key.job).is_none();
        if !is_removed && !self.hub.is_too_long(file) {
            return self.refuse(key, "it cannot write logs to its disk".to_owned()).await;
        }
        let job_id = key.job.to_string();
        let attempt = key.attempt;
        self.send(CopyLogsResponse { job_id, attempt, own: true, too_long: !is_removed, ..CopyLogsResponse::default() })
            .await
    }

    async fn answer(&self, key: LogKey, file: &LogFile, lacks: bool) -> Result<(), StreamClosed> {
        let tally = file.progress().tally;
        self.hub.received().lock().insert(key, tally.last_sequence);
        self.send(CopyLogsResponse {
            job_id: key.job.to_string(),
            attempt: key.attempt,
            last_sequence: tally.last_sequence,
            checksum: tally.checksum,
            lacks,
            ..CopyLogsResponse::default()
        })
        .await
    }

    async fn refuse(&self, key: LogKey, why: String) -> Result<(), StreamClosed> {
        let job_id = key.job.to_string();
        let attempt = key.attempt;
        self.send(CopyLogsResponse { job_id, attempt, refused: why, ..CopyLogsResponse::default() }).await
    }

    async fn send(&self, answer: CopyLogsResponse) -> Result<(), StreamClosed> {
        self.answers.send(Ok(answer)).await.map_err(|_| StreamClosed)
    }

    async fn fail(&self, status: Status) -> Result<(), StreamClosed> {
        let _ = self.answers.send(Err(status)).await;
        Err(StreamClosed)
    }

    /// Closes files to which nothing has come for a while.
    fn close_idle(&mut self) {
        if self.logs.len() >= OPEN {
            let before = self.turn.saturating_sub(OPEN as u64 / 2);
            self.logs.retain(|_, log| log.is_awaited || log.turn >= before);
        }
    }
}

/// Whether the agent delivers a log to this node, or has delivered it here last.
fn is_own(state: &State, key: LogKey, me: NodeId) -> bool {
    live_gateway(state, key) == Some(me) || state.log_location(key.job, key.attempt).last == Some(me)
}
