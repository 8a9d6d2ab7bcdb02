//! Decides when to redirect an idle reader to another node, because this node may be partitioned from the one that
//! receives the log.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use super::ledger::Ledger;

/// How long a reader waits without data and without a majority before it is sent to another node. An election usually
/// takes less.
pub const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum wait without a majority if this node is the gateway of the log's worker. It is longer because only the
/// gateway receives new lines, until the agent moves to another gateway or its lease expires.
pub const MAX_GATEWAY_NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a reader waits without data for an unreachable gateway before it is sent to another node. This leaves the
/// agent of a dead gateway enough time to move.
pub const SILENT_GATEWAY_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval and the timeout of quorum checks.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// When this node lost contact with the majority. `None` if it has contact, or if there are no readers.
pub type QuorumLoss = watch::Sender<Option<Instant>>;

/// Checks for a quorum periodically while there are readers. One task does this for all readers of a node.
pub async fn monitor_quorum(ledger: Arc<dyn Ledger>, quorum_loss: QuorumLoss) {
    loop {
        let started_at = Instant::now();
        if quorum_loss.receiver_count() == 0 {
            // Forget the old result, so that it does not count against the next reader.
            quorum_loss.send_replace(None);
        } else {
            let has_quorum = ledger.reaches_majority(started_at + QUORUM_CHECK_INTERVAL + ledger.slack()).await;
            quorum_loss.send_if_modified(|since| {
                let before = *since;
                *since = if has_quorum { None } else { before.or(Some(started_at)) };
                *since != before
            });
        }
        sleep_until(started_at + QUORUM_CHECK_INTERVAL).await;
    }
}

/// How long a waiting reader has been without data, and this node without a majority.
pub struct QuorumTimer {
    last_data_at: Instant,
    quorum_loss: watch::Receiver<Option<Instant>>,
}

impl QuorumTimer {
    #[must_use]
    pub fn new(quorum_loss: &QuorumLoss, now: Instant) -> Self {
        Self { last_data_at: now, quorum_loss: quorum_loss.subscribe() }
    }

    pub fn record_data(&mut self, now: Instant) {
        self.last_data_at = now;
    }

    /// The later of `since` and the arrival of the last data.
    #[must_use]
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
    use std::sync::atomic::Ordering;

    use tokio::time::timeout;

    use super::*;
    use hodei_test_support::fixture::Replica;

    #[tokio::test(start_paused = true)]
    async fn a_majority_that_is_away_for_a_moment_is_waited_for() {
        let replica = Replica::new();
        let quorum_loss = QuorumLoss::new(None);
        let mut quorum_timer = QuorumTimer::new(&quorum_loss, Instant::now());
        let looking = tokio::spawn(monitor_quorum(Arc::new((replica.clone(), 1)), quorum_loss.clone()));
        // Whatever else the reader has to look at meanwhile.
        let within = async |quorum_timer: &mut QuorumTimer, seconds: u64| {
            for _ in 0..seconds * 10 {
                if timeout(Duration::from_millis(100), quorum_timer.lost(NO_QUORUM_TIMEOUT)).await.is_ok() {
                    return true;
                }
            }
            false
        };
        assert!(!within(&mut quorum_timer, 60).await, "there is a majority");
        for _ in 0..5 {
            replica.is_alone.store(true, Ordering::Relaxed);
            assert!(!within(&mut quorum_timer, 1).await, "for a second there is none");
            replica.is_alone.store(false, Ordering::Relaxed);
            assert!(!within(&mut quorum_timer, 5).await, "it is back");
        }
        replica.is_alone.store(true, Ordering::Relaxed);
        for _ in 0..10 {
            assert!(!within(&mut quorum_timer, 1).await);
            quorum_timer.record_data(Instant::now());
        }
        assert!(within(&mut quorum_timer, 3).await, "nothing has come for two seconds");
        drop(quorum_timer);
        sleep_until(Instant::now() + 2 * QUORUM_CHECK_INTERVAL).await;
        assert_eq!(*quorum_loss.borrow(), None, "nobody asks");
        looking.abort();
    }
}
