//! Lines that the agent adds to a job's stderr. They wait here until the [capture](super::capture) takes them or, after
//! that has ended, until they are [appended](super::remainder::append_remark) to the finished log.

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Beyond this, the oldest lines are dropped. Lines pile up only if the job has closed both of its streams.
const MAX_WAITING_LINES: usize = 100;

#[derive(Default)]
pub struct Remarks {
    lines: Mutex<Vec<String>>,
    added: Notify,
}

impl Remarks {
    /// Adds a line, unless the same one is still waiting. Its secrets must be masked.
    pub fn add(&self, text: &str) {
        let line = format!("hodei: {}\n", text.replace('\n', " "));
        let mut lines = self.lines.lock();
        if lines.contains(&line) {
            return;
        }

        if lines.len() == MAX_WAITING_LINES {
            lines.remove(0);
        }
        lines.push(line);
        self.added.notify_one();
    }

    /// Waits until there may be lines to take. Cancel-safe.
    pub async fn added(&self) {
        self.added.notified().await;
    }

    pub fn is_empty(&self) -> bool {
        self.lines.lock().is_empty()
    }

    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.lines.lock())
    }
}
