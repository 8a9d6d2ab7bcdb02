//! Adds a whole bundle or a part to the cluster: verifies it, stores it on enough nodes, and commits its row.

use std::{
    error::Error,
    fmt::Display,
    fs::File,
    io::{Cursor, Read, Seek},
    os::unix::fs::FileExt as _,
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use hodei_api_types::{convert::files, error};
use hodei_bundle::{Index, Summary, parts::Verifier};
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::UploadRequest;
use hodei_state::{
    command::Command,
    extensions::Extensions,
    files::{BundleInfo, StoredBundle},
    ids::{Caller, NodeId, UserId},
    team::TEAMS_LEVEL,
};
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, timeout_at},
};
use tonic::Status;

use super::{
    Bundles, CHUNK_BYTES, CLIENT_IDLE_TIMEOUT, Chunks, IDLE_TIMEOUT, QUORUM_TIMEOUT, SMALL_BYTES, SUSPECT_TIMEOUT,
    copy::MAX_BATCH_BUNDLES,
    parts::{PartSender, wrong_owner},
    receive::{Answers, SmallBundle, data, ended_early, wrong_digest},
    with_timeout,
};
use crate::{file::blocking, shares::Sender, writer::SYNC_INTERVAL};

/// The maximum number of small bundles that wait for a sync. When the queue is full, uploads wait.
pub(super) const QUEUE_CAPACITY: usize = 256;

/// What a part yields if it is read as a bundle.
const NO_FOOTER: &str = "the bundle is damaged: it has no footer";

/// Asks the sender for the bytes from an offset on.
pub(super) type RequestBytes = Box<dyn FnOnce(u64) -> Chunks + Send>;

/// Whether a small bundle waits for others to share its sync.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flush {
    Immediate,
    Batched,
}

/// A small bundle that waits to be stored.
pub(super) struct QueuedBundle {
    small: SmallBundle,
    /// A part has no index to check.
    is_part: bool,
    flush: Flush,
    /// Receives the other nodes that hold a copy.
    reply: oneshot::Sender<Result<Vec<NodeId>, Status>>,
}

/// The sender of a bundle.
#[derive(Clone, Copy, Debug, Default)]
pub struct Uploader {
    /// `None`: an agent.
    pub user: Option<UserId>,
    /// For an agent: the owner of its job.
    pub job_owner: Option<UserId>,
    /// The caller that streams the bytes, and may resume the upload. `None` if this node has packed the bundle.
    pub caller: Option<Caller>,
    /// The user must send all bytes even if the cluster has them, because an upload gives the right to read the bundle.
    pub must_prove: bool,
    /// Set if the upload is a part.
    pub part: Option<PartSender>,
}

impl Uploader {
    fn sender(&self) -> Sender {
        match self.part {
            Some(part) => Sender { owner: Some(part.owner), is_job: part.attempt.is_some(), part: part.upload },
            None => Sender { owner: self.user.or(self.job_owner), is_job: self.user.is_none(), ..Sender::default() },
        }
    }
}

impl Bundles {
    /// Serves an `Upload`. `info` and `inline_bytes` are the bundle and the data of its first request.
    pub fn upload(
        &self,
        info: BundleInfo,
        uploader: Uploader,
        inline_bytes: Bytes,
        requests: impl Stream<Item = Result<UploadRequest, Status>> + Send + 'static,
    ) -> Answers {
        self.spawn_transfer(move |bundles, answer| async move {
            let request_bytes = move |offset| {
                answer.ask_from(offset);
                data(requests)
            };
            bundles.ingest(info, uploader, inline_bytes, Box::new(request_bytes)).await.map(|()| info)
        })
    }

    /// Uploads a bundle that this node has packed.
    pub fn put_file(
        &self,
        summary: Summary,
        user: Option<UserId>,
        file: File,
    ) -> BoxFuture<'_, Result<BundleInfo, Status>> {
        let info = files::bundle_info_from_summary(summary);
        let request_bytes = bytes_of_file(Arc::new(file), 0, summary.size);
        let uploader = Uploader { user, ..Uploader::default() };
        async move { self.ingest(info, uploader, Bytes::new(), request_bytes).await.map(|()| info) }.boxed()
    }

    /// Makes a small bundle durable on enough nodes. The caller must commit a command that records it within a minute.
    pub fn store_small(&self, info: BundleInfo, bytes: Bytes) -> BoxFuture<'_, Result<StoredBundle, Status>> {
        async move {
            let others = self.ingest_small(SmallBundle::new(info, bytes), None, Flush::Immediate).await?;
            hodei_state::failpoint!("bundle::before-commit");
            Ok(StoredBundle { info, holders: [self.hub.node()].into_iter().chain(others).collect() })
        }
        .boxed()
    }

    /// Like [`Self::store_small`], for files that the node has produced itself, by their names and contents.
    pub async fn store_contents(&self, contents: Vec<(String, Vec<u8>)>) -> Result<StoredBundle, Status> {
        let pack = move || {
            let mut bytes = Vec::new();
            hodei_bundle::from_contents(&contents, &mut bytes).map(|summary| (summary, bytes))
        };
        let (summary, bytes) = spawn_blocking(pack).await.map_err(error::internal)?.map_err(error::internal)?;
        self.store_small(files::bundle_info_from_summary(summary), bytes.into()).await
    }

    /// Commits the row of a bundle from [`Self::store_small`] in a command of its own.
    pub fn commit(&self, stored: StoredBundle, user: Option<UserId>) -> BoxFuture<'_, Result<(), Status>> {
        self.add(stored.info, Uploader { user, ..Uploader::default() }, stored.holders).boxed()
    }

    /// Stores and records a bundle. `inline_bytes` is empty unless a small bundle came inline with the first request.
    pub(super) fn ingest(
        &self,
        info: BundleInfo,
        uploader: Uploader,
        mut inline_bytes: Bytes,
        mut request_bytes: RequestBytes,
    ) -> BoxFuture<'_, Result<(), Status>> {
        async move {
            let _pin = self.pin(info.digest);
            // Catch up before a large transfer: the cluster may have the bundle already, and no commit works without a
            // quorum.
            if info.size > SMALL_BYTES && !self.catch_up().await {
                return Err(error::no_quorum("the upload could not be recorded"));
            }

            if let Some(part) = uploader.part {
                self.check_fit(part.upload.bundle_bytes).await?;
            }

            // Another user's part must behave like an unknown digest, so it is refused only after its bytes.
            if self.is_foreign_part(&info.digest, uploader.part) {
                if inline_bytes.is_empty() {
                    check_digest(request_bytes(0), info).await?;
                } else {
                    SmallBundle::new(info, inline_bytes).check()?;
                }
                return Err(if uploader.part.is_some() { wrong_owner() } else { invalid_bundle(&NO_FOOTER) });
            }

            // An upload grants the right to read the bundle, so some users must prove that they have it. Verify
            // their bytes here, because the steps below request no bytes that are already stored.
            let mut is_replicated = self.is_replicated(info).await;
            if uploader.must_prove && (info.size <= SMALL_BYTES || !inline_bytes.is_empty()) {
                if inline_bytes.is_empty() {
                    inline_bytes = with_timeout(IDLE_TIMEOUT, collect(request_bytes(0), info.size)).await?;
                    request_bytes = Box::new(bytes_consumed);
                }
                SmallBundle::new(info, inline_bytes.clone()).check()?;
            } else if uploader.must_prove && (is_replicated || self.is_stored_locally(info).await) {
                check_digest(request_bytes(0), info).await?;
                request_bytes = Box::new(bytes_consumed);
                is_replicated = self.is_replicated(info).await;
            }

            // If the cluster has the bundle, only renew its row. Check again afterwards, because the bundle may have
            // been removed meanwhile.
            if is_replicated {
                let is_renewed = self.add(info, uploader, Vec::new()).await.is_ok();
                if is_renewed && self.catch_up().await && self.is_replicated(info).await {
                    return Ok(());
                }
            }

            // Store the bundle on this node and on others.
            if inline_bytes.is_empty() && info.size <= SMALL_BYTES {
                inline_bytes = with_timeout(IDLE_TIMEOUT, collect(request_bytes(0), info.size)).await?;
                request_bytes = Box::new(bytes_consumed);
            }
            let others = if inline_bytes.is_empty() {
                self.ingest_large(info, uploader, request_bytes).await?
            } else {
                let small =
                    SmallBundle { info, bytes: inline_bytes, earlier_bytes: uploader.sender().part.earlier_bytes };
                self.ingest_small(small, uploader.part, Flush::Batched).await?
            };

            hodei_state::failpoint!("bundle::before-commit");
            self.add(info, uploader, [self.hub.node()].into_iter().chain(others).collect()).await
        }
        .boxed()
    }

    /// Whether enough nodes have a bundle, by this node's state.
    async fn is_replicated(&self, info: BundleInfo) -> bool {
        let state = self.hub.ledger().state();
        let Some(bundle) = state.bundle_or_part(&info.digest).filter(|row| row.info == info) else { return false };

        let is_stored_locally = self.is_stored_locally(info).await;
        let counts = |node: &&NodeId| {
            if **node == self.hub.node() {
                is_stored_locally
            } else {
                self.is_recently_heard(&state, **node, SUSPECT_TIMEOUT)
            }
        };
        state.holders(bundle).iter().filter(counts).count() >= state.wanted_copies()
    }

    async fn is_stored_locally(&self, info: BundleInfo) -> bool {
        let store = self.store.clone();
        blocking(move || Ok(store.has(&info))).await.unwrap_or(false)
    }

    /// Commits a bundle's row. With empty `holders`, the command only renews an existing row.
    async fn add(&self, info: BundleInfo, uploader: Uploader, holders: Vec<NodeId>) -> Result<(), Status> {
        let user = uploader.user.filter(|_| self.hub.ledger().state().feature_level() >= TEAMS_LEVEL);
        let extensions = user.map_or_default(|user| Extensions::default().with(Command::UPLOADER, &user));
        let command = match uploader.part {
            Some(part) => part.command(info, holders),
            None => Command::AddBundle { info, holders, extensions },
        };
        self.hub.ledger().commit(command, Instant::now() + self.hub.extend_timeout(QUORUM_TIMEOUT)).await
    }

    async fn ingest_large(
        &self,
        info: BundleInfo,
        uploader: Uploader,
        request_bytes: RequestBytes,
    ) -> Result<Vec<NodeId>, Status> {
        let caller = uploader.caller.map_or_default(|caller| caller.to_string());
        let reception = self.start_reception(info, caller, uploader.sender()).await?;
        let source = reception.source.clone();
        let accepted = Notify::new();

        // Ask for the bytes only once a second node has accepted the copy.
        let receiving = async {
            accepted.notified().await;
            let chunks = request_bytes(reception.offset).enumerate().map(|(written, chunk)| {
                if written > 0 {
                    hodei_state::failpoint!("bundle::chunk-received");
                }
                chunk
            });
            self.receive(reception, chunks.boxed()).await?;
            match uploader.part {
                Some(part) => self.check_owner(info, part).await,
                None => self.check_index(info).await,
            }
        };

        let ((), others) = futures::future::try_join(receiving, self.copy_large(&source, &[], &accepted)).await?;
        Ok(others)
    }

    async fn ingest_small(
        &self,
        small: SmallBundle,
        part: Option<PartSender>,
        flush: Flush,
    ) -> Result<Vec<NodeId>, Status> {
        small.check()?;
        if let Some(part) = part {
            part.check_prefix(&small.bytes)?;
        }

        let (reply, stored) = oneshot::channel();
        let storing = async {
            let _ = self.shared.small.send(QueuedBundle { small, is_part: part.is_some(), flush, reply }).await;
            stored.await.unwrap_or_else(|_| Err(error::unavailable("the node is stopping")))
        };
        with_timeout(IDLE_TIMEOUT, storing).await
    }

    /// Stores small bundles on this node and others, in batches that share the syncs, a message and a Raft log entry.
    ///
    /// The first bundle after an idle period is stored at once. Later ones wait for a full batch, a
    /// [`Flush::Immediate`] or the [`SYNC_INTERVAL`].
    pub(super) async fn store_queued(self, mut queue: mpsc::Receiver<QueuedBundle>) {
        let mut batch = Vec::new();
        let mut due = Instant::now();
        while queue.recv_many(&mut batch, MAX_BATCH_BUNDLES).await > 0 {
            while batch.len() < MAX_BATCH_BUNDLES
                && !batch.iter().any(|queued| queued.flush == Flush::Immediate)
                && let Ok(Some(queued)) = timeout_at(due, queue.recv()).await
            {
                batch.push(queued);
            }
            due = Instant::now() + SYNC_INTERVAL;

            let checked = self.reject_invalid(std::mem::take(&mut batch)).await;
            if checked.is_empty() {
                continue;
            }

            let (bundles, replies): (Vec<_>, Vec<_>) =
                checked.into_iter().map(|queued| (queued.small, queued.reply)).unzip();
            let (local, remote) = tokio::join!(self.write_small(&bundles), self.copy_small(&bundles, &[]));
            let stored = local.and(remote);
            for reply in replies {
                let _ = reply.send(stored.clone());
            }
        }
    }

    /// Rejects the bundles that fail [`Self::verify_index`], and returns the rest. Uses one thread for the whole batch.
    async fn reject_invalid(&self, batch: Vec<QueuedBundle>) -> Vec<QueuedBundle> {
        let bundles = self.clone();
        let check = move |queued: QueuedBundle| {
            let SmallBundle { info, bytes, .. } = &queued.small;
            let checked = if queued.is_part { Ok(()) } else { bundles.verify_index(*info, Cursor::new(bytes)) };
            let Err(status) = checked else { return Some(queued) };
            let _ = queued.reply.send(Err(status));
            None
        };
        blocking(move || Ok(batch.into_iter().filter_map(check).collect())).await.unwrap_or_default()
    }

    /// [`Self::verify_index`] for a large bundle on this disk.
    pub(crate) async fn check_index(&self, info: BundleInfo) -> Result<(), Status> {
        let bundle = self.open(info, None);
        let bundles = self.clone();
        let permit = self.shared.index_checks.clone().acquire_owned().await;
        let reading = blocking(move || {
            let _permit = permit;
            Ok(bundles.verify_index(info, bundle))
        });
        reading.await.map_err(error::internal)?
    }

    /// Checks that the bundle's index is valid and has the declared size and file count, which scheduling uses.
    /// Blocking.
    fn verify_index(&self, info: BundleInfo, bundle: impl Read + Seek) -> Result<(), Status> {
        let index = Index::read(bundle).map_err(|error| self.index_error(error))?;
        if index.has_parts() {
            return Err(invalid_bundle(&"format 2 is uploaded in parts"));
        }

        let (unpacked, files) = (index.unpacked(), index.files());
        if (unpacked, files) != (info.unpacked, info.files.into()) {
            return Err(error::invalid(
                "bundle",
                format!("`unpacked` {unpacked} and `files` {files}, as in its index"),
            ));
        }
        Ok(())
    }

    /// Tells an index that cannot be read now from an invalid one.
    pub(super) fn index_error(&self, error: hodei_bundle::Error) -> Status {
        match error {
            hodei_bundle::Error::Stream(error)
                if error.get_ref().is_some_and(<dyn Error + Send + Sync>::is::<Status>) =>
            {
                self.disk_error(&error)
            }
            error => invalid_bundle(&error),
        }
    }
}

fn invalid_bundle(reason: &dyn Display) -> Status {
    error::invalid("data", format!("a valid bundle ({reason})"))
}

/// Supplies the `size` bytes that begin at the offset `start` of a file.
pub(super) fn bytes_of_file(file: Arc<File>, start: u64, size: u64) -> RequestBytes {
    let read = move |offset: u64| {
        let file = file.clone();
        let mut bytes = vec![0; CHUNK_BYTES.min(size - offset) as usize];
        blocking(move || file.read_exact_at(&mut bytes, start + offset).map(|()| Bytes::from(bytes)))
    };
    Box::new(move |offset| {
        stream::iter((offset..size).step_by(CHUNK_BYTES as usize)).then(read).map_err(error::internal).boxed()
    })
}

/// Replaces a [`RequestBytes`] that verification has consumed. It fails, because the bytes cannot be requested twice.
fn bytes_consumed(_: u64) -> Chunks {
    stream::iter([Err(error::unavailable("the bundle was removed during the upload"))]).boxed()
}

/// Verifies the digest of a streamed bundle without storing it.
async fn check_digest(mut chunks: Chunks, info: BundleInfo) -> Result<(), Status> {
    let mut hasher = Verifier::default();
    let mut len = 0;
    while len < info.size {
        let bytes = with_timeout(CLIENT_IDLE_TIMEOUT, chunks.try_next()).await?.ok_or_else(ended_early)?;
        len += bytes.len() as u64;
        let hashing = blocking(move || {
            hasher.update(&bytes);
            Ok(hasher)
        });
        hasher = hashing.await.map_err(error::internal)?;
    }
    if hasher.finish().0 == info.digest { Ok(()) } else { Err(wrong_digest()) }
}

/// Reads chunks until they add up to at least `size` bytes.
async fn collect(mut chunks: Chunks, size: u64) -> Result<Bytes, Status> {
    let mut bytes = BytesMut::new();
    while (bytes.len() as u64) < size {
        bytes.extend_from_slice(&chunks.try_next().await?.ok_or_else(ended_early)?);
    }
    Ok(bytes.freeze())
}
