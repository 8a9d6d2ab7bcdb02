//! Prepares the checkpoint directories before the job starts.

use std::path::Path;

use hodei_proto::v1::{Checkpoint, PlacedBundle};
use tokio_util::sync::CancellationToken;

use super::{
    activity::Activity,
    task::{Action, Helper, Processes, SaveError},
};
use crate::{
    attempts::{
        attempt::Attempt,
        files::{Destination, Files, TransferError},
    },
    store::checkpoint::CheckpointDir,
};

/// What the node has said about a job's checkpoints.
#[derive(Clone, Copy)]
pub struct Resume<'a> {
    /// The newest first.
    pub checkpoints: &'a [Checkpoint],
    /// See [`hodei_proto::v1::RunJob::saves_changes`].
    pub saves_changes: bool,
}

impl Files {
    /// Creates the directories, or fills them with the first of the job's checkpoints that can be read. Says in the job's log
    /// which one that is, and notes in `dir` that the content is not new. The job's other inputs must be unpacked.
    pub async fn restore(
        &self,
        attempt: &Attempt,
        private: &Path,
        dir: &mut CheckpointDir,
        resume: Resume<'_>,
        stop: &CancellationToken,
    ) -> Result<(), TransferError> {
        let helper = Helper::new(private, dir, &self.program);
        let saves_changes = resume.saves_changes && dir.is_whole_directory();
        if saves_changes {
            helper.run(Action::RecordInputs).await?;
        }

        let mut restored = None;
        if resume.checkpoints.is_empty() {
            helper.run(Action::Create).await?;
        } else if saves_changes {
            helper.run(Action::MoveInputsAside).await?;
            restored = Some(self.unpack_newest(attempt, &helper, dir, resume.checkpoints, stop).await?);
            helper.run(Action::MoveInputsBack).await?;
        } else {
            restored = Some(self.unpack_newest(attempt, &helper, dir, resume.checkpoints, stop).await?);
        }

        // Content that cannot be inspected cannot be saved either. The first periodic inspection says why.
        let content = helper.inspect(Processes::Absent, Activity::default()).await.ok().map(|(content, _)| content);
        let has_sent_files = content.as_ref().is_some_and(|content| content.files > 0);
        dir.known = content.map(|content| content.fingerprint);

        attempt.remark(&match restored {
            Some(restored) => format!("resuming from {}", describe(restored, attempt)),
            None if has_sent_files => {
                format!("no checkpoint is saved yet; starting from the files that were sent in {}", dir.name())
            }
            None => "starting without a checkpoint".to_owned(),
        });
        Ok(())
    }

    async fn unpack_newest<'a>(
        &self,
        attempt: &Attempt,
        helper: &Helper,
        dir: &CheckpointDir,
        checkpoints: &'a [Checkpoint],
        stop: &CancellationToken,
    ) -> Result<&'a Checkpoint, TransferError> {
        let destination = Destination { private: helper.private(), user: dir.user.as_ref(), kept: &[] };
        let mut cause = String::new();

        for checkpoint in checkpoints {
            cause = "no node has it".to_owned();
            if !checkpoint.lost {
                helper.run(Action::Clear).await?;
                let placed = PlacedBundle {
                    bundle: checkpoint.bundle.clone(),
                    job_id: checkpoint.job_id.clone(),
                    folder: dir.bundle_root().to_owned(),
                    ..PlacedBundle::default()
                };
                match self.fetch_uncached(attempt, placed, destination, stop).await {
                    Ok(()) => return Ok(checkpoint),
                    Err(TransferError::Permanent(message) | TransferError::Damaged(message)) => cause = message,
                    Err(error) => return Err(error),
                }
            }
            attempt.remark(&format!("warning: cannot restore {}: {cause}", describe(checkpoint, attempt)));
        }

        Err(TransferError::Permanent(format!(
            "the job's checkpoints are lost ({cause}); to start without one, use `job retry --resume none`"
        )))
    }
}

impl From<SaveError> for TransferError {
    fn from(error: SaveError) -> Self {
        match error {
            SaveError::Busy(message) => Self::Transient(message),
            SaveError::Failed(error) => error,
        }
    }
}

fn describe(checkpoint: &Checkpoint, attempt: &Attempt) -> String {
    let saved_at = jiff::Timestamp::from_second(checkpoint.saved_at_ms / 1_000).unwrap_or_default();
    let is_inherited = checkpoint.job_id != attempt.wire.job_id;
    let job = if is_inherited { format!(" of job {}", checkpoint.job_id) } else { String::new() };
    format!("the checkpoint that attempt {}{job} saved at {saved_at}", checkpoint.attempt)
}
