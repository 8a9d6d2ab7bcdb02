//! Fetches a job's inputs and unpacks them into its directory.
//!
//! A job's first bundles go through the [cache](super::cache), because the tasks of an array share them. If the job has
//! only uploads and all are cached, no node is contacted. A job with more bundles typically collects the outputs of
//! many other jobs. Those bundles bypass the cache, and are fetched in batches with one call and one unpack task each.

use std::{
    collections::BTreeSet,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use hodei_bundle::parts::Part;
use hodei_proto::v1::{
    Bundle, FileSelector, Input, JobFiles, ListBundlesRequest, ListBundlesResponse, PlacedBundle, file_selector::Of,
};
use nix::sys::statvfs::statvfs;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    Destination, Files, ScratchFile, TransferError,
    cache::Cache,
    download::MAX_RANGES,
    nodes::{self, RetryState},
    task::{BundleLocation, Task},
};
use crate::{
    attempts::attempt::Attempt,
    host::{blocking_queue::blocking, job_dir::User},
    link::rpc,
    process::spawn::FORK_LOCK,
};

const LIST_BUNDLES: &str = "/hodei.v1.FileService/ListBundles";
const CACHED_BUNDLES_PER_JOB: usize = 16;
/// A batch is complete once it reaches this size.
const BATCH_BYTES: u64 = 32 << 20;

/// The state of fetching one attempt's inputs.
struct Fetch<'a> {
    files: &'a Files,
    attempt: &'a Attempt,
    /// The job's number in its array.
    task: Option<&'a str>,
    private: &'a Path,
    user: Option<&'a User>,
    kept: &'a [PathBuf],
    stop: &'a CancellationToken,
    /// The indexes of the job's inputs that have matched at least one file.
    matched: BTreeSet<u32>,
}

impl Files {
    /// Fetches and unpacks the range `part` of the job's bundles. The user's uploads come first in that list, followed
    /// by the outputs of upstream jobs. The range must either cover only uploads or be open-ended.
    ///
    /// When `stop` is cancelled, this returns as soon as nothing writes to the directory any more.
    pub async fn fetch(
        &self,
        attempt: &Attempt,
        wanted: &JobFiles,
        task: Option<&str>,
        part: Range<usize>,
        destination: Destination<'_>,
        stop: &CancellationToken,
    ) -> Result<(), TransferError> {
        let Destination { private, user, kept } = destination;
        let mut fetch = Fetch { files: self, attempt, task, private, user, kept, stop, matched: BTreeSet::new() };
        let fetched = fetch.fetch_all(wanted, &part).await;
        self.cache.trim();
        let only_uploads = part.end <= wanted.bundles.len();
        if fetched.is_err() || only_uploads {
            return fetched;
        }

        // Every required input must have matched a file.
        let is_missing = |(index, input): &(u32, &Input)| !input.optional && !fetch.matched.contains(index);
        match (0..).zip(&wanted.inputs).find(is_missing) {
            Some((_, input)) if input.path.is_empty() => Err(TransferError::Permanent(format!(
                "job {} has no outputs; if it may be skipped, mark the input `optional`",
                input.job_id
            ))),
            Some((_, input)) => {
                Err(TransferError::Permanent(format!("no output of job {} matches `{}`", input.job_id, input.path)))
            }
            None => Ok(()),
        }
    }

    /// Like [`Files::fetch`], for one bundle that no other attempt needs.
    pub(super) async fn fetch_uncached(
        &self,
        attempt: &Attempt,
        placed: PlacedBundle,
        Destination { private, user, kept }: Destination<'_>,
        stop: &CancellationToken,
    ) -> Result<(), TransferError> {
        let mut fetch = Fetch { files: self, attempt, task: None, private, user, kept, stop, matched: BTreeSet::new() };
        fetch.fetch_batch(&[placed]).await
    }
}

impl Fetch<'_> {
    /// Downloads and unpacks the bundles whose indexes are in `part`. The job's first [`CACHED_BUNDLES_PER_JOB`]
    /// bundles go through the cache one by one, and the rest are downloaded in batches.
    async fn fetch_all(&mut self, wanted: &JobFiles, part: &Range<usize>) -> Result<(), TransferError> {
        if let Some(cached) = self.cached(wanted, part) {
            for placed in cached {
                self.fetch_cached(placed).await?;
            }
            return Ok(());
        }

        let mut next_index = 0;
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for page in self.unless_stopped(self.list()).await? {
            let page: ListBundlesResponse =
                rpc::decode(page).map_err(|status| TransferError::Transient(status.message().into()))?;
            for placed in page.bundles {
                let index = next_index;
                next_index += 1;
                if !part.contains(&index) {
                    continue;
                }
                if index < CACHED_BUNDLES_PER_JOB {
                    self.fetch_cached(placed).await?;
                    continue;
                }

                batch_bytes += bundle(&placed).size;
                batch.push(placed);
                if batch.len() == MAX_RANGES || batch_bytes >= BATCH_BYTES {
                    self.fetch_batch(&std::mem::take(&mut batch)).await?;
                    batch_bytes = 0;
                }
            }
        }

        if batch.is_empty() { Ok(()) } else { self.fetch_batch(&batch).await }
    }

    /// Returns the bundles in `part` if no node needs to be asked: all of them are cached, and the job takes no inputs
    /// from upstream jobs.
    fn cached(&self, wanted: &JobFiles, part: &Range<usize>) -> Option<Vec<PlacedBundle>> {
        let placed = |digest: &String| {
            let bundle = Some(self.files.cache.find(digest)?);
            let job_id = self.attempt.wire.job_id.clone();
            Some(PlacedBundle { bundle, job_id, ..PlacedBundle::default() })
        };
        let uploads = wanted.bundles.iter().take(part.end).skip(part.start);
        if wanted.inputs.is_empty() { uploads.map(placed).collect() } else { None }
    }

    /// Lists the job's bundles. All pages are read at once, because a node does not wait for a slow reader. They stay
    /// encoded to save memory: 200,000 bundles take 30 MB.
    async fn list(&self) -> Result<Vec<Bytes>, TransferError> {
        let mut tries = self.files.nodes.retry_state(self.attempt);
        loop {
            match list(&mut tries).await {
                Ok(pages) => return Ok(pages),
                Err(status) => tries.back_off(&status).await?,
            }
        }
    }

    /// Unpacks a bundle from the cache, downloading it first if necessary. An unreadable file is downloaded once more.
    async fn fetch_cached(&mut self, placed: PlacedBundle) -> Result<(), TransferError> {
        let entry = self.files.cache.entry(bundle(&placed));
        let placed = [placed];
        // The file that the first try could not read. The second try discards it, unless another task has replaced it.
        let mut damaged: Option<Arc<ScratchFile>> = None;
        loop {
            let obtain = async {
                let mut cached_file = entry.file.lock().await;
                if let (Some(cached), Some(damaged)) = (&*cached_file, &damaged)
                    && Arc::ptr_eq(damaged, cached)
                {
                    *cached_file = None;
                }
                if let Some(file) = &*cached_file {
                    return Ok(Arc::clone(file));
                }

                let parts = self.files.parts_of(self.attempt, &entry.bundle).await?;
                let _ = entry.parts.set(parts.clone());
                let downloaded = self.download(&placed, vec![parts]).await?;
                *cached_file = Some(Arc::clone(&downloaded));
                Ok(downloaded)
            };
            let file = self.unless_stopped(obtain).await?;

            match self.unpack(&placed, Arc::clone(&file)).await {
                // Retry once with a new download. `Transient` covers read errors of the local disk.
                Err(TransferError::Damaged(message) | TransferError::Transient(message))
                    if damaged.is_none() && !self.stop.is_cancelled() =>
                {
                    tracing::warn!(
                        digest = entry.bundle.digest,
                        why = message,
                        "cannot read a bundle from the cache; fetching it again"
                    );
                    damaged = Some(file);
                }
                unpacked => return unpacked,
            }
        }
    }

    async fn fetch_batch(&mut self, batch: &[PlacedBundle]) -> Result<(), TransferError> {
        let download = async {
            let mut parts = Vec::new();
            for placed in batch {
                parts.push(self.files.parts_of(self.attempt, &bundle(placed)).await?);
            }
            self.download(batch, parts).await
        };
        let file = self.unless_stopped(download).await?;
        self.unpack(batch, file).await
    }

    /// `parts` has a list for each bundle.
    async fn download(&self, batch: &[PlacedBundle], parts: Vec<Vec<Part>>) -> Result<Arc<ScratchFile>, TransferError> {
        let needed =
            hodei_common::disk_for_files(batch.iter().map(|placed| bundle(placed).size).sum(), known_size(batch));
        let work = self.files.work.clone();
        let cache = Arc::clone(&self.files.cache);
        blocking(move || ensure_disk_space(&work, &cache, needed)).await?;
        self.files.download(self.attempt, &batch.iter().zip(parts).collect::<Vec<_>>()).await
    }

    /// Unpacks a batch of bundles, which are concatenated in `file`.
    async fn unpack(&mut self, batch: &[PlacedBundle], file: Arc<ScratchFile>) -> Result<(), TransferError> {
        let mut end = 0;
        let piece = |placed: &PlacedBundle| {
            let start = end;
            end += bundle(placed).size;
            BundleLocation {
                start,
                end,
                folder: placed.folder.clone(),
                pattern: placed.pattern.clone(),
                input: placed.input,
            }
        };
        let private = self.private.to_owned();
        let pieces = batch.iter().map(piece).collect();
        let task = Task::Unpack { private, pieces, task: self.task.map(str::to_owned), kept: self.kept.to_vec() };

        let work = self.files.work.clone();
        let cache = Arc::clone(&self.files.cache);
        let needed = known_size(batch);
        let program = self.files.program.clone();
        let user = self.user.cloned();
        let stop = self.stop.clone();
        self.attempt.set_transfer(Some("unpacking inputs".to_owned()));
        let unpack = move || {
            ensure_disk_space(&work, &cache, needed)?;
            let result = task.run_as(user.as_ref(), &program, file.file(), &stop);

            // Wait for a concurrent fork to exec. Until then its child has the new files open for writing, so executing
            // one would fail with ETXTBSY.
            drop(FORK_LOCK.lock());
            if matches!(result, Err(TransferError::NoSpace(_))) {
                cache.clear();
            }
            result
        };
        let output = blocking(unpack).await?;
        self.matched.extend(output.matched);
        Ok(())
    }

    async fn unless_stopped<T>(
        &self,
        work: impl Future<Output = Result<T, TransferError>>,
    ) -> Result<T, TransferError> {
        self.stop.run_until_cancelled(work).await.unwrap_or_else(|| Err(TransferError::Transient("stopped".to_owned())))
    }
}

async fn list(tries: &mut RetryState<'_>) -> Result<Vec<Bytes>, Status> {
    let files = Some(FileSelector {
        of: Some(Of::Attempt(tries.attempt.wire.clone())),
        inputs: true,
        ..FileSelector::default()
    });
    let (_, requests) = nodes::requests(&ListBundlesRequest { files, reads_parts: true });
    let mut responses = tries.call(LIST_BUNDLES, requests).await?;

    let mut pages = Vec::new();
    while let Some(page) = nodes::next(&mut responses).await? {
        pages.push(page);
    }
    Ok(pages)
}

fn bundle(placed: &PlacedBundle) -> Bundle {
    placed.bundle.clone().unwrap_or_default()
}

/// A lower bound for the unpacked size. Bundles with a pattern are left out, because their matches are not known yet.
fn known_size(batch: &[PlacedBundle]) -> u64 {
    batch.iter().filter(|placed| placed.pattern.is_empty()).map(|placed| bundle(placed).unpacked).sum()
}

/// Checks that the disk has `needed` bytes free, and clears the cache if necessary. Blocking.
fn ensure_disk_space(work: &Path, cache: &Cache, needed: u64) -> Result<(), TransferError> {
    let free = || statvfs(work).map_or(u64::MAX, |disk| disk.blocks_available() * disk.fragment_size());
    if free() >= needed || (cache.clear() && free() >= needed) {
        return Ok(());
    }
    Err(TransferError::NoSpace(format!(
        "{} MiB of disk space are needed, and {} MiB are free",
        needed.div_ceil(1 << 20),
        free() >> 20
    )))
}
