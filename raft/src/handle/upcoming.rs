//! Submissions that this node is about to propose as leader, for its loop that assigns jobs. What the loop adds goes
//! into the same entry.
//!
//! Only a small entry waits for the loop, and only on an idle cluster. Elsewhere nobody would gain from it.

use std::{sync::Arc, time::Duration};

use hodei_state::State;
use tokio::sync::Notify;

use crate::{
    machine::{self, Replica},
    types::Batch,
};

/// An entry with more bytes of commands does not wait.
const MOST_BYTES: usize = 16 << 10;
/// How long an entry waits.
const MAX_ENTRY_DELAY: Duration = Duration::from_millis(1);

/// An entry with submissions that waits for the leader's loop.
#[derive(Clone)]
pub struct Upcoming {
    next: State,
    considered: Arc<Notify>,
}

impl Upcoming {
    /// `None` if the entry does more than submit jobs, or if nobody would gain from it.
    pub(super) fn on_idle_cluster(replica: &Replica, batch: &Batch) -> Option<Self> {
        if batch.commands.len() > MOST_BYTES || !replica.with(|replicated| replicated.state.waits_for_jobs()) {
            return None;
        }
        Some(Self::new(machine::after_submissions(&replica.replicated(), batch)?))
    }

    fn new(next: State) -> Self {
        Self { next, considered: Arc::default() }
    }

    /// The state as it will be once the entry is committed.
    #[must_use]
    pub fn next(&self) -> &State {
        &self.next
    }

    /// Lets the entry go on its way, because nothing will be added to it.
    pub fn add_nothing(&self) {
        self.considered.notify_one();
    }

    /// Resolves when the entry should wait no longer.
    pub(super) async fn considered(&self) {
        // The loop is late only if this node is busy. Then what it adds makes an entry of its own.
        let _ = tokio::time::timeout(MAX_ENTRY_DELAY, self.considered.notified()).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn an_entry_waits_for_the_loop_only_for_a_limited_time() {
        let upcoming = Upcoming::new(State::default());
        assert!(upcoming.considered().now_or_never().is_none());
        upcoming.clone().add_nothing();
        assert!(upcoming.considered().now_or_never().is_some());
        upcoming.considered().await;
    }
}
