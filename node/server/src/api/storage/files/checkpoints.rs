//! `SaveCheckpoint`: an agent's report of a checkpoint.

use hodei_api_types::convert::{files, from_proto};
use hodei_proto::v1::{SaveCheckpointRequest, SaveCheckpointResponse};
use hodei_state::{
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
            extensions: Extensions::default(),
        };
        call.commit(&self.handle, Command::SaveCheckpoint(Box::new(save))).await?;
        Ok(SaveCheckpointResponse {})
    }
}
