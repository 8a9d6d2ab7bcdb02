//! Uploads content of any size to a bucket, with bounded memory.

use std::{fs::File, io::Read as _, path::Path as FilePath};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, future::BoxFuture, stream};
use object_store::{ObjectStore, ObjectStoreExt as _, path::Path};
use tokio::sync::mpsc;

use crate::{Checksum, Checksummer, ChunkStream, describe_error, isolated::Deadline};

/// The default part size of a multipart upload. Parts are larger only if there would be more than [`MAX_PARTS`].
/// Content that is smaller than one part is sent in a single request.
const MIN_PART_BYTES: u64 = 10 << 20;
/// S3's limit on the parts of one object.
const MAX_PARTS: u64 = 10_000;
/// How many parts are sent at once.
const CONCURRENT_PARTS: usize = 4;
/// How many bytes are read from a file at once.
const CHUNK_BYTES: u64 = 512 << 10;

/// A file's content and length. Both this function and polling the stream are blocking.
pub fn file_chunks(path: &FilePath) -> Result<(ChunkStream<'static>, u64), String> {
    let name = path.display().to_string();
    let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (len, file) = opened.map_err(|error| format!("{name}: {error}"))?;

    let chunks = (0..len.div_ceil(CHUNK_BYTES)).map(move |number| {
        let mut chunk =
            vec![0; usize::try_from(CHUNK_BYTES.min(len - number * CHUNK_BYTES)).expect("a piece is small")];
        (&file).read_exact(&mut chunk).map_err(|error| format!("{name}: {error}"))?;
        Ok(chunk.into())
    });
    Ok((stream::iter(chunks).boxed(), len))
}

/// Relays a borrowed stream to another runtime. The returned future feeds the returned stream, which fails if the
/// future is dropped early.
pub fn relay(mut chunks: ChunkStream<'_>) -> (BoxFuture<'_, ()>, ChunkStream<'static>) {
    let (sender, receiver) = mpsc::channel(2);
    let feed = async move {
        loop {
            let chunk = chunks.try_next().await;
            let is_last = !matches!(chunk, Ok(Some(_)));
            if sender.send(chunk).await.is_err() || is_last {
                return;
            }
        }
    };

    let received = stream::try_unfold(receiver, |mut receiver| async move {
        let chunk = receiver.recv().await.unwrap_or_else(|| Err("the upload was abandoned".to_owned()));
        chunk.map(|chunk| chunk.map(|chunk| (chunk, receiver)))
    });
    (feed.boxed(), received.boxed())
}

/// Regroups chunks into parts of equal size, as some stores require. Only the last part is shorter.
struct Parts {
    chunks: stream::Fuse<ChunkStream<'static>>,
    rest: Bytes,
    size: usize,
    deadline: Deadline,
}

impl Parts {
    /// The next part, which is empty at the end of the stream.
    async fn next(&mut self) -> Result<Bytes, String> {
        let mut part = Vec::new();
        while part.len() < self.size {
            if self.rest.is_empty() {
                let Some(chunk) = self.chunks.try_next().await? else { break };
                self.deadline.extend(0);
                self.rest = chunk;
            }
            part.extend_from_slice(&self.rest.split_to(self.rest.len().min(self.size - part.len())));
        }
        Ok(part.into())
    }
}

/// Writes an object. `len` is its length, or 0 if that is not known.
pub async fn send(
    objects: &dyn ObjectStore,
    path: &Path,
    chunks: ChunkStream<'static>,
    len: u64,
    deadline: &Deadline,
) -> Result<Checksum, String> {
    let part_size = usize::try_from(MIN_PART_BYTES.max(len.div_ceil(MAX_PARTS))).map_err(|error| error.to_string())?;
    let mut parts = Parts { chunks: chunks.fuse(), rest: Bytes::new(), size: part_size, deadline: deadline.clone() };
    let first = parts.next().await?;

    // Content that is smaller than one part needs no multipart upload.
    let mut checksum = Checksummer::default();
    if first.len() < part_size {
        checksum.add(&first);
        deadline.extend(first.len() as u64);
        objects.put(path, first.into()).await.map_err(describe_error)?;
        return Ok(checksum.finish());
    }

    // Upload several parts at once. They share the bandwidth, so the deadline must leave time for all of them.
    let mut upload = objects.put_multipart(path).await.map_err(describe_error)?;
    let remaining = stream::try_unfold(parts, |mut parts| async move {
        parts.next().await.map(|part| (!part.is_empty()).then_some((part, parts)))
    });
    let part_uploads = stream::iter([Ok(first)]).chain(remaining).map_ok(|part| {
        checksum.add(&part);
        deadline.extend((part_size * CONCURRENT_PARTS) as u64);
        upload.put_part(part.into()).map_err(describe_error)
    });
    let uploaded: Result<(), String> = part_uploads.try_buffer_unordered(CONCURRENT_PARTS).try_collect().await;
    let sent = match uploaded {
        Ok(()) => upload.complete().await.map_err(describe_error),
        Err(reason) => Err(reason),
    };

    if sent.is_err() {
        // The parts of an unfinished upload are billed, but appear in no listing. If aborting fails too, report the
        // original error.
        let _ = upload.abort().await;
    }
    sent.map(|_| checksum.finish())
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use object_store::memory::InMemory;

    use super::*;
    use crate::isolated;

    async fn sent(chunks: Vec<Result<Bytes, String>>) -> (Result<u64, String>, Option<Bytes>) {
        let objects = Arc::new(InMemory::new());
        let path = Path::from("object");
        let (feed, received) = relay(stream::iter(chunks).boxed());
        let to = objects.clone();
        let at = path.clone();
        let sending = isolated::run(&isolated::Isolated, Duration::from_secs(600), async move |deadline| {
            send(&*to, &at, received, 0, &deadline).await
        });
        let checksum = tokio::join!(sending, feed).0;
        (
            checksum.map(|checksum| checksum.bytes),
            objects.get(&path).and_then(object_store::GetResult::bytes).await.ok(),
        )
    }

    #[tokio::test]
    async fn a_stream_becomes_a_whole_object_or_none() {
        let chunks = [1, 2, 3].map(|byte| Bytes::from(vec![byte; 4 << 20]));
        let (bytes, object) = sent(chunks.iter().cloned().map(Ok).collect()).await;
        assert!(bytes == Ok(12 << 20) && object.unwrap() == chunks.concat());
        assert_eq!(sent(vec![Ok("half".into()), Err("lost".into())]).await, (Err("lost".into()), None));
        let (feed, mut received) = relay(stream::empty().boxed());
        drop(feed);
        assert!(received.try_next().await.is_err(), "an abandoned stream has no end");
    }
}
