//! The command that removes ended work on request, or changes how long it is kept.

use serde::{Deserialize, Serialize};

use crate::format::extensions::Extensions;
use crate::model::{
    ids::{JobId, PipelineId},
    retention::Shortage,
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetentionCommand {
    /// `None` leaves a setting as it is.
    Configure { age_ms: Option<u64>, count: Option<u64>, extensions: Extensions },
    /// Records that a lack of disk space or memory makes the leader remove jobs before their retention ends.
    NoteShortage { of: Shortage, extensions: Extensions },
    /// Removes an ended job or array with the files that nothing else needs. A large array takes several commands.
    RemoveJob { job: JobId, extensions: Extensions },
    /// Removes a pipeline whose jobs have all ended, like [`Self::RemoveJob`].
    RemovePipeline { pipeline: PipelineId, extensions: Extensions },
}

impl From<RetentionCommand> for super::Command {
    fn from(command: RetentionCommand) -> Self {
        Self::Retention(Box::new(command))
    }
}
