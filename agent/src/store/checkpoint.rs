//! The part of an [intent](super::intent) with which the next agent process continues to save a job's checkpoints.

use std::time::Duration;

use hodei_proto::v1::JobSpec;
use serde::{Deserialize, Serialize};

use crate::{
    host::job_dir::User,
    slurm::variables::RANK,
    watchdog::{
        checkpoint::CheckpointSettings,
        wire::{Cause, JobEnd, LastSave},
    },
};

/// See [`hodei_bundle::OpenedDir::fingerprint`].
pub type Fingerprint = String;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointDir {
    /// Relative to the job's working directory.
    pub path: String,
    /// Further directories of the same checkpoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_paths: Vec<String>,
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
    /// Whether the cluster takes unconfirmed content. It does from feature level 8.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_unconfirmed: bool,
}

/// How far the content that a job has left counts, to judge by the job's end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FinalContent {
    /// It is restored only on request.
    #[serde(rename = "Nothing")]
    Unconfirmed,
    /// Only this content counts. Only agents of release 0.7.0 write this.
    Inspected(Fingerprint),
    /// It counts, but a launcher may have hidden a killed writer.
    OnProbation,
    #[serde(rename = "Any")]
    Complete,
}

impl FinalContent {
    pub fn after(end: &JobEnd) -> Self {
        let was_stopped = matches!(end.cause, Cause::Cancelled(_) | Cause::Timeout | Cause::HandedBack);
        let has_succeeded = end.status().success();
        if end.out_of_memory {
            return Self::Unconfirmed;
        }

        match end.last_save {
            LastSave::Finished => Self::Complete,
            LastSave::Unknown | LastSave::NotRequested if has_succeeded => Self::Complete,
            LastSave::Unknown | LastSave::LogsInterrupted if has_succeeded || was_stopped => Self::OnProbation,
            _ => Self::Unconfirmed,
        }
    }
}

impl CheckpointDir {
    /// `None` if the job has no checkpoints.
    pub fn of(spec: &JobSpec, user: Option<&User>, keeps_unconfirmed: bool) -> Option<Self> {
        let files = spec.files.as_ref().filter(|files| !files.checkpoint.is_empty())?;
        Some(Self {
            path: files.checkpoint.clone(),
            other_paths: files.other_checkpoints.clone(),
            interval: Duration::from_millis(files.checkpoint_every_ms),
            user: user.cloned(),
            may_save: gang_rank(spec).is_none_or(|rank| rank == "0"),
            known: None,
            final_content: FinalContent::Unconfirmed,
            keeps_unconfirmed,
        })
    }

    /// What a job's watchdog must know; `None` if the job has no checkpoints.
    pub fn watchdog_settings(spec: &JobSpec) -> Option<CheckpointSettings> {
        let directories = Self::of(spec, None, false)?.paths().into_iter().map(Into::into).collect();
        Some(CheckpointSettings { directories, is_gang: gang_rank(spec).is_some() })
    }

    pub fn paths(&self) -> Vec<String> {
        [&self.path].into_iter().chain(&self.other_paths).cloned().collect()
    }

    /// How messages name the directories.
    pub fn name(&self) -> String {
        if self.path == "." { "the job's directory".to_owned() } else { self.paths().join(", ") }
    }

    /// The directory to which the paths in a bundle are relative; empty for the job's working directory.
    pub fn bundle_root(&self) -> &str {
        if self.other_paths.is_empty() && self.path != "." { &self.path } else { "" }
    }
}

fn gang_rank(spec: &JobSpec) -> Option<&String> {
    spec.env.get(RANK).filter(|_| spec.env.contains_key("HODEI_MAIN_PORT"))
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
        assert_round_trip::<CheckpointDir>(
            r#"{"path":"ckpt", "other_paths":["logs"], "interval":{"secs":10, "nanos":0}, "user":null, "may_save":true,
                "known":null, "final_content":"OnProbation", "keeps_unconfirmed":true}"#,
        );
        assert_round_trip::<Vec<FinalContent>>(r#"["Nothing", "Any"]"#);
    }

    #[test]
    fn final_content_counts_after_a_success_or_a_stop_unless_a_writer_has_died() {
        use FinalContent::{Complete, OnProbation, Unconfirmed};
        const FAILURE: i32 = 1 << 8;

        for (cause, status, last_save, expected) in [
            (Cause::Exited, 0, LastSave::Unknown, Complete),
            (Cause::Exited, 0, LastSave::LogsInterrupted, OnProbation),
            (Cause::Exited, 0, LastSave::WriterKilled, Unconfirmed),
            (Cause::Exited, FAILURE, LastSave::Unknown, Unconfirmed),
            (Cause::Timeout, 0, LastSave::NotRequested, Complete),
            (Cause::Timeout, 15, LastSave::Finished, Complete),
            (Cause::Timeout, FAILURE, LastSave::Unknown, OnProbation),
            (Cause::HandedBack, 15, LastSave::LogsInterrupted, OnProbation),
            (Cause::HandedBack, FAILURE, LastSave::NotRequested, Unconfirmed),
            (Cause::HandedBack, 0, LastSave::Crashed, Unconfirmed),
            (Cause::GuardianDied, 9, LastSave::Unknown, Unconfirmed),
        ] {
            let end = JobEnd { cause, status, last_save, ..JobEnd::default() };
            assert_eq!(FinalContent::after(&end), expected, "{end:?}");
            assert_eq!(FinalContent::after(&JobEnd { out_of_memory: true, ..end }), Unconfirmed);
        }
    }
}
