//! The steps of one save: packing the directories, uploading the bundle, and recording it in the cluster's state.

use std::{fs::File, io, sync::Arc};

use hodei_proto::v1::{Bundle, CheckpointKind, SaveCheckpointRequest};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    activity::Activity,
    schedule::Demand,
    task::{Action, Content, Helper, Instant, SaveError, Space},
};
use crate::{
    attempts::{
        attempt::Attempt,
        files::{Files, TransferError, nodes::Purpose, outputs, scratch_file, task::MAX_MEMORY_BYTES},
    },
    host::{
        blocking_queue::blocking, clock::BootTime, disk::memory_file, metrics::free_memory, shortage::spare_disk_space,
        socket::Socket,
    },
    store::checkpoint::Fingerprint,
};

const SAVE_CHECKPOINT: &str = "/hodei.v1.FileService/SaveCheckpoint";
/// A bundle in memory takes at most a quarter of the free memory, which jobs may still need.
const FREE_MEMORY_DIVISOR: u64 = 4;

/// Takes an attempt's checkpoints to the cluster. Dropping any of its futures cancels that step.
#[derive(Clone)]
pub(super) struct Uploader {
    pub files: Arc<Files>,
    pub attempt: Arc<Attempt>,
    pub helper: Helper,
}

pub(super) struct PackedCheckpoint {
    pub fingerprint: Fingerprint,
    /// `None` if the job had ended.
    pub instant: Option<Instant>,
    /// The [open files](Activity::open_files) when the capture began.
    pub open_files: Vec<String>,
    bundle: Bundle,
    content: outputs::Content,
}

impl PackedCheckpoint {
    /// Blocking.
    fn new(content: Content, file: File) -> Result<Self, SaveError> {
        let Content { fingerprint, files, bytes, bundle, instant, .. } = content;
        let Some((digest, size)) = bundle.filter(|_| files > 0) else {
            return Err(SaveError::Busy("the job has removed its files".to_owned()));
        };

        let bundle = Bundle { digest, size, unpacked: bytes, files: u32::try_from(files).unwrap_or(u32::MAX) };
        Ok(Self { fingerprint, instant, open_files: Vec::new(), bundle, content: outputs::Content::of(file, size)? })
    }
}

impl Uploader {
    /// Packs what the job has left. Its files had `expected_bytes` when they were inspected.
    pub async fn pack(&self, expected_bytes: u64) -> Result<PackedCheckpoint, SaveError> {
        self.run(Action::Pack, None, expected_bytes).await
    }

    /// Packs the directories of the running job. `pause` is the connection over which the job can be frozen.
    pub async fn capture(
        self,
        activity: Activity,
        demand: Demand,
        pause: Option<Socket>,
        inspected_bytes: u64,
    ) -> Result<PackedCheckpoint, SaveError> {
        let copied_bytes: u64 = activity.changing(BootTime::now()).map(|entry| entry.size).sum();
        let open_files = activity.open_files().cloned().collect();

        let capture = move |space| Action::Capture(space, activity, demand);
        Ok(PackedCheckpoint { open_files, ..self.run(capture, pause, inspected_bytes + copied_bytes).await? })
    }

    async fn run(
        &self,
        action: impl FnOnce(Space) -> Action + Send + 'static,
        pause: Option<Socket>,
        expected_bytes: u64,
    ) -> Result<PackedCheckpoint, SaveError> {
        let uploader = self.clone();
        let stop = CancellationToken::new();
        let _stop_on_drop = stop.clone().drop_guard();
        blocking(move || {
            let (file, space) = uploader.create_bundle_file(expected_bytes)?;
            let content = uploader.helper.run_with(action(space), &file, pause, &stop)?;
            PackedCheckpoint::new(content, file)
        })
        .await
    }

    /// Creates the file to pack into, and returns how large it may grow. It is in memory if the disk is nearly full and
    /// memory has more space. Blocking.
    fn create_bundle_file(&self, expected_bytes: u64) -> io::Result<(File, Space)> {
        let Files { work, cache, .. } = &*self.files;
        if spare_disk_space(work) < expected_bytes {
            cache.clear();
        }

        let disk_bytes = spare_disk_space(work);
        let memory_bytes = free_memory().map_or(0, |(free, _)| free / FREE_MEMORY_DIVISOR).max(MAX_MEMORY_BYTES);
        // A bundle also has a header for each file, so it can be larger than its files.
        let ample_bytes = expected_bytes.saturating_mul(2).saturating_add(MAX_MEMORY_BYTES);
        let prefers_disk = disk_bytes >= ample_bytes.min(memory_bytes);

        if prefers_disk && let Ok(file) = scratch_file(work) {
            return Ok((file, Space { bytes: disk_bytes, is_on_disk: true }));
        }
        Ok((memory_file(c"hodei-checkpoint", &[])?, Space { bytes: memory_bytes, is_on_disk: false }))
    }

    /// Uploads and records a checkpoint. A retry repeats both steps, because the nodes may have lost the bundle.
    pub async fn store(
        &self,
        packed: &PackedCheckpoint,
        kind: CheckpointKind,
        purpose: Purpose,
    ) -> Result<(), TransferError> {
        let digest = packed.bundle.digest.clone();
        let request = SaveCheckpointRequest { digest, kind: kind.into(), ..self.new_request() };
        let mut tries = self.files.nodes.retry_state(&self.attempt).with_purpose(purpose);
        loop {
            let stored = match outputs::upload(&mut tries, &packed.bundle, &packed.content).await {
                Ok(()) => tries.call_unary(SAVE_CHECKPOINT, &request).await,
                Err(status) => Err(status),
            };
            match stored {
                Ok(()) => break,
                Err(status) => tries.back_off(&status).await?,
            }
        }

        if kind != CheckpointKind::Unconfirmed {
            self.attempt.record_history(|recorder, _| recorder.record_checkpoint());
        }
        Ok(())
    }

    /// Tries once to set the error that `job get` shows. No save may be in progress, or the cluster would ignore it as
    /// the older request.
    pub async fn report(&self, error: &str, is_failing: bool) -> Result<(), Status> {
        let request = SaveCheckpointRequest { error: self.attempt.masked(error), is_failing, ..self.new_request() };
        let mut tries = self.files.nodes.retry_state(&self.attempt);
        let reported = tries.call_unary(SAVE_CHECKPOINT, &request).await;
        if reported.is_err() {
            tries.fail_over();
        }
        reported
    }

    /// The boot-time clock orders the requests of an attempt, also across restarts of the agent.
    fn new_request(&self) -> SaveCheckpointRequest {
        let sequence = u64::try_from(BootTime::now().0.as_micros()).unwrap_or(u64::MAX);
        SaveCheckpointRequest { attempt: Some(self.attempt.wire.clone()), sequence, ..Default::default() }
    }
}
