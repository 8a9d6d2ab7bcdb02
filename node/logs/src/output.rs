//! Reads the output that an attempt has so far, batch by batch.

use hodei_api_types::{error, log_entries};
use hodei_proto::v1::{LogBatch, LogEvent, SubscribeLogsRequest, log_event::Kind};
use hodei_state::ids::JobId;
use tokio::sync::mpsc;
use tonic::Status;

use crate::{filter::Filter, hub::Hub, subscribe, unreached::UnreachableOutput};

/// The output of one attempt while it is read.
pub struct Output {
    events: mpsc::Receiver<Result<LogEvent, Status>>,
    next: u64,
    /// No entry was read yet, by this request or by one that it resumes.
    is_empty: bool,
}

impl Output {
    /// Starts reading. Ignores `request.follow`: the reader never waits for future lines.
    pub fn read(hub: &Hub, job: JobId, request: SubscribeLogsRequest, filter: Filter) -> Self {
        let request = SubscribeLogsRequest { follow: false, ..request };
        Self::of(subscribe::serve(hub, job, &request, filter), request.from_sequence)
    }

    /// The output in the events of a subscription that begins at `from_sequence`.
    pub fn of(events: mpsc::Receiver<Result<LogEvent, Status>>, from_sequence: u64) -> Self {
        let next = from_sequence.max(1);
        Self { events, next, is_empty: next == 1 }
    }

    /// The output of a job that was never started.
    pub fn none() -> Self {
        Self { events: mpsc::channel(1).1, next: 1, is_empty: true }
    }

    /// The sequence after the last entry that was read.
    pub fn position(&self) -> u64 {
        self.next
    }

    /// The next entries; `None` at the end.
    ///
    /// # Errors
    /// There is more, but it cannot be read now. If nodes do not answer, the message names them.
    pub async fn next(&mut self) -> Result<Option<LogBatch>, Status> {
        while let Some(event) = self.events.recv().await {
            match event?.kind {
                Some(Kind::Batch(batch)) => {
                    self.next = log_entries::last_sequence(&batch) + 1;
                    self.is_empty = false;
                    return Ok(Some(batch));
                }
                Some(Kind::AttemptEnd(end)) => {
                    let mut unreached = UnreachableOutput::default();
                    unreached.record(&end);
                    let number = end.attempt.as_ref().map_or(0, |attempt| attempt.attempt);
                    return unreached.error(number).map_or(Ok(None), Err);
                }
                // Holders of a running attempt are unreachable. Fail only if nothing was read, since further lines will
                // go to a reachable node.
                Some(Kind::Notice(notice)) if self.is_empty => return Err(error::output_unreachable(notice.text)),
                Some(Kind::Notice(_) | Kind::JobEnd(_)) | None => {}
            }
        }
        Ok(None)
    }
}
