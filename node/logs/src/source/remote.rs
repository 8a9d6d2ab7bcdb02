//! Fills the cache from one other holder.

use std::{io, sync::Arc, time::Duration};

use futures::StreamExt as _;
use hodei_objects::log_entries;
use hodei_proto::v1::{self, pull_log_response::Kind};
use hodei_state::ids::NodeId;
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    PullOutcome, Task,
    holders::{LogHolders, SourceWatches},
};
use crate::file::{LogFile, Progress};

/// How long a holder may take to begin its answer. If its copy no longer grows, this is also how long to wait for
/// something new after it has given all that it has.
const PULL_TIMEOUT: Duration = Duration::from_secs(2);
/// If its copy no longer grows: how long a holder may take for each batch that it has.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// What readers are told if a file of this node has failed.
const WRITE_FAILED: &str = "the disk write failed";

impl Task {
    pub(super) async fn pull(&mut self, holder: NodeId, log: &LogHolders, wakes: &mut SourceWatches) -> PullOutcome {
        let cache = match self.open_cache().await {
            Ok(cache) => cache,
            Err(error) => {
                if self.broken.is_none() {
                    tracing::warn!(%error, "cannot create a cache file for a log");
                }
                return PullOutcome::Broken(error.to_string());
            }
        };
        let request = v1::PullLogRequest {
            job_id: self.key.job.to_string(),
            attempt: self.key.attempt,
            from_sequence: cache.progress().tally.next(),
            follow: true,
            ..Default::default()
        };
        self.feed.send_if_modified(|feed| std::mem::replace(&mut feed.settled, false));
        let mut pulled = match timeout(PULL_TIMEOUT, self.hub.upstream().pull(holder, request)).await {
            Ok(Ok(pulled)) => pulled,
            Ok(Err(error)) => {
                tracing::debug!(holder, error = error.message(), "cannot pull a log");
                return self.unanswered(holder);
            }
            Err(_) => return self.unanswered(holder),
        };
        // If the log no longer grows at this holder, its silence is limited, and others are then asked for the rest.
        // While the log grows there, the holder may be silent for any time.
        let mut is_limited = log.ended || !log.grows_at(holder);
        let (mut heard, mut is_marked, mut is_late) = (Instant::now(), false, false);
        loop {
            let until = heard + if is_marked { PULL_TIMEOUT } else { BATCH_TIMEOUT };
            tokio::select! {
                () = sleep_until(until), if is_limited => {
                    return if is_marked { PullOutcome::Short } else { PullOutcome::Failed };
                }
                // Some readers do not wait as long as this node does, and must not take what they have for all.
                () = sleep_until(heard + PULL_TIMEOUT), if !is_marked && !is_late => {
                    is_late = true;
                    self.misses(holder);
                }
                () = wakes.changed() => {
                    // The attempt's end alone is no reason to leave a holder that is still sending. But if the attempt
                    // was lost, nobody knows how much is still to come, so ask all holders.
                    let now = wakes.look(&self.hub, self.key);
                    if now.ended && !is_limited {
                        (is_limited, heard) = (true, Instant::now());
                    }
                    if now.holders != log.holders || (now.is_lost() && !log.is_lost()) {
                        return PullOutcome::Moved;
                    }
                }
                message = pulled.next() => match message {
                    Some(Ok(v1::PullLogResponse { kind: Some(kind) })) => {
                        // The holder answers. Note that now and not after its last batch, which may take long.
                        self.set_silent(self.silent().filter(|silent| silent.gateway != holder));
                        is_marked |= matches!(kind, Kind::Mark(_));
                        if let Some(turn) = self.take(holder, &cache, kind, log).await {
                            return turn;
                        }
                        heard = Instant::now();
                    }
                    _ => return self.unanswered(holder),
                },
            }
        }
    }

    /// Takes one answer of a holder; `Some` ends the pull.
    async fn take(
        &mut self,
        holder: NodeId,
        cache: &Arc<LogFile>,
        kind: Kind,
        asked: &LogHolders,
    ) -> Option<PullOutcome> {
        let mark = match kind {
            Kind::Batch(batch) if log_entries::check(&batch).is_ok() => {
                self.pulled = self.pulled.max(log_entries::last_sequence(&batch));
                if cache.progress().failed {
                    return Some(PullOutcome::Broken(WRITE_FAILED.to_owned()));
                }
                let appended = self.hub.append(cache, batch, 0).await;
                let is_offered = self.feed.borrow().file.as_ref().is_some_and(|file| Arc::ptr_eq(file, cache));
                if !is_offered {
                    self.publish(cache.clone(), false, &LogHolders::of(&self.hub.ledger().state(), self.key));
                }
                return appended.err().map(|_| PullOutcome::Failed);
            }
            Kind::Mark(mark) if !mark.unknown => mark,
            Kind::Mark(_) => return Some(self.has_none(holder, &LogHolders::of(&self.hub.ledger().state(), self.key))),
            Kind::Batch(_) => return Some(PullOutcome::Failed),
        };
        let mut progress = cache.watch();
        let written = |p: &Progress| p.failed || p.tally.last_sequence >= mark.last_sequence;
        let waited = timeout(PULL_TIMEOUT, progress.wait_for(written)).await.map(|progress| progress.map(|p| p.failed));
        match waited {
            Ok(Ok(false)) => self.answered(holder),
            Ok(Ok(true)) => return Some(PullOutcome::Broken(WRITE_FAILED.to_owned())),
            _ => return Some(PullOutcome::Failed),
        }
        let log = LogHolders::of(&self.hub.ledger().state(), self.key);
        if !log.ended && log.grows_at(holder) {
            // This holder will get everything, so what others sent need not be kept.
            self.broken = None;
        }
        let settled = if log.ended { log.is_reached(cache) } else { log.grows_at(holder) };
        self.publish(cache.clone(), settled, &log);
        if log.is_reached(cache) || (mark.closed && log.worker.is_none()) {
            return Some(PullOutcome::Complete);
        }
        if mark.closed || log.ended {
            // If only `closed` is set, the holder knows of an end that this node does not know yet, or does not know of
            // the attempt yet.
            return Some(PullOutcome::Short);
        }
        if !asked.grows_at(holder) && !log.grows_at(holder) {
            self.given.push(holder);
            return Some(PullOutcome::Short);
        }
        None
    }

    async fn open_cache(&mut self) -> io::Result<Arc<LogFile>> {
        if let Some(cache) = self.cache.as_ref().filter(|cache| !cache.progress().failed) {
            return Ok(cache.clone());
        }
        let cache = self.hub.cache(self.key).await?;
        self.cache = Some(cache.clone());
        self.given.clear();
        Ok(cache)
    }
}
