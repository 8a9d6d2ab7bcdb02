//! Decides when to redirect an idle reader to another node, because this node may be partitioned from the one that
//! receives the log. The server reports to [`QuorumLoss`], and uses the same timer for its other streams.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

/// How long a reader waits without data and without a majority before it is sent to another node. An election usually
/// takes less.
pub const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum wait without a majority if this node is the gateway of the log's worker. It is longer because only the
/// gateway receives new lines, until the agent moves to another gateway or its lease expires.
pub const MAX_GATEWAY_NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a reader waits without data for an unreachable gateway before it is sent to another node. This leaves the
/// agent of a dead gateway enough time to move.
pub const SILENT_GATEWAY_TIMEOUT: Duration = Duration::from_secs(15);

/// When this node lost contact with the majority. `None` if it has contact, or if there are no readers.
pub type QuorumLoss = watch::Sender<Option<Instant>>;

/// How long a waiting reader has been without data, and this node without a majority.
pub struct QuorumTimer {
    last_data_at: Instant,
    quorum_loss: watch::Receiver<Option<Instant>>,
}

impl QuorumTimer {
    pub fn new(quorum_loss: &QuorumLoss, now: Instant) -> Self {
        Self { last_data_at: now, quorum_loss: quorum_loss.subscribe() }
    }

    pub fn record_data(&mut self, now: Instant) {
        self.last_data_at = now;
    }

    /// The later of `since` and the arrival of the last data.
    pub fn quiet_since(&self, since: Instant) -> Instant {
        since.max(self.last_data_at)
    }

    /// Waits until there has been neither data nor a majority for `timeout`. Cancel-safe.
    pub async fn lost(&mut self, timeout: Duration) {
        loop {
            let since = *self.quorum_loss.borrow_and_update();
            let until = since.map(|since| self.quiet_since(since) + timeout);
            tokio::select! {
                changed = self.quorum_loss.changed() => if changed.is_err() {
                    // Never happens: the reader's hub keeps a sender, too.
                    std::future::pending::<()>().await;
                },
                () = sleep_until(until.unwrap_or(self.last_data_at)), if until.is_some() => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_timer_runs_only_without_data_and_without_a_majority() {
        let quorum_loss = QuorumLoss::new(None);
        let mut timer = QuorumTimer::new(&quorum_loss, Instant::now());
        let expires_within = async |timer: &mut QuorumTimer, seconds: u64| {
            timeout(Duration::from_secs(seconds), timer.lost(NO_QUORUM_TIMEOUT)).await.is_ok()
        };
        assert!(!expires_within(&mut timer, 60).await, "there is a majority");

        quorum_loss.send_replace(Some(Instant::now()));
        for _ in 0..10 {
            assert!(!expires_within(&mut timer, 1).await);
            timer.record_data(Instant::now());
        }
        assert!(expires_within(&mut timer, 3).await, "nothing has come for two seconds");
    }
}
