//! Tells a job's owner why no checkpoint is saved: in the job's log, and through the cluster in `job get`.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{save::Uploader, task::SaveError};

const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Failures {
    uploader: Uploader,
    /// The checkpoint's interval.
    interval: Duration,
    /// The time since which the job's writes have prevented a save.
    busy_since: Option<Instant>,
    /// The time of the first failure since the last successful save.
    failing_since: Option<Instant>,
    /// Why the last save has failed or is overdue, and when the log said so.
    error: Option<(String, Instant)>,
    /// The error that the cluster has, empty for none, and whether it has lasted for an interval.
    reported: (String, bool),
}

impl Failures {
    pub fn new(uploader: Uploader, interval: Duration) -> Self {
        Self { uploader, interval, busy_since: None, failing_since: None, error: None, reported: Default::default() }
    }

    /// Records that no save can be tried. That is normal for an interval and the `allowance`.
    pub fn record_wait(&mut self, cause: &str, allowance: Duration) {
        if self.busy_since.get_or_insert_with(Instant::now).elapsed() >= self.interval + allowance {
            self.set_error(format!("a checkpoint is overdue: {cause}"));
        }
    }

    pub fn record(&mut self, error: SaveError) {
        self.failing_since.get_or_insert_with(Instant::now);
        match error {
            SaveError::Failed(error) => self.set_error(format!("cannot save a checkpoint: {error}")),
            SaveError::Busy(cause) => self.record_wait(&cause, Duration::ZERO),
        }
    }

    pub fn record_final(&mut self, message: String) {
        self.error = None;
        self.set_error(message);
    }

    /// Records that the directories have something to save, but that no checkpoint is due.
    pub fn end_wait(&mut self) {
        self.busy_since = None;
    }

    /// Records that the cluster has everything that is to be saved.
    pub fn clear(&mut self) {
        self.busy_since = None;
        self.failing_since = None;
        self.error = None;
    }

    /// Records a save, which has also cleared the cluster's error.
    pub fn record_save(&mut self) {
        if self.error.is_some() {
            self.uploader.attempt.remark("a checkpoint is saved now");
        }
        self.clear();
        self.reported = Default::default();
    }

    /// Tells the cluster if the error has changed. After a failure, the next call tries again. No upload may be in
    /// progress.
    pub async fn report(&mut self) {
        let is_failing = self.failing_since.is_some_and(|since| since.elapsed() >= self.interval);
        let current = self.error.as_ref().map_or_default(|(message, _)| (message.clone(), is_failing));
        if current != self.reported
            && let Ok(Ok(())) = timeout(REPORT_TIMEOUT, self.uploader.report(&current.0, current.1)).await
        {
            self.reported = current;
        }
    }

    /// An error replaces another at most once in an interval, because each inspection may name another file.
    fn set_error(&mut self, message: String) {
        let is_news = |(last, at): &(String, Instant)| *last != message && at.elapsed() >= self.interval;
        if self.error.as_ref().is_none_or(is_news) {
            self.uploader.attempt.remark(&format!("warning: {message}"));
            self.error = Some((message, Instant::now()));
        }
    }
}
