//! The command that removes ended work on request, or changes how long it is kept.

use serde::{Deserialize, Serialize};

use crate::format::extensions::Extensions;
use crate::model::{
    files::Digest,
    ids::{JobId, Millis, PipelineId},
    retention::{RETENTION_LEVEL, SPACE_LEVEL, Shortage, WhenFull},
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetentionCommand {
    /// `None` leaves a setting as it is.
    Configure {
        age_ms: Option<u64>,
        count: Option<u64>,
        extensions: Extensions,
    },
    /// Records that a lack of disk space or memory makes the leader remove jobs before their retention ends.
    NoteShortage {
        of: Shortage,
        extensions: Extensions,
    },
    /// Removes an ended job or array with the files that nothing else needs. A large array takes several commands.
    RemoveJob {
        job: JobId,
        extensions: Extensions,
    },
    /// Removes a pipeline whose jobs have all ended, like [`Self::RemoveJob`].
    RemovePipeline {
        pipeline: PipelineId,
        extensions: Extensions,
    },
    SetWhenFull {
        when_full: WhenFull,
        extensions: Extensions,
    },
    /// Ends the day for which unused uploads are kept, unless they were uploaded again after `until`. At most 1,000.
    ReleaseUploads {
        bundles: Vec<Digest>,
        until: Millis,
        extensions: Extensions,
    },
    /// Takes the uploads from ended jobs, which then cannot be retried. At most 1,000; other jobs are skipped.
    RemoveUploads {
        jobs: Vec<JobId>,
        extensions: Extensions,
    },
}

impl RetentionCommand {
    pub(super) fn feature_level(&self) -> u32 {
        match self {
            Self::Configure { .. }
            | Self::NoteShortage { .. }
            | Self::RemoveJob { .. }
            | Self::RemovePipeline { .. } => RETENTION_LEVEL,
            Self::SetWhenFull { .. } | Self::ReleaseUploads { .. } | Self::RemoveUploads { .. } => SPACE_LEVEL,
        }
    }
}

impl From<RetentionCommand> for super::Command {
    fn from(command: RetentionCommand) -> Self {
        Self::Retention(Box::new(command))
    }
}
