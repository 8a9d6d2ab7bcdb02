//! The steps of one save: packing the directories, uploading the bundle, and recording it in the cluster's state.

use std::{fs::File, sync::Arc, time::Duration};

use hodei_bundle::{MAX_WHOLE_UNPACKED, parts::MAX_WHOLE_BYTES};
use hodei_proto::v1::{Bundle, CheckpointKind, CheckpointOrigin, SaveCheckpointRequest};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::Status;

use super::{
    activity::Activity,
    schedule::Demand,
    task::{Action, Content, Helper, Instant, Packed, SaveError, Target},
};
use crate::{
    attempts::{
        attempt::Attempt,
        files::{
            Files, TransferError, cancellable,
            nodes::{self, Purpose},
            outputs,
            parts::{self, PartTransfer, Portion},
            stage::{SentParts, create_bundle_file},
        },
    },
    host::{clock::BootTime, socket::Socket},
    store::checkpoint::Fingerprint,
};

const SAVE_CHECKPOINT: &str = "/hodei.v1.FileService/SaveCheckpoint";
/// How long a capture waits to hear which parts the nodes still have. A stop may be waiting for it.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// A save gives up when it has sent its files' size this many times ahead.
const MAX_RESENT_FACTOR: u64 = 3;

/// Takes an attempt's checkpoints to the cluster. Dropping any of its futures cancels that step.
#[derive(Clone)]
pub(super) struct Uploader {
    pub files: Arc<Files>,
    pub attempt: Arc<Attempt>,
    pub helper: Helper,
    /// The parts of the last checkpoint that had any.
    sent: Arc<Mutex<Option<SentParts>>>,
}

pub(super) struct PackedCheckpoint {
    pub fingerprint: Fingerprint,
    /// `None` if the job had ended.
    pub instant: Option<Instant>,
    payload: Payload,
}

enum Payload {
    Whole(Bundle, outputs::Content),
    Parts(PartTransfer, Portion),
}

impl PackedCheckpoint {
    /// `transfer` is the one whose parts the task was told of. Blocking.
    fn new(content: Content, file: File, transfer: Option<PartTransfer>) -> Result<Self, SaveError> {
        let Content { fingerprint, files, bytes, bundle, instant, .. } = content;
        let payload = match (bundle.filter(|_| files > 0), transfer) {
            (Some(Packed::Whole { digest, size }), _) => {
                let bundle = Bundle { digest, size, unpacked: bytes, files: u32::try_from(files).unwrap_or(u32::MAX) };
                Payload::Whole(bundle, outputs::Content::of(file, size)?)
            }
            (Some(Packed::Parts(offset)), Some(transfer)) => Payload::Parts(transfer, Portion::read(file, offset)?),
            _ => return Err(SaveError::Busy("the job has removed its files".to_owned())),
        };
        Ok(Self { fingerprint, instant, payload })
    }
}

impl Uploader {
    pub fn new(files: &Arc<Files>, attempt: &Arc<Attempt>, helper: Helper) -> Self {
        Self { files: Arc::clone(files), attempt: Arc::clone(attempt), helper, sent: Arc::default() }
    }

    /// Packs what the job has left. Its files had `bytes` when they were inspected.
    pub async fn pack(&self, bytes: u64) -> Result<PackedCheckpoint, SaveError> {
        self.run(&Action::Pack, None, (bytes, 0), Purpose::FinalCheckpoint).await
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
        let capture = move |target| Action::Capture(target, activity.clone(), demand);
        self.run(&capture, pause, (inspected_bytes, copied_bytes), Purpose::PeriodicCheckpoint).await
    }

    /// Packs until all new parts that are not uploaded yet fit into this machine. Only that last packing determines the
    /// checkpoint's instant: the earlier ones merely send parts ahead.
    async fn run(
        &self,
        action: &(dyn Fn(Target) -> Action + Sync),
        pause: Option<Socket>,
        (bytes, copied_bytes): (u64, u64),
        purpose: Purpose,
    ) -> Result<PackedCheckpoint, SaveError> {
        let mut transfer = self.current_parts(bytes, purpose).await?.map(PartTransfer::new);
        let mut staged_bytes = 0;

        while staged_bytes <= MAX_RESENT_FACTOR * bytes {
            let files = Arc::clone(&self.files);
            let create = move |_: &_| create_bundle_file(&files.work, &files.cache, bytes + copied_bytes);
            let (file, space) = cancellable(create).await?;

            let action = action(Target { space, sent: transfer.as_ref().map(|transfer| transfer.sent.clone()) });
            let helper = self.helper.clone();
            let pause = pause.as_ref().map(Socket::try_clone).transpose()?;
            let packing = cancellable(move |stop| {
                let content = helper.run_with(action, &file, pause, stop)?;
                PackedCheckpoint::new(content, file, transfer)
            });

            let packed = packing.await?;
            match packed.payload {
                Payload::Parts(mut ahead, portion) if portion.staged.bundle.is_none() => {
                    self.files.send_portion(&self.attempt, purpose, &mut ahead, &portion).await?;
                    staged_bytes += portion.staged.new_parts.iter().map(|staged| staged.part.size).sum::<u64>();
                    transfer = Some(ahead);
                }
                _ => return Ok(packed),
            }
        }

        let message =
            "the files change faster than they can be uploaded, and the worker's disk has no space for a copy";
        Err(TransferError::NoSpace(message.to_owned()).into())
    }

    /// What the nodes have of a checkpoint with files of this size. `None` if it is to be packed whole.
    async fn current_parts(&self, bytes: u64, purpose: Purpose) -> Result<Option<SentParts>, TransferError> {
        let sent = self.sent.lock().clone();
        if bytes <= MAX_WHOLE_BYTES {
            return Ok(sent);
        }

        let mut tries = self.files.nodes.retry_state(&self.attempt).with_purpose(purpose);
        loop {
            let status = match timeout(REFRESH_TIMEOUT, parts::refresh(&mut tries, sent.clone())).await {
                Ok(Ok(current)) => return Ok(current),
                Ok(Err(status)) => status,
                Err(_) => nodes::stalled(),
            };

            // The instant must not wait for the nodes, if it can do without their answer.
            if purpose == Purpose::PeriodicCheckpoint && (sent.is_some() || bytes <= MAX_WHOLE_UNPACKED) {
                return Ok(sent);
            }
            tries.back_off(&status).await?;
        }
    }

    /// Uploads and records a checkpoint. A retry repeats both steps, because the nodes may have lost the bundle.
    pub async fn store(
        &self,
        packed: &PackedCheckpoint,
        kind: CheckpointKind,
        origin: CheckpointOrigin,
    ) -> Result<(), TransferError> {
        let purpose =
            if origin == CheckpointOrigin::Running { Purpose::PeriodicCheckpoint } else { Purpose::FinalCheckpoint };
        let mut request = SaveCheckpointRequest { kind: kind.into(), origin: origin.into(), ..self.new_request() };
        let mut tries = self.files.nodes.retry_state(&self.attempt).with_purpose(purpose);
        loop {
            let uploaded = match &packed.payload {
                Payload::Whole(bundle, content) => {
                    outputs::upload(&mut tries, bundle, None, content).await.map(|()| bundle.digest.clone())
                }
                Payload::Parts(transfer, portion) => {
                    let digest = self.send_last_portion(transfer.clone(), portion, purpose).await?;
                    tries.record_progress(1);
                    Ok(digest)
                }
            };
            let stored = match uploaded {
                Ok(digest) => {
                    request.digest = digest;
                    tries.call_unary(SAVE_CHECKPOINT, &request).await
                }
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

    async fn send_last_portion(
        &self,
        mut transfer: PartTransfer,
        portion: &Portion,
        purpose: Purpose,
    ) -> Result<String, TransferError> {
        let digest = self.files.send_portion(&self.attempt, purpose, &mut transfer, portion).await?;
        *self.sent.lock() = Some(transfer.sent);
        Ok(digest.expect("the last portion completes its bundle"))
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
