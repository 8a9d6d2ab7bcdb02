//! Keeps the files of jobs, as bundles, on two to four nodes each, and makes them readable from any node.
//!
//! ```text
//! client ─Upload→ receive ─ disk ─ copy ══ CopyBundle ══► receive ─ disk      then AddBundle, then `stored`
//! client ◄─ReadBundles─ read ◄─ this disk, or a holder (PullBundles), or the archive
//! ```
//!
//! - The state has a row for each bundle, which names its **holders**. It alone decides how long a bundle stays.
//! - An [`upload`] ends when enough members have the bundle durably and the row is committed. A large bundle is
//!   forwarded to them while it arrives ([`copy`]). Small ones are batched, to share a sync and a message.
//! - Each of a bundle's [`parts`] is stored, copied and repaired like a whole bundle. Reads map ranges to parts.
//! - A small bundle may come with a submission or a result ([`Bundles::store_small`]), whose command then adds the row.
//! - Each node compares its disk ([`store`]) with the state ([`repair`]). It deletes unused bundles, reports lost ones,
//!   and replicates those that have too few live holders.

mod copy;
#[cfg(test)]
mod damage;
mod file;
mod parts;
mod read;
mod receive;
pub mod repair;
mod store;
mod upload;

use std::{
    collections::HashMap,
    io,
    ops::Range,
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture, stream::BoxStream};
use hodei_api_types::error;
use hodei_proto::v1;
use hodei_state::{
    State,
    files::Digest,
    ids::{JobId, Millis, NodeId},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, timeout},
};
use tonic::{Code, Status};

use self::store::{BundleStore, Pin};
pub use self::{
    parts::{Joined, PartSender},
    read::{BundleReader, Span},
    receive::named_bundle,
    upload::Uploader,
};
use crate::{
    copies::{MEMBER_SILENCE_TIMEOUT, PARTNER_FAILOVER_DELAY, partners},
    file::blocking,
    hub::Hub,
    space::Claim,
};

/// The directory of bundles, below that of logs.
pub(crate) const DIRECTORY: &str = "bundles";
/// A bundle up to this size is sent in one message and stored in a pack file.
pub const SMALL_BYTES: u64 = 64 << 10;
/// The maximum number of bytes that are read and sent at once.
const CHUNK_BYTES: u64 = 512 << 10;
/// The limit of concurrent large uploads, and separately of long reads. Each takes about 2 MB of memory.
const MAX_TRANSFERS: usize = 64;
/// How long another node may take for a step of a transfer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client may be idle. This also applies to the replication of an upload, which waits for the same client.
pub const CLIENT_IDLE_TIMEOUT: Duration = hodei_common::gap::SILENCE_TIMEOUT;
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// A member that was silent for this long may be dead, so no upload relies on its copy.
const SUSPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// For this long after a failed call, a member is tried only after all others.
const FAILURE_BACKOFF: Duration = Duration::from_secs(60);

/// The bytes of a bundle, in order.
pub type Chunks = BoxStream<'static, Result<Bytes, Status>>;
/// The responses of a node that receives a bundle.
pub type UploadResponses = BoxStream<'static, Result<v1::UploadResponse, Status>>;

/// Access to the bundles on other nodes. Each method sends the `PeerService` RPC of the same name.
pub trait BundlePeers: Send + Sync + 'static {
    fn copy_bundle(
        &self,
        node: NodeId,
        requests: mpsc::Receiver<v1::UploadRequest>,
    ) -> BoxFuture<'_, Result<UploadResponses, Status>>;
    fn copy_small_bundles(
        &self,
        node: NodeId,
        request: v1::CopySmallBundlesRequest,
    ) -> BoxFuture<'_, Result<(), Status>>;
    fn pull_bundles(
        &self,
        node: NodeId,
        request: v1::ReadBundlesRequest,
    ) -> BoxFuture<'_, Result<v1::PullBundlesResponse, Status>>;
}

/// The fallback for bundles that no node has. Its methods return `None` if the archive lacks the bundle too.
pub trait BundleArchive: Send + Sync + 'static {
    /// Reads a range of at most 512 KiB.
    fn read(&self, job: JobId, digest: Digest, range: Range<u64>) -> BoxFuture<'_, Result<Option<Bytes>, Status>>;
    fn size(&self, job: JobId, digest: Digest) -> BoxFuture<'_, Result<Option<u64>, Status>>;
}

/// Gives access to the bundles of the cluster; cheap to clone.
#[derive(Clone)]
pub struct Bundles {
    hub: Hub,
    store: Arc<BundleStore>,
    shared: Arc<Shared>,
}

struct Shared {
    peers: Arc<dyn BundlePeers>,
    archive: OnceLock<Arc<dyn BundleArchive>>,
    small: mpsc::Sender<upload::QueuedBundle>,
    receptions: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    /// Limits concurrent checks of bundle indexes, each of which may need tens of megabytes.
    index_checks: Arc<Semaphore>,
    /// When a call to each member last failed.
    failed: Mutex<HashMap<NodeId, Instant>>,
    /// A time of this node, and the state's stamp then. It tells which parts are old, without comparing wall clocks.
    stamp_mark: Mutex<(Instant, Millis)>,
    /// Keeps the deletion of unused copies from overlapping with the early release of a [`Pin`], which protects a new
    /// copy from deletion.
    cleanup_lock: tokio::sync::Mutex<()>,
}

impl Bundles {
    /// Opens the bundle store beside the logs of `hub`, and removes stale partial uploads. Its tasks stop with the hub.
    pub fn start(hub: &Hub, peers: Arc<dyn BundlePeers>) -> io::Result<Self> {
        let (small, queue) = mpsc::channel(upload::QUEUE_CAPACITY);
        let shared = Shared {
            peers,
            archive: OnceLock::new(),
            small,
            receptions: Arc::new(Semaphore::new(MAX_TRANSFERS)),
            reads: Arc::new(Semaphore::new(MAX_TRANSFERS)),
            index_checks: Arc::new(Semaphore::new(2)),
            failed: Mutex::default(),
            stamp_mark: Mutex::new((Instant::now(), Millis(0))),
            cleanup_lock: tokio::sync::Mutex::default(),
        };

        let store = Arc::new(BundleStore::open(hub.store().dir().join(DIRECTORY))?);
        let bundles = Self { hub: hub.clone(), store, shared: Arc::new(shared) };
        bundles.spawn(bundles.clone().store_queued(queue));
        Ok(bundles)
    }

    /// Sets the archive. Only the first call has an effect.
    pub fn use_archive(&self, archive: Arc<dyn BundleArchive>) {
        let _ = self.shared.archive.set(archive);
    }

    /// A directory for temporary files, emptied at startup. Reserve their space with [`Bundles::reserve`].
    pub fn scratch_dir(&self) -> &Path {
        self.store.partial_dir()
    }

    /// Reserves disk space.
    ///
    /// # Errors
    /// This node has too little disk space.
    pub fn reserve(&self, bytes: u64) -> BoxFuture<'_, Result<Reservation, Status>> {
        let mut reservation = Reservation { bundles: self.clone(), claims: Vec::new() };
        async move { reservation.grow(bytes).await.map(|()| reservation) }.boxed()
    }

    /// Runs a task until the node stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.hub.spawn_until_stop(task);
    }

    /// Waits until this node has applied everything committed before the call. Returns false on timeout.
    async fn catch_up(&self) -> bool {
        self.hub.ledger().reaches_majority(Instant::now() + self.hub.extend_timeout(QUORUM_TIMEOUT)).await
    }

    pub(crate) fn hub(&self) -> &Hub {
        &self.hub
    }

    fn pin(&self, digest: Digest) -> Pin {
        let earlier_upload = self.recorded_at(&self.hub.ledger().state(), &digest);
        self.store.pin(digest, earlier_upload.filter(|_| !hodei_state::armed!("bug::pin-ends-early")))
    }

    /// The time of a bundle's newest upload, if the state says that this node holds it.
    fn recorded_at(&self, state: &State, digest: &Digest) -> Option<Millis> {
        let row = state.bundle_or_part(digest)?;
        row.holders.contains(&self.hub.node()).then_some(row.uploaded_at)
    }

    /// Those of `holders` that are members, and that this node has heard from within [`MEMBER_SILENCE_TIMEOUT`].
    fn live_holders(&self, state: &State, holders: &[NodeId]) -> Vec<NodeId> {
        holders.iter().copied().filter(|node| self.is_recently_heard(state, *node, MEMBER_SILENCE_TIMEOUT)).collect()
    }

    fn is_recently_heard(&self, state: &State, node: NodeId, max_silence: Duration) -> bool {
        state.is_member(node) && (node == self.hub.node() || self.hub.upstream().silent_for(node) <= max_silence)
    }

    /// The other members in the order of [`partners`], except that unhealthy and recently failed ones come last.
    fn others(&self, state: &State) -> Vec<NodeId> {
        let mut others: Vec<_> = partners(state, self.hub.node()).collect();
        others.sort_by_cached_key(|node| (self.is_unhealthy(*node), self.has_failed(*node)));
        others
    }

    fn is_unhealthy(&self, node: NodeId) -> bool {
        self.hub.upstream().unhealthy_for(node) > PARTNER_FAILOVER_DELAY
    }

    fn has_failed(&self, node: NodeId) -> bool {
        self.shared.failed.lock().get(&node).is_some_and(|at| at.elapsed() < FAILURE_BACKOFF)
    }

    fn note_failure(&self, node: NodeId, status: &Status) {
        tracing::debug!(node, %status, "a call for bundles failed");
        self.shared.failed.lock().insert(node, Instant::now());
    }

    /// Converts the error of a read or a write into a status that makes clients try another node.
    fn disk_error(&self, error: &io::Error) -> Status {
        // A `BundleReader` also reads from other nodes, so its errors say nothing about this disk.
        if let Some(status) = error.get_ref().and_then(|inner| inner.downcast_ref::<Status>()) {
            return error::unavailable(status.message());
        }

        let node = self.hub.node();
        let full = || format!("node {node} has no disk space for the files: {error}");
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => return no_space(full()),
            io::ErrorKind::FileTooLarge => return error::never_fits(full()),
            // Shutdown interrupts readers with this kind of error, which the operating system never returns.
            io::ErrorKind::Other if self.hub.stop().is_cancelled() => {
                return error::unavailable("the node is stopping");
            }
            _ => {}
        }

        tracing::error!(%error, "cannot read or write a bundle");
        error::unavailable(format!("node {node} cannot use its disk: {error}"))
    }
}

/// Disk space for temporary files, until it is dropped.
pub struct Reservation {
    bundles: Bundles,
    claims: Vec<Claim>,
}

impl Reservation {
    /// Reserves additional space.
    ///
    /// # Errors
    /// This node has too little disk space.
    pub async fn grow(&mut self, bytes: u64) -> Result<(), Status> {
        let space = self.bundles.hub.space().clone();
        // Exclude this reservation's own bytes from the usage. No removal frees them, so they could block it forever.
        let present: u64 = self.claims.iter().map(Claim::bytes).sum();
        let claim = blocking(move || space.claim_after(present, bytes)).await;
        self.claims.push(claim.map_err(|error| self.bundles.disk_error(&error))?);
        Ok(())
    }
}

fn no_space(message: String) -> Status {
    error::refused(Code::Unavailable, error::code::NO_SPACE, message)
}

/// Runs one step of a transfer with a timeout.
async fn with_timeout<T>(limit: Duration, step: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Err(error::unavailable(format!("the transfer made no progress for {} s", limit.as_secs())));
    timeout(limit, step).await.unwrap_or_else(late)
}
