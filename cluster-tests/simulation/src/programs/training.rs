//! The model of `witness --train`, and of the agent that restores and saves its checkpoints.
//!
//! Each save is a task that outlives its attempt, as a request in a slow network would. So an attempt that is lost, preempted or
//! cancelled tries to record one more checkpoint, often after the next attempt has started.
//!
//! Some saves are unconfirmed.

use std::{ops::Range, time::Duration};

use cluster_tests::{
    context::{RunContext, within},
    history::{DRIVER, Note, Training, Version},
    workload::training,
};
use hodei_fleet::process::Gateway;
use hodei_proto::v1::{AttemptRef, CheckpointKind, SaveCheckpointRequest, file_service_client::FileServiceClient};
use tokio::{sync::oneshot, time::sleep};
use tonic::{Code, Status};

use super::{Attempt, RETRY_DELAY};
use crate::files;

/// The time between the upload of a checkpoint and the request to record it.
const RECORD_DELAY: Duration = Duration::from_millis(900);
/// The additional delay of the request to record a checkpoint, if its attempt has ended meanwhile.
const LATE_DELAY_MS: Range<u64> = 0..3_000;

impl Attempt {
    /// Saves one checkpoint after the other, until the attempt is killed.
    pub(super) async fn train(&self) {
        let AttemptRef { job_id: job, attempt, .. } = self.id.clone();
        let context = &self.programs.context;

        // Restore the checkpoint that the cluster offers, and record its content for the checker.
        let offered = &self.process.run.resume_from;
        let found = self
            .retry_transfer(async |channel| training::download(channel, offered, Some(self.id.clone())).await)
            .await;
        note(context, &job, Training::Resumed { attempt, found });

        for step in 1..u32::MAX {
            let version = Version { attempt, step };
            note(context, &job, Training::Written(version));
            let kind = self.kind_of(version);
            if kind == CheckpointKind::Unconfirmed {
                note(context, &job, Training::Unconfirmed(version));
            }

            let packed = files::pack(training::FILE, training::encode(&job, version));
            let digest =
                self.retry_transfer(async |channel| files::upload(channel, &packed, Some(self.id.clone())).await).await;

            // Record the checkpoint in a separate task, which continues if this attempt is killed.
            let (done, finished) = oneshot::channel();
            let save = Save {
                context: context.clone(),
                gateway: self.process.gateway.clone(),
                attempt: self.id.clone(),
                version,
                kind,
                digest,
            };
            self.programs.saves.borrow_mut().spawn_local(save.run(done));
            let _ = finished.await;
        }
    }

    /// Every third checkpoint is unconfirmed, so that an attempt often ends with one.
    fn kind_of(&self, version: Version) -> CheckpointKind {
        match (version.attempt + version.step) % 3 {
            _ if !self.process.run.keeps_unconfirmed => CheckpointKind::Closed,
            0 => CheckpointKind::Unconfirmed,
            _ => CheckpointKind::Closed,
        }
    }
}

/// A request to record a checkpoint that has been uploaded.
struct Save {
    context: RunContext,
    gateway: Gateway,
    attempt: AttemptRef,
    version: Version,
    kind: CheckpointKind,
    digest: String,
}

impl Save {
    /// Asks the cluster to record the checkpoint. The attempt holds the receiver of `done`, so a closed channel means
    /// that the attempt has ended.
    async fn run(self, done: oneshot::Sender<()>) {
        sleep(RECORD_DELAY).await;
        if done.is_closed() {
            sleep(Duration::from_millis(rand::random_range(LATE_DELAY_MS))).await;
        }

        let job = &self.attempt.job_id;
        loop {
            match self.send().await.map_err(|status| status.code()) {
                Ok(()) => return note(&self.context, job, Training::Saved(self.version)),
                Err(Code::FailedPrecondition) => return note(&self.context, job, Training::Rejected(self.version)),
                Err(Code::NotFound | Code::PermissionDenied) => return,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn send(&self) -> Result<(), Status> {
        let channel = self.gateway.borrow().clone().ok_or_else(|| Status::unavailable("the worker has no node"))?;
        let request = SaveCheckpointRequest {
            attempt: Some(self.attempt.clone()),
            sequence: self.version.step.into(),
            digest: self.digest.clone(),
            kind: self.kind.into(),
            ..SaveCheckpointRequest::default()
        };
        within(FileServiceClient::new(channel).save_checkpoint(RunContext::ask(request))).await.map(drop)
    }
}

fn note(context: &RunContext, job: &str, step: Training) {
    context.history().note(DRIVER, job, Note::Training(step));
}
