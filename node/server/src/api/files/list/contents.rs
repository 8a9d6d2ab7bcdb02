//! The files in the bundles of a listing. Reading an index blocks, so that happens on blocking threads.

use std::{
    collections::VecDeque,
    fmt,
    io::{Cursor, Read, Seek},
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use futures::{StreamExt as _, stream, stream::BoxStream};
use hodei_api_types::files::{describe_gone, name_of_bundle};
use hodei_bundle::{Entry, Index, Kind, Pattern};
use hodei_common::blocking::{block_on, spawn_blocking};
use hodei_logs::bundles::{Bundles, Span};
use hodei_proto::v1::File;
use hodei_state::files::{BundleInfo, MAX_PATTERN_BYTES};
use prost::Message as _;
use tokio::{
    runtime,
    sync::Semaphore,
    time::{Instant, timeout_at},
};
use tonic::{Code, Status};

use super::listing::{Listing, Placed, Position};
use crate::error;

/// Bundles of up to this size are fetched whole, many with one request.
const MAX_SMALL_BUNDLE: u64 = 64 << 10;
/// How many bundles are taken from the listing at once.
const BATCH: usize = 256;
/// A page ends with the file that makes it larger than this.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// After this time a page ends with its bundle, even if no file has matched yet.
const MAX_PAGE_DURATION: Duration = Duration::from_secs(2);

/// Bounds the indexes that are read at once, and so their threads. Like the pool of threads, it belongs to the process.
static INDEX_READERS: Semaphore = Semaphore::const_new(16);

/// The bytes of a bundle.
pub trait Source: Read + Seek + Send {}

impl<T: Read + Seek + Send> Source for T {}

/// A bundle to read on a blocking thread.
pub struct OpenBundle {
    pub info: BundleInfo,
    pub source: Box<dyn Source>,
    pub filter: Filter,
    position: Position,
}

/// Which files of a bundle are meant, and where they belong.
pub struct Filter {
    pub folder: PathBuf,
    of_input: Option<Pattern>,
    of_request: Arc<[Pattern]>,
}

impl Filter {
    #[must_use]
    pub fn selects(&self, path: &Path) -> bool {
        let is_requested = |pattern: &Pattern| pattern.matches(path) || pattern.matches(self.folder.join(path));
        self.of_input.as_ref().is_none_or(|pattern| pattern.matches(path))
            && (self.of_request.is_empty() || self.of_request.iter().any(is_requested))
    }
}

/// Where a list of files continues. As text, it is a cursor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FilePosition {
    bundle: Position,
    entry: usize,
}

impl fmt::Display for FilePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.bundle.part, self.bundle.task, self.entry)
    }
}

impl FromStr for FilePosition {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut numbers = text.splitn(3, '.');
        let mut next = || numbers.next().unwrap_or_default();
        Ok(Self { bundle: Position { part: next().parse()?, task: next().parse()? }, entry: next().parse()? })
    }
}

pub struct Contents {
    listing: Listing,
    bundles: Bundles,
    patterns: Arc<[Pattern]>,
    /// Taken from the listing, and not opened yet.
    batch: VecDeque<Placed>,
    /// The bytes of the small bundles of the batch, one chunk for each.
    small: BoxStream<'static, Result<Bytes, Status>>,
    /// The names of the bundles that were passed over, because they are gone.
    gone: Vec<String>,
    /// The bundle in which the last page has ended.
    current: Option<(Position, Filter, Index)>,
    /// The first entry that no page has had. It applies only to its own bundle.
    next: FilePosition,
}

impl Contents {
    pub(super) fn new(listing: Listing, bundles: Bundles) -> Self {
        let batch = VecDeque::new();
        let small = stream::empty().boxed();
        Self {
            listing,
            bundles,
            patterns: Arc::default(),
            batch,
            small,
            gone: Vec::new(),
            current: None,
            next: FilePosition::default(),
        }
    }

    /// Only the files whose path, with or without its folder, matches one of the patterns. Without patterns, all.
    #[must_use]
    pub fn matching(self, patterns: Vec<Pattern>) -> Self {
        Self { patterns: patterns.into(), ..self }
    }

    /// Continues at the [`Contents::position`] of an earlier request.
    #[must_use]
    pub fn starting_at(mut self, next: FilePosition) -> Self {
        self.listing.next = next.bundle;
        Self { next, ..self }
    }

    /// The jobs and tasks that may still add files.
    #[must_use]
    pub fn unfinished(&self) -> u32 {
        self.listing.unfinished
    }

    /// The jobs and tasks that have ended without success.
    #[must_use]
    pub fn unsuccessful(&self) -> u32 {
        self.listing.unsuccessful
    }

    /// Those of them that leave a gap.
    #[must_use]
    pub fn incomplete(&self) -> u32 {
        self.listing.incomplete
    }

    /// # Errors
    /// Bundles were passed over so far, because they are gone.
    pub fn check_gone(&self) -> Result<(), Status> {
        let incomplete = |why| error::not_found(error::code::UNKNOWN_BUNDLE, format!("files are missing: {why}"));
        describe_gone(&self.gone).map(incomplete).map_or(Ok(()), Err)
    }

    /// Where the next page begins. `None`: there is none.
    #[must_use]
    pub fn position(&self) -> Option<FilePosition> {
        if self.current.is_some() {
            return Some(self.next);
        }
        let listed = (!self.listing.is_done()).then_some(self.listing.next);
        Some(FilePosition { bundle: self.batch.front().map(|placed| placed.position).or(listed)?, entry: 0 })
    }

    /// The next files. A page with fewer than `most`, even an empty one, need not be the last.
    ///
    /// # Errors
    /// A bundle cannot be read, or other requests keep the node busy until `by`.
    #[boxed]
    pub async fn page(mut self, most: usize, by: Instant) -> Result<(Vec<File>, Self), Status> {
        read_indexes(by, move || Ok((self.read_page(most)?, self))).await
    }

    fn read_page(&mut self, most: usize) -> Result<Vec<File>, Status> {
        let until = Instant::now() + MAX_PAGE_DURATION;
        let mut files = Vec::new();
        let mut bytes = 0;
        loop {
            if self.current.is_none() {
                let Some((OpenBundle { filter, position, .. }, index)) = self.next_bundle()? else { return Ok(files) };
                self.current = Some((position, filter, index));
            }
            let Some((bundle, filter, index)) = &self.current else { continue };
            let first = if self.next.bundle == *bundle { self.next.entry } else { 0 };
            for (at, entry) in
                index.entries().iter().enumerate().skip(first).filter(|(_, entry)| filter.selects(&entry.path))
            {
                if files.len() == most || bytes > MAX_PAGE_BYTES {
                    self.next = FilePosition { bundle: *bundle, entry: at };
                    return Ok(files);
                }
                let file = describe(&filter.folder, entry);
                bytes += file.encoded_len();
                files.push(file);
            }
            self.current = None;
            if Instant::now() >= until {
                return Ok(files);
            }
        }
    }

    /// The entry with this path, folder included. Of several, that which unpacking would leave.
    ///
    /// # Errors
    /// As [`Contents::page`].
    #[boxed]
    pub async fn find(mut self, path: PathBuf, by: Instant) -> Result<Option<(OpenBundle, Index, Entry)>, Status> {
        read_indexes(by, move || {
            let mut candidates = Vec::new();
            while !self.listing.is_done() {
                let batch = self.listing.take(BATCH).into_iter();
                candidates.extend(batch.filter(|placed| path.starts_with(&placed.placement.folder)));
            }
            for placed in candidates.into_iter().rev() {
                let mut open = self.open(&placed, None)?;
                let index = Index::read(&mut open.source).map_err(bundle_error)?;
                let entry = path.strip_prefix(&open.filter.folder).ok().and_then(|path| index.find(path));
                if let Some(entry) = entry.filter(|entry| open.filter.selects(&entry.path)).cloned() {
                    return Ok(Some((open, index, entry)));
                }
            }
            Ok(None)
        })
        .await
    }

    /// Opens the next bundle that is not gone. Call this on a blocking thread of the runtime.
    ///
    /// # Errors
    /// It cannot be read now.
    pub fn next_bundle(&mut self) -> Result<Option<(OpenBundle, Index)>, Status> {
        while let Some((placed, bytes)) = self.next_placed()? {
            let mut open = self.open(&placed, bytes)?;
            match Index::read(&mut open.source).map_err(bundle_error) {
                Err(status) if status.code() == Code::NotFound => {
                    self.gone.push(name_of_bundle(&placed.placement.folder, &placed.job.to_string()));
                }
                index => return Ok(Some((open, index?))),
            }
        }
        Ok(None)
    }

    /// The next bundle, with its bytes if they have come with those of others.
    fn next_placed(&mut self) -> Result<Option<(Placed, Option<Bytes>)>, Status> {
        let is_small = |placed: &Placed| placed.bundle.size <= MAX_SMALL_BUNDLE;
        if self.batch.is_empty() {
            self.batch = self.listing.take(BATCH).into();
            let small = self.batch.iter().filter(|placed| is_small(placed));
            self.small = self.bundles.read(small.map(|placed| Span::whole(placed.bundle, Some(placed.job))).collect());
        }
        let Some(placed) = self.batch.pop_front() else { return Ok(None) };
        match is_small(&placed).then(|| block_on(&runtime::Handle::current(), self.small.next())).flatten().transpose()
        {
            // It may be any bundle of the batch, so the rest is read one by one.
            Err(status) if status.code() == Code::NotFound => {
                self.small = stream::empty().boxed();
                Ok(Some((placed, None)))
            }
            bytes => Ok(Some((placed, bytes?))),
        }
    }

    fn open(&self, placed: &Placed, bytes: Option<Bytes>) -> Result<OpenBundle, Status> {
        let pattern = &placed.placement.pattern;
        let of_input = (!pattern.is_empty()).then(|| Pattern::parse(pattern)).transpose().map_err(error::internal)?;
        let filter =
            Filter { folder: PathBuf::from(&placed.placement.folder), of_input, of_request: self.patterns.clone() };
        let source: Box<dyn Source> = match bytes {
            Some(bytes) => Box::new(Cursor::new(bytes)),
            None => Box::new(self.bundles.open(placed.bundle, Some(placed.job))),
        };
        Ok(OpenBundle { info: placed.bundle, source, filter, position: placed.position })
    }
}

async fn read_indexes<T: Send + 'static>(
    by: Instant,
    read: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let busy = |_| error::unavailable("this node is busy with other lists of files");
    let permit = timeout_at(by, INDEX_READERS.acquire()).await.map_err(busy)?;
    let reading = spawn_blocking(move || {
        let _permit = permit;
        read()
    });
    reading.await.map_err(error::internal)?
}

fn describe(folder: &Path, entry: &Entry) -> File {
    let (kind, target) = match &entry.kind {
        Kind::File => ("file", Path::new("")),
        Kind::Directory => ("directory", Path::new("")),
        Kind::Link(target) => ("link", target.as_path()),
    };
    let modified = entry.modified.duration_since(UNIX_EPOCH).unwrap_or_default();
    File {
        path: folder.join(&entry.path).to_string_lossy().into_owned(),
        kind: kind.to_owned(),
        size: entry.size,
        mode: entry.mode,
        modified_at_ms: modified.as_millis().try_into().unwrap_or(i64::MAX),
        target: target.to_string_lossy().into_owned(),
    }
}

/// Reads the patterns of a request.
///
/// # Errors
/// One is malformed, or they are too long.
pub fn parse_patterns(field: &str, texts: &[String]) -> Result<Vec<Pattern>, Status> {
    if texts.iter().map(String::len).sum::<usize>() > MAX_PATTERN_BYTES {
        return Err(error::invalid(field, "at most 2 KiB"));
    }
    let parse = |text: &String| Pattern::parse(text).map_err(|why| error::invalid(field, format!("a pattern: {why}")));
    texts.iter().map(parse).collect()
}

/// Why a stored bundle cannot be read.
#[must_use]
pub fn bundle_error(why: hodei_bundle::Error) -> Status {
    match why {
        hodei_bundle::Error::Stream(why) => why.downcast::<Status>().unwrap_or_else(error::internal),
        why => error::failed_precondition(why.to_string()),
    }
}
