//! Writes the objects for a batch of ended jobs. Writes are idempotent, and are verified by reading the object back.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use hodei_api_types::convert::files;
use hodei_logs::{
    bundles::{Bundles, Span},
    hub::Hub,
};
use hodei_object_store::Checksum;
use hodei_proto::v1::{Job, JobState, LogEvent};
use hodei_raft::Handle;
use hodei_state::{
    State,
    files::{Bundle, BundleInfo},
    ids::{JobId, Millis},
};
use tokio::sync::{Mutex, Semaphore};
use tonic::{Code, Status};

use super::{
    Archive, dated,
    keys::MARKER_SUFFIX,
    pack::{self, Member, Task},
    record::Header,
    recording::Recording,
    store_error,
};
use crate::{describe, error};

/// A task's record or outputs up to this size go into a pack.
const MAX_MEMBER_BYTES: usize = 256 << 10;
/// Objects beyond this size are written one at a time, which bounds the memory for them.
const MAX_SMALL_OBJECT_BYTES: u64 = 4 << 20;
/// How many objects are written at once. This leaves most of the store's concurrency limit to readers and backups.
const PARALLEL_OBJECTS: usize = 6;
const WRONG_DIGEST: &str = "it does not match its digest";

/// Why a job was not written.
pub enum Interruption {
    /// The store, or the cluster's majority, does not answer.
    Failed(Status),
    /// A log or a bundle cannot be read now.
    Unreadable(String),
    /// The archive already has a record with this id, which must not be overwritten. That record was written before a
    /// restore, or belongs to another user.
    AlreadyArchived,
}

impl From<Status> for Interruption {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

pub struct Batch<'a> {
    pub archive: &'a Archive,
    pub handle: &'a Handle,
    pub hub: &'a Hub,
    pub bundles: &'a Bundles,
    pub state: State,
    pub now: Millis,
    /// Whether unreadable logs and bundles count as lost instead of interrupting the batch.
    pub accepts_losses: bool,
    pub progress: SharedProgress,
}

/// State shared by the concurrent writes of a batch.
pub struct SharedProgress {
    /// How many logs and bundles were lost, and are not in the ledger yet.
    pub losses: AtomicU64,
    objects: Semaphore,
    large_object: Mutex<()>,
}

impl Default for SharedProgress {
    fn default() -> Self {
        Self { losses: AtomicU64::new(0), objects: Semaphore::new(PARALLEL_OBJECTS), large_object: Mutex::new(()) }
    }
}

/// The tasks that are still to be written to a [pack], grouped by their array.
pub type MembersByArray = BTreeMap<JobId, Vec<Member>>;

impl Batch<'_> {
    /// Writes a job and its outputs. For a task, returns its array and the parts that the caller must write to a pack.
    pub async fn write_job(
        &self,
        id: JobId,
        logs: Option<Vec<LogEvent>>,
    ) -> Result<Option<(JobId, Member)>, Interruption> {
        let state = &self.state;
        let job = describe::job_with_entry(self.handle, state, id, None).await;
        let job = job
            .map(without_intermediate_files)
            .ok_or_else(|| error::internal("an ended job is missing from the state"))?;
        self.check_may_overwrite(id, &job).await?;

        // Look up the job's bundles. An array has no outputs of its own: they are stored with its tasks.
        let array_and_number = state.task(id);
        let is_task = array_and_number.is_some();
        let outputs = state.array(id).is_none().then(|| state.outputs(id, None).next()).flatten();
        let outputs = outputs.filter(|output| output.task != Some(2) || !hodei_state::armed!("bug::task-not-archived"));
        let digests = state.job_files(id).map_or_default(|files| files.bundles);
        let uploads = digests.iter().filter_map(|digest| Some(files::bundle(&state.bundle(digest)?.info))).collect();

        let mut task = Task {
            number: array_and_number.map_or(0, |(_, number)| number),
            has_succeeded: job.state() == JobState::Succeeded,
            finished_at_ms: job.finished_at_ms.unsigned_abs(),
            outputs: outputs.map(|output| files::bundle(&output.bundle)),
            is_complete: true,
            ..Task::default()
        };

        // A task's small outputs go into the pack. All other outputs become separate objects.
        let mut packed_outputs = None;
        if let Some(info) = outputs.map(|output| output.bundle) {
            if is_task && info.size <= MAX_MEMBER_BYTES as u64 && !self.has_parts(info) {
                packed_outputs = self.read_small_bundle(info, id).await?;
                task.is_complete = packed_outputs.is_some();
            } else {
                task.is_complete = self.write_bundle(info).await?;
            }
        }

        // Buffer the record until it is complete or too large for a pack.
        let header = Header { job, uploads, outputs: task.outputs.clone() };
        let mut recording = Recording::new(self, id, header, logs);
        let mut record = Vec::new();
        while record.len() <= MAX_MEMBER_BYTES
            && let Some(frames) = recording.next().await?
        {
            record.extend_from_slice(&frames);
        }

        // A record that does not go into a pack is streamed to a separate object.
        let goes_into_pack = is_task && record.len() <= MAX_MEMBER_BYTES;
        if !goes_into_pack {
            let first = Bytes::from(std::mem::take(&mut record));
            let has_more = !recording.is_finished();
            self.write(&self.archive.keys().job(id), frames(first, &mut recording), has_more).await?;
        }

        task.is_complete &= recording.incomplete == 0;
        Ok(array_and_number.map(|(array, _)| (array, Member { task, record: record.into(), outputs: packed_outputs })))
    }

    /// Fails with [`Interruption::AlreadyArchived`] if the archive has a record with this id that must be kept.
    async fn check_may_overwrite(&self, id: JobId, job: &Job) -> Result<(), Interruption> {
        let state = &self.state;

        // The job may have run after the backup from which the cluster was restored. Cancelling it in the restored
        // cluster must not erase the record of that run.
        let restored_at = state.cluster().and_then(|cluster| cluster.recovered_at);
        let has_no_result = job.attempts.last().is_none_or(|attempt| attempt.log.is_none());
        if has_no_result
            && state.job(id).map(|job| job.submitted_at) <= restored_at
            && self.archive.job(id).await?.is_some()
        {
            return Err(Interruption::AlreadyArchived);
        }

        let job_or_array = state.task(id).map_or(id, |(array, _)| array);
        if let Some(submitted_at) = state.job(job_or_array).map(|job| job.submitted_at)
            && self.archive.belongs_to_other_user(job, [id, job_or_array], submitted_at).await?
        {
            tracing::warn!(%id, "a job is not archived, because the archive has another user's job under its id");
            return Err(Interruption::AlreadyArchived);
        }
        Ok(())
    }

    /// Writes a pack for each array. This must not wait for a permit: the job writes that hold the permits are not
    /// polled until this function returns, so waiting could deadlock.
    pub async fn write_packs(&self, members: MembersByArray) -> Result<(), Interruption> {
        for (array, members) in members {
            let (name, content) = pack::encode(array, members);
            self.write_without_permit(&self.archive.keys().pack(&name), stream::iter([Ok(content)]).boxed()).await?;
        }
        Ok(())
    }

    /// Copies a bundle from the nodes to the archive, unless the archive has it. Returns false if the nodes cannot
    /// supply the bundle, and it is counted as lost.
    pub async fn write_bundle(&self, info: BundleInfo) -> Result<bool, Interruption> {
        let key = self.archive.keys().bundle(&files::hex(&info.digest));
        if self.has_parts(info) {
            return self.write_parted_bundle(&key, info).await;
        }

        let expected = Checksum { bytes: info.size, sha256: info.digest };
        if self.reuse(&key, expected).await? {
            return Ok(true);
        }

        let pieces = self.bundles.read(vec![Span::whole(info, None)]).map_err(Interruption::Failed);
        let _permit = self.acquire_permit(info.size > MAX_SMALL_OBJECT_BYTES).await;
        let store = self.archive.store()?;
        let uploaded = self.upload(&key, pieces.boxed(), info.size).await?;

        // Errors of the store were returned above. The remaining errors come from reading the bundle on the nodes.
        let read_error = match uploaded {
            Ok(sent) if sent == expected => {
                store.read_back(&key, sent).await.map_err(store_error)?;
                return Ok(true);
            }
            Ok(_) => {
                store.delete(&key).await.map_err(store_error)?;
                error::unavailable(WRONG_DIGEST)
            }
            Err(Interruption::Failed(status)) => status,
            Err(other) => return Err(other),
        };
        self.lose_bundle(info, &read_error)?;
        Ok(false)
    }

    /// Like [`Self::write_bundle`], for the [dated form](hodei_bundle::dated). Its checksum is not known in advance, so
    /// only a marker says that an existing object was verified.
    async fn write_parted_bundle(&self, key: &str, info: BundleInfo) -> Result<bool, Interruption> {
        let _permit = self.acquire_permit(info.size > MAX_SMALL_OBJECT_BYTES).await;
        let store = self.archive.store()?;
        let is_verified = store.size(key).await.map_err(store_error)?.is_some()
            && store.size(&format!("{key}{MARKER_SUFFIX}")).await.map_err(store_error)?.is_some();

        if !is_verified {
            let content = dated::chunks(self.bundles.open(info, None)).map_err(Interruption::Failed);
            match self.upload(key, content.boxed(), 3 * info.size).await? {
                Ok(sent) => store.read_back(key, sent).await.map_err(store_error)?,
                Err(Interruption::Failed(status)) => return self.lose_bundle(info, &status).map(|()| false),
                Err(other) => return Err(other),
            }
        }
        self.mark_used(key).await?;
        Ok(true)
    }

    fn has_parts(&self, info: BundleInfo) -> bool {
        self.state.bundle(&info.digest).is_some_and(Bundle::has_parts)
    }

    /// Returns whether the archive already has a bundle, and if so renews its marker.
    async fn reuse(&self, key: &str, expected: Checksum) -> Result<bool, Status> {
        let _permit = self.acquire_permit(false).await;
        let store = self.archive.store()?;
        if store.size(key).await.map_err(store_error)? != Some(expected.bytes) {
            return Ok(false);
        }

        // Without a marker, the bundle's writer may have been interrupted before verifying it. So verify it now.
        if store.size(&format!("{key}{MARKER_SUFFIX}")).await.map_err(store_error)?.is_none() {
            store.read_back(key, expected).await.map_err(store_error)?;
        }
        self.mark_used(key).await.map(|()| true)
    }

    /// Keeps an object from expiring before the jobs of this batch.
    pub async fn mark_used(&self, key: &str) -> Result<(), Status> {
        self.archive.store()?.put(&format!("{key}{MARKER_SUFFIX}"), Bytes::new()).await.map_err(store_error)
    }

    /// Reads a small bundle into memory; `None` if it is lost. After a restore, the bundle is read from the archive.
    async fn read_small_bundle(&self, info: BundleInfo, task: JobId) -> Result<Option<Bytes>, Interruption> {
        let pieces: Result<Vec<Bytes>, _> = self.bundles.read(vec![Span::whole(info, Some(task))]).try_collect().await;
        match pieces.map(|pieces| pieces.concat()) {
            Ok(bytes) if hodei_common::sha256(&bytes) == info.digest => Ok(Some(bytes.into())),
            Ok(_) => self.lose_bundle(info, &error::unavailable(WRONG_DIGEST)).map(|()| None),
            Err(status) => self.lose_bundle(info, &status).map(|()| None),
        }
    }

    fn lose_bundle(&self, info: BundleInfo, status: &Status) -> Result<(), Interruption> {
        let what = format!("bundle {}: {}", files::hex(&info.digest), status.message());
        self.accept_loss(&what, status.code() == Code::NotFound)
    }

    /// Counts a loss, or interrupts the batch if the data may still become readable.
    pub fn accept_loss(&self, what: &str, is_permanent: bool) -> Result<(), Interruption> {
        if !is_permanent && !self.accepts_losses {
            return Err(Interruption::Unreadable(format!("cannot read {what}")));
        }

        tracing::warn!(what, "a log or bundle was lost before it could be archived");
        self.progress.losses.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Waits until another object may be written. The permit lasts until the result is dropped.
    async fn acquire_permit(&self, is_large: bool) -> impl Send {
        let large = if is_large { Some(self.progress.large_object.lock().await) } else { None };
        (large, self.progress.objects.acquire().await)
    }

    async fn write(&self, key: &str, content: Content<'_>, is_large: bool) -> Result<(), Interruption> {
        let _permit = self.acquire_permit(is_large).await;
        self.write_without_permit(key, content).await
    }

    async fn write_without_permit(&self, key: &str, content: Content<'_>) -> Result<(), Interruption> {
        let sent = self.upload(key, content, 0).await??;
        Ok(self.archive.store()?.read_back(key, sent).await.map_err(store_error)?)
    }

    /// Streams `content` to the store. The outer error comes from the store, and the inner error from `content`.
    async fn upload(
        &self,
        key: &str,
        content: Content<'_>,
        max_len: u64,
    ) -> Result<Result<Checksum, Interruption>, Status> {
        let mut interruption = None;
        let pieces = content.map_err(|reason| {
            interruption = Some(reason);
            "the content cannot be read".to_owned()
        });
        let sent = self.archive.store()?.put_stream(key, pieces.boxed(), max_len).await;
        match interruption {
            Some(interruption) => Ok(Err(interruption)),
            None => sent.map(Ok).map_err(store_error),
        }
    }
}

/// The archive has only a job's final outputs, so its record must not offer other files.
fn without_intermediate_files(mut job: Job) -> Job {
    for checkpoint in job.checkpoints.iter_mut().chain(&mut job.unconfirmed_checkpoint) {
        checkpoint.lost = true;
    }
    for attempt in &mut job.attempts {
        attempt.outputs = job.outputs.filter(|_| attempt.number == job.attempt);
    }
    job
}

type Content<'a> = BoxStream<'a, Result<Bytes, Interruption>>;

/// Streams a record: the buffered frames in `first`, then the rest of the recording.
fn frames<'a>(first: Bytes, recording: &'a mut Recording<'_>) -> Content<'a> {
    let rest = stream::try_unfold(recording, |recording| async move {
        recording.next().await.map(|frames| frames.map(|frames| (frames, recording)))
    });
    stream::iter([Ok(first)]).chain(rest).boxed()
}
