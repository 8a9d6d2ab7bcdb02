//! Decides when a reader that gets nothing is sent to another node, because this one may be cut off from where the log
//! goes on.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use super::ledger::Ledger;

/// How long a reader waits without data and without a majority before it is sent to another node. An election usually
/// takes less.
pub const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// The upper limit of the same time on the gateway of the log's worker. Without a majority, new lines may come to this
/// node and to no other, until the agent has moved to another gateway or its lease has run out.
pub const MAX_GATEWAY_NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a reader waits without data, while the log's gateway does not answer this node, before it is sent to
/// another node. If the gateway is dead, the agent has left it by then, if it can.
pub const SILENT_GATEWAY_TIMEOUT: Duration = Duration::from_secs(15);
/// How often to look for a majority, and how long to wait for its answer.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Since when no majority can be reached; `None` if one can be reached, or if nobody has asked.
pub type Alone = watch::Sender<Option<Instant>>;

/// Looks for a majority while a reader wants to know. One task does this for all readers of a node.
pub async fn look(ledger: Arc<dyn Ledger>, alone: Alone) {
    loop {
        let begun = Instant::now();
        if alone.receiver_count() == 0 {
            // Forget the old result, so that it does not count against the next reader.
            alone.send_replace(None);
        } else {
            let is_reached = ledger.reaches_majority(begun + QUORUM_CHECK_INTERVAL + ledger.slack()).await;
            alone.send_if_modified(|since| {
                let before = *since;
                *since = if is_reached { None } else { before.or(Some(begun)) };
                *since != before
            });
        }
        sleep_until(begun + QUORUM_CHECK_INTERVAL).await;
    }
}

/// How long a waiting reader has been without data, and this node without a majority.
pub struct Contact {
    came: Instant,
    alone: watch::Receiver<Option<Instant>>,
}

impl Contact {
    /// A reader begins to wait.
    #[must_use]
    pub fn new(alone: &Alone, now: Instant) -> Self {
        Self { came: now, alone: alone.subscribe() }
    }

    /// New data came for the reader.
    pub fn came(&mut self, now: Instant) {
        self.came = now;
    }

    /// Since when no data has come while another condition, which began at `since`, has held.
    #[must_use]
    pub fn quiet_since(&self, since: Instant) -> Instant {
        since.max(self.came)
    }

    /// Waits until there has been neither data nor a majority for `patience`. May be dropped and called again.
    pub async fn lost(&mut self, patience: Duration) {
        loop {
            let since = *self.alone.borrow_and_update();
            let until = since.map(|since| self.quiet_since(since) + patience);
            tokio::select! {
                changed = self.alone.changed() => if changed.is_err() {
                    // Never happens: the reader's hub keeps a sender, too.
                    std::future::pending::<()>().await;
                },
                () = sleep_until(until.unwrap_or(self.came)), if until.is_some() => return,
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
        let alone = Alone::new(None);
        let mut contact = Contact::new(&alone, Instant::now());
        let looking = tokio::spawn(look(Arc::new((replica.clone(), 1)), alone.clone()));
        // Whatever else the reader has to look at meanwhile.
        let within = async |contact: &mut Contact, seconds: u64| {
            for _ in 0..seconds * 10 {
                if timeout(Duration::from_millis(100), contact.lost(NO_QUORUM_TIMEOUT)).await.is_ok() {
                    return true;
                }
            }
            false
        };
        assert!(!within(&mut contact, 60).await, "there is a majority");
        for _ in 0..5 {
            replica.is_alone.store(true, Ordering::Relaxed);
            assert!(!within(&mut contact, 1).await, "for a second there is none");
            replica.is_alone.store(false, Ordering::Relaxed);
            assert!(!within(&mut contact, 5).await, "it is back");
        }
        replica.is_alone.store(true, Ordering::Relaxed);
        for _ in 0..10 {
            assert!(!within(&mut contact, 1).await);
            contact.came(Instant::now());
        }
        assert!(within(&mut contact, 3).await, "nothing has come for two seconds");
        drop(contact);
        sleep_until(Instant::now() + 2 * QUORUM_CHECK_INTERVAL).await;
        assert_eq!(*alone.borrow(), None, "nobody asks");
        looking.abort();
    }
}
