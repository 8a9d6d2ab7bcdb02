//! Decides when a batch that is not full is sent. Lines that follow each other closely share a batch. A line after a
//! pause is sent at once, because a user may be waiting for it.

use std::time::Duration;

use tokio::time::Instant;

/// A line waits at most this long for others to share its batch.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// The batch delay for terminals, and for output that directly follows a batch that was sent at once. It also applies
/// to the very first line: a short job exits within this time, and then needs no spool.
const SHORT_BATCH_DELAY: Duration = Duration::from_millis(2);

/// The flush timer of one log.
pub struct FlushTimer {
    has_terminal: bool,
    /// When a batch was last sent.
    sent: Option<Instant>,
    /// When a line was last added to an open batch.
    last_line_at: Option<Instant>,
    due: Option<Instant>,
    /// Whether the last batch was sent at once.
    was_immediate: bool,
}

impl FlushTimer {
    pub fn new(has_terminal: bool) -> Self {
        Self { has_terminal, sent: None, last_line_at: None, due: None, was_immediate: false }
    }

    /// When to send the open batch, if there is one.
    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Records that all closed batches were sent.
    pub fn batches_sent(&mut self, now: Instant) {
        self.sent = Some(now);
        self.due = None;
    }

    /// Records that lines were added to the open batch, and schedules its flush.
    pub fn lines_added(&mut self, now: Instant, has_ended: bool) {
        let is_long_ago = |at: Option<Instant>| at.is_none_or(|at| now >= at + BATCH_DELAY);
        // The job has paused if the last line or the last send is long ago. The send time alone would miss a pause,
        // because the last line's batch may have been sent only near the end of that pause.
        let is_after_pause = is_long_ago(self.last_line_at.replace(now)) || is_long_ago(self.sent);
        if self.due.is_some() {
            return;
        }

        let wait = if has_ended {
            // The end of the output is about to close the batch anyway.
            BATCH_DELAY
        } else if is_after_pause && self.sent.is_some() {
            Duration::ZERO
        } else if is_after_pause || self.was_immediate || self.has_terminal {
            SHORT_BATCH_DELAY
        } else {
            BATCH_DELAY
        };
        self.due = Some(now + wait);
        self.was_immediate = wait.is_zero();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many milliseconds each line waits, if they come at these times.
    fn waits(has_terminal: bool, lines: &[u64]) -> Vec<u128> {
        let mut pace = FlushTimer::new(has_terminal);
        let begun = Instant::now();
        let wait = |ms: &u64| {
            let now = begun + Duration::from_millis(*ms);
            if let Some(due) = pace.due().filter(|due| *due <= now) {
                pace.batches_sent(due);
            }
            pace.lines_added(now, false);
            (pace.due().unwrap() - now).as_millis()
        };
        lines.iter().map(wait).collect()
    }

    #[test]
    fn close_lines_share_a_batch_unless_they_are_of_a_terminal() {
        assert_eq!(waits(false, &[0, 1, 10, 50, 109, 115]), [2, 1, 100, 60, 1, 100]);
        assert_eq!(waits(true, &[0, 1, 10, 50]), [2, 1, 2, 2]);
    }

    #[test]
    fn a_line_after_a_pause_is_sent_at_once_although_the_one_before_has_waited() {
        assert_eq!(waits(false, &[0, 50, 170, 290]), [2, 100, 0, 0]);
    }

    #[test]
    fn what_is_printed_right_after_that_line_follows_it_closely() {
        assert_eq!(waits(false, &[0, 200, 201, 202, 210]), [2, 0, 2, 1, 100]);
    }
}
