//! Reads ranges of bundles: from this disk, else from a holder, else from the archive.
//!
//! Ranges are split and grouped into pages, and each page is fetched separately. Within a page, the range of a bundle
//! with parts is read as ranges of those parts. So a reader can fail over to another
//! holder, many small bundles cost one request, and a slow reader never blocks a connection between nodes.

use std::{
    collections::BTreeSet,
    io::{self, Read, Seek, SeekFrom},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::{Buf as _, Bytes};
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, future::BoxFuture, stream};
use hodei_api_types::{convert::files, error};
use hodei_common::blocking::block_on;
use hodei_proto::v1::{BundleRange, PullBundlesResponse, ReadBundlesRequest, ReadBundlesResponse};
use hodei_state::{
    State,
    files::{Bundle, BundleInfo, Digest},
    ids::{JobId, NodeId},
};
use tokio::{runtime, time::timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::{Bundles, CHUNK_BYTES, Chunks, SMALL_BYTES, with_timeout};
use crate::file::blocking;

/// The maximum number of spans in a page.
const PAGE_SPANS: usize = 1_000;
/// How many pages of one reader are fetched concurrently.
const READ_AHEAD: usize = 3;
/// How many spans of a page are read from the archive at once.
const ARCHIVE_READS: usize = 8;
const PULL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a read of more than [`CHUNK_BYTES`] waits for a permit before the client is sent to another node.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A byte range of a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The job or array under which the archive has the bundle. `None`: the archive is not asked.
    pub job: Option<JobId>,
    pub digest: Digest,
    pub range: Range<u64>,
}

impl Span {
    pub fn whole(info: BundleInfo, job: Option<JobId>) -> Self {
        Self { job, digest: info.digest, range: 0..info.size }
    }

    fn len(&self) -> u64 {
        self.range.end.saturating_sub(self.range.start)
    }
}

/// Splits and groups spans into pages, the unit of fetching. A page has at most [`CHUNK_BYTES`] and no empty span.
fn pages(spans: Vec<Span>) -> impl Iterator<Item = Vec<Span>> + Send {
    let cut = |span: Span| {
        let starts = span.range.clone().step_by(CHUNK_BYTES as usize);
        starts.map(move |start| Span {
            range: start..span.range.end.min(start.saturating_add(CHUNK_BYTES)),
            ..span.clone()
        })
    };
    let mut spans = spans.into_iter().flat_map(cut).peekable();

    std::iter::from_fn(move || {
        let mut page = Vec::new();
        let mut bytes = 0;
        while let Some(span) = spans.next_if(|span| page.len() < PAGE_SPANS && bytes + span.len() <= CHUNK_BYTES) {
            bytes += span.len();
            page.push(span);
        }
        (!page.is_empty()).then_some(page)
    })
}

/// A group of spans that are fetched together, and the bytes found for each so far.
struct Page {
    spans: Arc<[Span]>,
    found: Vec<Option<Bytes>>,
    /// The nodes that did not answer.
    silent: Vec<NodeId>,
}

impl Page {
    fn missing(&self) -> impl Iterator<Item = (usize, &Span)> {
        self.spans.iter().enumerate().filter(|(at, _)| self.found[*at].is_none())
    }

    fn fill(&mut self, at: usize, bytes: Bytes) {
        self.found[at] = Some(bytes).filter(|bytes| bytes.len() as u64 == self.spans[at].len());
    }
}

impl Bundles {
    /// The bytes of these spans, one after the other. No chunk has bytes of two spans, and a span of at most 512 KiB is
    /// one chunk.
    ///
    /// An error is `NotFound` if a bundle is permanently gone, and otherwise `Unavailable`.
    pub fn read(&self, spans: Vec<Span>) -> Chunks {
        let is_long = spans.iter().map(Span::len).fold(0, u64::saturating_add) > CHUNK_BYTES;
        let bundles = self.clone();
        let reading = async move {
            let busy = |_| error::unavailable(format!("node {} serves too many downloads", bundles.hub.node()));
            // Only a long read needs a permit.
            let permit_count = u32::from(is_long);
            let acquiring = bundles.shared.reads.clone().acquire_many_owned(permit_count);
            let permit = timeout(PERMIT_TIMEOUT, acquiring).await.map_err(busy)?;

            // Each page has its own task, which reads the response even while the stream is not polled.
            let fetch = move |page| {
                // Capture the permit, so that it lives as long as the stream.
                let _ = &permit;
                let task = AbortOnDropHandle::new(tokio::spawn(bundles.clone().fetch(page)));
                task.unwrap_or_else(|_| Err(error::unavailable("the node is stopping")))
            };
            let pages = stream::iter(pages(spans)).map(fetch).buffered(READ_AHEAD);
            Ok::<Chunks, Status>(pages.map_ok(|page| stream::iter(page).map(Ok::<Bytes, Status>)).try_flatten().boxed())
        };
        reading.try_flatten_stream().boxed()
    }

    /// A bundle for a blocking thread to read. Call this on the runtime. The reader's errors wrap a [`Status`].
    pub fn open(&self, info: BundleInfo, job: Option<JobId>) -> BundleReader {
        let bundles = self.clone();
        let runtime = runtime::Handle::current();
        BundleReader { bundles, runtime, info, job, position: 0, buffer: (0, Bytes::new()) }
    }

    /// The size of a bundle that the state does not have.
    ///
    /// # Errors
    /// The archive does not have the bundle either, or does not answer.
    pub fn archived_size(&self, job: Option<JobId>, digest: Digest) -> BoxFuture<'_, Result<u64, Status>> {
        async move {
            let Some((archive, job)) = self.shared.archive.get().zip(job) else { return Err(gone(&digest)) };
            archive.size(job, digest).await?.ok_or_else(|| gone(&digest))
        }
        .boxed()
    }

    fn fetch(self, spans: Vec<Span>) -> BoxFuture<'static, Result<Vec<Bytes>, Status>> {
        async move {
            let mut page = Page { found: vec![None; spans.len()], spans: spans.into(), silent: Vec::new() };
            self.gather(&mut page, |holders, node| holders.contains(&node)).await?;

            let mut is_current = true;
            if page.missing().next().is_some() {
                // Ask all nodes, because this node's state may be stale, or a copy may not be recorded yet.
                is_current = self.catch_up().await;
                self.gather(&mut page, |_, _| true).await?;
                self.read_archive(&mut page).await?;
            }

            if let Some((_, span)) = page.missing().next() {
                return Err(missing_error(&self.hub.ledger().state(), span, is_current));
            }
            Ok(page.found.into_iter().flatten().collect())
        }
        .boxed()
    }

    /// Looks for the page's missing spans on this disk, and then asks other nodes as [`Self::pull`] does.
    async fn gather(&self, page: &mut Page, may_have: fn(&[NodeId], NodeId) -> bool) -> Result<(), Status> {
        let state = self.hub.ledger().state();
        let mut counts = Vec::new();
        let mut pieces = Vec::new();
        for (at, span) in page.missing() {
            let of_span = pieces_of(&state, span);
            counts.push((at, of_span.len()));
            pieces.extend(of_span);
        }

        let mut found = Vec::new();
        for spans in pieces.chunks(PAGE_SPANS) {
            let spans: Arc<[Span]> = spans.into();
            let silent = std::mem::take(&mut page.silent);
            let mut of_pieces = Page { found: self.read_local(spans.clone()).await?, spans, silent };
            if of_pieces.missing().next().is_some() {
                self.pull(&mut of_pieces, may_have).await;
            }
            page.silent = of_pieces.silent;
            found.extend(of_pieces.found);
        }

        let mut found = found.into_iter();
        for (at, count) in counts {
            let mut pieces: Vec<_> = found.by_ref().take(count).flatten().collect();
            page.fill(at, if pieces.len() == 1 { pieces.remove(0) } else { pieces.concat().into() });
        }
        Ok(())
    }

    pub(super) async fn read_local(&self, spans: Arc<[Span]>) -> Result<Vec<Option<Bytes>>, Status> {
        let store = self.store.clone();
        blocking(move || Ok(store.read(&spans))).await.map_err(|error| self.disk_error(&error))
    }

    /// Asks the other nodes for the page's missing spans. `may_have(holders, node)` decides whether `node` is asked for
    /// a bundle with these recorded holders.
    async fn pull(&self, page: &mut Page, may_have: fn(&[NodeId], NodeId) -> bool) {
        let state = self.hub.ledger().state();
        for node in self.others(&state) {
            let mut positions = Vec::new();
            let mut request = ReadBundlesRequest::default();
            for (at, span) in page.missing() {
                if state.bundle_or_part(&span.digest).is_some_and(|row| may_have(&state.holders(row), node)) {
                    positions.push(at);
                    let digest = files::hex(&span.digest);
                    let offset = span.range.start;
                    let length = span.len();
                    request.ranges.push(BundleRange { digest, offset, length, job_id: String::new() });
                }
            }
            if positions.is_empty() || page.silent.contains(&node) {
                continue;
            }

            match with_timeout(PULL_TIMEOUT, self.shared.peers.pull_bundles(node, request)).await {
                Ok(answer) => {
                    for (at, range) in positions.into_iter().zip(answer.ranges) {
                        page.fill(at, range.data);
                    }
                }
                Err(status) => {
                    self.note_failure(node, &status);
                    page.silent.push(node);
                }
            }
        }
    }

    async fn read_archive(&self, page: &mut Page) -> Result<(), Status> {
        let Some(archive) = self.shared.archive.get() else { return Ok(()) };
        let mut reads = Vec::new();
        for (at, Span { job, digest, range }) in page.missing() {
            if let Some(job) = *job {
                reads.push(archive.read(job, *digest, range.clone()).map_ok(move |bytes| (at, bytes)).boxed());
            }
        }

        let mut reads = stream::iter(reads).buffer_unordered(ARCHIVE_READS);
        while let Some((at, bytes)) = reads.try_next().await? {
            page.fill(at, bytes.unwrap_or_default());
        }
        Ok(())
    }

    /// Serves another node's read from the local disk.
    ///
    /// # Errors
    /// The request asks for more than a page.
    pub fn serve(&self, request: ReadBundlesRequest) -> BoxFuture<'_, Result<PullBundlesResponse, Status>> {
        let span = |BundleRange { digest, offset, length, .. }| -> Result<Span, Status> {
            Ok(Span {
                job: None,
                digest: files::digest(&digest, "ranges.digest")?,
                range: offset..offset.saturating_add(length),
            })
        };
        let spans: Result<Arc<[Span]>, Status> = request.ranges.into_iter().map(span).collect();

        async move {
            let spans = spans?;
            if spans.len() > PAGE_SPANS || spans.iter().map(Span::len).fold(0, u64::saturating_add) > 1 << 20 {
                return Err(error::invalid("ranges", "at most 1,000, with at most 1 MiB"));
            }
            let ranges = self.read_local(spans).await?.into_iter().map(Option::unwrap_or_default);
            Ok(PullBundlesResponse { ranges: ranges.map(|data| ReadBundlesResponse { data }).collect() })
        }
        .boxed()
    }
}

/// The spans under which nodes store a span: those of parts, or else the span itself.
fn pieces_of(state: &State, span: &Span) -> Vec<Span> {
    if !state.bundle(&span.digest).is_some_and(Bundle::has_parts) {
        return vec![span.clone()];
    }
    let ranges = state.part_ranges(&span.digest, span.range.clone());
    ranges.into_iter().map(|(digest, range)| Span { job: None, digest, range }).collect()
}

/// The error for a span that could not be read. Its bundle counts as gone only if some of it has no holder: a holder
/// that cannot read its copy either recovers or soon reports the loss.
fn missing_error(state: &State, span: &Span, is_current: bool) -> Status {
    let digest = &span.digest;
    let is_stored = state.bundle_or_part(digest).is_some_and(|row| state.is_stored(row));
    let pieces = pieces_of(state, span).into_iter().filter(|_| is_stored);
    let holders: BTreeSet<_> =
        pieces.filter_map(|piece| state.bundle_or_part(&piece.digest)).flat_map(|row| state.holders(row)).collect();

    let name = files::hex(digest);
    let holders: Vec<_> = holders.iter().map(NodeId::to_string).collect();
    if !holders.is_empty() {
        error::output_unreachable(format!(
            "bundle {name} is on nodes that do not answer or cannot read it: {}",
            holders.join(", ")
        ))
    } else if is_current {
        gone(digest)
    } else {
        error::no_quorum(format!("this node cannot find out where bundle {name} is"))
    }
}

fn gone(digest: &Digest) -> Status {
    let message =
        format!("no node has bundle {}: it was removed, or its copies are lost or damaged", files::hex(digest));
    error::not_found(error::code::UNKNOWN_BUNDLE, message)
}

/// See [`Bundles::open`].
pub struct BundleReader {
    bundles: Bundles,
    runtime: runtime::Handle,
    info: BundleInfo,
    job: Option<JobId>,
    position: u64,
    /// The offset and the bytes of the last fetched page.
    buffer: (u64, Bytes),
}

impl Read for BundleReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.position >= self.info.size {
            return Ok(0);
        }

        let (buffer_start, buffered) = &self.buffer;
        let buffered_range = *buffer_start..buffer_start + buffered.len() as u64;
        if !buffered_range.contains(&self.position) {
            // A reader starts with the index, which is at the bundle's end. Any read near the end fetches all of the
            // last `SMALL_BYTES`, so that a small index costs only one request.
            let start = self.position.min(self.info.size.saturating_sub(SMALL_BYTES));
            let range = start..self.info.size.min(start + CHUNK_BYTES);
            let fetching = self.bundles.clone().fetch(vec![Span { job: self.job, digest: self.info.digest, range }]);
            let page = block_on(&self.runtime, self.bundles.hub.stop().run_until_cancelled(fetching));
            let page = page.unwrap_or_else(|| Err(error::unavailable("the node is stopping")));
            self.buffer = (start, page.map_err(io::Error::other)?.pop().unwrap_or_default());
        }

        let (buffer_start, buffered) = &self.buffer;
        let read = buffered.slice((self.position - *buffer_start) as usize..).reader().read(out)?;
        self.position += read as u64;
        Ok(read)
    }
}

impl Seek for BundleReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(by) => self.info.size.checked_add_signed(by),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
