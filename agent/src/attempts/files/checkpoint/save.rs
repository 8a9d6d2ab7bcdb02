//! The steps of one save: packing the directory, uploading the bundle, and recording it in the cluster's state.

use std::sync::Arc;

use hodei_proto::v1::{Bundle, SaveCheckpointRequest};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::task::{Action, Content, Directory, Processes, SaveError};
use crate::{
    attempts::{
        attempt::Attempt,
        files::{
            Files, TransferError,
            nodes::{self, Purpose, RetryState},
            outputs, scratch_file,
            task::MAX_MEMORY_BYTES,
        },
    },
    host::{blocking_queue::blocking, clock::BootTime, disk::memory_file, shortage::spare_disk_space},
    store::checkpoint::Fingerprint,
};

const SAVE_CHECKPOINT: &str = "/hodei.v1.FileService/SaveCheckpoint";

/// Takes an attempt's checkpoints to the cluster. Dropping any of its futures cancels that step.
#[derive(Clone)]
pub(super) struct Uploader {
    pub files: Arc<Files>,
    pub attempt: Arc<Attempt>,
    pub directory: Directory,
}

pub(super) struct PackedCheckpoint {
    pub fingerprint: Fingerprint,
    bundle: Bundle,
    content: outputs::Content,
}

impl Uploader {
    /// Packs the directory, whose files had `expected_bytes` when they were inspected.
    pub async fn pack(&self, processes: Processes, expected_bytes: u64) -> Result<PackedCheckpoint, SaveError> {
        let uploader = self.clone();
        let stop = CancellationToken::new();
        let _stop_on_drop = stop.clone().drop_guard();
        blocking(move || uploader.pack_blocking(processes, expected_bytes, &stop)).await
    }

    fn pack_blocking(
        &self,
        processes: Processes,
        expected_bytes: u64,
        stop: &CancellationToken,
    ) -> Result<PackedCheckpoint, SaveError> {
        let Files { work, cache, .. } = &*self.files;
        if spare_disk_space(work) < expected_bytes {
            cache.clear();
        }

        // If the disk is full, a small checkpoint still fits into memory.
        let (file, max_bytes) = match (spare_disk_space(work), scratch_file(work)) {
            (spare_bytes, Ok(file)) if spare_bytes > MAX_MEMORY_BYTES => (file, spare_bytes),
            _ => (memory_file(c"hodei-checkpoint", &[])?, MAX_MEMORY_BYTES),
        };

        let Content { fingerprint, files, bytes, bundle, .. } =
            self.directory.run_with(Action::Pack(processes, max_bytes), &file, stop)?;
        let Some((digest, size)) = bundle.filter(|_| files > 0) else {
            return Err(SaveError::Busy("the job has removed its files".to_owned()));
        };

        let bundle = Bundle { digest, size, unpacked: bytes, files: u32::try_from(files).unwrap_or(u32::MAX) };
        Ok(PackedCheckpoint { fingerprint, bundle, content: outputs::Content::of(file, size)? })
    }

    /// Uploads and records a checkpoint. A retry repeats both steps, because the nodes may have lost the bundle.
    pub async fn store(&self, packed: &PackedCheckpoint, purpose: Purpose) -> Result<(), TransferError> {
        let request = SaveCheckpointRequest { digest: packed.bundle.digest.clone(), ..self.new_request() };
        let mut tries = self.files.nodes.retry_state(&self.attempt).with_purpose(purpose);
        loop {
            let stored = match outputs::upload(&mut tries, &packed.bundle, &packed.content).await {
                Ok(()) => call(&mut tries, &request).await,
                Err(status) => Err(status),
            };
            match stored {
                Ok(()) => return Ok(()),
                Err(status) => tries.back_off(&status).await?,
            }
        }
    }

    /// Tries once to set the error that `job get` shows. No save may be in progress, or the cluster would ignore it as
    /// the older request.
    pub async fn report(&self, error: &str) -> Result<(), Status> {
        let request = SaveCheckpointRequest { error: self.attempt.masked(error), ..self.new_request() };
        let mut tries = self.files.nodes.retry_state(&self.attempt);
        let reported = call(&mut tries, &request).await;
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

async fn call(tries: &mut RetryState<'_>, request: &SaveCheckpointRequest) -> Result<(), Status> {
    let (_, requests) = nodes::requests(request);
    let mut responses = tries.call(SAVE_CHECKPOINT, requests).await?;
    nodes::next(&mut responses).await?.ok_or_else(nodes::stalled)?;

    // Read the end of the stream. Dropping it earlier would reset it, and nodes close connections with many resets.
    let _ = nodes::next(&mut responses).await;
    Ok(())
}
