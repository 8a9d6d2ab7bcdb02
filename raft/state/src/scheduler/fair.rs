//! Takes jobs by fair share ([`crate::shares`]) in place of the order of the queue.

use super::{Next, Planner};
use crate::shares::{FairShareOrder, MAX_CLASSES};

impl Planner<'_> {
    /// Gives one worker after the other to the queue and the user whose turn it is, as long as a job could be placed.
    pub(super) fn place_fairly(&mut self) {
        let Some(shares) = self.shares.as_ref().filter(|_| self.may_go_on()) else { return };
        let (queue, memory) = (&self.state.indexes.queue, self.memory);
        let ended = self.state.backoff_ended(self.now.stamp);
        let mut heads = queue.heads().filter(|(_, class)| !memory.blocked.is_passed_over(*class));
        let mut turns = FairShareOrder::new(shares, heads.by_ref().take(MAX_CLASSES).chain(ended));
        while self.may_go_on() {
            let Some((party, (order, class))) = self.shares.as_ref().and_then(|shares| turns.next(shares)) else {
                self.has_more_classes = heads.next().is_some();
                break;
            };
            let next = match self.place((order, class), 1) {
                Next::Same => Some(order),
                // A job whose backoff has just ended is not in the queue yet. Its class has a turn of its own.
                Next::InClass if queue.contains(class, order) => queue.after(class, Some(order)),
                Next::InClass | Next::OtherClass => None,
            };
            if let Some(shares) = &self.shares {
                turns.resume(shares, party, next.map(|order| (order, class)));
            }
        }
    }
}
