//! Owns this node's log files and sources, and ensures that each log has at most one open copy and one source.

use std::{
    collections::HashMap,
    io,
    path::Path,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture, stream::BoxStream};
use hodei_common::background::Background;
use hodei_proto::v1;
use hodei_state::ids::{JobId, Millis, NodeId};
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    feed::Source,
    file::{LogFile, Progress, blocking},
    frame::LogKey,
    ledger::Ledger,
    quorum::QuorumLoss,
    space::{self, Space, Usage},
    store::{PACK_FILES_LEVEL, Store},
    verdict::may_still_arrive,
    writer::{Stopped, Writer},
};

/// The responses of another node to a request for a log's entries.
pub type PullResponses = BoxStream<'static, Result<v1::PullLogResponse, Status>>;

/// The responses of a node that stores second copies.
pub type CopyResponses = BoxStream<'static, Result<v1::CopyLogsResponse, Status>>;

/// Access to the copies on other nodes.
pub trait Upstream: Send + Sync + 'static {
    /// Starts pulling a log from a node.
    fn pull(&self, holder: NodeId, request: v1::PullLogRequest) -> BoxFuture<'_, Result<PullResponses, Status>>;
    /// Fetches many small logs from a node.
    fn pull_small(
        &self,
        holder: NodeId,
        request: v1::PullSmallLogsRequest,
    ) -> BoxFuture<'_, Result<v1::PullSmallLogsResponse, Status>>;
    /// Starts sending logs to a node that keeps second copies.
    fn copy_logs(
        &self,
        partner: NodeId,
        requests: mpsc::Receiver<v1::CopyLogsRequest>,
    ) -> BoxFuture<'_, Result<CopyResponses, Status>>;
    /// The time since this node last heard from a member.
    fn silent_for(&self, node: NodeId) -> Duration;
    /// The time since a member was last seen healthy.
    fn unhealthy_for(&self, node: NodeId) -> Duration {
        self.silent_for(node)
    }
}

/// Gives access to the log plane; cheap to clone.
#[derive(Clone)]
pub struct Hub {
    inner: Arc<Inner>,
}

struct Inner {
    node: NodeId,
    store: Arc<Store>,
    writer: Writer,
    ledger: Arc<dyn Ledger>,
    upstream: Arc<dyn Upstream>,
    /// This node's open copies. Each copy has only one `LogFile`, so that all appenders agree on its last entry. A
    /// slot's lock is held while its file is being opened.
    copies: Mutex<HashMap<LogKey, Arc<Slot>>>,
    /// Every copy and cache that may be open, including failed ones that a slow reader still holds.
    open_files: Mutex<Vec<Weak<LogFile>>>,
    sources: Mutex<HashMap<LogKey, Weak<Source>>>,
    quorum_loss: QuorumLoss,
    /// The last sequence of each second copy received from another node.
    received: Mutex<HashMap<LogKey, u64>>,
    /// Whether the logs take too much of the disk.
    is_full: AtomicBool,
    space: Arc<Space>,
    background: Background,
}

pub(super) type Slot = tokio::sync::Mutex<CopyState>;

/// A copy that is or was open.
#[derive(Default)]
pub(super) struct CopyState {
    file: Weak<LogFile>,
    /// The file's length when it was last opened. That prefix is known to be synced.
    synced: u64,
    /// Whether [`Hub::start_verification`] has run for this copy, which it needs to do only once.
    is_checked: bool,
}

/// Bytes to check at once.
const READ_CHUNK_BYTES: usize = 1 << 20;
const SWEEP_READ_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    Existing,
    OrCreate,
}

impl Hub {
    /// Starts the log plane with its files below `dir` and its tasks in `background`. Removes the caches of earlier
    /// processes.
    pub fn start(
        node: NodeId,
        dir: &Path,
        ledger: Arc<dyn Ledger>,
        upstream: Arc<dyn Upstream>,
        background: Background,
    ) -> io::Result<Self> {
        let store = Arc::new(Store::open(dir)?);
        let space = Arc::new(Space::new(dir));
        let inner = Inner {
            node,
            writer: Writer::start(store.clone(), space.clone()),
            store,
            ledger,
            upstream,
            copies: Mutex::default(),
            open_files: Mutex::default(),
            sources: Mutex::default(),
            quorum_loss: QuorumLoss::new(None),
            received: Mutex::default(),
            is_full: AtomicBool::new(false),
            space,
            background,
        };

        Ok(Self { inner: Arc::new(inner) })
    }

    pub fn node(&self) -> NodeId {
        self.inner.node
    }

    /// The `usual` timeout, extended while the cluster responds slowly.
    pub fn extend_timeout(&self, usual: Duration) -> Duration {
        usual + self.ledger().slack()
    }

    /// The replicated state, as the log plane sees it.
    pub fn ledger(&self) -> &dyn Ledger {
        &*self.inner.ledger
    }

    /// Whether the logs take too much of this node's disk, as it was last measured.
    pub fn is_full(&self) -> bool {
        self.inner.is_full.load(Ordering::Relaxed)
    }

    pub(super) fn set_full(&self, is_full: bool) {
        self.inner.is_full.store(is_full, Ordering::Relaxed);
    }

    pub(super) fn space(&self) -> &Arc<Space> {
        &self.inner.space
    }

    /// Whether logs and bundles have used up their space, so that this node refuses uploads.
    pub fn is_space_used_up(&self) -> bool {
        self.space().is_used_up()
    }

    /// The users whose files this node refuses.
    pub fn over_share(&self) -> Vec<hodei_state::ids::UserId> {
        self.space().with_shares(|shares| shares.over_share())
    }

    pub fn usage(&self) -> Usage {
        self.space().usage()
    }

    /// Whether the disk was too full for the largest logs at the last check.
    pub fn is_disk_short(&self) -> bool {
        self.space().is_disk_short()
    }

    /// Whether this log must stop growing because the disk is nearly full, although smaller logs may still grow.
    pub fn is_too_long(&self, file: &LogFile) -> bool {
        self.space().is_too_long(file.progress().len)
    }

    /// Returns true if the disk has no space for a log of `len` bytes to grow. The job is then listed in
    /// [`Hub::held_logs`].
    pub fn hold_back(&self, job: JobId, len: u64) -> bool {
        let lacks_space = self.space().is_at_raft_reserve() || self.space().is_too_long(len);
        if lacks_space {
            self.space().hold(job);
        }
        lacks_space
    }

    /// The jobs whose agents deliver more output than this node has disk space for.
    pub fn held_logs(&self) -> Vec<JobId> {
        self.space().held()
    }

    /// Whether the last disk check found no free space except the part that is reserved for Raft.
    pub fn is_disk_used_up(&self) -> bool {
        self.space().is_at_raft_reserve()
    }

    /// Whether this node lacks the disk space for second copies.
    pub(super) async fn is_low_on_space(&self) -> bool {
        self.is_full() || space::is_low(self.store().dir()).await
    }

    /// The last sequence of each second copy received from another node.
    pub(super) fn received(&self) -> &Mutex<HashMap<LogKey, u64>> {
        &self.inner.received
    }

    pub(super) fn store(&self) -> &Arc<Store> {
        &self.inner.store
    }

    /// Removes this node's copy of a log. Used when the copy differs from the gateway's.
    pub(super) async fn discard(&self, key: LogKey) -> io::Result<()> {
        let slot = self.slot(key);
        let mut slot = slot.lock().await;
        if let Some(file) = slot.file.upgrade() {
            file.abandon();
        }
        *slot = CopyState::default();

        let store = self.store().clone();
        blocking(move || store.discard(key)).await
    }

    /// Since when this node has lacked a majority. The server keeps this up to date.
    pub fn quorum_loss(&self) -> &QuorumLoss {
        &self.inner.quorum_loss
    }

    /// The client for requests to other members.
    pub fn upstream(&self) -> &dyn Upstream {
        &*self.inner.upstream
    }

    /// Cancelled when the node stops.
    pub(super) fn stop(&self) -> &CancellationToken {
        self.inner.background.stop_token()
    }

    /// Spawns a task that must exit by itself when [`Hub::stop`] is cancelled.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.inner.background.spawn(task);
    }

    pub(super) fn spawn_until_stop(&self, task: impl Future + Send + 'static) {
        self.spawn(self.stop().clone().run_until_cancelled_owned(task).map(drop));
    }

    /// This node's copy of a log; `None` if it has none and may not create one.
    ///
    /// # Errors
    /// The file cannot be opened, or it belongs to another log.
    pub async fn open_copy(&self, key: LogKey, open: OpenMode) -> io::Result<Option<Arc<LogFile>>> {
        let slot = self.slot(key);
        let mut slot = slot.lock().await;
        if let Some(file) = slot.file.upgrade().filter(|file| !file.progress().failed) {
            let Progress { is_small, durable, .. } = file.progress();
            let has_lost_record = is_small && durable > 0 && !self.store().pack_files.contains(key);
            if !has_lost_record {
                return Ok(Some(file));
            }
            // The log's record in the pack files is lost, so the entries in memory are no longer a durable copy.
            file.abandon();
        }

        // Open or create the copy. A new small log needs no disk access.
        let store = self.store().clone();
        let synced_len = slot.synced;
        let begins_small = open == OpenMode::OrCreate && self.inner.ledger.feature_level() >= PACK_FILES_LEVEL;
        let new_small_log = move |store: &Store| LogFile::small(store.path(key), key, Vec::new());
        let opened = if begins_small && store.lacks(key) {
            Some(new_small_log(&store))
        } else {
            blocking(move || match store.existing(key, synced_len)? {
                None if begins_small => Ok(Some(new_small_log(&store))),
                None if open == OpenMode::OrCreate => store.create_file(key).map(Some),
                existing => Ok(existing),
            })
            .await?
        };

        let file = opened.map(|file| self.track(file));
        if let Some(file) = &file {
            let is_checked = slot.is_checked || self.start_verification(file);
            *slot = CopyState { file: Arc::downgrade(file), synced: file.progress().len, is_checked };
        }
        Ok(file)
    }

    /// Starts verifying the prefix that recovery has skipped, and returns whether it has started. This is only
    /// worthwhile while the agent can still resend damaged entries. Later damage is left for readers to find.
    fn start_verification(&self, file: &Arc<LogFile>) -> bool {
        let key = file.key();
        let end = file.unverified_len();
        if end == 0 {
            return false;
        }

        let state = self.inner.ledger.state();
        let attempt = state.attempt(key.job, key.attempt);
        let agent_can_resend =
            attempt.is_some_and(|attempt| attempt.end.is_none() || may_still_arrive(&state, attempt, &[]));
        if !agent_can_resend {
            return false;
        }

        let file = file.clone();
        let checking = async move {
            let mut offset = 0;
            while offset < end {
                let reading = file.clone();
                // A read that finds damage marks the file as failed, which makes its users reopen it.
                let Ok((_, next)) = blocking(move || reading.read(offset, READ_CHUNK_BYTES)).await else { return };
                offset = next;
            }
        };
        self.spawn_until_stop(checking);
        true
    }

    pub(super) fn slot(&self, key: LogKey) -> Arc<Slot> {
        let mut copies = self.inner.copies.lock();
        if copies.len() >= 1024 && copies.len().is_power_of_two() {
            // Drop slots that nobody uses: their file is closed and not being opened.
            copies.retain(|_, slot| {
                Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|opened| opened.file.strong_count() > 0)
            });
        }
        copies.entry(key).or_default().clone()
    }

    pub(super) async fn create_cache(&self, key: LogKey) -> io::Result<Arc<LogFile>> {
        let store = self.store().clone();
        blocking(move || store.create_cache(key)).await.map(|file| self.track(file))
    }

    /// Remembers an open file for [`Hub::sweep`].
    fn track(&self, file: LogFile) -> Arc<LogFile> {
        let mut open_files = self.inner.open_files.lock();
        if open_files.len() == open_files.capacity() {
            open_files.retain(|file| file.strong_count() > 0);
            // Reserve as many free places as there are open files, so that this cleanup runs rarely.
            let still_open = open_files.len();
            open_files.reserve(still_open);
        }

        let file = Arc::new(file);
        open_files.push(Arc::downgrade(&file));
        file
    }

    /// Queues a batch for a file; see [`Writer::append`].
    ///
    /// # Errors
    /// The node is stopping.
    pub async fn append(&self, file: &Arc<LogFile>, batch: v1::LogBatch, flags: u32) -> Result<(), Stopped> {
        self.inner.writer.append(file.clone(), batch, flags).await
    }

    pub(super) fn source(&self, key: LogKey, start: fn(&Self, LogKey) -> Arc<Source>) -> Arc<Source> {
        let mut sources = self.inner.sources.lock();
        if let Some(source) = sources.get(&key).and_then(Weak::upgrade) {
            return source;
        }

        if sources.len() >= 1024 && sources.len().is_power_of_two() {
            sources.retain(|_, source| source.strong_count() > 0);
        }

        let source = start(self, key);
        sources.insert(key, Arc::downgrade(&source));
        source
    }

    /// Removes the copies of jobs that are no longer in the state, and returns that state's time. Does nothing without
    /// a majority.
    ///
    /// # Errors
    /// A file cannot be read, removed or rewritten.
    pub async fn sweep(&self) -> io::Result<Option<Millis>> {
        let store = self.store().clone();
        let listed = self.store().clone();
        let inventory = blocking(move || listed.inventory()).await?;
        let open_files = self.inner.open_files.lock().clone();

        // The state must be newer than the inventory, or the newest jobs would seem to be removed.
        if !self.inner.ledger.reaches_majority(Instant::now() + SWEEP_READ_TIMEOUT).await {
            return Ok(None);
        }
        let state = self.inner.ledger.state();

        blocking(move || {
            let exists = |job| state.job(job).is_some();
            for file in open_files.iter().filter_map(Weak::upgrade).filter(|file| !exists(file.key().job)) {
                file.free_space();
            }
            store.sweep(inventory, exists)?;
            Ok(Some(state.stamp()))
        })
        .await
    }
}
