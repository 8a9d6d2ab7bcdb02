//! Puts bundles on this node's disk, whether a client or another node sends them.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt as _, Stream, StreamExt as _, TryStreamExt as _,
    future::{BoxFuture, OptionFuture},
};
use hodei_api_types::{convert::files, error};
use hodei_bundle::parts::Verifier;
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::{CopySmallBundlesRequest, UploadRequest, UploadResponse, upload_response::Kind};
use hodei_state::files::BundleInfo;
use tokio::{
    sync::{OwnedMutexGuard, OwnedSemaphorePermit, mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tonic::Status;

use super::{
    Bundles, CLIENT_IDLE_TIMEOUT, Chunks, IDLE_TIMEOUT, SMALL_BYTES,
    copy::CopySource,
    file::{BundleFile, PartialUpload},
    store::{Pin, Slot},
    with_timeout,
};
use crate::{file::blocking, shares::Sender, space::Claim};

/// After this long without data, a stream is presumed dead, and another stream may take over its partial upload.
const STALE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stream waits to take over a partial upload before it starts a new file.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(2_500);
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The bytes between syncs of an upload. Each sync awaits the previous one. This bounds the unsynced data, which would
/// otherwise delay Raft's syncs on the same disk.
const SYNC_BYTES: u64 = 16 << 20;

pub(super) type Answers = mpsc::Receiver<Result<UploadResponse, Status>>;

/// A whole small bundle or part.
#[derive(Clone)]
pub(super) struct SmallBundle {
    pub info: BundleInfo,
    pub bytes: Bytes,
    /// As in [`hodei_proto::v1::PartUpload`].
    pub earlier_bytes: u64,
}

impl SmallBundle {
    pub fn new(info: BundleInfo, bytes: Bytes) -> Self {
        Self { info, bytes, earlier_bytes: 0 }
    }

    pub fn check(&self) -> Result<(), Status> {
        if self.info.size > SMALL_BYTES || self.bytes.len() as u64 != self.info.size {
            return Err(error::invalid("data", "exactly `bundle.size` bytes, and in the first request at most 64 KiB"));
        }
        if Verifier::digest_of(&self.bytes).0 == self.info.digest { Ok(()) } else { Err(wrong_digest()) }
    }
}

pub(super) fn wrong_digest() -> Status {
    error::invalid("bundle.digest", "the SHA-256 of the bytes that were sent, or for a part their BLAKE3")
}

pub(super) fn ended_early() -> Status {
    error::unavailable("the stream ended before the bundle was complete")
}

/// A large bundle that this node is receiving.
pub(super) struct Reception {
    /// How many bytes this node already had.
    pub offset: u64,
    pub source: CopySource,
    /// Writes the missing bytes. `None` if this node already has the whole bundle on disk.
    writer: Option<Writer>,
    _pin: Pin,
}

/// Appends to a partial upload. It moves to a blocking thread for each write, so the upload stays consistent even if
/// the stream is dropped meanwhile.
struct Writer {
    slot: OwnedMutexGuard<Option<PartialUpload>>,
    file: Arc<BundleFile>,
    claim: Claim,
    written: watch::Sender<u64>,
    _permit: OwnedSemaphorePermit,
}

impl Writer {
    fn append(mut self, bytes: &[u8]) -> io::Result<Self> {
        // Take the upload out of its slot, so that a failed write drops it and it cannot be resumed.
        let mut partial = self.slot.take().ok_or(io::ErrorKind::NotFound)?;
        partial.append(&self.file, bytes)?;
        self.claim.spend(bytes.len() as u64);

        // Replicate the last chunk only if the digest is right. Otherwise every other node would reject the bundle in
        // turn, and be marked as failed.
        if partial.len < partial.info.size || partial.matches_digest() {
            self.written.send_replace(partial.len);
        }
        *self.slot = Some(partial);
        Ok(self)
    }

    /// The next bytes of the stream.
    async fn next(&self, chunks: &mut Chunks) -> Result<Bytes, Status> {
        let started_at = Instant::now();
        // The store and this writer hold one reference each, so a third belongs to a stream that wants to take over.
        let is_wanted = |slot: &Slot| Arc::strong_count(slot) > 2;
        loop {
            match timeout(STALE_TIMEOUT, chunks.try_next()).await {
                Ok(next) => return next?.ok_or_else(ended_early),
                Err(_)
                    if is_wanted(OwnedMutexGuard::mutex(&self.slot)) || started_at.elapsed() >= CLIENT_IDLE_TIMEOUT =>
                {
                    return Err(error::unavailable(format!(
                        "received no data for {} s",
                        started_at.elapsed().as_secs()
                    )));
                }
                Err(_) => {}
            }
        }
    }
}

impl Bundles {
    /// Starts or resumes receiving a large bundle, and reserves disk space for its missing bytes.
    pub(super) async fn start_reception(
        &self,
        info: BundleInfo,
        uploader: String,
        sender: Sender,
    ) -> Result<Reception, Status> {
        let pin = self.pin(info.digest);
        let busy = |_| error::unavailable(format!("node {} receives too many uploads", self.hub.node()));
        let permit = self.shared.receptions.clone().try_acquire_owned().map_err(busy)?;

        // If another stream keeps this bundle's partial upload locked, start a separate upload in a new slot.
        let mut slot = match timeout(TAKEOVER_TIMEOUT, self.store.slot(info.digest, &uploader).lock_owned()).await {
            Ok(slot) => slot,
            Err(_) => Slot::default().lock_owned().await,
        };

        let store = self.store.clone();
        let space = self.hub.space().clone();
        let opening = blocking(move || {
            if let Some(file) = store.existing(&info)? {
                *slot = None;
                return Ok(Reception {
                    offset: info.size,
                    source: CopySource { sender, ..CopySource::whole(info, file) },
                    writer: None,
                    _pin: pin,
                });
            }

            // Resume the partial upload if it is usable, or else create a new one.
            let earlier_upload = slot.take().filter(|partial| partial.info == info);
            let resumed = earlier_upload.and_then(|partial| Some((partial.open().ok()?, partial)));
            let offset = resumed.as_ref().map_or(0, |(_, partial)| partial.len);
            let claim = space.claim(&sender, info.digest, info.size, offset)?;
            let (file, partial) = match resumed {
                Some(resumed) => resumed,
                None => PartialUpload::create(store.partial_dir(), info).and_then(|new| Ok((new.open()?, new)))?,
            };
            *slot = Some(partial);

            let file = Arc::new(file);
            let written = watch::Sender::new(offset);
            let source = CopySource { info, file: file.clone(), written: written.subscribe(), uploader, sender };
            let writer = Writer { slot, file, claim, written, _permit: permit };
            Ok(Reception { offset, source, writer: Some(writer), _pin: pin })
        });
        opening.await.map_err(|error| self.disk_error(&error))
    }

    /// Takes the rest of a large bundle from `chunks`, and makes the bundle durable.
    pub(super) async fn receive(&self, reception: Reception, mut chunks: Chunks) -> Result<(), Status> {
        let Reception { offset, source, writer, _pin } = reception;
        let Some(mut writer) = writer else { return Ok(()) };

        let failed = |error| self.disk_error(&error);
        let mut len = offset;
        let mut len_at_last_sync = offset;
        let mut running_sync = None;
        while len < source.info.size {
            let bytes = writer.next(&mut chunks).await?;
            len += bytes.len() as u64;
            if len > source.info.size {
                return Err(error::invalid("data", "no more than `bundle.size` bytes"));
            }
            writer = blocking(move || writer.append(&bytes)).await.map_err(failed)?;

            if len - len_at_last_sync >= SYNC_BYTES {
                OptionFuture::from(running_sync).await;
                let file = source.file.clone();
                // The file remembers a failed sync, and the final sync reports it.
                running_sync = Some(spawn_blocking(move || drop(file.sync())));
                len_at_last_sync = len;
            }
        }

        let store = self.store.clone();
        let keeping = blocking(move || {
            let partial = writer.slot.take().ok_or(io::ErrorKind::NotFound)?;
            let kept = store.persist(partial, &writer.file);
            drop(writer);
            kept
        });
        let matches_digest = keeping.await.map_err(failed)?;
        match matches_digest {
            true => Ok(()),
            false if offset == 0 => Err(wrong_digest()),
            false => Err(error::unavailable("the resumed upload does not match its digest and was discarded")),
        }
    }

    /// Makes small bundles durable with one sync: all of them, or none.
    pub(super) async fn write_small(&self, bundles: &[SmallBundle]) -> Result<(), Status> {
        let pins: Vec<_> = bundles.iter().map(|small| self.pin(small.info.digest)).collect();
        let records: Vec<_> = bundles.iter().map(|small| (small.info.digest, small.bytes.to_vec())).collect();
        let bytes: u64 = bundles.iter().map(|small| small.info.size).sum();
        let earlier_bytes = bundles.iter().map(|small| small.earlier_bytes).max().unwrap_or(0);
        let store = self.store.clone();
        let space = self.hub.space().clone();

        let writing = blocking(move || {
            let _pins = pins;
            // One part's earlier bytes must not make the whole batch too large to ever fit.
            let earlier_bytes =
                Some(earlier_bytes).filter(|n| *n > 0 && space.check_fit(n + bytes).is_ok()).unwrap_or(0);
            let mut claim = space.claim_after(earlier_bytes, bytes)?;
            store.pack_files.write(|| records).map(|()| claim.spend(bytes))
        });
        writing.await.map_err(|error| self.disk_error(&error))
    }

    /// Stores copies of small bundles for another node.
    pub fn store_small_copies(&self, request: CopySmallBundlesRequest) -> BoxFuture<'_, Result<(), Status>> {
        let small = |request: UploadRequest| {
            let earlier_bytes = sender(&request).part.earlier_bytes;
            let small = SmallBundle { info: named_bundle(&request)?, bytes: request.data, earlier_bytes };
            small.check().map(|()| small)
        };
        let bundles: Result<Vec<_>, Status> = request.bundles.into_iter().map(small).collect();
        async move { self.write_small(&bundles?).await }.boxed()
    }

    /// Stores a copy of a large bundle for another node.
    pub fn store_copy(
        &self,
        mut requests: impl Stream<Item = Result<UploadRequest, Status>> + Send + Unpin + 'static,
    ) -> Answers {
        self.spawn_transfer(move |bundles, offset| async move {
            let first = with_timeout(IDLE_TIMEOUT, requests.try_next()).await?.ok_or_else(ended_early)?;
            let info = named_bundle(&first)?;
            if info.size <= SMALL_BYTES {
                return Err(error::invalid("bundle.size", "more than 64 KiB"));
            }

            let sender = sender(&first);
            let reception = bundles.start_reception(info, first.uploader, sender).await?;
            offset.ask_from(reception.offset);
            bundles.receive(reception, data(requests)).await.map(|()| info)
        })
    }

    /// Runs a transfer until it ends, its caller is gone or the disk hangs, and sends the answers of `Upload`.
    pub(super) fn spawn_transfer<F>(&self, transfer: impl FnOnce(Self, OffsetAnswer) -> F) -> Answers
    where
        F: Future<Output = Result<BundleInfo, Status>> + Send + 'static,
    {
        // The channel holds both responses, the offset and the result, so `try_send` never finds it full.
        let (answers, receiver) = mpsc::channel(2);
        let transfer = transfer(self.clone(), OffsetAnswer(answers.clone()));
        let hub = self.hub.clone();
        let hangs = async move {
            while !hub.ledger().disk_hangs() {
                sleep(HEALTH_POLL_INTERVAL).await;
            }
            error::unavailable(format!("the disk of node {} does not finish a write", hub.node()))
        };

        self.spawn(async move {
            tokio::select! {
                () = answers.closed() => {}
                hangs = hangs => drop(answers.try_send(Err(hangs))),
                stored = transfer => {
                    let kind = stored.map(|info| Kind::Stored(files::bundle(&info)));
                    let _ = answers.try_send(kind.map(|kind| UploadResponse { kind: Some(kind) }));
                }
            }
        });
        receiver
    }
}

/// Sends the response that asks the uploader for the bytes from an offset on.
pub(super) struct OffsetAnswer(mpsc::Sender<Result<UploadResponse, Status>>);

impl OffsetAnswer {
    pub fn ask_from(self, offset: u64) {
        let _ = self.0.try_send(Ok(UploadResponse { kind: Some(Kind::Offset(offset)) }));
    }
}

/// The bundle that the first request of an upload names.
///
/// # Errors
/// The request names no bundle, or one that exceeds the limits.
pub fn named_bundle(first: &UploadRequest) -> Result<BundleInfo, Status> {
    let bundle = first.bundle.as_ref().ok_or_else(|| error::invalid("bundle", "a bundle in the first request"))?;
    Ok(files::bundle_info(bundle, "bundle")?)
}

/// The sender that the first request of a copy names.
fn sender(first: &UploadRequest) -> Sender {
    let mut part = first.part.unwrap_or_default();
    part.earlier_bytes = part.earlier_bytes.min(hodei_bundle::MAX_SIZE);
    Sender { owner: first.owner.parse().ok(), is_job: first.is_from_job, part }
}

/// The data of the requests after the first. Empty ones are skipped, so that they do not reset the idle timeout.
pub(super) fn data(requests: impl Stream<Item = Result<UploadRequest, Status>> + Send + 'static) -> Chunks {
    requests.map_ok(|request| request.data).try_filter(|data| std::future::ready(!data.is_empty())).boxed()
}
