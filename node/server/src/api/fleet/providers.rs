//! `ProviderManagementService`: providers, pools, and the workers that the cluster provisions.

use async_recursion::async_recursion as boxed;
use futures::{StreamExt as _, stream};
use hodei_api_types::{convert::providers, pool};
use hodei_proto::v1::{
    self, GetProviderHealthRequest, GetProviderHealthResponse, GetWorkerLogsRequest, GetWorkerLogsResponse,
    ListPoolsRequest, ListPoolsResponse, ListProvidersRequest, ListProvidersResponse, RegisterProviderRequest,
    RegisterProviderResponse, RemovePoolRequest, RemovePoolResponse, RemoveProviderRequest, RemoveProviderResponse,
    SetPoolRequest, SetPoolResponse, UpdateProviderRequest, UpdateProviderResponse,
};
use hodei_providers::{KINDS, Kind, Settings};
use hodei_raft::Handle;
use hodei_state::{
    State,
    command::{Command, DrainWorker, Envelope},
    extensions::Extensions,
    ids::{Caller, WorkerId},
    outcome::{Outcome, Refusal},
    provider::{COST_CONTROL_LEVEL, Phase, Pool},
    validate,
};
use tonic::Status;

use crate::{
    api::{Call, request::find, storage::files::Files},
    definitions::{self, image},
    describe, doctor, error,
    provisioning::Inspector,
};

/// How many workers of a changed pool are drained at once.
const MAX_CONCURRENT_DRAINS: usize = 64;
const DEFAULT_LOG_LINES: u32 = 100;
const MAX_LOG_LINES: u32 = 1_000;

#[derive(Clone)]
pub struct Providers {
    pub(super) handle: Handle,
    pub(super) inspector: Inspector,
    pub(super) files: Files,
}

impl Providers {
    pub fn new(files: Files, inspector: Inspector) -> Self {
        Self { handle: files.handle.clone(), inspector, files }
    }

    /// Adds a provider or replaces its settings, then probes its engine. A failed probe becomes the provider's error.
    #[boxed]
    pub async fn register_provider(
        &self,
        call: Call,
        request: RegisterProviderRequest,
    ) -> Result<RegisterProviderResponse, Status> {
        let put = providers::put_provider(self.validate_provider(request)?);
        let name = put.name.clone();
        let (_, position) = call.commit(&self.handle, Command::PutProvider(Box::new(put))).await?;

        let is_applied = self.handle.wait_applied(position.index, call.deadline).await.is_ok();
        let probed = if is_applied { self.inspector.inspect(&name).await } else { None };
        let mut response = probed.unwrap_or_default();
        response.position.get_or_insert(position);
        response.warnings = self.handle.inspect(|state| mount_warnings(state, &[name]));
        Ok(response)
    }

    /// Validates the kind and the settings. If the engine is reachable only from its own machine and the request
    /// names no node, fills in this node.
    fn validate_provider(&self, mut request: RegisterProviderRequest) -> Result<RegisterProviderRequest, Status> {
        let Some(kind) = Kind::named(&request.kind) else {
            let known: Vec<_> = KINDS.iter().map(|kind| kind.name).collect();
            return Err(error::invalid("kind", known.join(", ")));
        };

        if let Some(unknown) = kind.unknown_setting(request.settings.keys()) {
            let known: Vec<_> = kind.settings.iter().map(|setting| setting.name).collect();
            let known =
                if known.is_empty() { format!("none for a provider of kind {}", kind.name) } else { known.join(", ") };
            return Err(error::invalid(format!("settings.{unknown}"), known));
        }

        for setting in kind.settings {
            let Some(value) = request.settings.get(setting.name) else { continue };
            (setting.check)(value)
                .map_err(|expected| error::invalid(format!("settings.{}", setting.name), expected))?;
            definitions::check_level(&self.handle.view().state, (setting.level)(value))?;
        }

        let settings = Settings { plain: request.settings.clone().into_iter().collect(), ..Settings::default() };
        match ((kind.is_local)(&settings), request.node_id) {
            (true, 0) => request.node_id = self.handle.node_id(),
            (false, 1..) => return Err(error::invalid("node_id", "none, because every node can reach this engine")),
            _ => {}
        }
        Ok(request)
    }

    /// Lists the providers.
    #[boxed]
    pub async fn list_providers(&self, call: Call, _: ListProvidersRequest) -> Result<ListProvidersResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let mut all: Vec<_> = view
            .state
            .providers()
            .map(|provider| call.redact(&view.state, providers::provider(&view.state, provider)))
            .collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(ListProvidersResponse { providers: all, position: Some(describe::position(view.position)) })
    }

    /// One provider with its workers.
    #[boxed]
    pub async fn get_provider_health(
        &self,
        call: Call,
        request: GetProviderHealthRequest,
    ) -> Result<GetProviderHealthResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let Some(provider) = view.state.provider(&request.name) else {
            return Err(error::not_found(error::code::UNKNOWN_PROVIDER, format!("no provider {}", request.name)));
        };

        let capabilities =
            if request.with_capabilities { self.inspector.capabilities(&provider.name).await } else { None };
        let workers = view.state.provisioned_workers().rev().filter(|worker| worker.provider == provider.name);
        Ok(GetProviderHealthResponse {
            provider: Some(call.redact(&view.state, providers::provider(&view.state, provider))),
            workers: call.redact(&view.state, workers.map(providers::provisioned_worker).collect()),
            capabilities,
            position: Some(describe::position(view.position)),
        })
    }

    /// The last lines of a provisioned worker's agent.
    ///
    /// # Errors
    /// Bad input; the worker is unknown, is gone or has no provider; its engine fails; no quorum.
    #[boxed]
    pub async fn get_worker_logs(
        &self,
        call: Call,
        request: GetWorkerLogsRequest,
    ) -> Result<GetWorkerLogsResponse, Status> {
        let tail = match request.tail {
            0 => DEFAULT_LOG_LINES,
            1..=MAX_LOG_LINES => request.tail,
            _ => return Err(error::invalid("tail", "1 to 1,000")),
        };

        let state = call.view(&self.handle, false).await?.state;
        let id = state
            .find_worker_or_order(&request.worker)
            .map_err(|reason| find::worker_error(&request.worker, reason))?;
        let Some(worker) = state.provisioned_worker(id).filter(|worker| worker.gone_at.is_none()) else {
            return Err(no_logs_error(&state, id));
        };

        let lines = self.inspector.worker_logs(worker, tail).await?;
        Ok(GetWorkerLogsResponse { worker_id: id.to_string(), lines })
    }

    /// Sets a provider's state, which decides whether it may provision workers.
    #[boxed]
    pub async fn update_provider(
        &self,
        call: Call,
        request: UpdateProviderRequest,
    ) -> Result<UpdateProviderResponse, Status> {
        let state = providers::state(request.state())
            .ok_or_else(|| error::invalid("state", "active, maintenance or disabled"))?;
        let command = Command::SetProviderState { provider: request.name, state, extensions: Extensions::default() };
        let (_, position) = call.commit(&self.handle, command).await?;
        Ok(UpdateProviderResponse { position: Some(position) })
    }

    /// Removes a provider that no pool uses.
    ///
    /// # Errors
    /// No such provider, it is used, no quorum.
    #[boxed]
    pub async fn remove_provider(
        &self,
        call: Call,
        request: RemoveProviderRequest,
    ) -> Result<RemoveProviderResponse, Status> {
        let command = Command::RemoveProvider { provider: request.name, extensions: Extensions::default() };
        let (_, position) = call.commit(&self.handle, command).await?;
        Ok(RemoveProviderResponse { position: Some(position) })
    }

    /// Adds a pool, or changes it.
    #[boxed]
    pub async fn set_pool(&self, call: Call, request: SetPoolRequest) -> Result<SetPoolResponse, Status> {
        let pool: v1::Pool = request.pool.ok_or_else(|| error::invalid("pool", "a pool"))?;
        let put = pool::put_command(pool);
        validate::pool_labels(&put).map_err(|invalid| error::invalid(invalid.field, invalid.expected))?;
        image::check_pool(&self.handle.view().state, &put.providers, put.image.as_deref())?;

        // Below this feature level, the handler itself must replace the workers that have the pool's old settings.
        let is_finalized = self.handle.view().state.feature_level() >= COST_CONTROL_LEVEL;
        let old =
            if is_finalized { None } else { call.view(&self.handle, false).await?.state.pool(&put.name).cloned() };
        let exposed = if put.extensions.has(Pool::TEAM) { Vec::new() } else { put.providers.clone() };
        let (_, position) = call.commit(&self.handle, Command::PutPool(Box::new(put))).await?;

        if let Some(old) = old {
            // Return a non-retryable error: a retry would find the pool unchanged, and leave the old workers running.
            self.replace_outdated(call.with_new_deadline(), &old).await.map_err(|status| {
                error::failed_precondition(format!(
                    "pool {} is set, but its old workers may still take jobs: drain them with `worker drain` ({})",
                    old.name,
                    status.message()
                ))
            })?;
        }

        // The pool is set even if this node is too far behind to warn.
        let _ = self.handle.wait_applied(position.index, call.deadline).await;
        let warnings = self.handle.inspect(|state| mount_warnings(state, &exposed));
        Ok(SetPoolResponse { position: Some(position), warnings })
    }

    /// Releases or drains the workers that were provisioned with a pool's `old` settings. Needed until the upgrade is
    /// finalized, because the state cannot mark workers as outdated before then.
    async fn replace_outdated(&self, call: Call, old: &Pool) -> Result<(), Status> {
        let outdated: Vec<_> = {
            let state = call.view(&self.handle, false).await?.state;
            let outdated = state.pool(&old.name).into_iter().flat_map(|new| state.outdated_workers(old, new));
            outdated.map(|worker| worker.id).collect()
        };

        let ended = stream::iter(outdated).map(|worker| self.release_or_drain(call.with_new_deadline(), worker));
        ended.buffer_unordered(MAX_CONCURRENT_DRAINS).collect::<Vec<_>>().await.into_iter().collect()
    }

    /// Releases a worker, or drains it if it is busy. Any other refusal means that the worker is already gone.
    async fn release_or_drain(&self, call: Call, worker: WorkerId) -> Result<(), Status> {
        let propose = |caller, command| self.handle.propose(Envelope { caller, command }, call.deadline);
        let release = Command::ReleaseWorker { worker, extensions: Extensions::default() };
        let released = propose(Caller::Node(self.handle.node_id()), release).await.map_err(error::propose)?;

        if matches!(released.outcome, Outcome::Refused(Refusal::WorkerBusy { .. })) {
            let drain = DrainWorker { worker, nonce: worker.0, deadline_ms: None, requeue: false, session: None };
            propose(call.caller, Command::DrainWorker(drain)).await.map_err(error::propose)?;
        }
        Ok(())
    }

    /// Lists the pools.
    #[boxed]
    pub async fn list_pools(&self, call: Call, _: ListPoolsRequest) -> Result<ListPoolsResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let mut pools: Vec<_> = view.state.pools().map(pool::message).collect();
        pools.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(ListPoolsResponse { pools, position: Some(describe::position(view.position)) })
    }

    /// Removes a pool. Its workers are released when they are idle.
    #[boxed]
    pub async fn remove_pool(&self, call: Call, request: RemovePoolRequest) -> Result<RemovePoolResponse, Status> {
        let command = Command::RemovePool { pool: request.name, extensions: Extensions::default() };
        let before = self.handle.view().state;
        let (_, position) = call.commit(&self.handle, command).await?;
        let warnings = definitions::warnings(&self.handle, &before, &position).await;
        Ok(RemovePoolResponse { position: Some(position), warnings })
    }
}

fn mount_warnings(state: &State, providers: &[String]) -> Vec<String> {
    providers.iter().filter_map(|name| doctor::mount_warning(state, state.provider(name)?)).collect()
}

/// Explains why no provider has a worker's output.
fn no_logs_error(state: &State, id: WorkerId) -> Status {
    let is_removed = state.worker(id).is_none_or(|worker| worker.removed_at.is_some());
    error::failed_precondition(match state.provisioned_worker(id).map(|worker| &worker.phase) {
        Some(Phase::Failed { message, .. }) => format!("worker {id} has failed and is gone: {message}"),
        None if !is_removed => format!("worker {id} has no provider: read its agent's output on its machine"),
        _ => format!("worker {id} is gone, and so is its output"),
    })
}
