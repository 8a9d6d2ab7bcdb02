//! Shows the scheduler the submissions that this leader is about to propose. The scheduler can then assign the jobs in
//! the same log entry, which saves one commit.
//!
//! An entry waits for the scheduler only if it is small and the cluster is idle. In other cases, waiting would not make
//! any job start sooner.

use std::{sync::Arc, time::Duration};

use hodei_state::State;
use tokio::sync::Notify;

use crate::{
    machine::{self, Replica},
    types::Batch,
};

/// Entries larger than this do not wait for the scheduler.
const MAX_HELD_BYTES: usize = 16 << 10;
/// The longest time that an entry waits for the scheduler.
const MAX_ENTRY_DELAY: Duration = Duration::from_millis(1);

/// A log entry with submissions that is held back for the scheduler.
#[derive(Clone)]
pub struct UpcomingEntry {
    next: State,
    released: Arc<Notify>,
}

impl UpcomingEntry {
    /// Prepares to hold `batch` back for the scheduler. Returns `None` if waiting is pointless: the entry is large, it
    /// does more than submit jobs, or no job could be assigned at once.
    pub(super) fn on_idle_cluster(replica: &Replica, batch: &Batch) -> Option<Self> {
        if batch.commands.len() > MAX_HELD_BYTES
            || !replica.with(|replicated| replicated.state.can_assign_immediately())
        {
            return None;
        }
        Some(Self::new(machine::after_submissions(&replica.replicated(), batch)?))
    }

    fn new(next: State) -> Self {
        Self { next, released: Arc::default() }
    }

    /// The state as it will be once the entry is committed.
    pub fn next_state(&self) -> &State {
        &self.next
    }

    /// Releases the entry, because the scheduler has nothing to add.
    pub fn release(&self) {
        self.released.notify_one();
    }

    /// Resolves when the entry should wait no longer.
    pub(super) async fn released(&self) {
        // This times out only on a busy node. The scheduler's commands then go into a separate entry.
        let _ = tokio::time::timeout(MAX_ENTRY_DELAY, self.released.notified()).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn an_entry_waits_for_the_loop_only_for_a_limited_time() {
        let upcoming = UpcomingEntry::new(State::default());
        assert!(upcoming.released().now_or_never().is_none());
        upcoming.clone().release();
        assert!(upcoming.released().now_or_never().is_some());
        upcoming.released().await;
    }
}
