//! Takes snapshots, and purges the log behind them.
//!
//! A snapshot is due when enough log has been applied. It is also the only way to free disk space, because the previous
//! snapshot and the log keep the payloads of removed jobs. So one is taken early if it frees much, and then no entries
//! stay behind it: a follower whose disk those payloads have filled receives the snapshot instead.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, timeout};

use super::{Handle, Inner};
use crate::{os::blocking, types::LogId};

/// How long to wait for a snapshot before triggering it again. A trigger has no effect during a build.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between two checks for disk space that a snapshot would free.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The interval is at least this multiple of the last check's duration, which grows with the number of payloads.
const CHECK_DELAY_FACTOR: u32 = 100;

pub(super) async fn run(handle: Handle) {
    let Inner { config, replica, snapshots, .. } = &*handle.inner;
    let mut interval = CHECK_INTERVAL;
    purge_excess(&handle, config.storage.keep_bytes).await;

    loop {
        let is_due = timeout(interval, replica.snapshot_due.notified()).await.is_ok();

        let started = Instant::now();
        let frees_space = would_free_space(&handle).await;
        interval = CHECK_INTERVAL.max(started.elapsed() * CHECK_DELAY_FACTOR);

        // A snapshot of the same entries would not change openraft's metrics, so waiting for it would only time out.
        let applied = *replica.applied().borrow();
        if (is_due || frees_space) && snapshots.current_id() < applied {
            let _ = timeout(SNAPSHOT_TIMEOUT, take_snapshot(&handle, applied)).await;
        }
        purge_excess(&handle, if frees_space { 0 } else { config.storage.keep_bytes }).await;
    }
}

/// Whether unused payloads outweigh the cost of a snapshot, or the disk is short and the log holds space.
async fn would_free_space(handle: &Handle) -> bool {
    let Inner { config, log, replica, snapshots, space, .. } = &*handle.inner;
    let segment_bytes = config.storage.log.wal.segment_bytes;
    let Some(applied) = *replica.applied().borrow() else { return false };
    if space.short_for().is_some() && log.newest_beyond_bytes(applied.index(), segment_bytes).is_some() {
        return true;
    }

    let replica = replica.clone();
    let unused = blocking(move || replica.payloads.unused_bytes(&replica)).await.flatten();
    unused.is_ok_and(|bytes| bytes >= segment_bytes.max(snapshots.current_len()))
}

/// Returns when a snapshot contains `applied`, or when openraft has stopped.
async fn take_snapshot(handle: &Handle, applied: Option<LogId>) {
    let mut metrics = handle.inner.raft.data_metrics();
    if handle.inner.raft.trigger().snapshot().await.is_ok() {
        while metrics.borrow_watched().snapshot < applied && metrics.changed().await.is_ok() {}
    }
}

/// Limits the size of the entries that stay behind the snapshot. openraft only counts them, and each may have megabytes.
async fn purge_excess(handle: &Handle, keep_bytes: u64) {
    let Inner { log, raft, snapshots, .. } = &*handle.inner;
    let Some(snapshot) = snapshots.current_id() else { return };

    if let Some(excess) = log.newest_beyond_bytes(snapshot.index(), keep_bytes) {
        // This fails only if openraft has stopped, which `monitor_raft` reports.
        let _ = raft.trigger().purge_log(excess).await;
    }
}
