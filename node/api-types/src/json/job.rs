//! Jobs, and the responses to requests that change them.

use std::collections::BTreeMap;

use hodei_proto::v1::{self, JobState};
use serde::Serialize;
use utoipa::ToSchema;

use super::{
    attempt::{Attempt, Reason},
    file::{Checkpoint, OutputTotals},
    spec::Spec,
};
use crate::text::{role_and_id, text, time};

view! {
    /// A job.
    #[derive(Debug, Serialize)]
    pub struct Job from job: &v1::Job {
        /// The job's id, a UUID.
        pub id: String,
        /// The job's name, which need not be unique.
        pub name: Option<String> = text(&job.name),
        /// `Pending`, `Scheduled`, `Running`, `Succeeded`, `Failed`, `Cancelled` or `Timeout`.
        pub state: &'static str = state(job.state()),
        /// Why it ended; null until it has ended.
        pub reason: Option<Reason> = job.reason.as_ref().map(Reason::from),
        /// The number of its newest attempt; 0 before the first.
        pub attempt: u32,
        /// The exit code of its process, if it exited.
        pub exit_code: Option<i32>,
        /// The worker of its newest attempt.
        pub worker_id: Option<String> = text(&job.worker_id),
        /// Who submitted it, as `role/id`.
        pub submitted_by: Option<String> = job.submitted_by.as_ref().map(role_and_id),
        /// The name of the user in `submitted_by`.
        pub submitted_by_name: Option<String> = super::name(job.submitted_by.as_ref()),
        /// The team whose members may read, cancel and retry it.
        pub team: Option<String> = job.spec.as_ref().and_then(|spec| text(&spec.team)),
        /// The team that the job is charged to, for limits, fair share and usage.
        pub charged_team: Option<String> = job.spec.as_ref().and_then(|spec| text(&spec.team).or(text(&spec.charged_team))),
        /// Whether the job's content is hidden from the caller: command, variables, labels, entries, values, messages,
        /// output and files.
        pub redacted: bool,
        /// When it was submitted.
        pub submitted_at: Option<String> = time(job.submitted_at_ms),
        /// When the process of its newest attempt started.
        pub started_at: Option<String> = time(job.started_at_ms),
        /// When it ended.
        pub finished_at: Option<String> = time(job.finished_at_ms),
        /// The number of output lines of the newest attempt; null until that attempt has ended.
        pub log_lines: Option<u64> = job.attempts.last().and_then(|attempt| Some(attempt.log?.lines)),
        /// The number of output lines that the newest attempt dropped; null until that attempt has ended.
        pub log_dropped: Option<u64> = job.attempts.last().and_then(|attempt| Some(attempt.log?.dropped)),
        /// Whether its output waits on the worker, because the nodes lack disk space. Always false in lists.
        pub log_held_back: bool,
        /// Whether cancellation was requested.
        pub cancel_requested: bool,
        /// Who asked to cancel it, and why.
        pub cancel: Option<Cancel> = job.cancel.as_ref().map(Cancel::from),
        /// The job that this job retries.
        pub retry_of: Option<String> = text(&job.retry_of),
        /// Its next attempt does not start before this time.
        pub not_before: Option<String> = time(job.not_before_ms),
        /// How many retries it has used.
        pub retries_used: Option<RetriesUsed> = job.retries_used.as_ref().map(RetriesUsed::from),
        /// Its attempts, the oldest first.
        pub attempts: Vec<Attempt> = job.attempts.iter().map(Attempt::from).collect(),
        /// The submitted spec. It can be submitted again as a job file.
        pub spec: Option<Spec> = job.spec.as_ref().map(|spec| Spec { omitted: omitted(job), ..Spec::from(spec) }),
        /// The pipeline that it belongs to.
        pub pipeline_id: Option<String> = text(&job.pipeline_id),
        /// A free-form description.
        pub description: Option<String> = text(&job.description),
        /// Who put the job on hold, and when; null if it is not held. A held job waits until a user starts it.
        pub hold: Option<Hold> = job.hold.as_ref().map(|hold| Hold {
            by: hold.by.as_ref().map(role_and_id),
            by_name: super::name(hold.by.as_ref()),
            since: time(hold.since_ms),
        }),
        /// The number of tasks in each state; null unless the job is an array.
        pub array: Option<ArrayStatus> = job.array.as_ref().map(ArrayStatus::from),
        /// The job's array and task number; null unless the job is a task.
        pub task: Option<TaskOf> = job.task.as_ref().map(|task| TaskOf {
            array_id: task.array_id.clone(),
            number: task.number,
            entry: task.entry.clone(),
        }),
        /// The number of its dependencies that have not ended.
        pub open_needs: u32,
        /// The values that the job wrote for later jobs of its pipeline.
        pub values: BTreeMap<String, String>,
        /// The timeout that applies: that of `spec`, or else the default of the job's limits.
        pub timeout: Option<String> = timeout_ms(job).and_then(super::spec::duration),
        /// When the running attempt reaches its timeout.
        pub times_out_at: Option<String> = time(job.times_out_at_ms),
        /// The start deadline: the job times out if it has not started by then.
        pub start_by: Option<String> = time(job.start_by_ms),
        /// The totals of the stored outputs of the job or its tasks; null if there are none.
        pub outputs: Option<OutputTotals> = job.outputs.as_ref().map(OutputTotals::from),
        /// The job's checkpoints, newest first.
        pub checkpoints: Vec<Checkpoint> = job.checkpoints.iter().map(Checkpoint::from).collect(),
        /// Why a save of the newest attempt has failed or is overdue.
        pub checkpoint_error: Option<String> = text(&job.checkpoint_error),
        /// What a crash has left in the checkpoint directories. It is restored only on request. Absent if there is none.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub unconfirmed_checkpoint: Option<Checkpoint> = job.unconfirmed_checkpoint.as_ref().map(Checkpoint::from),
    }
}

fn omitted(job: &v1::Job) -> Vec<String> {
    if job.redacted { vec!["content".to_owned()] } else { job.omitted.clone() }
}

/// The number of an array's tasks in each state.
#[derive(Debug, Serialize, ToSchema)]
pub struct ArrayStatus {
    /// All tasks.
    pub tasks: u32,
    /// Tasks that were not started yet.
    pub open: u32,
    /// Tasks that wait for another attempt.
    pub waiting: u32,
    /// Tasks that have a worker.
    pub running: u32,
    /// Tasks that succeeded.
    pub succeeded: u32,
    /// Tasks that failed or timed out.
    pub failed: u32,
    /// Tasks that were cancelled.
    pub cancelled: u32,
}

/// Identifies a task within its array.
#[derive(Debug, Serialize)]
pub struct TaskOf {
    /// The array.
    pub array_id: String,
    /// The number of the task.
    pub number: u32,
    /// The task's input string (`HODEI_ENTRY`), if the array was defined by `entries`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entry: Option<String>,
}

view! {
    /// A task of an array.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Task from task: &v1::Task {
        /// Its number.
        pub number: u32,
        /// The state, with the same values as a job's `state`.
        pub state: &'static str = state(task.state()),
        /// Its job; null if it was not started yet, or its job was removed.
        pub job_id: Option<String> = text(&task.job_id),
        /// The number of its newest attempt; 0 before the first.
        pub attempt: u32,
        /// The exit code of its process, if it exited.
        pub exit_code: Option<i32>,
        /// Why it ended.
        pub reason: Option<Reason> = task.reason.as_ref().map(Reason::from),
        /// The worker of its newest attempt.
        pub worker_id: Option<String> = text(&task.worker_id),
        /// The host name of that worker, until the cluster forgets the worker.
        pub hostname: Option<String> = text(&task.hostname),
        /// When its process started.
        pub started_at: Option<String> = time(task.started_at_ms),
        /// When it ended.
        pub finished_at: Option<String> = time(task.finished_at_ms),
        /// Its entry; null if the array has none.
        pub entry: Option<String>,
        /// The values that the task wrote to `$HODEI_VALUES`.
        pub values: BTreeMap<String, String>,
    }
}

/// A hold on a job. A held job is `Pending`, but not in the queue.
#[derive(Debug, Serialize)]
pub struct Hold {
    /// Who put the job on hold, as `role/id`.
    pub by: Option<String>,
    /// The name of the user in `by`.
    pub by_name: Option<String>,
    /// When the job was held.
    pub since: Option<String>,
}

view! {
    /// A request to cancel a job.
    #[derive(Debug, Serialize)]
    pub struct Cancel from cancel: &v1::CancelRequest {
        /// Who requested the cancellation, as `role/id`.
        pub by: String,
        /// The name of the user in `by`.
        pub by_name: Option<String> = text(&cancel.by_name),
        /// The reason that was given.
        pub reason: Option<String> = text(&cancel.reason),
        /// When the request was recorded.
        pub at: Option<String> = time(cancel.at_ms),
    }
}

/// How many retries a job has used, by cause.
#[derive(Debug, Serialize)]
pub struct RetriesUsed {
    /// Retries after an attempt was lost to an infrastructure failure.
    pub infrastructure: u32,
    /// Retries after the job itself failed.
    pub failure: u32,
    /// Retries after a timeout.
    pub timeout: u32,
    /// Retries after a preemption.
    pub preemption: u32,
}

view! {
    /// A job that was submitted.
    #[derive(Debug, Serialize)]
    pub struct SubmittedJob from response: &v1::QueueJobResponse {
        /// The job's id.
        pub id: String,
        /// Whether the job already existed, from an earlier submission with the same idempotency key.
        pub existing: bool,
    }
}

/// A job that was submitted from a file with one job per line.
#[derive(Debug, Serialize)]
pub struct SubmittedLine {
    /// The line of the file, from 1.
    pub line: u64,
    /// The job.
    #[serde(flatten)]
    pub job: SubmittedJob,
}

/// A rejected line of a file with one job per line.
#[derive(Debug, Serialize)]
pub struct RefusedLine {
    /// The line of the file, from 1.
    pub line: u64,
    /// The error code, as in [`super::Error`].
    pub code: String,
    /// A human-readable error message.
    pub message: String,
    /// The invalid field, if any.
    pub field: Option<String>,
}

view! {
    /// A job that is or will be cancelled.
    #[derive(Debug, Serialize)]
    pub struct CancelledJob from response: &v1::CancelJobResponse {
        /// The job's id.
        pub id: String,
        /// The job's state now. A job that runs is `Cancelled` only when its process has ended.
        pub state: &'static str = state(response.state()),
    }
}

view! {
    /// A new job that retries an ended job.
    #[derive(Debug, Serialize)]
    pub struct RetriedJob from response: &v1::RetryJobResponse {
        /// The new job's id.
        pub id: String,
        /// The ended job's id.
        pub retry_of: String,
    }
}

/// A job that was started or held.
#[derive(Debug, Serialize)]
pub struct StartedJob {
    /// The job's id.
    pub id: String,
    /// Whether it is held now.
    pub held: bool,
}

/// The name of a job state in JSON.
pub fn state(state: JobState) -> &'static str {
    match state {
        JobState::Pending => "Pending",
        JobState::Scheduled => "Scheduled",
        JobState::Running => "Running",
        JobState::Succeeded => "Succeeded",
        JobState::Failed => "Failed",
        JobState::Cancelled => "Cancelled",
        JobState::Timeout => "Timeout",
        JobState::Unspecified => "Unknown",
    }
}

/// The timeout that applies to a job: its own, or else the default of its limits.
pub fn timeout_ms(job: &v1::Job) -> Option<u64> {
    [job.spec.as_ref()?.timeout_ms, job.default_timeout_ms].into_iter().find(|ms| *ms > 0)
}

impl From<&v1::ArrayStatus> for ArrayStatus {
    fn from(array: &v1::ArrayStatus) -> Self {
        let v1::ArrayStatus { tasks, open, waiting, running, succeeded, failed, cancelled, entries_missing: _ } =
            *array;
        Self { tasks, open, waiting, running, succeeded, failed, cancelled }
    }
}

impl From<&v1::RetriesUsed> for RetriesUsed {
    fn from(used: &v1::RetriesUsed) -> Self {
        let v1::RetriesUsed { infrastructure, failure, timeout, preemption } = *used;
        Self { infrastructure, failure, timeout, preemption }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::json;

    #[test]
    fn what_is_absent_is_null() {
        let job = v1::Job { id: "i".into(), state: JobState::Pending.into(), ..v1::Job::default() };
        let job = json::value(Job::from(&job));
        for field in ["name", "reason", "exit_code", "worker_id", "started_at", "finished_at", "log_lines", "spec"] {
            assert_eq!(job[field], Value::Null, "{field}");
        }
        assert_eq!((job["state"].as_str(), job["attempt"].as_u64()), (Some("Pending"), Some(0)));
    }
}
