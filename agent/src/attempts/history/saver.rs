//! Sends histories to the cluster: from time to time while an attempt runs, and once more before its result.
//!
//! A result waits only briefly for the last save. If that fails, the history is queued and retried.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use hodei_proto::v1::SaveHistoryRequest;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::attempts::{attempt::Attempt, files::nodes::Nodes, roster::Roster};

const SAVE_HISTORY: &str = "/hodei.v1.HistoryService/SaveHistory";
/// A shorter attempt stores nothing.
const MIN_DURATION_MS: u64 = 30_000;
/// A running attempt is saved whenever it has grown by an eighth, within these bounds. A lost machine loses that much.
const MIN_INTERVAL_MS: u64 = 2 * 60_000;
const MAX_INTERVAL_MS: u64 = 15 * 60_000;
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(20);
const SAVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a result waits for the last save.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Beyond this many ended attempts whose histories wait for a node, the oldest is dropped.
const MAX_UNSAVED: usize = 256;

/// The ended attempts whose last save has failed, oldest first.
#[derive(Default)]
pub struct Saver {
    unsaved: Mutex<VecDeque<Arc<Attempt>>>,
}

/// The save may succeed later.
struct Unavailable;

/// False if the attempt was short, or is saved already.
pub fn needs_final_save(attempt: &Attempt) -> bool {
    let (saved_ms, duration_ms) = attempt.history_progress();
    duration_ms >= MIN_DURATION_MS && duration_ms != saved_ms
}

impl Saver {
    /// Saves the history of an attempt whose processes have ended.
    pub async fn save_final(&self, nodes: &Nodes, attempt: &Arc<Attempt>) {
        if needs_final_save(attempt) && Box::pin(save(nodes, attempt, FINAL_SAVE_TIMEOUT)).await.is_err() {
            self.queue(attempt.clone());
        }
    }

    /// Saves the running attempts that are due, and retries the failed last saves.
    pub async fn run(&self, nodes: &Nodes, roster: &Roster) -> ! {
        loop {
            sleep(POLL_INTERVAL).await;
            // One failure ends the pass, because the other saves would fail too.
            if self.save_due(nodes, roster).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn save_due(&self, nodes: &Nodes, roster: &Roster) -> Result<(), Unavailable> {
        while let Some(attempt) = self.take_oldest() {
            if let Err(error) = save(nodes, &attempt, SAVE_TIMEOUT).await {
                self.queue(attempt);
                return Err(error);
            }
        }

        for attempt in roster.running() {
            let (saved_ms, duration_ms) = attempt.history_progress();
            if duration_ms >= next_save_ms(saved_ms, !attempt.gpus().is_empty()) {
                save(nodes, &attempt, SAVE_TIMEOUT).await?;
            }
        }
        Ok(())
    }

    fn take_oldest(&self) -> Option<Arc<Attempt>> {
        self.unsaved.lock().pop_front()
    }

    fn queue(&self, attempt: Arc<Attempt>) {
        let mut unsaved = self.unsaved.lock();
        if unsaved.len() == MAX_UNSAVED {
            unsaved.pop_front();
        }
        unsaved.push_back(attempt);
    }
}

/// The duration at which a running attempt is saved next. The first save of an attempt with GPUs comes early, because
/// it tells the workers' timeline which devices the attempt has.
fn next_save_ms(saved_ms: u64, has_gpus: bool) -> u64 {
    if saved_ms == 0 && has_gpus {
        return MIN_DURATION_MS;
    }
    saved_ms + (saved_ms / 8).clamp(MIN_INTERVAL_MS, MAX_INTERVAL_MS)
}

/// Tries once to store the history. A refusal is final: the cluster is not upgraded yet, or has removed the job.
async fn save(nodes: &Nodes, attempt: &Attempt, time_limit: Duration) -> Result<(), Unavailable> {
    let Some(history) = attempt.history() else { return Ok(()) };
    let duration_ms = history.duration_ms;
    let request = SaveHistoryRequest { attempt: Some(attempt.wire.clone()), history: Some(history) };

    let mut tries = nodes.retry_state(attempt);
    let result = timeout(time_limit, tries.call_unary(SAVE_HISTORY, &request)).await.map_err(|_| Unavailable)?;
    if let Err(status) = result {
        tracing::debug!(code = ?status.code(), why = status.message(), "a usage history was not stored");
        if !is_refusal(status.code()) {
            tries.fail_over();
            return Err(Unavailable);
        }
    }

    attempt.mark_history_saved(duration_ms);
    Ok(())
}

fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::Unimplemented
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::InvalidArgument
            | Code::NotFound
    )
}

#[cfg(test)]
mod tests {
    use std::iter::successors;

    use super::*;

    #[test]
    fn a_day_long_attempt_is_saved_about_a_hundred_times() {
        let saves = |has_gpus| successors(Some(0), move |ms| Some(next_save_ms(*ms, has_gpus))).skip(1);

        assert_eq!(saves(false).take(2).collect::<Vec<_>>(), [120_000, 240_000]);
        assert_eq!(saves(true).take(2).collect::<Vec<_>>(), [30_000, 150_000]);
        assert!((100..120).contains(&saves(false).take_while(|ms| *ms < 86_400_000).count()));
    }
}
