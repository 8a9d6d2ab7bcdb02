//! Lists the files of jobs and pipelines. [`upload`] and [`download`] transfer them.
//!
//! Bundles are packed and read by blocking code, so each transfer has a thread ([`transfer`]).

pub mod download;
mod headers;
pub mod upload;

use axum::{
    Json,
    extract::{Path, State},
};
use hodei_api_types::{error, json};
use hodei_logs::bundles::CLIENT_IDLE_TIMEOUT;
use hodei_proto::v1::{FileSelector, JobSelector, file_selector::Of};
use hodei_server::api::{
    Call,
    storage::files::{Contents, parse_patterns},
};
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Semaphore,
    task::{self, JoinHandle},
    time::timeout_at,
};
use tonic::Status;
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    jobs::job_or_task,
    pipelines::runs,
    wire::{
        input::Params,
        reply::{about, bad_cursor, page_size},
    },
};

/// Limits concurrent transfers, and thus their threads and buffers. It is process-wide, like the thread pool.
static TRANSFERS: Semaphore = Semaphore::const_new(64);

/// Which files to list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct FileQuery {
    /// List the input files instead of the outputs.
    #[serde(default)]
    inputs: bool,
    /// The outputs of this attempt of a job. By default, those of the newest attempt with files or, if the job has
    /// succeeded, of its last attempt.
    #[param(minimum = 1)]
    attempt: Option<u32>,
    /// A job's newest checkpoint instead of its outputs.
    #[serde(default)]
    checkpoint: bool,
    /// A job's unconfirmed checkpoint, which a crash has left, instead of its outputs.
    #[serde(default)]
    unconfirmed: bool,
    /// Only files whose path matches, with or without the folder of their task or job.
    #[param(example = "dist/*.deb")]
    pattern: Option<String>,
    /// List the remaining files if some are lost. By default, lost files are an error.
    #[serde(default)]
    partial: bool,
    /// The maximum number of files per page: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

/// A page of files. It may be short or empty although more follow.
#[derive(Debug, Serialize, ToSchema)]
pub struct FilePage {
    /// Files, folders and links.
    items: Vec<json::File>,
    /// For the parameter `cursor` of the next request; null: this was the last page.
    next_cursor: Option<String>,
    /// How many jobs or tasks may still add files, because they have not ended.
    unfinished: u32,
    /// How many jobs or tasks did not succeed, so that their files may be missing or incomplete.
    unsuccessful: u32,
    /// How many unsuccessful ones make the list incomplete: tasks of an array, and jobs that lack a required output.
    incomplete: u32,
    /// The attempt whose outputs these are; null if they are not the outputs of one attempt.
    attempt: Option<u32>,
}

/// The query parameters that select other files than the final outputs.
#[derive(Clone, Copy)]
struct Selection {
    inputs: bool,
    attempt: Option<u32>,
    checkpoint: bool,
    /// Narrows `checkpoint`.
    unconfirmed: bool,
}

/// The job or the pipeline that a path names.
struct Owner {
    noun: &'static str,
    id: String,
    of: Of,
}

impl Owner {
    fn job(id: String) -> Result<Self, HttpError> {
        Ok(Self { noun: "job", of: Of::Job(JobSelector { text: job_or_task(&id)? }), id })
    }

    fn pipeline(id: String) -> Result<Self, HttpError> {
        Ok(Self { noun: "pipeline", of: Of::Pipeline(runs::parse_path_id(&id)?), id })
    }

    async fn contents(
        &self,
        api: &Api,
        call: Call,
        selection: Selection,
        pattern: Option<String>,
    ) -> Result<Contents, HttpError> {
        let patterns = parse_patterns("pattern", pattern.as_slice())?;
        let Selection { inputs, attempt, checkpoint, unconfirmed } = selection;
        if attempt == Some(0) {
            return Err(HttpError::invalid("attempt", "1 or more"));
        }

        let selector = FileSelector {
            of: Some(self.of.clone()),
            inputs,
            attempt_number: attempt.unwrap_or(0),
            checkpoint,
            unconfirmed,
        };
        let contents = api.files.contents(call, Some(selector)).await;
        Ok(contents.map_err(self.failed())?.matching(patterns))
    }

    fn failed(&self) -> impl FnOnce(Status) -> HttpError {
        about(self.noun, &self.id)
    }
}

/// List the files of a job, a task or an array. An array has a folder for each task.
#[utoipa::path(
    get, path = "/jobs/{id}/files", tag = "files", params(("id" = String, Path), FileQuery),
    responses((status = 200, body = FilePage))
)]
pub async fn of_job(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(query): Params<FileQuery>,
) -> Result<Json<FilePage>, HttpError> {
    list(&api, call, Owner::job(id)?, query).await
}

/// List the files of a pipeline. Outputs have a folder for each job.
#[utoipa::path(
    get, path = "/pipelines/{id}/files", tag = "files", params(("id" = String, Path), FileQuery),
    responses((status = 200, body = FilePage))
)]
pub async fn of_pipeline(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(query): Params<FileQuery>,
) -> Result<Json<FilePage>, HttpError> {
    list(&api, call, Owner::pipeline(id)?, query).await
}

async fn list(api: &Api, call: Call, owner: Owner, query: FileQuery) -> Result<Json<FilePage>, HttpError> {
    let limit = page_size(query.limit)?;
    let start = query.cursor.map(|cursor| cursor.parse()).transpose().map_err(|_| bad_cursor())?;

    let selection = Selection {
        inputs: query.inputs,
        attempt: query.attempt,
        checkpoint: query.checkpoint || query.unconfirmed,
        unconfirmed: query.unconfirmed,
    };
    let contents = owner.contents(api, call, selection, query.pattern).await?.starting_at(start.unwrap_or_default());
    let (files, contents) = contents.page(limit, call.deadline).await.map_err(owner.failed())?;
    if !query.partial {
        contents.check_gone().map_err(owner.failed())?;
    }

    let next_cursor = contents.position().map(|position| position.to_string());
    Ok(Json(FilePage {
        items: files.iter().map(json::File::from).collect(),
        next_cursor,
        unfinished: contents.unfinished(),
        unsuccessful: contents.unsuccessful(),
        incomplete: contents.incomplete(),
        attempt: contents.attempt(),
    }))
}

/// Runs a transfer on a thread, as soon as one is free. `work` must end when its client is gone.
async fn transfer<T: Send + 'static>(
    call: Call,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Status> {
    let busy = |_| error::unavailable("this node is busy with other uploads and downloads");
    let permit = timeout_at(call.deadline, TRANSFERS.acquire()).await.map_err(busy)?;
    Ok(task::spawn_blocking(move || {
        let _permit = permit;
        work()
    }))
}
