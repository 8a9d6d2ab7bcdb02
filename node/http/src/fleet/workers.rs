//! Workers: list, show, reserve and drain.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use hodei_api_types::{jobfile, json};
use hodei_common::token::Token;
use hodei_proto::v1::{
    self, DrainGpus, DrainWorker, GetAvailableWorkersRequest, GetWorkerLogsRequest, UndrainGpus, UndrainWorker,
    UpdateWorkerStatusRequest, update_worker_status_request::Wish,
};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tonic::Code;
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

use crate::{
    Api,
    wire::{
        ids,
        input::{Body, Params},
        lookup,
        reply::{Page, about, bad_cursor, page_size},
    },
};

/// The status of a worker whose agent has not connected yet.
const CREATING: &str = "CREATING";

/// A worker.
#[derive(Debug, Serialize, ToSchema)]
pub struct Worker {
    /// `worker_` and a UUID.
    pub id: String,
    /// Its label `type`.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// `AVAILABLE`, `BUSY`, `CREATING`, `CONNECTING`, `DISCONNECTED`, `DRAINING`, `TERMINATING` or `TERMINATED`.
    pub status: String,
    /// How many more jobs it can run at once.
    pub capacity: u32,
    /// The number of attempts that it has.
    pub running: u32,
    /// Its labels, which constraints can name.
    pub labels: BTreeMap<String, String>,
    /// The name of its machine.
    pub hostname: Option<String>,
    /// Its total and free capacity.
    pub resources: Option<WorkerResources>,
    /// The worker as the command line shows it.
    #[schema(value_type = Option<json::WorkerAndAttempts>)]
    pub details: Value,
}

/// A worker's capacity.
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkerResources {
    /// The total capacity.
    pub total: Option<json::Capacity>,
    /// The capacity that no job occupies.
    pub free: Option<json::Capacity>,
}

/// Which workers to list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WorkerQuery {
    /// Include workers that are gone.
    #[serde(default)]
    all: bool,
    /// Only this worker: its id, at least four of its last hex digits, or its host's name.
    worker: Option<String>,
    /// The maximum number of workers per page: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

/// How much of an agent's output to show.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AgentLogQuery {
    /// The number of lines: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    tail: Option<u32>,
}

/// How to drain a worker.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// Jobs that still run after this time, such as `30m`, are stopped and put back in the queue.
    #[schema(value_type = Option<String>)]
    deadline: Option<jobfile::Duration>,
    /// Whether its jobs are stopped now and put back in the queue.
    #[serde(default)]
    requeue: bool,
    /// Plans the drain for this time, and implies `requeue`. Until then, the worker takes no job whose timeout expires
    /// later.
    #[schema(value_type = Option<String>)]
    at: Option<jobfile::Instant>,
    /// Why the worker is drained, in at most 128 bytes.
    reason: Option<String>,
    /// The default: a planned drain stays, and the next undrain ends only this drain.
    #[serde(default)]
    keep_plan: bool,
    /// Whether this drain replaces a planned one.
    #[serde(default)]
    no_plan: bool,
    /// Whether the deadline of an earlier drain is removed.
    #[serde(default)]
    let_finish: bool,
}

/// How to drain a GPU.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GpuDrain {
    /// Why the GPU is drained, in at most 128 bytes.
    reason: Option<String>,
}

/// A worker to reserve.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewWorker {
    /// Its label `type`.
    #[serde(rename = "type")]
    #[schema(example = "gpu")]
    kind: Option<String>,
    /// How many jobs it runs at once; by default as many as its machine has cores.
    #[schema(minimum = 1, maximum = 10000)]
    capacity: Option<u32>,
    /// The worker runs only this team's jobs.
    team: Option<String>,
}

/// A worker whose agent is still to be started. It has a secret and therefore no `Debug`.
#[derive(Serialize, ToSchema)]
#[schema(as = Reserved)]
pub struct ReservedWorker {
    /// `worker_` and a UUID.
    id: String,
    /// What its label `type` will be.
    #[serde(rename = "type")]
    kind: Option<String>,
    /// `CREATING`.
    status: &'static str,
    /// How many jobs it will run at once.
    capacity: Option<u32>,
    /// The agent's single-use enrollment token. It is shown only here.
    token: String,
    /// When the token expires.
    expires_at: Option<String>,
    /// How to start the agent. `NODE` stands for the address of any node.
    command: String,
}

impl From<&v1::Worker> for Worker {
    fn from(worker: &v1::Worker) -> Self {
        let details = json::WorkerAndAttempts::from(worker);
        Self {
            id: ids::worker(&worker.id),
            kind: worker.labels.get("type").cloned(),
            status: if worker.state == "Ready" { "AVAILABLE".to_owned() } else { worker.state.to_uppercase() },
            capacity: worker.free.map_or(0, |free| free.slots),
            running: worker.running,
            labels: worker.labels.clone(),
            hostname: details.worker.hostname.clone(),
            resources: Some(WorkerResources {
                total: worker.capacity.as_ref().map(json::Capacity::from),
                free: worker.free.as_ref().map(json::Capacity::from),
            }),
            details: ids::with_prefixes(json::value(details)),
        }
    }
}

/// List workers.
#[utoipa::path(get, path = "/workers", tag = "workers", params(WorkerQuery), responses((status = 200, body = Page<Worker>)))]
pub async fn list(
    State(api): State<Api>,
    call: Call,
    Params(WorkerQuery { all, worker, limit, cursor }): Params<WorkerQuery>,
) -> Result<Json<Page<Worker>>, HttpError> {
    let limit = u32::try_from(page_size(limit)?).unwrap_or(u32::MAX);
    let page_token = match cursor {
        None => String::new(),
        Some(cursor) => ids::parse_worker(&cursor).ok_or_else(bad_cursor)?.to_string(),
    };
    let worker = match worker {
        Some(text) => lookup::worker(&api, call, &text).await?.to_string(),
        None => String::new(),
    };

    let request = GetAvailableWorkersRequest { all, worker, limit, page_token, ..Default::default() };
    let response = api.scheduler.get_available_workers(call, request).await?;
    let next_cursor = (!response.next_page_token.is_empty()).then_some(response.next_page_token);
    Ok(Json(Page { items: response.workers.iter().map(Worker::from).collect(), next_cursor }))
}

/// Reserve a worker and get its enrollment token. The agent that uses the token becomes this worker.
#[utoipa::path(post, path = "/workers/register", tag = "workers", request_body = Option<NewWorker>, responses((status = 201, body = ReservedWorker)))]
pub async fn register(
    State(api): State<Api>,
    call: Call,
    Body(NewWorker { kind, capacity, team }): Body<NewWorker>,
) -> Result<(StatusCode, Json<ReservedWorker>), HttpError> {
    if kind.as_ref().is_some_and(|kind| !is_plain(kind)) {
        return Err(HttpError::invalid("type", "1 to 64 letters, digits, `-`, `_` and `.`"));
    }
    if capacity.is_some_and(|capacity| !(1..=10_000).contains(&capacity)) {
        return Err(HttpError::invalid("capacity", "1 to 10,000"));
    }

    let request =
        v1::CreateTokenRequest { role: v1::Role::Agent.into(), team: team.unwrap_or_default(), ..Default::default() };
    let reserved = api.cluster.issue_token(call, request).await?;

    let command = start_command(&reserved.token, kind.as_deref(), capacity);
    let reserved = ReservedWorker {
        id: ids::worker(&reserved.id.to_string()),
        kind,
        status: CREATING,
        capacity,
        token: reserved.token.reveal(),
        expires_at: json::time(reserved.expires_at_ms),
        command,
    };
    Ok((StatusCode::CREATED, Json(reserved)))
}

/// Whether `text` is a valid label value that needs no shell quoting.
fn is_plain(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// The command that starts an agent with this type and capacity.
fn start_command(token: &Token, kind: Option<&str>, capacity: Option<u32>) -> String {
    let kind = kind.map_or_default(|kind| format!(" --label type={kind}"));
    let capacity = capacity.map_or_default(|capacity| format!(" --capacity {capacity}"));
    format!("hodei-agent --server NODE --token {}{kind}{capacity}", token.reveal())
}

impl Worker {
    /// A reserved worker whose agent has not connected yet.
    fn reserved(id: &str) -> Self {
        Self {
            id: ids::worker(id),
            kind: None,
            status: CREATING.to_owned(),
            capacity: 0,
            running: 0,
            labels: BTreeMap::new(),
            hostname: None,
            resources: None,
            details: Value::Null,
        }
    }
}

/// The worker with this id.
///
/// # Errors
/// The worker neither exists nor is reserved, or there is no quorum.
pub async fn find(api: &Api, call: Call, id: &str) -> Result<Worker, HttpError> {
    let worker = parse_path_id(id)?;
    let request = GetAvailableWorkersRequest { worker: worker.clone(), ..Default::default() };
    let response = match api.scheduler.get_available_workers(call, request).await {
        Err(status) if status.code() == Code::NotFound => {
            let is_reserved = match ids::parse_worker(id) {
                Some(worker) => api.cluster.has_reserved(call, worker).await?,
                None => false,
            };
            return if is_reserved {
                Ok(Worker::reserved(&worker))
            } else {
                Err(HttpError::from(status).with_resource("worker", id))
            };
        }
        response => response.map_err(about("worker", id))?,
    };
    response.workers.first().map(Worker::from).ok_or_else(|| HttpError::not_found("worker", id))
}

fn parse_path_id(id: &str) -> Result<String, HttpError> {
    ids::parse_worker(id).map(|id| id.to_string()).ok_or_else(|| HttpError::not_found("worker", id))
}

/// Show a worker and what it runs.
#[utoipa::path(get, path = "/workers/{id}", tag = "workers", params(("id" = String, Path)), responses((status = 200, body = Worker)))]
pub async fn get(State(api): State<Api>, call: Call, Path(id): Path<String>) -> Result<Json<Worker>, HttpError> {
    find(&api, call, &id).await.map(Json)
}

/// Show the output of a provisioned worker's agent, even if it has not enrolled.
#[utoipa::path(
    get, path = "/workers/{id}/logs", tag = "workers", params(("id" = String, Path), AgentLogQuery),
    responses((status = 200, description = "As `hodei-node worker logs -o json`", body = json::WorkerLogs))
)]
pub async fn agent_logs(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Params(AgentLogQuery { tail }): Params<AgentLogQuery>,
) -> Result<Json<Value>, HttpError> {
    if tail == Some(0) {
        return Err(HttpError::invalid("tail", "1 to 1,000"));
    }

    let request = GetWorkerLogsRequest { worker: parse_path_id(&id)?, tail: tail.unwrap_or_default() };
    let response = api.providers.get_worker_logs(call, request).await.map_err(about("worker", &id))?;
    Ok(Json(ids::with_prefixes(json::value(json::WorkerLogs::from(&response)))))
}

/// Drain a worker, so that it gets no new jobs.
#[utoipa::path(
    post, path = "/workers/{id}/drain", tag = "workers", params(("id" = String, Path)), request_body = Option<Drain>,
    responses((status = 200, body = Worker))
)]
pub async fn drain(
    State(api): State<Api>,
    call: Call,
    Path(id): Path<String>,
    Body(Drain { deadline, requeue, at, reason, keep_plan, no_plan, let_finish }): Body<Drain>,
) -> Result<Json<Worker>, HttpError> {
    if deadline.is_some_and(|deadline| deadline.0 == 0) {
        return Err(HttpError::invalid("deadline", "more than zero"));
    }
    let deadline_ms = deadline.map_or(0, |deadline| deadline.0);
    let request_id = Uuid::now_v7().to_string();
    let at_ms = at.map(|at| at.0);
    let reason = reason.unwrap_or_default();
    let drain = DrainWorker { request_id, deadline_ms, requeue, at_ms, reason, keep_plan, no_plan, let_finish };
    update(&api, call, &id, Wish::Drain(drain)).await
}

/// End a worker's drain, so that it gets jobs again. Also cancels a planned drain, unless the worker was drained after it was planned.
#[utoipa::path(post, path = "/workers/{id}/undrain", tag = "workers", params(("id" = String, Path)), responses((status = 200, body = Worker)))]
pub async fn undrain(State(api): State<Api>, call: Call, Path(id): Path<String>) -> Result<Json<Worker>, HttpError> {
    update(&api, call, &id, Wish::Undrain(UndrainWorker {})).await
}

/// Drain one GPU, so that it gets no new jobs. Its job finishes.
#[utoipa::path(
    post, path = "/workers/{id}/gpus/{gpu}/drain", tag = "workers",
    params(("id" = String, Path), ("gpu" = String, Path, description = "Its index, UUID or PCI address")),
    request_body = Option<GpuDrain>, responses((status = 200, body = Worker))
)]
pub async fn drain_gpu(
    State(api): State<Api>,
    call: Call,
    Path((id, gpu)): Path<(String, String)>,
    Body(GpuDrain { reason }): Body<GpuDrain>,
) -> Result<Json<Worker>, HttpError> {
    let drain = DrainGpus { gpus: vec![gpu], reason: reason.unwrap_or_default() };
    update(&api, call, &id, Wish::DrainGpus(drain)).await
}

/// End a GPU's drain, so that it gets jobs again.
#[utoipa::path(
    post, path = "/workers/{id}/gpus/{gpu}/undrain", tag = "workers",
    params(("id" = String, Path), ("gpu" = String, Path, description = "Its index, UUID or PCI address")),
    responses((status = 200, body = Worker))
)]
pub async fn undrain_gpu(
    State(api): State<Api>,
    call: Call,
    Path((id, gpu)): Path<(String, String)>,
) -> Result<Json<Worker>, HttpError> {
    update(&api, call, &id, Wish::UndrainGpus(UndrainGpus { gpus: vec![gpu] })).await
}

async fn update(api: &Api, call: Call, id: &str, wish: Wish) -> Result<Json<Worker>, HttpError> {
    let request =
        UpdateWorkerStatusRequest { worker_id: parse_path_id(id)?, session_id: String::new(), wish: Some(wish) };
    let updated = api.workers.update_worker_status(call, request).await;
    updated.map_err(about("worker", id))?;
    find(api, call, id).await.map(Json).map_err(HttpError::into_outcome_unknown)
}
