//! Keeps the figures of this node's [`space`](crate::space) up to date.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use tokio::time::{Instant, sleep};

use crate::{
    bundles,
    file::blocking,
    hub::Hub,
    space::{Disk, bytes_in},
};

const MEASURE_INTERVAL: Duration = Duration::from_secs(60);
/// The interval while the logs exceed their limit.
const FULL_MEASURE_INTERVAL: Duration = Duration::from_secs(10);

/// Measures logs and bundles until the node stops, and tells whether old jobs must go. `limit`: in bytes; by default half of the disk.
#[boxed]
pub async fn run(hub: Hub, limit: Option<u64>, told: Arc<AtomicBool>) {
    hub.space().set_limit(limit);
    let measuring = async {
        loop {
            let measured = hub.clone();
            match blocking(move || measure(&measured, limit)).await {
                Ok(is_full) => told.store(is_full, Ordering::Relaxed),
                Err(error) => tracing::warn!(%error, "cannot measure the logs"),
            }
            hub.set_full(told.load(Ordering::Relaxed));
            let next = Instant::now() + MEASURE_INTERVAL;
            sleep(FULL_MEASURE_INTERVAL).await;
            while !hub.is_full() && !hub.space().is_stale() && Instant::now() < next {
                sleep(FULL_MEASURE_INTERVAL).await;
            }
        }
    };
    hub.stop().run_until_cancelled(measuring).await;
}

/// Whether old jobs must go. Blocks.
fn measure(hub: &Hub, limit: Option<u64>) -> io::Result<bool> {
    let dir = hub.store().dir();
    let (disk, used) = (Disk::of(dir)?, bytes_in(dir)?);
    hub.space().measured(disk, used);
    if !disk.is_filled_by(used, limit) {
        return Ok(false);
    }
    let state = hub.ledger().state();
    let (pinned, held) = (state.pinned_bundles(), state.bundles_held(|holders| holders.contains(&hub.node())));
    let freeable = held.filter(|bundle| !pinned.contains(&bundle.info.digest)).map(|bundle| bundle.info.size).sum();
    let spared = bytes_in(&dir.join(bundles::DIRECTORY)).unwrap_or_default().saturating_sub(freeable);
    Ok(disk.is_helped_by_removal(used, spared.min(used), limit))
}
