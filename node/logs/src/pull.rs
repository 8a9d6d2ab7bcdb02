//! Serves this node's copies of logs to other nodes.

use std::{sync::Arc, time::Duration};

use hodei_api_types::convert::from_proto;
use hodei_api_types::log_entries;
use hodei_proto::v1::{LogMark, PullLogRequest, PullLogResponse, pull_log_response::Kind};
use hodei_state::State;
use tokio::{sync::mpsc, time::Instant};
use tonic::Status;

use super::{
    cursor::Cursor,
    file::LogFile,
    filter::{Filter, LineMatcher},
    frame::LogKey,
    hub::{Hub, OpenMode},
};

/// The maximum number of responses queued for a slow reader.
const QUEUE_CAPACITY: usize = 4;
/// How often a search reports its position to the reader.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Streams a log until the reader disconnects, the log is complete or the node stops. Without `follow`, the stream ends
/// after the entries that this node has now.
pub async fn serve(
    hub: &Hub,
    request: &PullLogRequest,
) -> Result<mpsc::Receiver<Result<PullLogResponse, Status>>, Status> {
    let job = from_proto::id(&request.job_id, "job_id")?;
    let filter = Filter::new(&request.grep, request.stream).await?;

    let (answers, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let handler = PullHandler {
        hub: hub.clone(),
        key: LogKey { job, attempt: request.attempt },
        next: request.from_sequence.max(1),
        follow: request.follow,
        line_matcher: LineMatcher::new(filter.clone()),
        filter,
        reported_at: Instant::now(),
        answers,
    };
    hub.spawn_until_stop(handler.run());
    Ok(receiver)
}

struct PullHandler {
    hub: Hub,
    key: LogKey,
    next: u64,
    follow: bool,
    filter: Filter,
    line_matcher: LineMatcher,
    /// When the search position was last reported to the reader.
    reported_at: Instant,
    answers: mpsc::Sender<Result<PullLogResponse, Status>>,
}

/// The reader went away, or an error was sent: nothing more to do.
struct StreamClosed;

impl PullHandler {
    /// Sends the existing entries, then a mark that tells the reader where the log ends for now. With `follow`, repeats
    /// this whenever the log or its job changes, until the log is complete.
    async fn run(mut self) -> Result<(), StreamClosed> {
        let file = match self.hub.open_copy(self.key, OpenMode::Existing).await {
            Ok(Some(file)) => file,
            Ok(None) => return self.mark(LogMark { unknown: true, ..LogMark::default() }).await,
            Err(error) => return self.fail(&error).await,
        };

        let mut job = self.hub.ledger().watch_job(self.key.job);
        let mut progress = file.watch();
        let mut cursor = Cursor::default();
        let mut last_mark = None;

        // An initial mark tells the reader that this node applies the filter, so that batches may skip sequences.
        if !self.filter.passes_all() {
            self.report_position().await?;
        }

        loop {
            job.borrow_and_update();
            progress.borrow_and_update();
            let state = self.hub.ledger().state();
            self.drain(&file, &mut cursor).await?;

            let closed = is_closed(&state, self.key, self.next);
            let mark = LogMark { last_sequence: self.next - 1, closed, unknown: false };
            if last_mark != Some(mark) {
                self.mark(mark).await?;
                last_mark = Some(mark);
            }

            if closed || !self.follow {
                return Ok(());
            }
            if file.progress().failed {
                // Further entries go to the reopened file, so the reader must retry to get them.
                return self.fail(&std::io::Error::other("this node cannot write the log to its disk")).await;
            }

            tokio::select! {
                _ = progress.changed() => {}
                _ = job.changed() => {}
                () = self.answers.closed() => return Err(StreamClosed),
            }
        }
    }

    async fn drain(&mut self, file: &Arc<LogFile>, cursor: &mut Cursor) -> Result<(), StreamClosed> {
        loop {
            let batches = match cursor.read(file, self.next).await {
                Ok(batches) if batches.is_empty() => return Ok(()),
                Ok(batches) => batches,
                Err(error) => return self.fail(&error).await,
            };

            for batch in batches {
                let Some(batch) = log_entries::from_sequence(batch, self.next) else { continue };
                if !self.filter.passes_all() && log_entries::leaves_hole(&batch, self.next) {
                    return self.fail(&std::io::Error::other("this node lacks a part of the log")).await;
                }
                self.next = log_entries::last_sequence(&batch) + 1;
                hodei_state::failpoint!("output::before-forward");
                let candidates = match self.line_matcher.candidates(batch).await {
                    Ok(candidates) => candidates,
                    Err(status) => return self.end_with(status).await,
                };
                for part in candidates {
                    self.send(Kind::Batch(part)).await?;
                }
            }

            if !self.filter.passes_all() && self.reported_at.elapsed() >= PROGRESS_INTERVAL {
                self.report_position().await?;
            }
        }
    }

    async fn send(&self, kind: Kind) -> Result<(), StreamClosed> {
        self.answers.send(Ok(PullLogResponse { kind: Some(kind) })).await.map_err(|_| StreamClosed)
    }

    async fn report_position(&mut self) -> Result<(), StreamClosed> {
        self.reported_at = Instant::now();
        self.mark(LogMark { last_sequence: self.next - 1, ..LogMark::default() }).await
    }

    async fn mark(&self, mark: LogMark) -> Result<(), StreamClosed> {
        self.send(Kind::Mark(mark)).await
    }

    async fn fail(&self, error: &std::io::Error) -> Result<(), StreamClosed> {
        self.end_with(hodei_api_types::error::internal(error)).await
    }

    async fn end_with(&self, status: Status) -> Result<(), StreamClosed> {
        let _ = self.answers.send(Err(status)).await;
        Err(StreamClosed)
    }
}

/// Whether no further entry can come: the attempt has ended and its last entry was sent, or the job was removed.
fn is_closed(state: &State, key: LogKey, next: u64) -> bool {
    let Some(attempt) = state.attempt(key.job, key.attempt) else { return state.job(key.job).is_none() };
    let totals = attempt.end.as_ref().and_then(|end| end.log.as_ref());
    totals.is_some_and(|totals| next > totals.last_sequence)
}
