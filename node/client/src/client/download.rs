//! Lets a blocking thread read bundles that are in the cluster, without a copy on disk.
//!
//! ```text
//! thread: BundleReader ── ReadRequest ────────► runtime: Client::transfer ── ReadBundles, resumed on any node
//!                      ◄── chunks ────────────
//! ```
//!
//! The thread cancels a request by dropping the receiver of its chunks. If the async side fails or is dropped, the
//! thread's next read fails. A permanently lost bundle fails only its own reads.

use std::{
    collections::VecDeque,
    io::{self, Cursor, Read, Seek, SeekFrom},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::future::BoxFuture;
use hodei_api_types::error::code::UNKNOWN_BUNDLE;
use hodei_proto::v1::{BundleRange, PlacedBundle, ReadBundlesRequest};
use prost::bytes::{Buf as _, Bytes};
use tokio::sync::mpsc;

use super::{
    Client, Reply, TryError,
    transfer::{Link, Transfer},
};

/// Bundles up to this size are read whole, many in one request.
const MAX_SMALL_BYTES: u64 = 1 << 20;
const MAX_RANGES: usize = 1_000;
const READ_AHEAD_CHUNKS: usize = 4;
/// A forward seek of up to this distance keeps the stream, because the skipped bytes are probably in flight already.
const MAX_SKIPPED_BYTES: u64 = 4 << 20;

/// The bytes of one bundle.
pub trait Source: Read + Seek {}

impl<T: Read + Seek> Source for T {}

/// Reads bundles. Blocking.
pub struct BundleReader {
    requests: mpsc::Sender<ReadRequest>,
    /// Whether the last request failed because a bundle is lost.
    is_gone: Arc<AtomicBool>,
}

type Visit<'a, E> = &'a mut dyn FnMut(&PlacedBundle, &mut dyn Source) -> Result<(), E>;

struct ReadRequest {
    /// The unread ranges. No range has the length 0, which the server would take to mean "to the end".
    ranges: VecDeque<BundleRange>,
    chunks: mpsc::Sender<Bytes>,
}

impl BundleReader {
    /// Returns a reader and the future that downloads for it. The future ends when the reader is dropped, or with the
    /// error that makes reads fail.
    pub fn new(client: &Client) -> (Self, Reply<'_, ()>) {
        let (requests, mut queue) = mpsc::channel::<ReadRequest>(1);
        let reader = Self { requests, is_gone: Arc::default() };
        let is_gone = Arc::clone(&reader.is_gone);

        let download = async move {
            while let Some(mut read_request) = queue.recv().await {
                let chunks = read_request.chunks.clone();
                tokio::select! {
                    read = client.transfer(&mut read_request) => match read {
                        Err(failure) if failure.code == UNKNOWN_BUNDLE => is_gone.store(true, Ordering::SeqCst),
                        read => read?,
                    },
                    () = chunks.closed() => {}
                }
            }
            Ok(())
        };
        (reader, Box::pin(download))
    }

    /// Calls `visit` with each bundle, in order. Skips and returns the bundles that the cluster no longer has.
    ///
    /// # Errors
    /// `visit` has failed, or the download future has ended.
    pub fn for_each<'a, E: From<io::Error>>(
        &self,
        bundles: &'a [PlacedBundle],
        visit: Visit<'_, E>,
    ) -> Result<Vec<&'a PlacedBundle>, E> {
        let is_small = |placed: &PlacedBundle| size(placed) <= MAX_SMALL_BYTES;
        let mut gone = Vec::new();
        let take_gone_flag = || self.is_gone.swap(false, Ordering::SeqCst);

        // A batch is either one large bundle, or consecutive small ones that share a request.
        for batch in bundles.chunk_by(|a, b| is_small(a) && is_small(b)).flat_map(|run| run.chunks(MAX_RANGES)) {
            let mut rest = batch;
            // Try the whole batch first; `visit_small` removes visited bundles from `rest`. If a bundle is lost, the
            // error does not say which, so the loop below reads the remaining bundles one by one.
            if rest.len() > 1 {
                match self.visit_small(&mut rest, visit) {
                    Err(_) if take_gone_flag() => {}
                    result => result?,
                }
            }

            for placed in rest {
                let visited = if is_small(placed) {
                    self.visit_small(&mut std::slice::from_ref(placed), visit)
                } else {
                    visit(placed, &mut LargeBundle { reader: self, placed, position: 0, stream: None })
                };
                match visited {
                    Err(_) if take_gone_flag() => gone.push(placed),
                    visited => visited?,
                }
            }
        }
        Ok(gone)
    }

    /// Reads small bundles with one request. Each visited bundle is removed from `rest`.
    fn visit_small<E: From<io::Error>>(&self, rest: &mut &[PlacedBundle], visit: Visit<'_, E>) -> Result<(), E> {
        let mut chunks = self.read_request(rest.iter().map(|placed| range_from(placed, 0)).collect())?;
        while let Some((placed, later)) = rest.split_first() {
            let mut bytes = vec![0; size(placed) as usize];
            chunks.read_exact(&mut bytes)?;
            visit(placed, &mut Cursor::new(bytes))?;
            *rest = later;
        }
        Ok(())
    }

    fn read_request(&self, mut ranges: VecDeque<BundleRange>) -> io::Result<Chunks> {
        ranges.retain(|range| range.length > 0);
        let (chunks, queue) = mpsc::channel(READ_AHEAD_CHUNKS);
        self.requests.blocking_send(ReadRequest { ranges, chunks }).map_err(|_| stopped())?;
        Ok(Chunks { queue, chunk: Bytes::new() })
    }
}

fn size(placed: &PlacedBundle) -> u64 {
    placed.bundle.as_ref().map_or(0, |bundle| bundle.size)
}

fn range_from(placed: &PlacedBundle, offset: u64) -> BundleRange {
    let digest = placed.bundle.as_ref().map_or_default(|bundle| bundle.digest.clone());
    BundleRange { digest, job_id: placed.job_id.clone(), offset, length: size(placed) - offset }
}

fn stopped() -> io::Error {
    io::Error::other("the download has stopped")
}

/// The bytes of one request. Reading past their end is an error.
struct Chunks {
    queue: mpsc::Receiver<Bytes>,
    chunk: Bytes,
}

impl Read for Chunks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            self.chunk = self.queue.blocking_recv().ok_or_else(stopped)?;
        }
        let len = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

/// Streams a bundle from the read position, so that the parts that a seek skips are not transferred.
struct LargeBundle<'a> {
    reader: &'a BundleReader,
    placed: &'a PlacedBundle,
    position: u64,
    /// The offset of the open stream's next byte, and the stream.
    stream: Option<(u64, Chunks)>,
}

impl Read for LargeBundle<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position >= size(self.placed) {
            return Ok(0);
        }

        let reusable = self.stream.take().filter(|(at, _)| (*at..=at + MAX_SKIPPED_BYTES).contains(&self.position));
        let (at, mut chunks) = match reusable {
            Some(stream) => stream,
            None => (self.position, self.reader.read_request([range_from(self.placed, self.position)].into())?),
        };

        io::copy(&mut chunks.by_ref().take(self.position - at), &mut io::sink())?;
        let len = chunks.read(buffer)?;
        self.position += len as u64;
        self.stream = Some((self.position, chunks));
        Ok(len)
    }
}

impl Seek for LargeBundle<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(delta) => size(self.placed).checked_add_signed(delta),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

impl ReadRequest {
    /// Removes received bytes from the front of the ranges.
    fn advance(&mut self, mut bytes: u64) {
        while let Some(range) = self.ranges.front_mut() {
            if bytes < range.length {
                range.offset += bytes;
                range.length -= bytes;
                return;
            }
            bytes -= range.length;
            self.ranges.pop_front();
        }
    }
}

impl Transfer for ReadRequest {
    fn resume<'a>(&'a mut self, link: &'a mut Link) -> BoxFuture<'a, Result<(), TryError>> {
        Box::pin(async move {
            let request =
                ReadBundlesRequest { ranges: self.ranges.iter().cloned().collect(), attempt: None, reads_parts: true };
            let mut responses = link.start(link.service().read_bundles(request)).await?;

            while !self.ranges.is_empty() {
                let answer = link.step(responses.message()).await?;
                let data = answer.ok_or_else(|| link.broken("the stream ended early"))?.data;
                link.has_advanced |= !data.is_empty();
                self.advance(data.len() as u64);
                if self.chunks.send(data).await.is_err() {
                    return Ok(());
                }
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use hodei_proto::v1::Bundle;

    use super::*;

    fn byte(offset: u64) -> u8 {
        (offset % 251) as u8
    }

    /// Visits bundles of these sizes, and returns the offsets in each demand.
    fn requests(sizes: &[u64], mut visit: impl FnMut(&mut dyn Source)) -> Vec<Vec<u64>> {
        let (requests, mut queue) = mpsc::channel::<ReadRequest>(1);
        let node = thread::spawn(move || {
            let mut seen = Vec::new();
            while let Some(ReadRequest { ranges, chunks }) = queue.blocking_recv() {
                seen.push(ranges.iter().map(|range| range.offset).collect());
                let mut bytes = ranges.iter().flat_map(|range| range.offset..range.offset + range.length).map(byte);
                let mut next = || Some(bytes.by_ref().take(1_000).collect::<Bytes>()).filter(|chunk| !chunk.is_empty());
                while next().is_some_and(|chunk| chunks.blocking_send(chunk).is_ok()) {}
            }
            seen
        });
        let placed =
            |&size: &u64| PlacedBundle { bundle: Some(Bundle { size, ..Bundle::default() }), ..Default::default() };
        let bundles: Vec<_> = sizes.iter().map(placed).collect();
        let mut visit = |_: &PlacedBundle, source: &mut dyn Source| {
            visit(source);
            io::Result::Ok(())
        };
        BundleReader { requests, is_gone: Arc::default() }.for_each(&bundles, &mut visit).unwrap();
        node.join().unwrap()
    }

    fn check(source: &mut dyn Source, at: SeekFrom) {
        let offset = source.seek(at).unwrap();
        let mut bytes = [0; 3];
        source.read_exact(&mut bytes).unwrap();
        assert_eq!(bytes, [offset, offset + 1, offset + 2].map(byte));
    }

    #[test]
    fn small_bundles_share_requests() {
        let sizes = [vec![7; 1_001], vec![1 << 30, 1 << 30, 300, 2_000]].concat();
        let seen = requests(&sizes, |source| check(source, SeekFrom::End(-3)));
        assert_eq!(seen.iter().map(Vec::len).collect::<Vec<_>>(), [1_000, 1, 1, 1, 2]);
    }

    #[test]
    fn only_a_long_or_backward_seek_starts_a_new_request() {
        let seen = requests(&[1 << 30], |source| {
            check(source, SeekFrom::End(-3));
            assert_eq!(source.read(&mut [0]).unwrap(), 0);
            [0, 3, 5_000, 1 << 29].into_iter().for_each(|offset| check(source, SeekFrom::Start(offset)));
        });
        assert_eq!(seen, [[(1 << 30) - 3], [0], [1 << 29]]);
    }

    #[test]
    fn a_demand_resumes_after_the_last_byte() {
        let range = |length| BundleRange { length, ..BundleRange::default() };
        let mut read_request = ReadRequest { ranges: [5, 5, 5].map(range).into(), chunks: mpsc::channel(1).0 };
        let mut remaining = |bytes| {
            read_request.advance(bytes);
            read_request.ranges.iter().map(|range| (range.offset, range.length)).collect::<Vec<_>>()
        };
        assert_eq!(remaining(7), [(2, 3), (0, 5)]);
        assert_eq!(remaining(3), [(0, 5)]);
        assert_eq!(remaining(5), []);
    }
}
