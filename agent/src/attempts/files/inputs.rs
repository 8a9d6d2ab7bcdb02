//! Brings a job's inputs into its directory.
//!
//! The first bundles of a job go through the [cache](super::cache): the tasks of an array have the same ones. If they are
//! all uploads and in the cache, no node is asked. A job that has more collects the outputs of many others. It gets the rest
//! in batches, each with one call and one task, and nothing of them is kept.

use std::{
    collections::BTreeSet,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use hodei_proto::v1::{
    Bundle, BundleRange, FileSelector, Input, JobFiles, ListBundlesRequest, ListBundlesResponse, PlacedBundle,
    file_selector::Of,
};
use nix::sys::statvfs::statvfs;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    Files, Scratch, Trouble,
    cache::Cache,
    nodes::{self, Tries},
    task::{Piece, Task},
};
use crate::{
    attempts::attempt::Attempt,
    host::{blocking_queue::blocking, job_dir::User},
    link::rpc,
    process::spawn::FORK,
};

const LIST_BUNDLES: &str = "/hodei.v1.FileService/ListBundles";
const CACHED_BUNDLES_PER_JOB: usize = 16;
/// The limit of `ReadBundlesRequest.ranges`.
const MAX_BATCH_BUNDLES: usize = 1_000;
/// A batch ends with the bundle that fills this.
const BATCH_BYTES: u64 = 32 << 20;

/// The inputs of one attempt on their way.
struct Fetch<'a> {
    files: &'a Files,
    attempt: &'a Attempt,
    /// The job's number in its array.
    task: Option<&'a str>,
    private: &'a Path,
    user: Option<&'a User>,
    kept: &'a [PathBuf],
    stop: &'a CancellationToken,
    /// The positions of the inputs of which something has arrived.
    matched: BTreeSet<u32>,
}

impl Files {
    /// Fetches and unpacks the bundles at the positions of `part`, which has only uploads or has no end. Uploads come first.
    /// After `stop` it returns as soon as nothing writes to the directory any more.
    pub async fn fetch(
        &self,
        attempt: &Attempt,
        (wanted, task): (&JobFiles, Option<&str>),
        part: Range<usize>,
        (private, user, kept): (&Path, Option<&User>, &[PathBuf]),
        stop: &CancellationToken,
    ) -> Result<(), Trouble> {
        let mut fetch = Fetch { files: self, attempt, task, private, user, kept, stop, matched: BTreeSet::new() };
        let fetched = fetch.all(wanted, &part).await;
        self.cache.trim();
        if fetched.is_err() || part.end <= wanted.bundles.len() {
            return fetched;
        }
        let is_missing = |(at, input): &(u32, &Input)| !input.optional && !fetch.matched.contains(at);
        match (0..).zip(&wanted.inputs).find(is_missing) {
            Some((_, input)) if input.path.is_empty() => Err(Trouble::Refused(format!(
                "job {} has no outputs; if it may be skipped, mark the input `optional`",
                input.job_id
            ))),
            Some((_, input)) => {
                Err(Trouble::Refused(format!("no output of job {} matches `{}`", input.job_id, input.path)))
            }
            None => Ok(()),
        }
    }
}

impl Fetch<'_> {
    async fn all(&mut self, wanted: &JobFiles, part: &Range<usize>) -> Result<(), Trouble> {
        if let Some(cached) = self.cached(wanted, part) {
            for placed in cached {
                self.through_cache(placed).await?;
            }
            return Ok(());
        }
        let mut count = 0;
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for page in self.unless_stopped(self.list()).await? {
            let page: ListBundlesResponse =
                rpc::decode(page).map_err(|status| Trouble::Passing(status.message().into()))?;
            for placed in page.bundles {
                count += 1;
                if !part.contains(&(count - 1)) {
                    continue;
                }
                if count <= CACHED_BUNDLES_PER_JOB {
                    self.through_cache(placed).await?;
                    continue;
                }
                batch_bytes += bundle(&placed).size;
                batch.push(placed);
                if batch.len() == MAX_BATCH_BUNDLES || batch_bytes >= BATCH_BYTES {
                    self.past_cache(&std::mem::take(&mut batch)).await?;
                    batch_bytes = 0;
                }
            }
        }
        if batch.is_empty() { Ok(()) } else { self.past_cache(&batch).await }
    }

    /// The list, if the job gets only uploads and the cache has them all.
    fn cached(&self, wanted: &JobFiles, part: &Range<usize>) -> Option<Vec<PlacedBundle>> {
        let placed = |digest: &String| {
            let bundle = Some(self.files.cache.find(digest)?);
            let job_id = self.attempt.wire.job_id.clone();
            Some(PlacedBundle { bundle, job_id, ..PlacedBundle::default() })
        };
        let uploads = wanted.bundles.iter().take(part.end).skip(part.start);
        if wanted.inputs.is_empty() { uploads.map(placed).collect() } else { None }
    }

    /// The whole list, because a node does not wait for a slow reader. It stays encoded: 200,000 bundles take 30 MB.
    async fn list(&self) -> Result<Vec<Bytes>, Trouble> {
        let mut tries = self.files.nodes.tries(self.attempt);
        loop {
            match list(&mut tries).await {
                Ok(pages) => return Ok(pages),
                Err(status) => tries.failed(&status).await?,
            }
        }
    }

    async fn through_cache(&mut self, placed: PlacedBundle) -> Result<(), Trouble> {
        let entry = self.files.cache.entry(bundle(&placed));
        let placed = [placed];
        let mut damaged: Option<Arc<Scratch>> = None;
        loop {
            let obtain = async {
                let mut file = entry.file.lock().await;
                file.take_if(|file| damaged.as_ref().is_some_and(|damaged| Arc::ptr_eq(damaged, file)));
                match &*file {
                    Some(file) => Ok(Arc::clone(file)),
                    None => Ok(Arc::clone(file.insert(self.download(&placed).await?))),
                }
            };
            let file = self.unless_stopped(obtain).await?;
            match self.unpack(&placed, Arc::clone(&file)).await {
                // A disk that cannot be read gives `Passing`.
                Err(Trouble::Damaged(why) | Trouble::Passing(why))
                    if damaged.is_none() && !self.stop.is_cancelled() =>
                {
                    tracing::warn!(
                        digest = entry.bundle.digest,
                        why,
                        "cannot read a bundle from the cache; fetching it again"
                    );
                    damaged = Some(file);
                }
                unpacked => return unpacked,
            }
        }
    }

    async fn past_cache(&mut self, batch: &[PlacedBundle]) -> Result<(), Trouble> {
        let file = self.unless_stopped(self.download(batch)).await?;
        self.unpack(batch, file).await
    }

    async fn download(&self, batch: &[PlacedBundle]) -> Result<Arc<Scratch>, Trouble> {
        let range = |placed: &PlacedBundle| {
            let Bundle { digest, size, .. } = bundle(placed);
            BundleRange { digest, job_id: placed.job_id.clone(), offset: 0, length: size }
        };
        let ranges: Vec<_> = batch.iter().map(range).collect();
        let needed = hodei_common::disk_for_files(ranges.iter().map(|range| range.length).sum(), known_size(batch));
        let work = self.files.work.clone();
        let cache = Arc::clone(&self.files.cache);
        blocking(move || make_room(&work, &cache, needed)).await?;
        self.files.download(self.attempt, ranges).await
    }

    /// `file` has the bundles of the batch, one after the other.
    async fn unpack(&mut self, batch: &[PlacedBundle], file: Arc<Scratch>) -> Result<(), Trouble> {
        let mut end = 0;
        let piece = |placed: &PlacedBundle| {
            let start = end;
            end += bundle(placed).size;
            Piece { start, end, folder: placed.folder.clone(), pattern: placed.pattern.clone(), input: placed.input }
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
            make_room(&work, &cache, needed)?;
            let done = task.run_as(user.as_ref(), &program, file.file(), &stop);
            // A child that was forked meanwhile has the files open for writing until its exec. The job could not execute them.
            drop(FORK.lock());
            if matches!(done, Err(Trouble::NoSpace(_))) {
                cache.clear();
            }
            done
        };
        self.matched.extend(blocking(unpack).await?.matched);
        Ok(())
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = Result<T, Trouble>>) -> Result<T, Trouble> {
        self.stop.run_until_cancelled(work).await.unwrap_or_else(|| Err(Trouble::Passing("stopped".to_owned())))
    }
}

async fn list(tries: &mut Tries<'_>) -> Result<Vec<Bytes>, Status> {
    let files = Some(FileSelector { of: Some(Of::Attempt(tries.attempt.wire.clone())), inputs: true });
    let (_, requests) = nodes::requests(&ListBundlesRequest { files });
    let mut answers = tries.call(LIST_BUNDLES, requests).await?;
    let mut pages = Vec::new();
    while let Some(page) = nodes::next(&mut answers).await? {
        pages.push(page);
    }
    Ok(pages)
}

fn bundle(placed: &PlacedBundle) -> Bundle {
    placed.bundle.clone().unwrap_or_default()
}

/// The bytes that unpacking takes at least. What a pattern chooses is not known beforehand.
fn known_size(batch: &[PlacedBundle]) -> u64 {
    batch.iter().filter(|placed| placed.pattern.is_empty()).map(|placed| bundle(placed).unpacked).sum()
}

/// Checks that the disk has room, and gives up the cache for it if need be. Blocking.
fn make_room(work: &Path, cache: &Cache, needed: u64) -> Result<(), Trouble> {
    let free = || statvfs(work).map_or(u64::MAX, |disk| disk.blocks_available() * disk.fragment_size());
    if free() >= needed || (cache.clear() && free() >= needed) {
        return Ok(());
    }
    Err(Trouble::NoSpace(format!(
        "{} MiB of disk space are needed, and {} MiB are free",
        needed.div_ceil(1 << 20),
        free() >> 20
    )))
}
