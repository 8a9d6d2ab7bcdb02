//! Jobs and their executions as the API shows them.

use std::collections::BTreeMap;

use hodei_api_types::json;
use hodei_proto::v1::{self, JobState, command};
use hodei_web::error::HttpError;
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::{jobs::summary::Summary, wire::ids};

/// The status of a job that waits until a user starts it.
const HELD: &str = "HELD";

/// A job.
#[derive(Debug, Serialize, ToSchema)]
pub struct Job {
    /// `job_` and a UUID.
    pub id: String,
    /// The job's pipeline.
    pub pipeline_id: Option<String>,
    /// Its name; several jobs may have the same.
    pub name: Option<String>,
    /// Likely mistakes. Only the response to a submission has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The job's description.
    pub description: Option<String>,
    /// `HELD`, `PENDING`, `SCHEDULED`, `RUNNING`, `COMPLETED`, `FAILED`, `CANCELLED` or `TIMEOUT`.
    pub status: &'static str,
    /// Jobs with a higher priority start first.
    pub priority: i32,
    /// When it was submitted.
    pub created_at: Option<String>,
    /// When the worker of its newest attempt was chosen.
    pub scheduled_at: Option<String>,
    /// When the process of its newest attempt started.
    pub started_at: Option<String>,
    /// When it ended.
    pub completed_at: Option<String>,
    /// Its run over all attempts; null before the first.
    pub execution: Option<Execution>,
    /// Why it ended, as on the command line.
    #[schema(value_type = Option<json::Reason>)]
    pub reason: Value,
    /// Its attempts, the oldest first.
    pub attempts: Vec<Attempt>,
    /// In lists and in `GET /jobs/{id}`: the host name of its newest attempt's worker, until the cluster forgets that
    /// worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub hostname: Option<String>,
    /// Only with `summary=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub summary: Option<Summary>,
    /// Labels by which to select jobs.
    pub labels: BTreeMap<String, String>,
    /// Who submitted it, as `role/id`.
    pub submitted_by: Option<String>,
    /// The submitter's name.
    pub submitted_by_name: Option<String>,
    /// The team whose members may read, cancel and retry it.
    pub team: Option<String>,
    /// The team that the job is charged to, for limits, fair share and usage.
    pub charged_team: Option<String>,
    /// Whether the caller may not see its command, variables, labels, entries, values, messages, output and files.
    pub redacted: bool,
    /// The job of which this one is a retry.
    pub retry_of: Option<String>,
    /// The number of tasks in each state; null if the job is not an array.
    pub array: Option<json::ArrayStatus>,
    /// The array that this task belongs to; null if the job is not a task.
    pub array_id: Option<String>,
    /// The number of the task.
    pub task: Option<u32>,
    /// How many jobs have to end before it starts.
    pub open_needs: u32,
    /// The values that the job wrote for later jobs of its pipeline.
    pub values: BTreeMap<String, String>,
    /// Totals of the output files of the job or its tasks; null if there are none.
    pub outputs: Option<json::OutputTotals>,
    /// The job's checkpoints, newest first.
    pub checkpoints: Vec<json::Checkpoint>,
    /// Why a save of the newest attempt has failed or is overdue.
    pub checkpoint_error: Option<String>,
    /// What a crash has left in the checkpoint directories. It is restored only on request. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub unconfirmed_checkpoint: Option<json::Checkpoint>,
    /// The start deadline: the job ends if it has not started by then.
    pub start_by: Option<String>,
    /// The timeout that applies: that of `spec`, or else the default of the job's limits.
    pub timeout: Option<String>,
    /// When the running attempt reaches its timeout.
    pub times_out_at: Option<String>,
    /// Whether the job can be rerun separately. Tasks, jobs of pipeline files and jobs that read stdin cannot.
    pub runs_alone: bool,
    /// The submitted spec. It can be submitted again as `spec`.
    #[schema(value_type = Option<json::Spec>)]
    pub spec: Value,
}

/// The run of a job over all its attempts, or one attempt.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Execution {
    /// `exec_<job>`, or `exec_<job>_<number>` for one attempt.
    pub id: String,
    /// The job.
    pub job_id: String,
    /// The job's pipeline.
    pub pipeline_id: Option<String>,
    /// The status, with the same values as for a job.
    pub status: &'static str,
    /// The worker of the attempt, or of the newest one.
    pub worker_id: Option<String>,
    /// The command in shell syntax; null if the job is `redacted`.
    pub command: Option<String>,
    /// The exit code of the process, if it exited.
    pub exit_code: Option<i32>,
    /// When the process started.
    pub started_at: Option<String>,
    /// When the end was recorded.
    pub completed_at: Option<String>,
    /// How long it ran.
    pub duration_seconds: Option<f64>,
    /// Whether there can be any output that the caller may read.
    pub logs_available: bool,
    /// Lines of output, once it has ended.
    pub log_count: Option<u64>,
}

/// One attempt to run a job.
#[derive(Debug, Serialize, ToSchema)]
pub struct Attempt {
    /// `exec_<job>_<number>`.
    pub id: String,
    /// 1 for the first attempt.
    pub number: u32,
    /// The status, with the same values as for a job.
    pub status: &'static str,
    /// Its worker.
    pub worker_id: Option<String>,
    /// The host name of that worker, until the cluster forgets the worker.
    pub hostname: Option<String>,
    /// The exit code of the process, if it exited.
    pub exit_code: Option<i32>,
    /// When the worker was chosen.
    pub scheduled_at: Option<String>,
    /// When the process started.
    pub started_at: Option<String>,
    /// When the end was recorded.
    pub completed_at: Option<String>,
    /// Lines of output, once it has ended.
    pub log_count: Option<u64>,
    /// Lines of output that were lost, once it has ended.
    pub log_lost: Option<u64>,
    /// Why it ended, as on the command line.
    #[schema(value_type = Option<json::Reason>)]
    pub reason: Value,
    /// How the attempt ended, or that it is being evicted, for people to read.
    pub result_text: Option<String>,
    /// Whether and when the job was retried after this attempt, for people to read.
    pub next_text: Option<String>,
    /// When the backoff before the next attempt ends; null if there is none.
    pub backoff_until: Option<String>,
    /// Why this worker was chosen, as on the command line.
    #[schema(value_type = Option<json::Choice>)]
    pub choice: Value,
    /// The digest of the image in its registry, or else its id on the engine; null if unknown.
    pub image_digest: Option<String>,
    /// Why the image could not be pulled, if the engine's earlier copy ran instead.
    pub pull_error: Option<String>,
    /// The attempt's resource usage, once it has ended.
    pub usage: Option<json::AttemptUsage>,
    /// Totals of the attempt's output files; null if none are kept.
    pub outputs: Option<json::OutputTotals>,
}

/// The API's name for a job state.
pub fn status(state: JobState) -> &'static str {
    match state {
        JobState::Pending => "PENDING",
        JobState::Scheduled => "SCHEDULED",
        JobState::Running => "RUNNING",
        JobState::Succeeded => "COMPLETED",
        JobState::Failed => "FAILED",
        JobState::Cancelled => "CANCELLED",
        JobState::Timeout => "TIMEOUT",
        JobState::Unspecified => "UNKNOWN",
    }
}

/// The status of a job. A held job is pending, but not in the queue.
pub fn job_status(job: &v1::Job) -> &'static str {
    if job.hold.is_some() { HELD } else { status(job.state()) }
}

/// Which statuses to list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statuses {
    /// The states; empty: all.
    pub states: Vec<i32>,
    /// Selects among pending jobs: only held ones (`true`), only queued ones (`false`), or both.
    pub held: Option<bool>,
}

/// Parses a comma-separated list of statuses.
pub fn parse_statuses(text: &str) -> Result<Statuses, HttpError> {
    let all = (1..=7).filter_map(|number| JobState::try_from(number).ok());
    let held = std::iter::once((HELD, JobState::Pending));
    let known: Vec<_> = all.map(|state| (status(state), state)).chain(held).collect();
    let parse_status = |wanted: &str| {
        let found = known.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, state)| (*state).into());
        let names = || known.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
        found.ok_or_else(|| HttpError::invalid("status", names()))
    };
    let states = text.split(',').map(parse_status).collect::<Result<_, _>>()?;

    // `HELD` and `PENDING` are the same state, so selecting only one of them needs an extra filter.
    let has = |wanted: &str| text.split(',').any(|name| name.eq_ignore_ascii_case(wanted));
    let held = (has(HELD) != has("PENDING")).then(|| has(HELD));
    Ok(Statuses { states, held })
}

impl From<&v1::Job> for Job {
    fn from(job: &v1::Job) -> Self {
        let view = json::Job::from(job);
        let newest = job.attempts.last();
        let spec = job.spec.as_ref();

        Self {
            id: ids::job(&job.id),
            pipeline_id: non_empty(&job.pipeline_id).map(ids::pipeline),
            name: view.name,
            warnings: Vec::new(),
            description: non_empty(&job.description).map(str::to_owned),
            status: job_status(job),
            priority: spec.map_or(0, |spec| spec.priority),
            created_at: view.submitted_at,
            scheduled_at: newest.and_then(|attempt| json::time(attempt.assigned_at_ms)),
            started_at: view.started_at,
            completed_at: view.finished_at,
            execution: newest.map(|_| Execution::of_job(job)),
            reason: json::value(view.reason),
            attempts: job
                .attempts
                .iter()
                .zip(view.attempts)
                .map(|(attempt, view)| Attempt::new(&job.id, attempt, view))
                .collect(),
            hostname: None,
            summary: job.summary.as_deref().map(Summary::from),
            labels: spec.map_or_default(|spec| spec.labels.clone()),
            submitted_by: job.submitted_by.as_ref().map(json::role_and_id),
            submitted_by_name: json::name(job.submitted_by.as_ref()),
            team: view.team,
            charged_team: view.charged_team,
            redacted: job.redacted,
            retry_of: view.retry_of.as_deref().map(ids::job),
            array: view.array,
            array_id: job.task.as_ref().map(|task| ids::job(&task.array_id)),
            task: job.task.as_ref().map(|task| task.number),
            open_needs: job.open_needs,
            values: view.values,
            outputs: view.outputs,
            checkpoints: view.checkpoints.into_iter().map(with_prefixed_id).collect(),
            checkpoint_error: view.checkpoint_error,
            unconfirmed_checkpoint: view.unconfirmed_checkpoint.map(with_prefixed_id),
            start_by: view.start_by,
            timeout: view.timeout,
            times_out_at: view.times_out_at,
            runs_alone: job.runs_alone,
            spec: json::value(view.spec),
        }
    }
}

impl Execution {
    /// The run of a job over all its attempts.
    pub fn of_job(job: &v1::Job) -> Self {
        let ended = job.finished_at_ms > 0;
        let started = job.attempts.iter().map(|attempt| attempt.started_at_ms).find(|&at| at > 0).unwrap_or(0);
        let lines = job.attempts.iter().filter_map(|attempt| attempt.log).map(|log| log.lines).sum();
        Self {
            id: ids::execution(&job.id, None),
            status: job_status(job),
            worker_id: non_empty(&job.worker_id).map(ids::worker),
            exit_code: job.exit_code,
            started_at: json::time(started),
            completed_at: json::time(job.finished_at_ms),
            duration_seconds: duration(started, job.finished_at_ms),
            logs_available: started > 0 && !job.redacted,
            log_count: (ended && !job.redacted).then_some(lines),
            ..Self::common_fields(job)
        }
    }

    /// One attempt of a job.
    pub fn of_attempt(job: &v1::Job, attempt: &v1::Attempt) -> Self {
        Self {
            id: ids::execution(&job.id, Some(attempt.number)),
            status: attempt_status(attempt),
            worker_id: non_empty(&attempt.worker_id).map(ids::worker),
            exit_code: attempt.reason.as_ref().and_then(|reason| reason.exit_code),
            started_at: json::time(attempt.started_at_ms),
            completed_at: json::time(attempt.finished_at_ms),
            duration_seconds: duration(attempt.started_at_ms, attempt.finished_at_ms),
            logs_available: attempt.started_at_ms > 0 && !job.redacted,
            log_count: attempt.log.map(|log| log.lines),
            ..Self::common_fields(job)
        }
    }

    /// The fields that all executions of a job share.
    fn common_fields(job: &v1::Job) -> Self {
        Self {
            id: String::new(),
            job_id: ids::job(&job.id),
            pipeline_id: non_empty(&job.pipeline_id).map(ids::pipeline),
            status: "UNKNOWN",
            worker_id: None,
            command: job.spec.as_ref().and_then(|spec| spec.command.as_ref()).map(command_text),
            exit_code: None,
            started_at: None,
            completed_at: None,
            duration_seconds: None,
            logs_available: false,
            log_count: None,
        }
    }
}

impl Attempt {
    fn new(job: &str, attempt: &v1::Attempt, view: json::Attempt) -> Self {
        Self {
            id: ids::execution(job, Some(attempt.number)),
            number: attempt.number,
            status: attempt_status(attempt),
            worker_id: non_empty(&attempt.worker_id).map(ids::worker),
            exit_code: attempt.reason.as_ref().and_then(|reason| reason.exit_code),
            scheduled_at: json::time(attempt.assigned_at_ms),
            started_at: json::time(attempt.started_at_ms),
            completed_at: json::time(attempt.finished_at_ms),
            log_count: attempt.log.map(|log| log.lines),
            log_lost: attempt.log.map(|log| log.dropped),
            hostname: view.hostname,
            reason: json::value(view.reason),
            result_text: view.result_text,
            next_text: view.next_text,
            backoff_until: attempt.next.as_ref().and_then(|next| json::time(next.not_before_ms)),
            choice: json::value(view.choice),
            image_digest: view.image_digest,
            pull_error: view.pull_error,
            outputs: view.outputs,
            usage: view.usage,
        }
    }
}

/// An attempt that was lost or could not start counts as failed. An evicted attempt counts as cancelled.
fn attempt_status(attempt: &v1::Attempt) -> &'static str {
    match attempt.reason.as_ref() {
        None if attempt.started_at_ms > 0 => "RUNNING",
        None => "SCHEDULED",
        Some(reason) => match reason.kind.as_str() {
            "exited" if reason.exit_code == Some(0) => "COMPLETED",
            "cancelled" | "taken_back" => "CANCELLED",
            "timeout" => "TIMEOUT",
            _ => "FAILED",
        },
    }
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

fn duration(started_ms: i64, ended_ms: i64) -> Option<f64> {
    let ms = u32::try_from(ended_ms.checked_sub(started_ms)?).ok().filter(|_| started_ms > 0)?;
    Some(f64::from(ms) / 1_000.0)
}

/// Formats a command in shell syntax.
fn command_text(command: &v1::Command) -> String {
    match &command.kind {
        Some(command::Kind::Script(script)) => script.content.clone(),
        Some(command::Kind::Shell(shell)) => {
            let words = std::iter::once(&shell.cmd).chain(&shell.args);
            words.map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
        }
        None => String::new(),
    }
}

fn shell_quote(word: &str) -> String {
    let plain = |char: char| char.is_ascii_alphanumeric() || "_-./=:,+@%".contains(char);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

fn with_prefixed_id(checkpoint: json::Checkpoint) -> json::Checkpoint {
    json::Checkpoint { job: ids::job(&checkpoint.job), ..checkpoint }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_can_be_pasted_into_a_shell() {
        let cmd = "echo".to_owned();
        let args = vec!["a b".to_owned(), String::new(), "it's".to_owned(), "c=d".to_owned()];
        let command = v1::Command { kind: Some(command::Kind::Shell(v1::Shell { cmd, args })) };
        assert_eq!(command_text(&command), r"echo 'a b' '' 'it'\''s' c=d");
    }

    #[test]
    fn a_job_has_all_fields_and_its_attempts_have_statuses() {
        let reason = |kind: &str, exit_code| Some(v1::Reason { kind: kind.into(), exit_code, ..Default::default() });
        let attempt = |number, reason| v1::Attempt {
            number,
            worker_id: "w".into(),
            started_at_ms: 1_000,
            finished_at_ms: 3_500,
            reason,
            log: Some(v1::LogEnd { lines: 2, ..Default::default() }),
            ..Default::default()
        };
        let job = v1::Job {
            id: "i".into(),
            state: JobState::Succeeded.into(),
            finished_at_ms: 3_500,
            attempts: vec![attempt(1, reason("worker_lost", None)), attempt(2, reason("exited", Some(0)))],
            ..Default::default()
        };
        let view = json::value(Job::from(&job));
        for field in ["pipeline_id", "name", "description", "retry_of", "spec", "reason", "submitted_by"] {
            assert!(view.as_object().unwrap()[field].is_null(), "{field}");
        }
        assert_eq!((&view["id"], &view["status"]), (&"job_i".into(), &"COMPLETED".into()));
        assert_eq!(view["attempts"][0]["status"], "FAILED");
        assert_eq!(view["attempts"][1]["id"], "exec_i_2");
        let execution = &view["execution"];
        assert_eq!((&execution["log_count"], &execution["duration_seconds"]), (&4.into(), &2.5.into()));
    }

    #[test]
    fn states_are_checked() {
        let read = |text: &str| parse_statuses(text).map(|Statuses { states, held }| (states, held)).unwrap();
        assert_eq!(read("COMPLETED,running"), (vec![4, 3], None));
        assert_eq!([read("held"), read("PENDING")], [(vec![1], Some(true)), (vec![1], Some(false))]);
        assert_eq!(read("PENDING,HELD").1, None);
        assert!(parse_statuses("COMPLETED,").is_err() && parse_statuses("Succeeded").is_err());
    }
}
