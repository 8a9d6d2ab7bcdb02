//! Schedules and their runs.

use std::collections::BTreeMap;

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{number, role_and_id, text, time};

view! {
    /// A recurring job or pipeline.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Schedule from schedule: &v1::Schedule {
        /// Its name.
        pub name: String,
        /// The cron expression: minute, hour, day, month and weekday.
        pub cron: String,
        /// The time zone in which `cron` is evaluated.
        pub timezone: String,
        /// The policy for runs that could not be started on time: `latest` (start the most recent one late) or `none`.
        pub missed: String,
        /// What happens if the last run has not ended: `skip`, `replace` or `allow`.
        pub overlap: String,
        /// The owner of the schedule's runs, as `role/id`.
        pub owner: Option<String> = schedule.owner.as_ref().map(role_and_id),
        /// The name of the user in `owner`.
        pub owner_name: Option<String> = super::name(schedule.owner.as_ref()),
        /// The team whose members may read it and its runs.
        pub team: Option<String> = text(&schedule.team),
        /// Whether the schedule's content is hidden from the caller: `work`, `problem`, `failure` and `warnings`.
        pub redacted: bool,
        /// When the schedule was created or last updated.
        pub put_at: Option<String> = time(schedule.put_at_ms),
        /// When it is due next; null: never, or it is paused.
        pub next_at: Option<String> = time(schedule.next_at_ms),
        /// Whether it is paused.
        pub paused: bool,
        /// Its newest 50 runs, newest first.
        pub runs: Vec<Run> = schedule.runs.iter().map(Run::from).collect(),
        /// Why the newest run was refused.
        pub problem: Option<String> = text(&schedule.problem),
        /// The file or template that the schedule runs; null in lists.
        pub work: Option<Work> = schedule.work.as_ref().map(Work::from),
        /// `ok`, `failed` (the last run), `refused` (the last run), `overdue` (no success within the expected time),
        /// `blocked` (by a run without a timeout), `paused` or `owner_revoked`.
        pub health: Option<String> = text(&schedule.health),
        /// Why the last run failed; null if no run has failed since the last success.
        pub failure: Option<String> = text(&schedule.failure),
        /// The run that succeeded last.
        pub last_success: Option<Run> = schedule.last_success.as_ref().map(Run::from),
        /// The newest 1,000 runs that have not ended, newest first. They may be older than those in `runs`.
        pub live_runs: Vec<Run> = schedule.live_runs.iter().map(Run::from).collect(),
        /// The schedule is overdue after this many milliseconds without a successful run.
        pub expect_success_within_ms: Option<u64> = number(schedule.expect_success_within_ms),
        /// Problems that keep the schedule from running as it was defined; empty in lists.
        pub warnings: Vec<String>,
    }
}

view! {
    /// A run of a schedule, including one that was missed, skipped or refused.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = ScheduleRun)]
    pub struct Run from run: &v1::ScheduleRun {
        /// When the run was due, or when a user started it.
        pub at: Option<String> = time(run.at_ms),
        /// The past due time that a user has chosen for the run; null for other runs.
        pub due: Option<String> = time(run.due_ms),
        /// `job` or `pipeline` if one was started. Otherwise `missed`, `overlapped` (the last run had not ended) or
        /// `refused`.
        pub result: String,
        /// The job or the pipeline.
        pub id: Option<String> = text(&run.id),
        /// How the job or the pipeline ended: `succeeded`, `failed`, `cancelled` or `unknown` (it was removed); `live`
        /// if it has not.
        pub outcome: Option<String> = text(&run.outcome),
        /// If this run also covers earlier missed runs, when the first of those was due.
        pub missed_since: Option<String> = time(run.missed_since_ms),
    }
}

view! {
    /// What a schedule starts: either a file or a template.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = ScheduledWork)]
    pub struct Work from work: &v1::ScheduledWork {
        /// The text of a job file or a pipeline file.
        pub file: Option<String> = text(&work.file),
        /// `NAME` or `NAME@VERSION`.
        pub template: Option<String> = text(&work.template),
        /// Values of parameters.
        pub params: BTreeMap<String, String>,
        /// The digests of the uploads that each job of each run gets.
        pub bundles: Vec<String>,
    }
}

view! {
    /// A time at which a schedule is due.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct DueTime from due: &v1::DueTime {
        /// The time in UTC.
        pub at: Option<String> = time(due.at_ms),
        /// The same time in the schedule's time zone.
        pub local: String,
        /// Whether a clock change skips the scheduled time, so that the run is moved to the end of the gap.
        pub shifted: bool,
    }
}
