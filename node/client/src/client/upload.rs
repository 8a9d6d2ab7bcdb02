//! Uploads a bundle or a part from a file. Each node says from which offset it needs the bytes.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt as _, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::{Bundle, PartUpload, UploadRequest, UploadResponse, upload_response::Kind};
use prost::bytes::Bytes;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    Client, Reply, TryError,
    transfer::{Link, Transfer},
};
use crate::failure::Failure;

/// A bundle of at most this size travels in the first request.
const MAX_INLINE_BYTES: u64 = 64 << 10;
const CHUNK_BYTES: u64 = 256 << 10;
const READ_AHEAD_CHUNKS: usize = 8;
/// The lowest assumed rate at which a node hashes, syncs and copies a bundle. The node is silent meanwhile.
const MIN_NODE_BYTES_PER_SECOND: u64 = 4 << 20;

impl Client {
    /// Uploads the bundle in `file`, and returns once the cluster has stored it. `progress` gets the position in the
    /// file. It is not called if the cluster already has the bundle, or if the bundle fits into the first request.
    ///
    /// # Errors
    /// A definite refusal, all nodes are full, or the upload makes no progress (exit code 69).
    pub fn upload<'a>(&'a self, bundle: Bundle, file: File, progress: &'a (dyn Fn(u64) + Sync)) -> Reply<'a, ()> {
        let mut upload = Upload { bundle, part: None, file: Arc::new(file), progress, furthest: BTreeMap::new() };
        Box::pin(async move { self.transfer(&mut upload).await })
    }

    /// Like [`Client::upload`], for the part whose digest and size are in `bundle`.
    pub fn upload_part(&self, bundle: Bundle, part: PartUpload, file: File) -> Reply<'_, ()> {
        let file = Arc::new(file);
        let mut upload = Upload { bundle, part: Some(part), file, progress: &|_| {}, furthest: BTreeMap::new() };
        Box::pin(async move { self.transfer(&mut upload).await })
    }
}

struct Upload<'a> {
    bundle: Bundle,
    part: Option<PartUpload>,
    file: Arc<File>,
    progress: &'a (dyn Fn(u64) + Sync),
    /// The progress on each server, because each keeps its own partial upload.
    furthest: BTreeMap<String, UploadOffsets>,
}

/// How far an upload to one server has got: the highest offset that the server has reported as stored, and the highest
/// offset sent to it. Sent bytes count as progress too, because the server reports only at the start of the next try.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct UploadOffsets {
    stored: u64,
    sent: u64,
}

impl Transfer for Upload<'_> {
    fn resume<'a>(&'a mut self, link: &'a mut Link) -> BoxFuture<'a, Result<(), TryError>> {
        Box::pin(async move {
            let before = self.furthest.get(&link.server).copied().unwrap_or_default();
            let mut offsets = before;
            let stored = self.store(link, &mut offsets).await;
            link.has_advanced = offsets != before;
            self.furthest.insert(link.server.clone(), offsets);
            stored
        })
    }
}

impl Upload<'_> {
    /// Tries the upload once on `link`, and records its progress in `offsets`. `Ok` means that the bundle is stored.
    async fn store(&self, link: &Link, offsets: &mut UploadOffsets) -> Result<(), TryError> {
        // The first request describes the bundle. It also carries a small bundle's data, and then is the only request.
        let is_inline = self.bundle.size <= MAX_INLINE_BYTES;
        let data = if is_inline { self.read(0).await? } else { Bytes::new() };
        let (requests, queue) = mpsc::channel(READ_AHEAD_CHUNKS);
        let first =
            UploadRequest { bundle: Some(self.bundle.clone()), part: self.part, data, ..UploadRequest::default() };
        requests.try_send(first).expect("the queue is new");
        // For an inline bundle, this drops the sender and so ends the request stream.
        let requests = (!is_inline).then_some(requests);

        // The node responds with the offset at which to continue, unless it has the whole bundle.
        let mut responses = link.start(link.service().upload(ReceiverStream::new(queue))).await?;
        let first_response = self.await_processing(link, answer(link, &mut responses)).await?;
        let Kind::Offset(offset) = first_response else { return Ok(()) };
        offsets.stored = offsets.stored.max(offset);

        // Send the rest while waiting for the confirmation, because the node may end the call early.
        let stored = async {
            while let Kind::Offset(_) = answer(link, &mut responses).await? {}
            Ok(())
        };
        tokio::pin!(stored);
        if let Some(requests) = requests {
            tokio::select! {
                stored = &mut stored => return stored,
                sent = self.send(link, offset, requests, offsets) => sent?,
            }
        }
        self.await_processing(link, stored).await
    }

    /// Sends the file from the offset `from`. Returns `Ok` even if the call ends early: the responses carry the error.
    async fn send(
        &self,
        link: &Link,
        from: u64,
        requests: mpsc::Sender<UploadRequest>,
        offsets: &mut UploadOffsets,
    ) -> Result<(), TryError> {
        for offset in (from..self.bundle.size).step_by(CHUNK_BYTES as usize) {
            let data = self.read(offset).await?;
            let end = offset + data.len() as u64;
            let request = UploadRequest { data, ..UploadRequest::default() };
            if !link.step(async { Ok(requests.send(request).await.is_ok()) }).await? {
                break;
            }

            offsets.sent = offsets.sent.max(end);
            (self.progress)(end);
        }
        Ok(())
    }

    async fn read(&self, offset: u64) -> Result<Bytes, TryError> {
        let file = self.file.clone();
        let len = CHUNK_BYTES.min(self.bundle.size - offset);
        let read = spawn_blocking(move || {
            let mut chunk = vec![0; len as usize];
            file.read_exact_at(&mut chunk, offset).map(|()| Bytes::from(chunk))
        });
        let read = read.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        read.map_err(|error| TryError::Definite(Failure::other(format!("cannot read the packed files: {error}"))))
    }

    /// Awaits a response, with a timeout that lets the node process the whole bundle.
    async fn await_processing<T>(
        &self,
        link: &Link,
        answer: impl Future<Output = Result<T, TryError>>,
    ) -> Result<T, TryError> {
        let time_limit = 2 * link.stall_timeout + Duration::from_secs(self.bundle.size / MIN_NODE_BYTES_PER_SECOND);
        timeout(time_limit, answer).await.unwrap_or_else(|_| Err(link.broken("no answer in time")))
    }
}

async fn answer(link: &Link, responses: &mut Streaming<UploadResponse>) -> Result<Kind, TryError> {
    let answer = responses.message().await.map_err(|status| link.refused(&status))?;
    answer.and_then(|answer| answer.kind).ok_or_else(|| link.broken("the stream ended early"))
}
