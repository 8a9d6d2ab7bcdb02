//! Lists the files inside the bundles of a [`Listing`]. Each bundle's index of files is read on a blocking thread.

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
use hodei_api_types::files::{describe_lost_bundles, name_of_bundle};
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

use super::listing::{ListedBundle, Listing, Position};
use crate::error;

/// Bundles of up to this size are fetched whole, many with one request.
const MAX_SMALL_BUNDLE: u64 = 64 << 10;
/// How many bundles are taken from the listing at once.
const BATCH_SIZE: usize = 256;
/// A page ends with the file that makes it larger than this.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// After this time, a page ends as soon as the current bundle is done, even if no file has matched yet.
const MAX_PAGE_DURATION: Duration = Duration::from_secs(2);

/// Bounds concurrent index reads, and so their threads. Process-wide, like the blocking thread pool.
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

/// Selects files of a bundle, and gives their destination folder.
pub struct Filter {
    pub folder: PathBuf,
    input_pattern: Option<Pattern>,
    request_patterns: Arc<[Pattern]>,
}

impl Filter {
    pub fn selects(&self, path: &Path) -> bool {
        let is_requested = |pattern: &Pattern| pattern.matches(path) || pattern.matches(self.folder.join(path));
        self.input_pattern.as_ref().is_none_or(|pattern| pattern.matches(path))
            && (self.request_patterns.is_empty() || self.request_patterns.iter().any(is_requested))
    }
}

/// The position at which a file list continues. Its string form is the page cursor.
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
    batch: VecDeque<ListedBundle>,
    /// The prefetched content of the bundles in `batch` of up to [`MAX_SMALL_BUNDLE`] bytes, one item for each.
    small: BoxStream<'static, Result<Bytes, Status>>,
    /// The names of the bundles that were skipped because they no longer exist.
    gone: Vec<String>,
    /// The bundle in which the last page has ended.
    current: Option<(Position, Filter, Index)>,
    /// The bundle and the entry at which the next page resumes. Every other bundle is read from its first entry.
    next: FilePosition,
}

impl Contents {
    pub(super) fn new(listing: Listing, bundles: Bundles) -> Self {
        Self {
            listing,
            bundles,
            patterns: Arc::default(),
            batch: VecDeque::new(),
            small: stream::empty().boxed(),
            gone: Vec::new(),
            current: None,
            next: FilePosition::default(),
        }
    }

    /// Keeps only the files whose path, with or without its folder, matches a pattern. An empty list keeps all files.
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

    /// The attempt whose outputs these are, if they are the outputs of one attempt.
    pub fn attempt(&self) -> Option<u32> {
        Some(self.listing.attempt).filter(|attempt| *attempt > 0)
    }

    /// Whether the outputs of [`Contents::attempt`] stand in for final outputs that the job does not have.
    pub fn is_fallback(&self) -> bool {
        self.listing.is_fallback
    }

    /// The jobs and tasks that may still add files.
    pub fn unfinished(&self) -> u32 {
        self.listing.unfinished
    }

    /// The jobs and tasks that have ended without success.
    pub fn unsuccessful(&self) -> u32 {
        self.listing.unsuccessful
    }

    /// The unsuccessful jobs and tasks whose outputs may be missing.
    pub fn incomplete(&self) -> u32 {
        self.listing.incomplete
    }

    /// # Errors
    /// A bundle was skipped because it no longer exists.
    pub fn check_gone(&self) -> Result<(), Status> {
        let incomplete = |error| error::not_found(error::code::UNKNOWN_BUNDLE, format!("files are missing: {error}"));
        describe_lost_bundles(&self.gone).map(incomplete).map_or(Ok(()), Err)
    }

    /// Where the next page begins, or `None` after the last page.
    pub fn position(&self) -> Option<FilePosition> {
        if self.current.is_some() {
            return Some(self.next);
        }
        let listed = (!self.listing.is_done()).then_some(self.listing.next);
        Some(FilePosition { bundle: self.batch.front().map(|placed| placed.position).or(listed)?, entry: 0 })
    }

    /// The next files. A page with fewer than `limit`, even an empty one, need not be the last.
    ///
    /// # Errors
    /// A bundle cannot be read, or no index reader becomes free before the deadline.
    #[boxed]
    pub async fn page(mut self, limit: usize, by: Instant) -> Result<(Vec<File>, Self), Status> {
        read_indexes(by, move || Ok((self.read_page(limit)?, self))).await
    }

    /// Collects files, bundle by bundle, until the page is full or its time is up. If the page ends inside a bundle,
    /// `self.current` and `self.next` record where to resume.
    fn read_page(&mut self, limit: usize) -> Result<Vec<File>, Status> {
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
            let entries = index.entries().iter().enumerate().skip(first);
            for (at, entry) in entries.filter(|(_, entry)| filter.selects(&entry.path)) {
                if files.len() == limit || bytes > MAX_PAGE_BYTES {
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

    /// Finds an entry by its path, including the folder. If several bundles have it, the last wins, as in unpacking.
    #[boxed]
    pub async fn find(mut self, path: PathBuf, by: Instant) -> Result<Option<(OpenBundle, Index, Entry)>, Status> {
        read_indexes(by, move || {
            let mut candidates = Vec::new();
            while !self.listing.is_done() {
                let batch = self.listing.take(BATCH_SIZE).into_iter();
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
    /// The bundle cannot be read now.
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

    /// The next bundle, with its bytes if it was prefetched with the other small bundles of its batch.
    fn next_placed(&mut self) -> Result<Option<(ListedBundle, Option<Bytes>)>, Status> {
        let is_small = |placed: &ListedBundle| placed.bundle.size <= MAX_SMALL_BUNDLE;
        if self.batch.is_empty() {
            self.batch = self.listing.take(BATCH_SIZE).into();
            let small = self.batch.iter().filter(|placed| is_small(placed));
            self.small = self.bundles.read(small.map(|placed| Span::whole(placed.bundle, Some(placed.job))).collect());
        }

        let Some(placed) = self.batch.pop_front() else { return Ok(None) };
        if !is_small(&placed) {
            return Ok(Some((placed, None)));
        }

        match block_on(&runtime::Handle::current(), self.small.next()).transpose() {
            // The error does not say which bundle is missing, so read the rest of the batch one by one.
            Err(status) if status.code() == Code::NotFound => {
                self.small = stream::empty().boxed();
                Ok(Some((placed, None)))
            }
            bytes => Ok(Some((placed, bytes?))),
        }
    }

    fn open(&self, placed: &ListedBundle, bytes: Option<Bytes>) -> Result<OpenBundle, Status> {
        let pattern = &placed.placement.pattern;
        let input_pattern =
            (!pattern.is_empty()).then(|| Pattern::parse(pattern)).transpose().map_err(error::internal)?;
        let filter = Filter {
            folder: PathBuf::from(&placed.placement.folder),
            input_pattern,
            request_patterns: self.patterns.clone(),
        };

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
    let busy = |_| error::unavailable("this node is busy listing other files");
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

/// Parses the patterns of a request.
///
/// # Errors
/// A pattern is malformed, or the patterns are too long in total.
pub fn parse_patterns(field: &str, texts: &[String]) -> Result<Vec<Pattern>, Status> {
    if texts.iter().map(String::len).sum::<usize>() > MAX_PATTERN_BYTES {
        return Err(error::invalid(field, "at most 2 KiB"));
    }
    let parse =
        |text: &String| Pattern::parse(text).map_err(|error| error::invalid(field, format!("a pattern: {error}")));
    texts.iter().map(parse).collect()
}

/// Converts an error from reading a stored bundle.
#[must_use]
pub fn bundle_error(error: hodei_bundle::Error) -> Status {
    match error {
        hodei_bundle::Error::Stream(error) => error.downcast::<Status>().unwrap_or_else(error::internal),
        error => error::failed_precondition(error.to_string()),
    }
}
