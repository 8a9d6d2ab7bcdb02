//! `POST /jobs` submits a job, and `POST /jobs/check` explains where it would run. Both take a [`NewJob`].

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use hodei_api_types::{
    error,
    jobfile::{self, JobFile, JobFileError},
    json,
};
use hodei_common::blocking::Budget;
use hodei_proto::v1::{GetSchedulingDecisionRequest, QueueJobRequest, QueueJobResponse, SubmitJobRequest};
use hodei_server::api::Call;
use hodei_state::ids::PipelineId;
use hodei_web::error::HttpError;
use serde::Deserialize;
use serde_json::Value;
use tonic::{Code, Status};
use utoipa::ToSchema;
use uuid::Uuid;

use crate::{
    Api,
    jobs::job::Job,
    wire::{
        ids,
        input::{Body, idempotency_key, key_of_request},
        reply::about,
    },
};

/// A job to submit: a command, or a whole job file. The other fields override those in `spec`. Only a job
/// with a `pipeline_id` needs neither.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewJob {
    /// A Bash script.
    #[schema(example = "make test")]
    command: Option<String>,
    /// Variables that are added to the job's clean environment.
    #[serde(default)]
    environment: BTreeMap<String, String>,
    /// The job's name, at most 128 bytes.
    name: Option<String>,
    /// Jobs with a higher priority start first.
    priority: Option<i32>,
    /// Labels by which to select jobs.
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// The team whose members may read, cancel and retry it; by default that of its pipeline.
    team: Option<String>,
    /// Digests of uploads (`POST /bundles`), which are unpacked into its directory after those of `spec`.
    #[serde(default)]
    bundles: Vec<String>,
    /// Small files that are unpacked after all `bundles`: contents in Base64, by path. At most 100, with 32 KiB
    /// together.
    #[serde(default)]
    files: BTreeMap<String, String>,
    /// A whole job file, which also has `inputs` and `outputs`.
    #[schema(value_type = Option<Object>)]
    spec: Option<JobFile>,
    /// Instead of `spec`: the text of a job file in TOML, YAML or JSON.
    #[schema(example = "command.script.content = \"make test\"")]
    file: Option<String>,
    /// The pipeline to which it belongs.
    pipeline_id: Option<String>,
    /// A description of at most 1,024 bytes.
    description: Option<String>,
    /// Whether to hold the job until a user starts it. By default, only jobs of pipelines are held.
    hold: Option<bool>,
}

/// Submit a job.
#[utoipa::path(
    post, path = "/jobs", tag = "jobs", request_body = NewJob, responses((status = 201, body = Job)),
    params(("Idempotency-Key" = Option<String>, Header, description = "A repeated request with the same key returns the same job"))
)]
pub async fn create(
    State(api): State<Api>,
    call: Call,
    headers: HeaderMap,
    Body(new): Body<NewJob>,
) -> Result<(StatusCode, Json<Job>), HttpError> {
    let QueueJobResponse { id, position, warnings, .. } = submit(&api, call, &headers, new).await?;
    let job = api.jobs.get_job_since(call, &id, position.unwrap_or_default().index).await;
    let job = job.map_err(about("job", ids::job(&id))).map_err(HttpError::into_outcome_unknown)?;
    Ok((StatusCode::CREATED, Json(Job { warnings, ..Job::from(&job) })))
}

/// Submits a job.
pub async fn submit(
    api: &Api,
    call: Call,
    headers: &HeaderMap,
    mut new: NewJob,
) -> Result<QueueJobResponse, HttpError> {
    let decode_file = |(path, content): (String, String)| match BASE64_STANDARD.decode(content) {
        Ok(content) => Ok((path, content)),
        Err(_) => Err(HttpError::invalid(format!("files.{path}"), "Base64")),
    };
    let files = std::mem::take(&mut new.files).into_iter().map(decode_file).collect::<Result<Vec<_>, _>>()?;

    let field_paths = FieldPaths::of(&new);
    let pipeline_param = new.pipeline_id.clone();
    let pipeline = pipeline_param.as_deref().map(pipeline_id).transpose()?;
    let hold = new.hold.unwrap_or(pipeline.is_some());
    let description = new.description.clone().unwrap_or_default();

    let mut file = new.file().await?;
    let key = idempotency_key(headers)?.or(file.idempotency_key.take());
    let key = key.or_else(|| key_of_request(call)).unwrap_or_default();
    let id = Uuid::now_v7().to_string();
    let job = QueueJobRequest { id: id.clone(), spec: Some(file.into_spec()), idempotency_key: key };
    let pipeline_selector = pipeline.map_or_default(|pipeline| pipeline.to_string());
    let request =
        SubmitJobRequest { job: Some(job), pipeline: pipeline_selector, description, hold, after_same_name: false };

    let submitted = if files.is_empty() {
        api.jobs.submit_request(call, request).await
    } else {
        api.jobs.submit_request_with_files(call, request, files).await
    };
    match (submitted, pipeline_param) {
        (Ok(response), _) => Ok(response),
        (Err(status), Some(pipeline)) if status.code() == Code::NotFound => {
            Err(HttpError::from(status).with_resource("pipeline", pipeline))
        }
        (Err(status), _) => Err(field_paths.translate(status).with_resource("job", ids::job(&id))),
    }
}

/// Check a job without submitting it, and explain where it would run.
#[utoipa::path(
    post, path = "/jobs/check", tag = "jobs", request_body = NewJob,
    responses((status = 200, description = "As `hodei-node job submit --dry-run -o json`", body = json::Explanation))
)]
pub async fn check(State(api): State<Api>, call: Call, Body(new): Body<NewJob>) -> Result<Json<Value>, HttpError> {
    let field_paths = FieldPaths::of(&new);
    new.pipeline_id.as_deref().map(pipeline_id).transpose()?;
    let file = new.file().await?;

    let request = GetSchedulingDecisionRequest { job: None, spec: Some(file.into_spec()) };
    let response = api.scheduler.get_scheduling_decision(call, request).await;
    let response = response.map_err(|status| field_paths.translate(status))?;
    Ok(Json(ids::with_prefixes(json::value(json::Explanation::from(&response)))))
}

impl NewJob {
    /// A job that runs this command.
    pub fn of_command(command: String, environment: BTreeMap<String, String>) -> Self {
        Self { command: Some(command), environment, ..Self::default() }
    }

    /// Merges the request's fields into one job file.
    async fn file(self) -> Result<JobFile, HttpError> {
        // A job of a pipeline needs no command. It then runs the shell's no-op.
        let does_nothing = self.pipeline_id.is_some() && self.spec.is_none() && self.file.is_none();
        let command = self.command.or_else(|| does_nothing.then(|| ":".to_owned()));
        let mut file = match (self.spec, self.file) {
            (Some(_), Some(_)) => return Err(HttpError::invalid("file", "either `spec` or `file`")),
            (None, Some(text)) => {
                let parsed = Budget::Parsing.run(move || jobfile::parse(&text)).await.map_err(error::unavailable)?;
                parsed.map_err(|bad| job_file_error("file", bad))?
            }
            (spec, None) => spec.unwrap_or_default(),
        };
        file.check().map_err(|bad| job_file_error("spec", bad))?;

        if let Some(content) = command {
            file.command = Some(jobfile::Command::Script(jobfile::Script { interpreter: None, content }));
        }
        file.set_env(self.environment);
        file.labels.extend(self.labels);
        file.bundles.extend(self.bundles);
        if self.name.as_deref() == Some("") {
            return Err(HttpError::invalid("name", "1 to 128 bytes without control characters"));
        }
        file.name = self.name.or(file.name);
        file.team = self.team.or(file.team);
        file.priority = self.priority.unwrap_or(file.priority);
        Ok(file)
    }
}

/// Maps the fields of a job file to their paths in the request, for error messages.
struct FieldPaths {
    /// `spec` or `file`, if the request has one.
    file_field: Option<&'static str>,
    /// The job file's fields that the request overrides at its top level.
    overridden: Vec<&'static str>,
}

impl FieldPaths {
    fn of(new: &NewJob) -> Self {
        let given = [
            ("command", new.command.is_some()),
            ("env", !new.environment.is_empty()),
            ("name", new.name.is_some()),
            ("priority", new.priority.is_some()),
            ("labels", !new.labels.is_empty()),
            ("team", new.team.is_some()),
            ("bundles", !new.bundles.is_empty()),
        ];
        let overridden = given.into_iter().filter(|(_, given)| *given).map(|(field, _)| field).collect();
        let file_field = if new.spec.is_some() { Some("spec") } else { new.file.is_some().then_some("file") };
        Self { file_field, overridden }
    }

    /// Rewrites an error about a field of the job file, so that it names the field of the request.
    fn translate(&self, status: Status) -> HttpError {
        let is_invalid = status.code() == Code::InvalidArgument;
        let Some(detail) = error::detail(&status).filter(|detail| is_invalid && !detail.field.is_empty()) else {
            return status.into();
        };

        let end = detail.field.find(['.', '[']).unwrap_or(detail.field.len());
        let (first, rest) = detail.field.split_at(end);
        match (first, self.file_field) {
            ("description" | "files", _) => status.into(),
            ("idempotency_key", _) => HttpError::invalid("Idempotency-Key", detail.expected),
            (_, Some(file_field)) if !self.overridden.contains(&first) => {
                HttpError::invalid(format!("{file_field}.{}", detail.field), detail.expected)
            }
            ("env", _) => HttpError::invalid(format!("environment{rest}"), detail.expected),
            _ => status.into(),
        }
    }
}

/// The error for an invalid job file in the request field `file_field`.
fn job_file_error(file_field: &str, bad: JobFileError) -> HttpError {
    let (field, problem) = match bad {
        JobFileError::Field { field, problem } => (format!("{file_field}.{field}"), problem),
        JobFileError::Syntax(problem) => (file_field.to_owned(), problem),
    };
    match problem.split_once("expected ") {
        Some((_, expected)) => HttpError::invalid(field, expected),
        None => HttpError::invalid(field, format!("another value: {problem}")),
    }
}

fn pipeline_id(id: &str) -> Result<PipelineId, HttpError> {
    ids::parse_pipeline(id).ok_or_else(|| HttpError::invalid("pipeline_id", "a pipeline's id"))
}
