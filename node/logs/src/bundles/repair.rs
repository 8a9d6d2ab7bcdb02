//! Reconciles the bundles on this node's disk with the state.
//!
//! | the state | this disk | what this node does |
//! | --- | --- | --- |
//! | has no such bundle, or enough other holders | has a copy | deletes it |
//! | has too few holders, and not this node | has a copy | records that it holds one |
//! | has too few holders | has a damaged copy | keeps it, because the others may be damaged elsewhere |
//! | names this node | has none, or a damaged one | records that it has lost it |
//! | has too few live holders, and this node is their first | has a copy | sends it to other nodes, and records that |

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
use hodei_state::{
    State,
    command::Command,
    extensions::Extensions,
    files::{BundleInfo, Digest, MAX_PLACED},
    ids::NodeId,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tonic::Status;

use super::{
    Bundles, QUORUM_TIMEOUT, SMALL_BYTES, Span,
    copy::{CopySource, MAX_BATCH_BUNDLES},
    receive::SmallBundle,
    store::COMMIT_GRACE_PERIOD,
};
use crate::{
    copies::repair::{MAX_ROUND_INTERVAL, MIN_ROUND_INTERVAL, ROUND_DELAY_FACTOR},
    file::blocking,
    instruments::instruments,
};

/// How long a broken upload can be resumed, unless the node lacks disk space.
const RESUME_TIMEOUT: Duration = Duration::from_secs(900);
/// A round starts no further copy after this time, so that a long replication does not delay removals.
const COPY_TIME_LIMIT: Duration = Duration::from_secs(60);

/// How this node's disk differs from the state.
#[derive(Default)]
struct Differences {
    held_bytes: u64,
    /// Local copies that can be deleted.
    unused: Vec<Digest>,
    /// Local copies that are needed, but not recorded in the state.
    found: Vec<Digest>,
    /// Recorded copies that are missing or damaged.
    lost: Vec<Digest>,
    /// The bundles that lack copies, by their other live holders.
    under_replicated: BTreeMap<Vec<NodeId>, Vec<BundleInfo>>,
}

/// The result of [`Bundles::clean_up`].
struct Cleanup {
    differences: Differences,
    compare_time: Duration,
    /// Whether the unused copies were deleted. A failure does not prevent other repairs.
    swept: Result<(), Status>,
}

/// Periodically repairs and removes this node's bundles, until the future is dropped.
#[boxed]
pub async fn run(bundles: Bundles) {
    loop {
        let delay = bundles.round().await.unwrap_or_else(|status| {
            tracing::warn!(error = status.message(), "cannot repair or remove bundles");
            MAX_ROUND_INTERVAL / 2
        });
        sleep(MIN_ROUND_INTERVAL).await;
        let _ = timeout(delay.saturating_sub(MIN_ROUND_INTERVAL), bundles.store.damaged.notified()).await;
    }
}

impl Bundles {
    /// Compares the disk with the state, and deletes unused copies.
    async fn clean_up(&self) -> Result<Cleanup, Status> {
        let _guard = self.shared.cleanup_lock.lock().await;
        let as_of = Instant::now();
        let failed = |error: io::Error| Status::unavailable(error.to_string());

        let store = self.store.clone();
        let is_short = self.hub.space().is_used_up();
        let listing = blocking(move || {
            store.sweep_partial(if is_short { COMMIT_GRACE_PERIOD } else { RESUME_TIMEOUT });
            store.inventory()
        });
        let inventory = listing.await.map_err(failed)?;

        let is_empty = inventory.is_empty() && self.hub.ledger().state().bundles().next().is_none();
        // The state must be newer than the inventory, or the newest bundles would seem to be removed.
        if !is_empty && !self.catch_up().await {
            return Ok(Cleanup { differences: Differences::default(), compare_time: Duration::ZERO, swept: Ok(()) });
        }

        let bundles = self.clone();
        let state = self.hub.ledger().state();
        let started_at = Instant::now();
        let mut differences = blocking(move || Ok(bundles.compare(&state, inventory))).await.map_err(failed)?;
        let compare_time = started_at.elapsed();

        let store = self.store.clone();
        let unused = std::mem::take(&mut differences.unused);
        instruments().bundle_bytes.set(differences.held_bytes.cast_signed());
        let swept = blocking(move || store.sweep(&unused, as_of).and(store.pack_files.compact(&[]))).await;
        Ok(Cleanup { differences, compare_time, swept: swept.map_err(failed) })
    }

    pub(crate) async fn remove_unused(&self) -> Result<(), Status> {
        self.clean_up().await?.swept
    }

    /// Releases the pins that protect new copies from deletion, once the state has recorded those copies. From then on,
    /// the state alone decides whether a copy stays.
    pub(crate) fn unpin_recorded(&self) {
        // Do nothing while `clean_up` runs: its state may predate these copies, so only the pins protect them.
        let guard = self.shared.cleanup_lock.try_lock();
        if guard.is_err() && !hodei_state::armed!("bug::pin-ends-early") {
            return;
        }
        let state = self.hub.ledger().state();
        self.store.unpin(|digest| self.recorded_at(&state, digest));
    }

    /// Runs one round of repairs, and returns the delay until the next.
    pub(crate) async fn round(&self) -> Result<Duration, Status> {
        let Cleanup { differences, compare_time, swept } = self.clean_up().await?;
        let Differences { found, lost, under_replicated, .. } = differences;
        let delay = if under_replicated.is_empty() {
            (compare_time * ROUND_DELAY_FACTOR).min(MAX_ROUND_INTERVAL)
        } else {
            Duration::ZERO
        };

        for lost in lost.chunks(MAX_PLACED) {
            tracing::error!(bundles = lost.len(), "copies of bundles are damaged or missing");
            self.record(self.hub.node(), &[], lost).await?;
        }
        for found in found.chunks(MAX_PLACED) {
            self.record(self.hub.node(), found, &[]).await?;
        }

        let mut repaired = self.release_abandoned_parts().await;
        let until = Instant::now() + COPY_TIME_LIMIT;
        let mut groups = Vec::from_iter(under_replicated);
        groups.sort_by_key(|(holders, _)| holders.len());
        for (holders, bundles) in groups {
            repaired = repaired.and(self.replicate(bundles, &holders, until).await);
        }
        repaired.and(swept).map(|()| delay)
    }

    /// Compares the state with `inventory`, the bundles on this disk, to find what needs repair or deletion. Blocking.
    fn compare(&self, state: &State, inventory: Vec<Digest>) -> Differences {
        let me = self.hub.node();
        let wanted = state.wanted_copies();
        let mut differences = Differences::default();

        // Check the copies that the state records for this node.
        for bundle in state.bundles_held(|holders| holders.contains(&me)) {
            if self.store.has(&bundle.info) {
                differences.held_bytes += bundle.info.size;
                let mut live = self.live_holders(state, &state.holders(bundle));
                if live.len() < wanted && live.first() == Some(&me) {
                    differences.under_replicated.entry(live.split_off(1)).or_default().push(bundle.info);
                }
            } else {
                differences.lost.push(bundle.info.digest);
            }
        }

        // Check the copies that are on this disk but not recorded.
        for digest in inventory {
            let Some(bundle) = state.bundle_or_part(&digest) else {
                differences.unused.push(digest);
                continue;
            };
            let holders = state.holders(bundle);
            if holders.contains(&me) {
                continue;
            }

            let copies = self.live_holders(state, &holders).len();
            if copies < wanted.max(2) && self.store.has(&bundle.info) {
                differences.found.push(digest);
                continue;
            }

            // Keep a damaged copy while holders are too few, because its intact blocks may be needed.
            let may_be_needed = self.store.is_damaged(&digest) && copies < wanted;
            if !may_be_needed {
                differences.unused.push(digest);
            }
        }
        differences
    }

    async fn record(&self, node: NodeId, added: &[Digest], lost: &[Digest]) -> Result<(), Status> {
        let command = Command::PlaceBundles {
            node,
            added: added.to_vec(),
            lost: lost.to_vec(),
            extensions: Extensions::default(),
        };
        self.hub.ledger().commit(command, Instant::now() + self.hub.extend_timeout(QUORUM_TIMEOUT)).await
    }

    /// Creates the missing copies, smallest first. Stops at the first failure, since larger bundles would not fit either.
    async fn replicate(&self, mut bundles: Vec<BundleInfo>, holders: &[NodeId], until: Instant) -> Result<(), Status> {
        bundles.sort_unstable_by_key(|info| info.size);
        let (small, large) = bundles.split_at(bundles.partition_point(|info| info.size <= SMALL_BYTES));

        for group in small.chunks(MAX_PLACED).chain(large.chunks(1)) {
            let mut copies = BTreeMap::<NodeId, Vec<Digest>>::new();
            let mut copied = Ok(());
            for batch in group.chunks(MAX_BATCH_BUNDLES) {
                if copied.is_ok() && Instant::now() < until {
                    copied = self.copy_stored(batch, holders, &mut copies).await;
                }
            }

            // Record the successful copies before returning an error.
            for (node, added) in copies {
                self.record(node, &added, &[]).await?;
            }
            copied?;
        }
        Ok(())
    }

    /// Replicates one large bundle or several small ones, and adds them to `copies`. Skips unreadable bundles.
    async fn copy_stored(
        &self,
        batch: &[BundleInfo],
        holders: &[NodeId],
        copies: &mut BTreeMap<NodeId, Vec<Digest>>,
    ) -> Result<(), Status> {
        let (nodes, digests) = match *batch {
            [info] if info.size > SMALL_BYTES => {
                let store = self.store.clone();
                let Ok(Some(file)) = blocking(move || store.existing(&info)).await else { return Ok(()) };
                (self.copy_large(&CopySource::whole(info, file), holders, &Notify::new()).await?, vec![info.digest])
            }
            _ => {
                let spans: Arc<[Span]> = batch.iter().map(|info| Span::whole(*info, None)).collect();
                let read = self.read_local(spans).await?.into_iter().zip(batch);
                let small: Vec<_> = read.filter_map(|(bytes, info)| Some(SmallBundle::new(*info, bytes?))).collect();
                if small.is_empty() {
                    return Ok(());
                }
                (self.copy_small(&small, holders).await?, small.iter().map(|small| small.info.digest).collect())
            }
        };

        for node in nodes {
            copies.entry(node).or_default().extend(&digests);
        }
        Ok(())
    }
}
