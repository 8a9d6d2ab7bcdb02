//! Starts held jobs, reruns ended jobs, and runs one-off commands. Each request waits briefly for the job's placement.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State},
    http::HeaderMap,
};
use hodei_api_types::{clock, error, jobfile, json};
use hodei_proto::v1::{self, AssignJobRequest, Constraint, JobSelector, StartJobRequest};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use tonic::Status;
use utoipa::ToSchema;

use crate::{
    Api,
    fleet::workers,
    jobs::{
        find,
        job::{self, Execution},
        parse_path_id,
        submit::{NewJob, submit},
    },
    wire::{
        ids,
        input::{Body, claimed_id},
        reply::about,
    },
};

/// A job that was started.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Started)]
pub struct StartedJob {
    /// `exec_<job>`.
    execution_id: String,
    /// The job. If an ended job is run again, this is the new one.
    job_id: String,
    /// `PENDING` if no worker was found within two seconds.
    status: &'static str,
    /// The worker.
    worker_id: Option<String>,
    /// The worker's label `type`.
    worker_type: Option<String>,
    /// The command in shell syntax.
    command: Option<String>,
    /// Variables that are added to the job's clean environment.
    environment: BTreeMap<String, String>,
    /// When the process started.
    started_at: Option<String>,
    /// The expected end, based on recent successful jobs of the same name or command; null if unknown.
    estimated_completion: Option<String>,
}

/// A held job to start on certain workers.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewAssignment {
    /// `exec_<job>`.
    execution_id: String,
    /// Requirements in addition to the job's own.
    #[serde(default)]
    worker_requirements: Requirements,
}

/// Requirements for a worker.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Requirements {
    /// The worker's label `type`.
    #[serde(rename = "type")]
    kind: Option<String>,
    /// As in a job file: `attribute`, `operator` and `value`.
    #[serde(default)]
    #[schema(value_type = Vec<Object>)]
    constraints: Vec<jobfile::Constraint>,
}

/// Where a job was placed.
#[derive(Debug, Serialize, ToSchema)]
pub struct Assignment {
    /// The worker; null if none was found within two seconds.
    worker_id: Option<String>,
    /// `ASSIGNED`, or `PENDING` without a worker.
    status: &'static str,
}

/// A command that runs once.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewOneOff {
    /// A Bash script.
    #[schema(example = "uname -a")]
    command: String,
    /// Variables that are added to the command's clean environment.
    #[serde(default)]
    environment: BTreeMap<String, String>,
}

/// A command that was submitted.
#[derive(Debug, Serialize, ToSchema)]
pub struct OneOff {
    /// The execution.
    id: String,
    /// The command.
    command: String,
    /// `PENDING` if no worker was found within two seconds.
    status: &'static str,
    /// When it was submitted.
    created_at: Option<String>,
    /// In seconds, from the caller's last successes with this command; null: not known.
    estimated_duration: Option<f64>,
    /// The path of its output as an event stream.
    stream: String,
    /// Whether there can be any output.
    logs_available: bool,
}

/// Start a job that is held. An ended job is run again, as a new one.
#[utoipa::path(
    post, path = "/jobs/{id}/execute", tag = "jobs", responses((status = 200, body = StartedJob)),
    params(("id" = String, Path), ("Idempotency-Key" = Option<String>, Header, description = "A repeated request with the same key starts nothing twice"))
)]
pub async fn job(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Json<StartedJob>, HttpError> {
    let id = parse_path_id(&id)?;
    let request = StartJobRequest {
        id: claimed_id(&api, call, &headers, "start").await?,
        job: Some(JobSelector { text: id.clone() }),
        again: true,
        ..StartJobRequest::default()
    };
    let started = api.pipelines.start_job(call, request).await.map_err(about("job", ids::job(&id)))?;

    let job = wait_for_placement(&api, call, &started.id).await?;
    let execution = Execution::of_job(&job);

    let worker_type = match &execution.worker_id {
        // The worker may have just been removed, which must not fail the request.
        Some(worker) => workers::find(&api, call.with_new_deadline(), worker).await.ok().and_then(|worker| worker.kind),
        None => None,
    };
    let estimated_completion = if execution.worker_id.is_some() { estimate_completion(&api, &job).await } else { None };

    Ok(Json(StartedJob {
        execution_id: execution.id,
        job_id: execution.job_id,
        status: execution.status,
        worker_id: execution.worker_id,
        worker_type,
        command: execution.command,
        environment: job.spec.map_or_default(|spec| spec.env),
        started_at: execution.started_at,
        estimated_completion,
    }))
}

async fn estimate_duration_ms(api: &Api, job: &v1::Job) -> Option<u64> {
    api.scheduler.estimated_duration_ms(job.id.parse().ok()?).await
}

async fn estimate_completion(api: &Api, job: &v1::Job) -> Option<String> {
    let duration_ms = estimate_duration_ms(api, job).await?;
    let start = if job.started_at_ms > 0 { job.started_at_ms } else { clock::unix_seconds() * 1_000 };
    json::time(start.saturating_add_unsigned(duration_ms))
}

/// Start a held job on a worker that meets further requirements.
#[utoipa::path(
    post, path = "/assign-job", tag = "jobs", request_body = NewAssignment, responses((status = 200, body = Assignment)),
    params(("Idempotency-Key" = Option<String>, Header, description = "A repeated request with the same key starts nothing twice"))
)]
pub async fn assign(
    State(api): State<Api>,
    call: Call,
    headers: HeaderMap,
    Body(NewAssignment { execution_id, worker_requirements }): Body<NewAssignment>,
) -> Result<Json<Assignment>, HttpError> {
    let execution = ids::parse_execution(&execution_id).filter(|execution| execution.attempt.is_none());
    let execution = execution.ok_or_else(|| HttpError::invalid("execution_id", "`exec_` and a job's UUID"))?;

    let job = execution.job.to_string();
    let request = AssignJobRequest {
        id: claimed_id(&api, call, &headers, "start").await?,
        job: Some(JobSelector { text: job.clone() }),
        constraints: worker_requirements.constraints(),
    };
    let assigned = api.jobs.assign_job(call, request).await;
    let assigned = assigned.map_err(|status| translate_error(status).with_resource("job", ids::job(&job)))?;

    let worker_id = (!assigned.worker_id.is_empty()).then(|| ids::worker(&assigned.worker_id));
    let status = if worker_id.is_some() { "ASSIGNED" } else { "PENDING" };
    Ok(Json(Assignment { worker_id, status }))
}

impl Requirements {
    fn constraints(self) -> Vec<Constraint> {
        let kind = self.kind.map(|value| Constraint { attribute: "label.type".into(), operator: "=".into(), value });
        let given = self.constraints.into_iter().map(jobfile::Constraint::into_proto);
        kind.into_iter().chain(given).collect()
    }
}

/// Rewrites an error about a gRPC field in the terms of the HTTP request.
fn translate_error(status: Status) -> HttpError {
    match error::detail(&status) {
        Some(detail) if detail.field.starts_with("constraints") => {
            HttpError::invalid(format!("worker_requirements.{}", detail.field), detail.expected)
        }
        _ => status.into(),
    }
}

/// Run a command once.
#[utoipa::path(
    post, path = "/execute", tag = "executions", request_body = NewOneOff, responses((status = 200, body = OneOff)),
    params(("Idempotency-Key" = Option<String>, Header, description = "A repeated request with the same key returns the same execution"))
)]
pub async fn command(
    State(api): State<Api>,
    call: Call,
    headers: HeaderMap,
    Body(NewOneOff { command, environment }): Body<NewOneOff>,
) -> Result<Json<OneOff>, HttpError> {
    let id = submit(&api, call, &headers, NewJob::of_command(command.clone(), environment)).await?.id;
    let job = wait_for_placement(&api, call, &id).await?;

    let execution = ids::execution(&id, None);
    Ok(Json(OneOff {
        command,
        status: job::job_status(&job),
        created_at: json::time(job.submitted_at_ms),
        estimated_duration: estimate_duration_ms(&api, &job).await.map(|ms| ms as f64 / 1_000.0),
        stream: format!("/api/v1/executions/{execution}/logs/stream"),
        logs_available: job.started_at_ms > 0,
        id: execution,
    }))
}

/// Waits briefly for a job to leave the queue, and returns the job in either case.
async fn wait_for_placement(api: &Api, call: Call, id: &str) -> Result<v1::Job, HttpError> {
    api.jobs.wait_for_worker(call, id).await;
    find(api, call, id.to_owned()).await.map_err(HttpError::into_outcome_unknown)
}
