//! Pipelines: named groups of jobs.

use std::collections::BTreeMap;

use hodei_proto::v1::{self, PipelineState};
use serde::Serialize;
use utoipa::ToSchema;

use super::job::state;
use crate::{
    reason::{full_reason_text, short_reason_text},
    text::{role_and_id, text, time},
};

view! {
    /// A pipeline.
    #[derive(Debug, Serialize)]
    pub struct Pipeline from pipeline: &v1::Pipeline {
        /// The pipeline's id, a UUID.
        pub id: String,
        /// The pipeline's name, which need not be unique.
        pub name: String,
        /// A free-form description.
        pub description: Option<String> = text(&pipeline.description),
        /// `Created` (none of its jobs was started yet), `Active`, `Succeeded`, `Failed` or `Cancelled`.
        pub state: &'static str = match pipeline.state() {
            PipelineState::Unspecified => "Unknown",
            PipelineState::Created => "Created",
            PipelineState::Active => "Active",
            PipelineState::Succeeded => "Succeeded",
            PipelineState::Failed => "Failed",
            PipelineState::Cancelled => "Cancelled",
        },
        /// The final result: `succeeded`, `failed` or `cancelled`. It is `failed` if a job failed before the pipeline
        /// was cancelled. Null in lists.
        pub result: Option<String> = text(&pipeline.result),
        /// Its labels.
        pub labels: BTreeMap<String, String>,
        /// The name of a group of pipelines. This pipeline replaces the earlier pipelines of that group.
        pub replace: Option<String> = text(&pipeline.replace),
        /// When the owner gets a message about the pipeline's end: `always` or `failure`; null: never.
        pub notify: Option<String> = text(&pipeline.notify),
        /// Who created it, as `role/id`.
        pub created_by: Option<String> = pipeline.created_by.as_ref().map(role_and_id),
        /// The name of the user in `created_by`.
        pub created_by_name: Option<String> = super::name(pipeline.created_by.as_ref()),
        /// The team whose members may read, cancel and retry it.
        pub team: Option<String> = text(&pipeline.team),
        /// Whether the pipeline's content is hidden from the caller: description, labels, template, parameters, uploads
        /// and limits.
        pub redacted: bool,
        /// When it was created.
        pub created_at: Option<String> = time(pipeline.created_at_ms),
        /// When one of its jobs was last added, started or ended.
        pub updated_at: Option<String> = time(pipeline.updated_at_ms),
        /// When its first job was started.
        pub started_at: Option<String> = time(pipeline.started_at_ms),
        /// When its last job ended.
        pub finished_at: Option<String> = time(pipeline.ended_at_ms),
        /// The parameter values of this run. Lists of pipelines omit them, and also `template`, `schedule` and
        /// `bundles`.
        pub params: BTreeMap<String, String>,
        /// The template that it runs, as `NAME@VERSION`.
        pub template: Option<String> = text(&pipeline.template),
        /// The schedule that started it.
        pub schedule: Option<String> = text(&pipeline.schedule),
        /// The digests of the uploads that each of its jobs gets.
        pub bundles: Vec<String>,
        /// Whether this retry or an earlier one has changed the file or the uploads of the first run.
        pub changed: bool,
        /// Likely mistakes in its file. Absent if there are none, and in lists.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub warnings: Vec<String>,
        /// The number of its jobs.
        pub job_count: u32 = pipeline.jobs,
        /// The number of its jobs that have ended.
        pub jobs_ended: u32,
        /// The number of its jobs that have ended without success.
        pub jobs_failed: u32,
        /// How many of `jobs_failed` were skipped; null if the pipeline has too many jobs to count them.
        pub jobs_skipped: Option<u32>,
        /// How many of `jobs_failed` were cancelled; null like `jobs_skipped`.
        pub jobs_cancelled: Option<u32>,
        /// The concurrency limits that count the entire pipeline once, from its start to its end. While the pipeline
        /// waits for a slot, the list also includes the limits of its jobs.
        pub limits: Vec<String>,
        /// Whether the pipeline waits for a free slot in one of its `limits`.
        pub waits_for_limits: bool,
        /// The job that was started last.
        pub last_started: Option<PipelineJob> = pipeline.last_started.as_ref().map(PipelineJob::from),
    }
}

/// A pipeline with its jobs.
#[derive(Debug, Serialize)]
pub struct PipelineAndJobs {
    /// The pipeline.
    #[serde(flatten)]
    pub pipeline: Pipeline,
    /// Its jobs, newest first.
    pub jobs: Vec<PipelineJob>,
}

view! {
    /// A summary of a job in a pipeline.
    #[derive(Debug, Serialize)]
    pub struct PipelineJob from job: &v1::PipelineJob {
        /// The job's id, a UUID.
        pub id: String,
        /// Its name.
        pub name: Option<String> = text(&job.name),
        /// The state, with the same values as a job's `state`.
        pub state: &'static str = state(job.state()),
        /// Whether the job waits until a user starts it.
        pub held: bool,
        /// When it was submitted.
        pub submitted_at: Option<String> = time(job.submitted_at_ms),
        /// When its first process started.
        pub started_at: Option<String> = time(job.started_at_ms),
        /// When it ended.
        pub finished_at: Option<String> = time(job.finished_at_ms),
        /// The names of the jobs that have to end first; empty for pipelines with more than 1,000 jobs.
        pub depends_on: Vec<String>,
        /// Why it ended, in a few words; null for an exit with code 0.
        pub reason: Option<String> = job.reason.as_ref().and_then(short_reason_text),
        /// Why it ended, in full and for people to read.
        pub reason_text: Option<String> = job.reason.as_ref().map(full_reason_text),
        /// Whether the job has failed, but has `allow_failure`.
        pub allowed_failure: bool,
    }
}

view! {
    /// A pipeline that was created.
    #[derive(Debug, Serialize)]
    pub struct CreatedPipeline from response: &v1::CreatePipelineResponse {
        /// The pipeline's id.
        pub id: String,
        /// Whether the pipeline already existed, from an earlier request with the same idempotency key.
        pub existing: bool,
    }
}

view! {
    /// A pipeline that was started from a file.
    #[derive(Debug, Serialize)]
    pub struct StartedPipeline from response: &v1::RunPipelineResponse {
        /// The pipeline's id.
        pub id: String,
        /// The number of its jobs.
        pub jobs: u32,
        /// Whether the pipeline already existed, from an earlier request with the same idempotency key.
        pub existing: bool,
    }
}

/// What a retry of a pipeline would do.
#[derive(Debug, Serialize, ToSchema)]
pub struct RetryPlan {
    /// The names of the first 1,000 jobs that run.
    pub jobs: Vec<String>,
    /// The number of jobs that run. It is 0 if an earlier retry is running or has succeeded.
    pub job_count: u32,
    /// The names of the first 1,000 jobs whose results are kept.
    pub kept_jobs: Vec<String>,
    /// The number of jobs whose results are kept.
    pub kept_job_count: u32,
    /// The number of tasks that are kept in the arrays that run.
    pub kept_tasks: u64,
    /// Kept results that may be stale, and likely mistakes in a new file.
    pub warnings: Vec<String>,
}

impl From<&v1::RunPipelineResponse> for RetryPlan {
    fn from(response: &v1::RunPipelineResponse) -> Self {
        let v1::RetryPlan { jobs, job_count, kept_jobs, kept_job_count, kept_tasks } =
            response.retry.clone().unwrap_or_default();
        Self { jobs, job_count, kept_jobs, kept_job_count, kept_tasks, warnings: response.warnings.clone() }
    }
}

impl From<&v1::GetPipelineResponse> for PipelineAndJobs {
    fn from(response: &v1::GetPipelineResponse) -> Self {
        let pipeline = response.pipeline.as_ref().map(Pipeline::from);
        Self {
            pipeline: pipeline.unwrap_or_else(|| Pipeline::from(&v1::Pipeline::default())),
            jobs: response.jobs.iter().map(PipelineJob::from).collect(),
        }
    }
}
