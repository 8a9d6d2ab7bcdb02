//! The part of an [intent](super::intent) with which the next agent process continues to save a job's checkpoints.

use std::time::Duration;

use hodei_proto::v1::JobSpec;
use serde::{Deserialize, Serialize};

use crate::{host::job_dir::User, slurm::variables::RANK};

/// See [`hodei_bundle::OpenedDir::fingerprint`].
pub type Fingerprint = String;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointDir {
    /// Relative to the job's working directory.
    pub path: String,
    /// The shortest time between two periodic saves.
    pub interval: Duration,
    /// The user that reads the files; `None` for the agent's own.
    pub user: Option<User>,
    /// False for all members of a gang but rank 0.
    pub may_save: bool,
    /// The content that is not new: it was restored, sent or saved.
    pub known: Option<Fingerprint>,
    /// Decided when the job ends.
    pub final_content: FinalContent,
}

/// Which content of the directory is complete, now that its job has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FinalContent {
    Nothing,
    /// Only this, which an inspection has found while the job ran.
    Inspected(Fingerprint),
    Any,
}

impl CheckpointDir {
    /// `None` if the job has no checkpoints.
    pub fn of(spec: &JobSpec, user: Option<&User>) -> Option<Self> {
        let files = spec.files.as_ref().filter(|files| !files.checkpoint.is_empty())?;
        let rank = spec.env.get(RANK).filter(|_| spec.env.contains_key("HODEI_MAIN_PORT"));
        Some(Self {
            path: files.checkpoint.clone(),
            interval: Duration::from_millis(files.checkpoint_every_ms),
            user: user.cloned(),
            may_save: rank.is_none_or(|rank| rank == "0"),
            known: None,
            final_content: FinalContent::Nothing,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_fixtures::assert_round_trip;

    #[test]
    fn the_json_is_stable() {
        assert_round_trip::<CheckpointDir>(
            r#"{"path":"ckpt", "interval":{"secs":10, "nanos":0}, "user":null, "may_save":true, "known":"a",
                "final_content":{"Inspected":"b"}}"#,
        );
        assert_round_trip::<Vec<FinalContent>>(r#"["Nothing", "Any"]"#);
    }
}
