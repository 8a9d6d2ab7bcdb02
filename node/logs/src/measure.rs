//! Measures this node's use of disk [`space`](crate::space), and frees the space of removed jobs.
//!
//! Each round deletes the files of removed jobs and then measures. Rounds are frequent while space is short and usage
//! changes, so that a rejected upload can soon be retried.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
use hodei_scheduler::{Holding, Holdings};
use hodei_state::{
    State,
    ids::{JobId, Millis, UserId},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    bundles::{self, Bundles},
    file::blocking,
    hub::Hub,
    space::{Disk, Usage, bytes_in},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MEASURE_INTERVAL: Duration = Duration::from_secs(60);
/// The interval while the logs exceed their limit but nothing changes.
const FULL_MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum time between sweeps, which delete the files of removed jobs. A removal normally triggers a sweep, but
/// removed array tasks leave no tombstone in the state, so only a periodic sweep notices them.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// The delay of the next round after a job's removal, as a multiple of the last round's duration.
const ROUND_DELAY_FACTOR: u32 = 10;
/// Replaces [`ROUND_DELAY_FACTOR`] while space is short.
const FULL_ROUND_DELAY_FACTOR: u32 = 2;

/// A node's report of its disk space to the leader.
#[derive(Clone, Debug, Default)]
pub struct Pressure {
    /// How many bytes must be freed by removing finished jobs.
    pub excess: u64,
    /// The state's time when the files of removed jobs were last deleted. `excess` reflects all removals until then.
    pub swept_at: Millis,
    pub refuses_files: bool,
    /// The users whose files this node refuses.
    pub over_share: Vec<UserId>,
}

/// Deletes the files of removed jobs ("sweeps"), measures disk usage and publishes it in `pressure`, until the node
/// stops. `limit` is the space for logs and bundles in bytes; by default half of the disk.
#[boxed]
pub async fn run(bundles: Bundles, limit: Option<u64>, pressure: Arc<Mutex<Pressure>>) {
    let hub = bundles.hub().clone();
    hub.space().set_limit(limit);
    let removals = || hub.ledger().state().removals_hash();

    let rounds = async {
        let mut swept_removals = removals();
        let mut last_sweep = Instant::now();
        let mut swept_at = Millis(0);
        let mut round_sweeps = false;
        loop {
            let started_at = Instant::now();
            if round_sweeps {
                let current_removals = removals();
                if let Some(at) = sweep(&hub, &bundles).await {
                    swept_removals = current_removals;
                    last_sweep = started_at;
                    swept_at = at;
                }
            }

            let thread_hub = hub.clone();
            let rejected_bytes = hub.space().rejected_bytes();
            let measurement = blocking(move || measure(&thread_hub, rejected_bytes.unwrap_or(0), limit)).await;
            match measurement {
                Ok(excess) => {
                    let refuses_files = rejected_bytes.is_some();
                    *pressure.lock() = Pressure { excess, swept_at, refuses_files, over_share: hub.over_share() };
                }
                Err(error) => tracing::warn!(%error, "cannot measure the logs"),
            }
            hub.set_full(pressure.lock().excess > 0);

            let round_time = started_at.elapsed();
            let round_ended_at = Instant::now();
            // The leader ignores an excess that was measured without a sweep, so a sweep must follow soon.
            let is_full_without_sweep = hub.is_full() && !round_sweeps;

            // Poll the disk until the next round is due. The loop yields whether that round starts with a sweep.
            round_sweeps = loop {
                sleep(POLL_INTERVAL).await;
                let space = hub.space().clone();
                // Growing by 0 bytes only refreshes the free disk space.
                let _ = blocking(move || Ok(space.grow(0, 0))).await;
                bundles.unpin_recorded();
                bundles.end_reservations();

                let has_new_removals = swept_removals != removals();
                let has_run_out = hub.space().has_run_out();
                let lacks_space = is_short_of_space(&hub) || has_run_out;
                let is_measurement_stale = has_new_removals || has_run_out || is_full_without_sweep;
                if round_ended_at.elapsed() >= round_delay(round_time, lacks_space, is_measurement_stale) {
                    break lacks_space || has_new_removals || last_sweep.elapsed() >= SWEEP_INTERVAL;
                }
            };
        }
    };
    hub.stop().run_until_cancelled(rounds).await;
}

/// Whether logs and bundles have reached their limit, or the disk is nearly full.
fn is_short_of_space(hub: &Hub) -> bool {
    let usage = hub.usage();
    let is_tight = hub.space().with_shares(|shares| shares.is_tight());
    usage.used >= usage.limit || is_tight || hub.is_disk_short() || hub.is_full() || hub.is_space_used_up()
}

/// How long to wait after a round that took `round_time`.
fn round_delay(round_time: Duration, lacks_space: bool, is_measurement_stale: bool) -> Duration {
    match (lacks_space, is_measurement_stale) {
        (true, true) => round_time * FULL_ROUND_DELAY_FACTOR,
        (true, false) => FULL_MEASURE_INTERVAL,
        (false, true) => MEASURE_INTERVAL.min(round_time * ROUND_DELAY_FACTOR),
        (false, false) => MEASURE_INTERVAL,
    }
}

/// Deletes logs and bundles that are no longer in the state. Returns the state's stamp, or `None` without a majority.
async fn sweep(hub: &Hub, bundles: &Bundles) -> Option<Millis> {
    let swept_at =
        hub.sweep().await.inspect_err(|error| tracing::warn!(%error, "cannot remove the logs of removed jobs"));
    if let Err(status) = bundles.remove_unused().await {
        tracing::warn!(error = status.message(), "cannot remove bundles");
    }
    swept_at.ok()?
}

/// Records the disk usage, and returns how many bytes of finished jobs must be freed. `rejected_bytes` is the size of a
/// recently rejected upload, or 0. Blocking.
fn measure(hub: &Hub, rejected_bytes: u64, limit: Option<u64>) -> io::Result<u64> {
    let dir = hub.store().dir();
    let state = hub.ledger().state();
    let is_unfinished = |job| state.job(job).is_some_and(|job| !job.state.is_terminal());
    let disk = Disk::of(dir)?;

    let (total_bytes, running_bytes) = count_bytes(hub, is_unfinished)?;
    let mut usage = Usage { used: total_bytes, running: running_bytes, limit: disk.limit(limit), largest: None };
    let capacity = disk.capacity(total_bytes);

    // Finding out who holds what reads all ended jobs, so a node with plenty of space counts everything as kept.
    let mut kept = BTreeMap::from([(None, total_bytes - running_bytes)]);
    if total_bytes >= capacity.min(usage.limit) / 4 || disk.is_nearly_full() {
        let is_here = |item: &Holding<'_>| item.piece.is_none_or(|piece| state.holders(piece).contains(&hub.node()));
        let holdings: Vec<_> = Holdings::of(&state, state.stamp()).items.into_iter().filter(is_here).collect();
        kept = kept_bytes(hub, &holdings, total_bytes - running_bytes);
        if total_bytes >= usage.limit || disk.is_nearly_full() {
            usage.largest = largest_job(hub, &state, &holdings)?;
        }
    }
    let kept_total: u64 = kept.values().sum();
    hub.space().with_shares(|shares| shares.record_measurement(usage.limit, capacity, kept));
    let incoming_bytes = hub.space().record_usage(usage);

    // Stray parts may never become a bundle, so they displace no job. They count only while the limit holds up an upload
    // that has begun, because uploads could otherwise block each other forever.
    let stray_bytes = if hub.space().has_interrupted_upload() { 0 } else { state.stray_bytes_on(hub.node()) };

    // Finished logs, bundles and transfers in progress count towards the limit. Running logs do not.
    let stored_bytes = (total_bytes - running_bytes).saturating_sub(stray_bytes);
    let counted_bytes = stored_bytes + incoming_bytes;

    // A running job's log may be waiting for disk space. Remove finished jobs for its sake only if they use more space
    // than all running logs together.
    let frees_for_held_log = stored_bytes > running_bytes && hub.space().held().into_iter().any(is_unfinished);
    let wanted_bytes = if frees_for_held_log { rejected_bytes.max(disk.headroom()) } else { rejected_bytes };
    let unremovable_bytes = kept_total.saturating_sub(stray_bytes).min(stored_bytes) + incoming_bytes;
    Ok(disk.excess(counted_bytes, unremovable_bytes, wanted_bytes, limit))
}

/// Each user's part of the `stored_bytes` that no removal frees. Blocking.
fn kept_bytes(hub: &Hub, holdings: &[Holding<'_>], stored_bytes: u64) -> BTreeMap<Option<UserId>, u64> {
    let bundle_bytes = bytes_in(&hub.store().dir().join(bundles::DIRECTORY)).unwrap_or_default();
    let sum = |wanted: &dyn Fn(&Holding<'_>) -> bool| {
        holdings.iter().filter(|item| wanted(item)).fold(0, |sum: u64, item| sum.saturating_add(item.bytes))
    };

    // The state does not know the logs' size on this disk. Divide that size as the estimates are divided.
    let log_bytes = u128::from(stored_bytes.saturating_sub(bundle_bytes));
    let estimated_log_bytes = u128::from(sum(&|item| item.piece.is_none())).max(log_bytes).max(1);
    let scale = |bytes: u64| u64::try_from(u128::from(bytes) * log_bytes / estimated_log_bytes).unwrap_or(bytes);

    let mut kept = BTreeMap::<_, u64>::new();
    for item in holdings.iter().filter(|item| item.is_kept) {
        *kept.entry(item.owner).or_default() += if item.piece.is_some() { item.bytes } else { scale(item.bytes) };
    }

    // Partial uploads and copies that the state has not recorded yet.
    *kept.entry(None).or_default() += bundle_bytes.saturating_sub(sum(&|item| item.piece.is_some()));
    kept
}

/// The bytes of all logs and bundles, and of the running logs among them. Blocking.
fn count_bytes(hub: &Hub, is_unfinished: impl Fn(JobId) -> bool) -> io::Result<(u64, u64)> {
    let store = hub.store();
    let all = bytes_in(store.dir())?;
    // Measure running logs last, so that their growth in between is not attributed to finished jobs.
    let running: u64 = store.bytes_of(is_unfinished)?.into_iter().map(|(_, bytes)| bytes).sum();
    Ok((all, all.min(running + store.cached_bytes())))
}

/// The job or array whose logs and bundles take the most of this node's disk. Blocking.
fn largest_job(hub: &Hub, state: &State, holdings: &[Holding<'_>]) -> io::Result<Option<(JobId, u64)>> {
    let mut sizes = BTreeMap::<JobId, u64>::new();
    for (job, piece) in holdings.iter().filter_map(|item| item.job.zip(item.piece)) {
        *sizes.entry(job).or_default() += piece.info.size;
    }
    for (job, bytes) in hub.store().bytes_of(|_| true)? {
        *sizes.entry(state.task(job).map_or(job, |(array, _)| array)).or_default() += bytes;
    }
    Ok(sizes.into_iter().filter(|(job, _)| state.job(*job).is_some()).max_by_key(|(_, bytes)| *bytes))
}
