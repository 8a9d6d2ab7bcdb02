//! Attempts of jobs.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use super::file::OutputTotals;
use crate::{
    reason::{full_reason_text, next_text, result_text},
    text::{text, time},
};

view! {
    /// One attempt to run a job.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = AttemptDetails)]
    pub struct Attempt from attempt: &v1::Attempt {
        /// 1 for the job's first attempt, 2 for the second.
        pub number: u32,
        /// The worker that runs it.
        pub worker_id: Option<String> = text(&attempt.worker_id),
        /// The host name of that worker, until the cluster forgets the worker.
        pub hostname: Option<String> = text(&attempt.hostname),
        /// The session (agent process) that the attempt was assigned to.
        pub session_id: Option<String> = text(&attempt.session_id),
        /// The fencing token, higher for each later attempt of any job. The job receives it in `HODEI_FENCE`.
        pub fence: u64,
        /// How it ended: `result` (the worker reported it), `declined` (it was never started), `expiry` (its lease
        /// expired) or `dead` (the worker's next agent process found it dead); null while it is live.
        pub ended_by: Option<String> = text(&attempt.ended_by),
        /// What happened to the job when the attempt ended; null while it is live.
        pub next: Option<Next> = attempt.next.as_ref().map(Next::from),
        /// How the attempt ended, or that it is being evicted, for people to read.
        pub result_text: Option<String> = result_text(attempt, full_reason_text),
        /// `next` for people to read; null if the job ended with the attempt as usual.
        pub next_text: Option<String> = next_text(attempt, time),
        /// Why the attempt was evicted: `drained`, `preempted`, `no_room` (it was assigned in advance and could not
        /// start in time), `lacking` (the worker was short of a resource, such as disk space) or `round_ended` (another
        /// rank ended the gang's round).
        pub taken_back: Option<String> = text(&attempt.taken_back),
        /// The job that preempted the attempt, if any.
        pub preempted_for: Option<String> = text(&attempt.preempted_for),
        /// The name of that job.
        pub preempted_for_name: Option<String> = text(&attempt.preempted_for_name),
        /// The digest of the image in its registry, or else its id on the engine; null if unknown.
        pub image_digest: Option<String> = text(&attempt.image_digest),
        /// Why the image could not be pulled, if the engine's earlier copy ran instead.
        pub pull_error: Option<String> = text(&attempt.pull_error),
        /// Why it ended.
        pub reason: Option<Reason> = attempt.reason.as_ref().map(Reason::from),
        /// When the worker was chosen.
        pub assigned_at: Option<String> = time(attempt.assigned_at_ms),
        /// When the process started.
        pub started_at: Option<String> = time(attempt.started_at_ms),
        /// When the end was recorded.
        pub finished_at: Option<String> = time(attempt.finished_at_ms),
        /// Why this worker was chosen.
        pub choice: Option<Choice> = attempt.choice.as_ref().map(Choice::from),
        /// The attempt's resource usage; null while it is live, or if its agent has not reported it.
        pub usage: Option<AttemptUsage> = attempt.usage.map(AttemptUsage::from),
        /// The totals of the attempt's outputs; null if none are kept.
        pub outputs: Option<OutputTotals> = attempt.outputs.as_ref().map(OutputTotals::from),
    }
}

/// The resource usage of an attempt's processes.
#[derive(Debug, Serialize, ToSchema)]
pub struct AttemptUsage {
    /// User and system CPU time of all processes, in milliseconds.
    pub cpu_ms: u64,
    /// The peak resident memory of all processes together, in MiB, rounded up.
    pub peak_memory_mb: u64,
}

view! {
    /// What happened to the job when an attempt ended.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Next from next: &v1::Next {
        /// `end` (the job ended), `retry` (the job is retried), `put_back` (the job is requeued without using a retry),
        /// `spent` (the job ended because its retries were exhausted) or `max_attempts` (the job ended because it
        /// reached `max_attempts`).
        pub kind: String,
        /// The retry budget that applied: `infrastructure`, `failure`, `timeout` or `preemption`.
        pub budget: Option<String> = text(&next.budget),
        /// The next attempt does not start before this time.
        pub not_before: Option<String> = time(next.not_before_ms),
    }
}

view! {
    /// Why a worker was chosen for an attempt.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Choice from choice: &v1::Choice {
        /// The number of workers that could have run the job.
        pub candidates: u32,
        /// The score of the chosen worker, which was the highest.
        pub score: Option<Score> = choice.score.as_ref().map(Score::from),
    }
}

/// How well a worker suits a job. Each part is multiplied by its weight, which `scheduler get` shows.
#[derive(Debug, Serialize, ToSchema)]
pub struct Score {
    /// The sum of the parts.
    pub total: i64,
    /// Favors a worker that the job would fill, so that other workers stay free.
    pub bin_packing: i32,
    /// Favors a worker with few jobs.
    pub spread: i32,
    /// Favors a machine with a low load.
    pub load: i32,
    /// Favors a worker that meets the job's preferences.
    pub affinity: i32,
    /// Favors a worker with a high reliability score.
    pub reliability: i32,
}

view! {
    /// Why a job or an attempt ended. Fields that do not apply are left out.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Reason from reason: &v1::Reason {
        /// `exited`, `signaled`, `out_of_memory`, `worker_lost`, `not_provisioned`, `cancelled`, `timeout`,
        /// `could_not_start`, `taken_back`, `skipped`, `outputs_missing` or `marked`.
        pub kind: String,
        /// The whole reason, for people to read. Its wording may change.
        pub text: String = full_reason_text(reason),
        /// The exit code of the process.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub exit_code: Option<i32>,
        /// The number of the signal that ended the process.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub signal: Option<i32>,
        /// Who cancelled or marked the job, as `role/id`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub by: Option<String> = text(&reason.by),
        /// The name of the user in `by`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub by_name: Option<String> = text(&reason.by_name),
        /// The dependency that did not succeed, or the job that preempted this one.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub job_id: Option<String> = text(&reason.job_id),
        /// The name of that job.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub job_name: Option<String> = text(&reason.job_name),
        /// Why the job was cancelled or marked, or what went wrong.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub message: Option<String> = text(&reason.message),
        /// For `timeout`: the deadline that passed, `timeout` (the job's own) or `backstop`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub deadline: Option<String> = text(&reason.deadline),
        /// For `could_not_start`: `not_found`, `not_permitted`, `no_secret`, `no_directory` or `other`. For
        /// `taken_back`: `drained`, `preempted`, `no_room`, `lacking` or `round_ended`. For `exited`: `out_of_memory`
        /// if a process of the job was killed because memory had run out.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub cause: Option<String> = text(&reason.cause),
    }
}

impl From<v1::AttemptUsage> for AttemptUsage {
    fn from(usage: v1::AttemptUsage) -> Self {
        Self { cpu_ms: usage.cpu_ms, peak_memory_mb: usage.peak_memory_kib.div_ceil(1_024) }
    }
}

impl From<&v1::Score> for Score {
    fn from(score: &v1::Score) -> Self {
        let v1::Score { total, bin_packing, spread, load, affinity, reliability } = *score;
        Self { total, bin_packing, spread, load, affinity, reliability }
    }
}
