//! Decides which notification the leader tries to deliver next. A new leader starts over with an empty [`DeliveryQueue`].

use std::{collections::BTreeMap, time::Duration};

use hodei_common::retry::Backoff;
use tokio::time::Instant;

/// Maximum number of notify commands that run at once.
const MAX_DELIVERIES: usize = 8;
/// A retry starts only while fewer commands run, so that retries that hang leave capacity for new notifications.
const MAX_DELIVERIES_FOR_RETRY: usize = MAX_DELIVERIES / 2;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(15 * 60));

#[derive(Default)]
pub(super) struct DeliveryQueue {
    /// The number of the newest notification that was tried.
    newest_tried: u64,
    running: usize,
    /// The notifications whose last delivery has failed, by number.
    failures: BTreeMap<u64, FailedDelivery>,
}

struct FailedDelivery {
    error: String,
    backoff: Backoff,
    /// `None` while the retry runs.
    retry_at: Option<Instant>,
}

impl DeliveryQueue {
    /// Chooses a notification, and counts it as running. `next_after` finds the notification that follows a number.
    pub(super) fn start(&mut self, next_after: impl FnOnce(u64) -> Option<u64>, now: Instant) -> Option<u64> {
        if self.running >= MAX_DELIVERIES {
            return None;
        }

        let number = next_after(self.newest_tried).or_else(|| self.take_due_retry(now))?;
        self.newest_tried = self.newest_tried.max(number);
        self.running += 1;
        Some(number)
    }

    fn take_due_retry(&mut self, now: Instant) -> Option<u64> {
        if self.running >= MAX_DELIVERIES_FOR_RETRY {
            return None;
        }

        let due = self.failures.iter_mut().filter(|(_, failure)| failure.retry_at.is_some_and(|at| at <= now));
        let (number, failure) = due.min_by_key(|(_, failure)| failure.retry_at)?;
        failure.retry_at = None;
        Some(*number)
    }

    /// Records the end of a delivery. After an error, the notification is retried.
    pub(super) fn finish(&mut self, number: u64, result: Result<(), String>, now: Instant) {
        self.running -= 1;
        let earlier = self.failures.remove(&number);

        if let Err(error) = result {
            let mut backoff = earlier.map_or(RETRY_BACKOFF, |failure| failure.backoff);
            let retry_at = Some(now + backoff.next_delay());
            self.failures.insert(number, FailedDelivery { error, backoff, retry_at });
        }
    }

    /// Forgets the notifications before `oldest`, which the state has dropped. This bounds the queue.
    pub(super) fn forget_before(&mut self, oldest: u64) {
        self.failures = self.failures.split_off(&oldest);
    }

    /// Describes the failed deliveries for `doctor`; `None` if there are none.
    pub(super) fn error(&self) -> Option<String> {
        let (_, newest) = self.failures.last_key_value()?;
        Some(format!("{}; {} to be retried", newest.error, self.failures.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts all that may start, while the notifications 1 to `newest` wait.
    fn start_all(queue: &mut DeliveryQueue, newest: u64, now: Instant) -> Vec<u64> {
        std::iter::from_fn(|| queue.start(|after| (after < newest).then_some(after + 1), now)).collect()
    }

    #[test]
    fn a_failure_is_retried_with_backoff_and_reported_until_it_is_delivered() {
        let mut queue = DeliveryQueue::default();
        let mut now = Instant::now();
        assert_eq!(start_all(&mut queue, 1, now), [1]);

        for delay in [5, 10, 20, 40, 80, 160, 320, 640, 900, 900].map(Duration::from_secs) {
            queue.finish(1, Err("down".to_owned()), now);
            now += delay;
            assert!(start_all(&mut queue, 1, now - Duration::from_millis(1)).is_empty());
            assert_eq!(start_all(&mut queue, 1, now), [1]);
            assert_eq!(queue.error().unwrap(), "down; 1 to be retried");
        }

        queue.finish(1, Ok(()), now);
        assert_eq!(queue.error(), None);
    }

    #[test]
    fn retries_that_hang_block_no_new_notification() {
        let mut queue = DeliveryQueue::default();
        let now = Instant::now();
        for number in start_all(&mut queue, 8, now) {
            queue.finish(number, Err("hangs".to_owned()), now);
        }

        let later = now + Duration::from_secs(60);
        assert_eq!(start_all(&mut queue, 8, later), [1, 2, 3, 4]);
        assert_eq!(start_all(&mut queue, 100, later), [9, 10, 11, 12]);

        queue.forget_before(7);
        assert_eq!(queue.error().unwrap(), "hangs; 2 to be retried");
    }
}
