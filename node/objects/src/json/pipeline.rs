//! Pipelines: named groups of jobs.

use std::collections::BTreeMap;

use hodei_proto::v1::{self, PipelineState};
use serde::Serialize;

use super::job::state;
use crate::{
    reason::in_short,
    text::{party, text, time},
};

/// A pipeline.
#[derive(Debug, Serialize)]
pub struct Pipeline {
    /// The pipeline's id, a UUID.
    pub id: String,
    /// Its name; several pipelines may have the same.
    pub name: String,
    /// A text for people.
    pub description: Option<String>,
    /// `Created` (none of its jobs was started yet), `Active`, `Succeeded`, `Failed` or `Cancelled`.
    pub state: &'static str,
    /// Who created it, as `role/id`.
    pub created_by: Option<String>,
    /// That user's name.
    pub created_by_name: Option<String>,
    /// When it was created.
    pub created_at: Option<String>,
    /// When it got a job, or one of its jobs was started or ended.
    pub updated_at: Option<String>,
    /// When its first job was started.
    pub started_at: Option<String>,
    /// When its last job ended.
    pub finished_at: Option<String>,
    /// The parameters that it was given. Empty in lists, like `template`, `schedule` and `bundles`.
    pub params: BTreeMap<String, String>,
    /// The template that it runs, as `NAME@VERSION`.
    pub template: Option<String>,
    /// The schedule that started it.
    pub schedule: Option<String>,
    /// The digests of the uploads that each of its jobs gets.
    pub bundles: Vec<String>,
    /// The number of its jobs.
    pub job_count: u32,
    /// How many of them have ended.
    pub jobs_ended: u32,
    /// How many of them have ended without success.
    pub jobs_failed: u32,
    /// The limits that it holds as a whole. While it waits, also those of its jobs.
    pub limits: Vec<String>,
    /// Whether it waits for a free slot in these limits.
    pub waits_for_limits: bool,
    /// The job that was started last.
    pub last_started: Option<PipelineJob>,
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

/// A job of a pipeline, in short.
#[derive(Debug, Serialize)]
pub struct PipelineJob {
    /// The job's id, a UUID.
    pub id: String,
    /// Its name.
    pub name: Option<String>,
    /// As a job's `state`.
    pub state: &'static str,
    /// Whether it waits until somebody starts it.
    pub held: bool,
    /// When it was submitted.
    pub submitted_at: Option<String>,
    /// When its first process started.
    pub started_at: Option<String>,
    /// When it ended.
    pub finished_at: Option<String>,
    /// The names of the jobs that have to end first; empty for pipelines with more than 1,000 jobs.
    pub depends_on: Vec<String>,
    /// Why it ended as it did, in a few words; null for an exit with code 0.
    pub reason: Option<String>,
}

/// A pipeline that was created.
#[derive(Debug, Serialize)]
pub struct CreatedPipeline {
    /// The pipeline's id.
    pub id: String,
    /// Whether it was there already, from an earlier request with the same idempotency key.
    pub existing: bool,
}

/// A pipeline that was started from a file.
#[derive(Debug, Serialize)]
pub struct StartedPipeline {
    /// The pipeline's id.
    pub id: String,
    /// The number of its jobs.
    pub jobs: u32,
    /// Whether it was there already, from an earlier request with the same idempotency key.
    pub existing: bool,
}

impl From<&v1::RunPipelineResponse> for StartedPipeline {
    fn from(answer: &v1::RunPipelineResponse) -> Self {
        Self { id: answer.id.clone(), jobs: answer.jobs, existing: answer.existing }
    }
}

impl From<&v1::Pipeline> for Pipeline {
    fn from(pipeline: &v1::Pipeline) -> Self {
        Self {
            id: pipeline.id.clone(),
            name: pipeline.name.clone(),
            description: text(&pipeline.description),
            state: match pipeline.state() {
                PipelineState::Unspecified => "Unknown",
                PipelineState::Created => "Created",
                PipelineState::Active => "Active",
                PipelineState::Succeeded => "Succeeded",
                PipelineState::Failed => "Failed",
                PipelineState::Cancelled => "Cancelled",
            },
            created_by: pipeline.created_by.as_ref().map(party),
            created_by_name: super::name(pipeline.created_by.as_ref()),
            created_at: time(pipeline.created_at_ms),
            updated_at: time(pipeline.updated_at_ms),
            started_at: time(pipeline.started_at_ms),
            finished_at: time(pipeline.ended_at_ms),
            params: pipeline.params.clone(),
            template: text(&pipeline.template),
            schedule: text(&pipeline.schedule),
            bundles: pipeline.bundles.clone(),
            job_count: pipeline.jobs,
            jobs_ended: pipeline.jobs_ended,
            jobs_failed: pipeline.jobs_failed,
            limits: pipeline.limits.clone(),
            waits_for_limits: pipeline.waits_for_limits,
            last_started: pipeline.last_started.as_ref().map(PipelineJob::from),
        }
    }
}

impl From<&v1::PipelineJob> for PipelineJob {
    fn from(job: &v1::PipelineJob) -> Self {
        Self {
            id: job.id.clone(),
            name: text(&job.name),
            state: state(job.state()),
            held: job.held,
            submitted_at: time(job.submitted_at_ms),
            started_at: time(job.started_at_ms),
            finished_at: time(job.finished_at_ms),
            depends_on: job.depends_on.clone(),
            reason: job.reason.as_ref().and_then(in_short),
        }
    }
}

impl From<&v1::GetPipelineResponse> for PipelineAndJobs {
    fn from(answer: &v1::GetPipelineResponse) -> Self {
        let pipeline = answer.pipeline.as_ref().map(Pipeline::from);
        Self {
            pipeline: pipeline.unwrap_or_else(|| Pipeline::from(&v1::Pipeline::default())),
            jobs: answer.jobs.iter().map(PipelineJob::from).collect(),
        }
    }
}

impl From<&v1::CreatePipelineResponse> for CreatedPipeline {
    fn from(answer: &v1::CreatePipelineResponse) -> Self {
        Self { id: answer.id.clone(), existing: answer.existing }
    }
}
