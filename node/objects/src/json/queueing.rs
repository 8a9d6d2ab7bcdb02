//! Limits, schedules and templates.

use std::collections::BTreeMap;

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use super::text::{number, party, text, time};

/// How many jobs of a group run at once.
#[derive(Debug, Serialize, ToSchema)]
pub struct Limit {
    /// A name that jobs name, `queue:NAME` or `user:ID`.
    pub name: String,
    /// The most jobs at once; null: any number.
    pub running: Option<u32>,
    /// How much a queue or a user gets compared to others; null: it was not set and counts as 1.
    pub weight: Option<u32>,
    /// How many such jobs have a worker now.
    pub now: u32,
}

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

/// A version of a template.
#[derive(Debug, Serialize, ToSchema)]
pub struct Template {
    /// The template's name.
    pub name: String,
    /// The number of the version.
    pub version: u32,
    /// Who has put it, as `role/id`.
    pub by: Option<String>,
    /// When that was.
    pub at: Option<String>,
}

/// A version of a template with its file.
#[derive(Debug, Serialize, ToSchema)]
pub struct TemplateFile {
    /// The version.
    #[serde(flatten)]
    pub template: Template,
    /// The text of the pipeline file.
    pub file: String,
    /// What can be chosen for a run.
    pub params: Vec<Param>,
    /// All versions that are kept, newest first.
    pub versions: Vec<Template>,
}

/// What can be chosen for a run of a pipeline file.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = TemplateParam)]
pub struct Param {
    /// Its name.
    pub name: String,
    /// `string`, `int`, `bool`, `duration` or `size`.
    #[serde(rename = "type")]
    pub kind: String,
    /// What it is for.
    pub description: Option<String>,
    /// The value if none is given; null: each run has to give one.
    pub default: Option<String>,
    /// The values that are allowed; empty: any of the type.
    pub one_of: Vec<String>,
}

/// A version of a template that was put.
#[derive(Debug, Serialize, ToSchema)]
pub struct PutTemplate {
    /// The template's name.
    pub name: String,
    /// The number of the version.
    pub version: u32,
    /// Whether the newest version had this text already.
    pub existing: bool,
    /// What may keep the template from running, and what the version means for schedules.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

/// A template or a pool that was removed.
#[derive(Debug, Serialize, ToSchema)]
pub struct Removed {
    /// Its name.
    pub name: String,
    /// The schedules and templates that depended on it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

impl From<&v1::Limit> for Limit {
    fn from(limit: &v1::Limit) -> Self {
        Self { name: limit.name.clone(), running: limit.running, weight: limit.weight, now: limit.now }
    }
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
        Self { file: text(&work.file), template: text(&work.template), params: work.params.clone() }
    }
}

impl From<&v1::DueTime> for DueTime {
    fn from(due: &v1::DueTime) -> Self {
        Self { at: time(due.at_ms), local: due.local.clone(), shifted: due.shifted }
    }
}

impl From<&v1::Template> for Template {
    fn from(template: &v1::Template) -> Self {
        let v1::Template { name, version, by, at_ms } = template;
        Self { name: name.clone(), version: *version, by: by.as_ref().map(party), at: time(*at_ms) }
    }
}

impl From<&v1::GetTemplateResponse> for TemplateFile {
    fn from(answer: &v1::GetTemplateResponse) -> Self {
        Self {
            template: Template::from(&answer.template.clone().unwrap_or_default()),
            file: answer.file.clone(),
            params: answer.params.iter().map(Param::from).collect(),
            versions: answer.versions.iter().map(Template::from).collect(),
        }
    }
}

impl From<&v1::TemplateParam> for Param {
    fn from(param: &v1::TemplateParam) -> Self {
        Self {
            name: param.name.clone(),
            kind: param.r#type.clone(),
            description: text(&param.description),
            default: param.default.clone(),
            one_of: param.one_of.clone(),
        }
    }
}
