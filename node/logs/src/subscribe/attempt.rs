//! How far a subscriber is in the log of one attempt.

use tokio::{sync::watch, time::Instant};

use crate::{cursor::Cursor, file::Progress, frame::LogKey, source::Feed, verdict::MissingEntriesTimer};

/// One attempt's log while it is read.
pub(super) struct AttemptReader {
    pub key: LogKey,
    pub feed: watch::Receiver<Feed>,
    pub progress: Option<watch::Receiver<Progress>>,
    pub cursor: Cursor,
    pulled: u64,
    pub patience: MissingEntriesTimer,
    /// Whether it is known where the last `tail` lines begin.
    pub positioned: bool,
    /// How long the file was before that. While it grows, its end is waited for.
    pub seen: u64,
}

impl AttemptReader {
    pub fn new(key: LogKey, feed: watch::Receiver<Feed>, positioned: bool) -> Self {
        let (cursor, patience) = (Cursor::default(), MissingEntriesTimer::new(Instant::now()));
        Self { key, feed, progress: None, cursor, pulled: 0, patience, positioned, seen: 0 }
    }

    /// What the source offers now. Only later changes wake the subscriber.
    pub fn look(&mut self) -> Feed {
        let feed = self.feed.borrow_and_update().clone();
        // Entries that this node cannot keep come again and again, so they do not count.
        if std::mem::replace(&mut self.pulled, feed.pulled) != feed.pulled && feed.broken.is_none() {
            self.patience.came(Instant::now());
        }
        self.progress = feed.file.as_ref().map(|file| {
            let mut progress = file.watch();
            progress.borrow_and_update();
            progress
        });
        feed
    }
}

/// Waits until the file grows; for ever if there is none.
pub(super) async fn grown(progress: &mut Option<watch::Receiver<Progress>>) {
    if let Some(progress) = progress
        && progress.changed().await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}
