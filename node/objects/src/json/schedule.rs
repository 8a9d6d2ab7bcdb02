//! Schedules and their runs.

use std::collections::BTreeMap;

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{number, party, text, time};

/// A job or a pipeline that starts again and again.
#[derive(Debug, Serialize, ToSchema)]
pub struct Schedule {
    /// Its name.
    pub name: String,
    /// The times: minute, hour, day, month and weekday.
    pub cron: String,
    /// The time zone in which they are read.
    pub timezone: String,
    /// What happens to runs that nobody could start in time: `latest` (the last one is made up for) or `none`.
    pub missed: String,
    /// What happens if the last run has not ended: `skip`, `replace` or `allow`.
    pub overlap: String,
    /// Whom its runs belong to, as `role/id`.
    pub owner: Option<String>,
    /// That user's name.
    pub owner_name: Option<String>,
    /// When it was put.
    pub put_at: Option<String>,
    /// When it is due next; null: never, or it is paused.
    pub next_at: Option<String>,
    /// Whether it is paused.
    pub paused: bool,
    /// Its newest 50 runs, newest first.
    pub runs: Vec<Run>,
    /// Why the newest run was refused.
    pub problem: Option<String>,
    /// What it starts; null in lists.
    pub work: Option<Work>,
    /// `ok`, `failed` (the last run), `refused` (the last run), `overdue` (no success within the expected time), `paused` or
    /// `owner_revoked`.
    pub health: Option<String>,
    /// Why the last run failed; null: none has since the last success.
    pub failure: Option<String>,
    /// The run that succeeded last.
    pub last_success: Option<Run>,
    /// Its newest 1,000 runs that have not ended, newest first, also those beyond `runs`.
    pub live_runs: Vec<Run>,
    /// After this time without a success, it is overdue.
    pub expect_success_within_ms: Option<u64>,
    /// What keeps its definition from running as it was put; empty in lists.
    pub warnings: Vec<String>,
}

/// What became of a time at which a schedule was due.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ScheduleRun)]
pub struct Run {
    /// The time.
    pub at: Option<String>,
    /// `job` or `pipeline`: one was started. `missed`, `overlapped` (the last run had not ended) or `refused`.
    pub result: String,
    /// The job or the pipeline.
    pub id: Option<String>,
    /// How the job or the pipeline ended: `succeeded`, `failed`, `cancelled` or `unknown` (it was removed); `live` if it has not.
    pub outcome: Option<String>,
    /// The run also stands for the times from this one on, which were missed.
    pub missed_since: Option<String>,
}

/// What a schedule starts: either a file or a template.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ScheduledWork)]
pub struct Work {
    /// The text of a job file or a pipeline file.
    pub file: Option<String>,
    /// `NAME` or `NAME@VERSION`.
    pub template: Option<String>,
    /// Values of parameters.
    pub params: BTreeMap<String, String>,
    /// The digests of the uploads that each job of each run gets.
    pub bundles: Vec<String>,
}

/// A time at which a schedule is due.
#[derive(Debug, Serialize, ToSchema)]
pub struct DueTime {
    /// The time in UTC.
    pub at: Option<String>,
    /// The same time in the schedule's time zone.
    pub local: String,
    /// Whether a clock change skips the time that was meant, so that this is the end of the gap.
    pub shifted: bool,
}

impl From<&v1::Schedule> for Schedule {
    fn from(schedule: &v1::Schedule) -> Self {
        Self {
            name: schedule.name.clone(),
            cron: schedule.cron.clone(),
            timezone: schedule.timezone.clone(),
            missed: schedule.missed.clone(),
            overlap: schedule.overlap.clone(),
            owner: schedule.owner.as_ref().map(party),
            owner_name: super::name(schedule.owner.as_ref()),
            put_at: time(schedule.put_at_ms),
            next_at: time(schedule.next_at_ms),
            paused: schedule.paused,
            runs: schedule.runs.iter().map(Run::from).collect(),
            problem: text(&schedule.problem),
            work: schedule.work.as_ref().map(Work::from),
            health: text(&schedule.health),
            failure: text(&schedule.failure),
            last_success: schedule.last_success.as_ref().map(Run::from),
            live_runs: schedule.live_runs.iter().map(Run::from).collect(),
            expect_success_within_ms: number(schedule.expect_success_within_ms),
            warnings: schedule.warnings.clone(),
        }
    }
}

impl From<&v1::ScheduleRun> for Run {
    fn from(run: &v1::ScheduleRun) -> Self {
        Self {
            at: time(run.at_ms),
            result: run.result.clone(),
            id: text(&run.id),
            outcome: text(&run.outcome),
            missed_since: time(run.missed_since_ms),
        }
    }
}

impl From<&v1::ScheduledWork> for Work {
    fn from(work: &v1::ScheduledWork) -> Self {
        Self {
            file: text(&work.file),
            template: text(&work.template),
            params: work.params.clone(),
            bundles: work.bundles.clone(),
        }
    }
}

impl From<&v1::DueTime> for DueTime {
    fn from(due: &v1::DueTime) -> Self {
        Self { at: time(due.at_ms), local: due.local.clone(), shifted: due.shifted }
    }
}
