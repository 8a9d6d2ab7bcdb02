//! `SaveCheckpoint`: an agent's report of a checkpoint.

use hodei_api_types::convert::{files, from_proto};
use hodei_proto::v1::{CheckpointKind, CheckpointOrigin, SaveCheckpointRequest, SaveCheckpointResponse};
use hodei_state::{
    checkpoint::{Doubt, LeftBy, NO_FALLBACK_LEVEL, PROBATION_LEVEL},
    command::{Command, SaveCheckpoint},
    extensions::Extensions,
    ids::Caller,
};
use tonic::Status;

use super::Files;
use crate::{api::Call, error};

/// Bounds the size of the command.
const MAX_ERROR_CHARS: usize = 512;

impl Files {
    /// Records a checkpoint, or why a save has failed.
    ///
    /// # Errors
    /// Bad input, the attempt is not live or saves no checkpoints, no node has the bundle, no quorum.
    pub async fn save_checkpoint(
        &self,
        call: Call,
        request: SaveCheckpointRequest,
    ) -> Result<SaveCheckpointResponse, Status> {
        let Caller::Agent(worker) = call.caller else {
            return Err(error::not_allowed("only agents may save checkpoints"));
        };
        if request.sequence == 0 {
            return Err(error::invalid("sequence", "more than zero"));
        }

        let save = SaveCheckpoint {
            attempt: from_proto::attempt(request.attempt.as_ref())?,
            worker,
            sequence: request.sequence,
            digest: (!request.digest.is_empty()).then(|| files::digest(&request.digest, "digest")).transpose()?,
            error: (!request.error.is_empty()).then(|| request.error.chars().take(MAX_ERROR_CHARS).collect()),
            extensions: self.details(&request)?,
        };
        call.commit(&self.handle, Command::SaveCheckpoint(Box::new(save))).await?;
        Ok(SaveCheckpointResponse {})
    }

    /// The fields of the request that the cluster's feature level can store.
    fn details(&self, request: &SaveCheckpointRequest) -> Result<Extensions<SaveCheckpoint>, Status> {
        let level = self.handle.inspect(hodei_state::State::feature_level);
        let left_by = match request.origin() {
            CheckpointOrigin::Running => None,
            CheckpointOrigin::End => Some(LeftBy::SuccessOrStop),
            CheckpointOrigin::Failure => Some(LeftBy::Failure),
        };
        let doubt = match CheckpointKind::try_from(request.kind) {
            // Until the upgrade is finalized, only probation keeps the checkpoint from before a failure.
            Ok(CheckpointKind::Closed) if level < NO_FALLBACK_LEVEL && left_by == Some(LeftBy::Failure) => {
                Some(Doubt::OnProbation)
            }
            Ok(CheckpointKind::Closed) => None,
            Ok(CheckpointKind::OnProbation) => Some(Doubt::OnProbation),
            Ok(CheckpointKind::Unconfirmed) => Some(Doubt::Unconfirmed),
            Err(_) => return Err(error::invalid("kind", "a known kind of checkpoint")),
        };

        // Unconfirmed content must never pass for a checkpoint. An agent sends it only if the cluster has the level.
        let mut details = Extensions::default();
        let has_level = level >= PROBATION_LEVEL;
        if let Some(doubt) = doubt.filter(|doubt| has_level || *doubt == Doubt::Unconfirmed) {
            details = details.with(SaveCheckpoint::DOUBT, &doubt);
        }
        if request.is_failing && has_level {
            details = details.with(SaveCheckpoint::FAILING, &());
        }
        if let Some(left_by) = left_by.filter(|_| level >= NO_FALLBACK_LEVEL) {
            details = details.with(SaveCheckpoint::LEFT_BY, &left_by);
        }
        Ok(details)
    }
}
