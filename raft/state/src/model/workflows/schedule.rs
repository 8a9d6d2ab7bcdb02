//! Schedules: recurring jobs and pipelines. The core knows no calendar: the leader computes when a schedule is due
//! next.
//!
//! ```text
//! next ── FireSchedule ──► due ── the leader submits the run as the owner ── ScheduleFired ──► recorded in runs
//! ```
//!
//! A run's id is derived from the schedule and the due time ([`run_id`]). So each due time has one run even if the
//! leader changes: a new leader submits a due run again, which has no effect if the run exists.
//!
//! The crate `hodei_scheduler` decides what the leader does next. `state/workflows/runs.rs` follows each run to its end.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        extensions::{Extensions, RowExtensions, row_fields},
        invalid::{InvalidField, check, is_plain_text},
    },
    model::{
        dependencies::derive_id,
        files::Digest,
        ids::{Caller, Millis, WallTime},
        limit::is_valid_name,
        provider::name_key,
        spec::Body,
        team::Ownership,
    },
};

pub const MAX_SCHEDULES: usize = 10_000;
/// The number of runs in a schedule's history.
pub const MAX_RUNS: usize = 50;
/// The number of runs in a row that a schedule skips before it is [`Health::Blocked`].
pub const BLOCKED_SKIPS: usize = 3;
/// From this feature level on, schedules record the results of their runs, updating a schedule preserves its pause and
/// its due run, and templates never reuse a version number.
pub const TRACKING_LEVEL: u32 = 4;
/// The environment variable that holds the schedule's name in the jobs of a run.
pub const NAME_VARIABLE: &str = "HODEI_SCHEDULE";
/// From this feature level on, an older run that ends late does not override the result of a newer run.
pub const NEWEST_RUN_LEVEL: u32 = 6;
/// Maximum length of [`Schedule::problem`], in bytes.
pub(crate) const MAX_PROBLEM_BYTES: usize = 256;

/// What happens to runs that could not start on time, for example because the cluster was down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MissedRuns {
    /// Catch up on the latest missed run only.
    #[default]
    Latest,
    /// Skip all missed runs.
    Never,
}

/// What happens if the last run has not ended when the next one is due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlap {
    /// Skip the new run.
    #[default]
    Skip,
    /// Cancel the previous run, and start the new run when it has ended.
    Replace,
    /// Let both run concurrently.
    Allow,
}

/// The settings that decide when a schedule runs. Grouping them does not affect the stored format, because bincode
/// encodes a nested struct like inline fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    pub cron: String,
    /// The time zone of `cron`, for example `Europe/Madrid`.
    pub timezone: String,
    pub missed: MissedRuns,
    pub overlap: Overlap,
}

impl Timing {
    pub(crate) fn check(&self) -> Result<(), InvalidField> {
        check(is_plain_text(&self.cron, 256), "cron", "1 to 256 bytes")?;
        check(is_plain_text(&self.timezone, 64), "timezone", "1 to 64 bytes, for example Europe/Madrid")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub name: String,
    /// The user who created or last updated the schedule. This user owns its runs.
    pub owner: Caller,
    /// When the schedule was created or last updated.
    pub put_at: Millis,
    pub timing: Timing,
    /// The caller who paused the schedule; `None` if it is active.
    pub paused: Option<Caller>,
    /// The next due time; `None` if the schedule will never be due again.
    pub next: Option<WallTime>,
    /// A due time that has passed, and whose run is not yet known to be submitted.
    pub due: Option<WallTime>,
    /// Runs that were missed before this time are not caught up on.
    pub since: WallTime,
    /// The history: the last [`MAX_RUNS`] runs, oldest first.
    pub runs: Vec<Run>,
    /// Why the newest run could not be submitted.
    pub problem: Option<String>,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Schedule {
    /// The recorded results of ended runs.
    1, level 4, pub(crate) SETTLED: RunOutcomes;
    /// Whether the pause comes from `schedule pause`, as opposed to the revocation of the owner.
    2, level 4, pub(crate) PAUSED_ON_REQUEST: bool;
    /// How often the schedule is expected to succeed. From [`TRACKING_LEVEL`] on, the field is always written, even as
    /// `None`, so its absence marks an older schedule.
    3, level 4, pub(crate) EXPECTATION: Option<Expectation>;
    4, level 5, pub TEAM: String => team;
    /// The schedule was transferred from another user. It starts no runs until its new owner has confirmed it.
    5, level 5, pub(crate) TRANSFERRED: bool;
    /// The due times that users have chosen for runs, by [`Run::at`]. It covers the history, the last success and the
    /// last failure.
    6, level 7, pub(crate) CHOSEN_DUE_TIMES: BTreeMap<WallTime, WallTime> => chosen_due_times;
});

impl Schedule {
    pub fn ownership(&self) -> Ownership {
        Ownership { owner: self.owner, team: self.team(), created_at: self.put_at }
    }

    /// Reads [`Self::TRANSFERRED`].
    pub fn is_transferred(&self) -> bool {
        self.extensions.stored(Self::TRANSFERRED).unwrap_or(false)
    }
}

/// How often a schedule is expected to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expectation {
    /// The longest acceptable time without a success.
    pub within_ms: u64,
    /// The time from which `within_ms` counts: the last success, the last resume, or when the expectation was first
    /// set.
    pub since: WallTime,
}

impl Run {
    /// Whether a job or a pipeline was submitted.
    pub fn is_started(self) -> bool {
        matches!(self.result, RunResult::Job | RunResult::Pipeline)
    }
}

/// A due time of a schedule, and whether a job or pipeline was started for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    pub at: WallTime,
    pub result: RunResult,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunResult {
    /// A job was submitted. Its id is [`run_id`].
    Job,
    /// A pipeline was started. Its id is [`run_id`].
    Pipeline,
    /// The run could not start on time.
    Missed,
    /// The run was skipped, because the previous run had not ended.
    Overlapped,
    Refused,
}

/// The job or pipeline that a schedule starts. Only the node encodes and decodes the body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledWork {
    pub body: Body,
    pub extensions: RowExtensions<Self>,
}

row_fields!(ScheduledWork {
    /// The uploads that each run gets.
    1, level 4, BUNDLES: Vec<Digest>;
    /// See [`crate::template::TemplateVersion::CURRENT_DIALECT`].
    2, level 5, pub(crate) CURRENT_DIALECT: ();
    /// See [`crate::template::TemplateVersion::SECOND_VERSION`].
    3, level 9, pub(crate) SECOND_VERSION: ();
});

impl ScheduledWork {
    pub(crate) fn new(body: Body, bundles: &[Digest]) -> Self {
        let extensions = if bundles.is_empty() {
            Extensions::default()
        } else {
            Extensions::default().with(Self::BUNDLES, &bundles.to_vec())
        };
        Self { body, extensions }
    }

    pub(crate) fn bundles(&self) -> Vec<Digest> {
        self.extensions.stored(Self::BUNDLES).unwrap_or_default()
    }
}

/// The leader's decision about a due time, in [`crate::command::FireSchedule`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DueDecision {
    /// The run for this time starts now.
    Run(WallTime),
    /// The run was missed, and is not caught up on.
    Missed,
    /// The due time was computed by a clock that was ahead. It is corrected, and no run starts.
    Moved,
}

impl Schedule {
    /// The result for a due time, if that time is still in the history.
    pub fn run(&self, at: WallTime) -> Option<RunResult> {
        self.runs.iter().find(|run| run.at == at).map(|run| run.result)
    }

    /// How often the schedule is expected to succeed.
    pub fn expectation(&self) -> Option<Expectation> {
        self.extensions.stored(Self::EXPECTATION).flatten()
    }

    /// Restarts the period within which a success is expected.
    pub(crate) fn restart_expectation(&mut self, since: WallTime) {
        if let Some(expected) = self.expectation() {
            self.extensions.set(Self::EXPECTATION, &Some(Expectation { since, ..expected }));
        }
    }

    /// Whether the schedule was last written while the cluster's feature level was below [`TRACKING_LEVEL`].
    pub(crate) fn is_legacy(&self) -> bool {
        !self.extensions.has(Self::EXPECTATION)
    }

    pub(crate) fn settled_outcomes(&self) -> RunOutcomes {
        self.extensions.stored(Self::SETTLED).unwrap_or_default()
    }

    pub(crate) fn is_paused_on_request(&self) -> bool {
        self.extensions.stored(Self::PAUSED_ON_REQUEST).unwrap_or(false)
    }
}

/// The id of the job or pipeline that a schedule starts for a due time: a UUIDv7 with that time as its timestamp.
pub fn run_id(schedule: &str, at: WallTime) -> u128 {
    let uuid = (u128::from(at.0) << 80) | (7 << 76) | (2 << 62);
    let mut seed = name_key(schedule).to_be_bytes().to_vec();
    seed.extend_from_slice(&at.0.to_be_bytes());
    derive_id(uuid, &seed).0
}

/// Checks the name of a schedule or a template.
pub(crate) fn check_name(name: &str) -> Result<(), InvalidField> {
    check(is_valid_name(name), "name", "1 to 63 letters, digits, _, . or -")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunEnd {
    Succeeded,
    /// The run failed or timed out.
    Failed,
    Cancelled,
    /// The run was removed before its result was recorded.
    Unknown,
}

impl RunEnd {
    /// The name that the API and failure handlers see.
    pub fn name(self) -> &'static str {
        match self {
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Unknown => "unknown",
        }
    }
}

/// The results of a schedule's runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOutcomes {
    /// The results of the runs in the history, by due time.
    pub ends: BTreeMap<WallTime, RunEnd>,
    /// For each history entry that stands for several missed runs: maps the entry's due time to the due time of the
    /// first missed run.
    pub missed_since: BTreeMap<WallTime, WallTime>,
    /// The newest run that has succeeded.
    pub last_success: Option<Run>,
    /// The newest failed run. Cleared when its retry or a newer run succeeds.
    pub failure: Option<Run>,
    pub extensions: Extensions,
}

/// The row of a run that has dropped out of its schedule's history before its result was recorded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenRun {
    pub run: Run,
    pub extensions: RowExtensions<Self>,
}

row_fields!(OpenRun {
    /// The run's entry of [`Schedule::CHOSEN_DUE_TIMES`].
    1, level 7, pub(crate) CHOSEN_DUE_TIME: WallTime => chosen_due_time;
});

/// Whether a schedule needs attention. If several variants apply, the first one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The schedule cannot run, because its owner is revoked.
    OwnerRevoked,
    /// A user has paused the schedule.
    Paused,
    /// The newest run could not be submitted ([`Schedule::problem`]).
    Refused,
    /// This run failed, and no newer one has succeeded.
    Failed(Run),
    /// No run has succeeded within the expected time.
    Overdue,
    /// The newest [`BLOCKED_SKIPS`] runs were skipped behind this run, which has no timeout.
    Blocked(Run),
    Ok,
}

impl Health {
    /// The name in the API and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::OwnerRevoked => "owner_revoked",
            Self::Paused => "paused",
            Self::Refused => "refused",
            Self::Failed(_) => "failed",
            Self::Overdue => "overdue",
            Self::Blocked(_) => "blocked",
            Self::Ok => "ok",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_time_has_an_id_of_its_own() {
        let at = WallTime(0x0199_a1b2_c3d4);
        let id = run_id("backup", at);
        assert_eq!((id >> 80, (id >> 76) & 15, (id >> 62) & 3), (at.0.into(), 7, 2), "a UUIDv7 of that time");
        assert_eq!(id, run_id("backup", at));
        assert!(id != run_id("backup", at.plus(1)) && id != run_id("report", at));
    }
}
