//! Serves bundles with parts to programs before 0.8.0, as an uncompressed format 1 ([`hodei_bundle::Flat`]).
//!
//! A client gets that form's size in the listing, and checks no digest. An agent does check it, so its listing also has
//! that form's digest. The bundle's own digest then travels in `job_id`, which agents only send back:
//!
//! ```text
//! digest: SHA-256 of the flat form      job_id: JOB/DIGEST
//! ```

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use hodei_api_types::convert::files;
use hodei_bundle::{Flat, Hasher, parts::MAX_WHOLE_BYTES};
use hodei_common::blocking::spawn_blocking;
use hodei_logs::bundles::{BundleReader, Chunks, Span};
use hodei_proto::v1::{BundleRange, PlacedBundle};
use hodei_state::{
    State,
    files::{BundleInfo, Digest},
    ids::{Caller, JobId},
};
use parking_lot::Mutex;
use tokio::{
    sync::{OnceCell, OwnedSemaphorePermit, Semaphore, oneshot},
    time::timeout,
};
use tonic::{Code, Status};

use super::{Files, bundle_error, range_within};
use crate::error;

/// Each reader holds an index, which may have tens of megabytes.
const MAX_READERS: usize = 16;
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CACHED_DIGESTS: usize = 1_024;
const CHUNK_BYTES: usize = 512 << 10;

pub(super) struct FlatBundles {
    readers: Arc<Semaphore>,
    /// For each bundle the digest of its flat form, which takes a read of all its bytes. The oldest comes first.
    digests: Mutex<VecDeque<(Digest, Arc<OnceCell<Digest>>)>>,
}

/// A range of `ReadBundles`.
pub(super) enum RequestedRange {
    Stored(Span),
    /// A range of a bundle's flat form. A length of 0 means the rest.
    Flat {
        bundle: BundleInfo,
        job: Option<JobId>,
        offset: u64,
        length: u64,
    },
}

struct OpenFlat {
    flat: Flat<BundleReader>,
    _permit: OwnedSemaphorePermit,
}

impl Default for FlatBundles {
    fn default() -> Self {
        Self { readers: Arc::new(Semaphore::new(MAX_READERS)), digests: Mutex::default() }
    }
}

impl FlatBundles {
    fn digest_cell(&self, bundle: Digest) -> Arc<OnceCell<Digest>> {
        let mut digests = self.digests.lock();
        if let Some((_, cell)) = digests.iter().find(|(digest, _)| *digest == bundle) {
            return cell.clone();
        }

        if digests.len() == MAX_CACHED_DIGESTS {
            digests.pop_front();
        }
        let cell = Arc::<OnceCell<Digest>>::default();
        digests.push_back((bundle, cell.clone()));
        cell
    }
}

/// Undoes what [`Files::flatten`] has done to the name of an agent's bundle.
pub(super) fn restore_name(range: &mut BundleRange) {
    if let Some((job, digest)) = range.job_id.split_once('/') {
        (range.job_id, range.digest) = (job.to_owned(), digest.to_owned());
    }
}

impl Files {
    /// A bundle's digest and size if it has parts, in the state or else in the archive.
    pub(super) async fn parted_bundle(
        &self,
        state: &State,
        job: Option<JobId>,
        digest: Digest,
    ) -> Result<Option<BundleInfo>, Status> {
        if let Some(bundle) = state.bundle(&digest) {
            return Ok(bundle.has_parts().then_some(bundle.info));
        }

        let Some((archive, job)) = self.archive.as_ref().zip(job) else { return Ok(None) };
        let size = archive.size_if_parted(job, digest).await?;
        Ok(size.map(|size| BundleInfo { digest, size, ..BundleInfo::default() }))
    }

    /// Replaces a listed bundle that has parts by its flat form.
    pub(super) async fn flatten(&self, caller: Caller, placed: &mut PlacedBundle) -> Result<(), Status> {
        let Some(listed) = placed.bundle.as_mut().filter(|bundle| bundle.unpacked > MAX_WHOLE_BYTES) else {
            return Ok(());
        };
        let job = placed.job_id.parse().ok();
        let digest = files::digest(&listed.digest, "digest")?;
        let Some(bundle) = self.parted_bundle(&self.handle.view().state, job, digest).await? else { return Ok(()) };

        listed.size = match self.open_flat(bundle, job).await {
            Ok(open) => open.flat.size(),
            // The caller finds that out when it reads the bundle, and still gets the others.
            Err(status) if status.code() == Code::NotFound => return Ok(()),
            Err(status) => return Err(status),
        };
        if matches!(caller, Caller::Agent(_)) {
            placed.job_id = format!("{}/{}", placed.job_id, listed.digest);
            listed.digest = files::hex(&self.flat_digest(bundle, job).await?);
        }
        Ok(())
    }

    /// The bytes of these ranges. Consecutive stored ones share a stream, and so their requests to other nodes.
    pub(super) fn read_ranges(&self, ranges: Vec<RequestedRange>) -> Vec<Chunks> {
        let mut streams = Vec::new();
        let mut spans = Vec::new();
        for range in ranges {
            match range {
                RequestedRange::Stored(span) => spans.push(span),
                RequestedRange::Flat { bundle, job, offset, length } => {
                    streams.push(self.bundles.read(std::mem::take(&mut spans)));
                    streams.push(self.read_flat(bundle, job, offset, length));
                }
            }
        }
        streams.push(self.bundles.read(spans));
        streams
    }

    fn read_flat(&self, bundle: BundleInfo, job: Option<JobId>, offset: u64, length: u64) -> Chunks {
        let files = self.clone();
        let opening = async move {
            let open = files.open_flat(bundle, job).await?;
            let range = range_within(open.flat.size(), offset, length)?;
            Ok::<_, Status>(stream::try_unfold((open, range), |(open, range)| next_frame(open, range)))
        };

        let cut = |frame: Bytes| {
            let chunks: Vec<_> = frame.chunks(CHUNK_BYTES).map(|chunk| Ok(frame.slice_ref(chunk))).collect();
            stream::iter(chunks)
        };
        opening.try_flatten_stream().map_ok(cut).try_flatten().boxed()
    }

    /// Hashes in a task of the node, because an agent may give up its call and ask again.
    async fn flat_digest(&self, bundle: BundleInfo, job: Option<JobId>) -> Result<Digest, Status> {
        let cell = self.flat.digest_cell(bundle.digest);
        let mut chunks = self.read_flat(bundle, job, 0, 0);
        let hash = async move || {
            let mut hasher = Hasher::new();
            while let Some(chunk) = chunks.try_next().await? {
                let hashing = spawn_blocking(move || {
                    hasher.update(&chunk);
                    hasher
                });
                hasher = hashing.await.map_err(error::internal)?;
            }
            Ok(hasher.finish().0)
        };

        let (reply, digest) = oneshot::channel();
        self.bundles.spawn(async move { drop(reply.send(cell.get_or_try_init(hash).await.copied())) });
        digest.await.unwrap_or_else(|_| Err(error::unavailable("the node is stopping")))
    }

    async fn open_flat(&self, bundle: BundleInfo, job: Option<JobId>) -> Result<OpenFlat, Status> {
        let busy = |_| error::unavailable("this node serves too many downloads to earlier releases");
        let permit = timeout(PERMIT_TIMEOUT, self.flat.readers.clone().acquire_owned()).await.map_err(busy)?;
        let permit = permit.map_err(error::internal)?;

        let source = self.bundles.open(bundle, job);
        let opening = spawn_blocking(move || Flat::new(source).map(|flat| OpenFlat { flat, _permit: permit }));
        opening.await.map_err(error::internal)?.map_err(bundle_error)
    }
}

/// The next bytes of a range, and what remains to be read.
async fn next_frame(mut open: OpenFlat, range: Range<u64>) -> Result<Option<(Bytes, (OpenFlat, Range<u64>))>, Status> {
    if range.is_empty() {
        return Ok(None);
    }

    let reading = spawn_blocking(move || {
        let bytes = open.flat.read(range.clone())?;
        let rest = range.start + bytes.len() as u64..range.end;
        Ok(Some((bytes.into(), (open, rest))))
    });
    reading.await.map_err(error::internal)?.map_err(bundle_error)
}
