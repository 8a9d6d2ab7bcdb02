//! The part of an [intent](super::intent) with which the next agent process continues to save a job's checkpoints.

use std::{ops::RangeInclusive, time::Duration};

use hodei_proto::{ROUND_ENDED, v1::JobSpec};
use serde::{Deserialize, Serialize};

use crate::{
    host::job_dir::User,
    slurm::variables::RANK,
    watchdog::{
        checkpoint::CheckpointSettings,
        wire::{Cause, JobEnd, LastSave},
    },
};

/// The exit codes with which a shell reports that a signal has killed its command.
const SIGNAL_EXIT_CODES: RangeInclusive<i32> = 129..=159;

/// Differs after any change of the content. See [`hodei_bundle::OpenedDir::fingerprint`].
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
    /// Whether the job has ended with a failure, and not because Hodei has stopped it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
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
    #[serde(rename = "Any", alias = "OnProbation")]
    Complete,
}

impl FinalContent {
    /// What a job leaves counts, unless the job has crashed, has run out of memory, or a writer was killed.
    fn after(end: &JobEnd) -> Self {
        let has_ended_by_itself = end.cause == Cause::Exited || end.last_save == LastSave::NotRequested;
        let has_died_of_signal = end.status().code().is_none_or(|code| SIGNAL_EXIT_CODES.contains(&code));
        let is_doubtful = match end.last_save {
            LastSave::WriterKilled | LastSave::Crashed => true,
            LastSave::Finished => false,
            LastSave::Unknown | LastSave::NotRequested => has_ended_by_itself && has_died_of_signal,
        };
        if is_doubtful || end.out_of_memory { Self::Unconfirmed } else { Self::Complete }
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
            has_failed: false,
            keeps_unconfirmed,
        })
    }

    /// What a job's watchdog must know; `None` if the job has no checkpoints.
    pub fn watchdog_settings(spec: &JobSpec) -> Option<CheckpointSettings> {
        let directories = Self::of(spec, None, false)?.paths().into_iter().map(Into::into).collect();
        Some(CheckpointSettings { directories, is_gang: gang_rank(spec).is_some() })
    }

    /// `end` is `None` if the job's watchdog has died.
    pub fn record_end(&mut self, end: Option<&JobEnd>) {
        self.final_content = end.map_or(FinalContent::Unconfirmed, FinalContent::after);
        self.has_failed = end.is_none_or(is_failure);
    }

    pub fn paths(&self) -> Vec<String> {
        [&self.path].into_iter().chain(&self.other_paths).cloned().collect()
    }

    pub fn is_whole_directory(&self) -> bool {
        self.path == "."
    }

    /// How messages name the directories.
    pub fn name(&self) -> String {
        if self.is_whole_directory() { "the job's directory".to_owned() } else { self.paths().join(", ") }
    }

    /// The directory to which the paths in a bundle are relative; empty for the job's working directory.
    pub fn bundle_root(&self) -> &str {
        if self.other_paths.is_empty() && !self.is_whole_directory() { &self.path } else { "" }
    }
}

/// Whether a writer may have died in the seconds before this end.
fn is_failure(end: &JobEnd) -> bool {
    // Another rank may have failed, and taken this rank's writer with it.
    let has_round_ended = matches!(&end.cause, Cause::Cancelled(reason) if reason == ROUND_ENDED);
    let was_stopped = !matches!(end.cause, Cause::Exited | Cause::LeaseLost) && !has_round_ended;
    end.out_of_memory || !(was_stopped || end.status().success())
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
                "known":null, "final_content":"Any", "has_failed":true, "keeps_unconfirmed":true}"#,
        );
        assert_round_trip::<Vec<FinalContent>>(r#"["Nothing", "Any"]"#);
        assert_eq!(serde_json::from_str::<FinalContent>(r#""OnProbation""#).unwrap(), FinalContent::Complete);
    }

    #[test]
    fn final_content_counts_unless_the_job_has_crashed_or_a_writer_was_killed() {
        use FinalContent::{Complete, Unconfirmed};
        let exit = |code: i32| code << 8;

        for (cause, status, last_save, expected) in [
            (Cause::Exited, exit(0), LastSave::Unknown, Complete),
            (Cause::Exited, exit(1), LastSave::Unknown, Complete),
            (Cause::Exited, exit(255), LastSave::Unknown, Complete),
            (Cause::Exited, exit(0), LastSave::WriterKilled, Unconfirmed),
            (Cause::Exited, exit(139), LastSave::Unknown, Unconfirmed),
            (Cause::Exited, 11, LastSave::Unknown, Unconfirmed),
            (Cause::Exited, 15, LastSave::Finished, Complete),
            (Cause::Timeout, exit(143), LastSave::Unknown, Complete),
            (Cause::HandedBack, 15, LastSave::Unknown, Complete),
            (Cause::HandedBack, exit(1), LastSave::NotRequested, Complete),
            (Cause::HandedBack, 11, LastSave::NotRequested, Unconfirmed),
            (Cause::HandedBack, exit(0), LastSave::Crashed, Unconfirmed),
            (Cause::GuardianDied, 9, LastSave::WriterKilled, Unconfirmed),
        ] {
            let end = JobEnd { cause, status, last_save, ..JobEnd::default() };
            assert_eq!(FinalContent::after(&end), expected, "{end:?}");
            assert_eq!(FinalContent::after(&JobEnd { out_of_memory: true, ..end }), Unconfirmed);
        }
    }
}
