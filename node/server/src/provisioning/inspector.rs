//! Checks an engine when its provider is added, so that a misconfiguration shows before the first job.

mod queries;

use std::{path::PathBuf, sync::Arc, time::Duration};

use hodei_proto::v1::{GetProviderHealthRequest, RegisterProviderResponse, peer_service_client::PeerServiceClient};
use hodei_providers::{Failure, FailureKind};
use hodei_raft::{Dialer, Handle};
use hodei_state::{
    State,
    command::{Command, Envelope},
    extensions::Extensions,
    ids::{Caller, ClusterId, NodeId},
    provider::Provider,
};
use tokio::{sync::Semaphore, time::timeout};
use tonic::Code;

use super::{
    PROPOSE_TIMEOUT, RETRY_DELAY,
    engines::{EngineResult, Engines},
    lifecycle::kind,
};
use crate::{describe, secret_sources::Sources, secrets::KeyRing};

/// The timeout for checking an engine. A custom provider may take longer without counting as failed: the periodic
/// listing of its workers reports any failure later.
pub(super) const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks engines whether they can be used, what they offer, and what their workers have printed.
#[derive(Clone)]
pub struct Inspector {
    handle: Handle,
    dialer: Arc<dyn Dialer>,
    cluster: ClusterId,
    key_ring: Arc<KeyRing>,
    sources: Sources,
    directory: PathBuf,
    query_permits: Arc<Semaphore>,
}

impl Inspector {
    /// `key_ring` and `sources` supply the secrets that settings name. Providers keep files in `directory`.
    pub fn new(
        handle: Handle,
        dialer: Arc<dyn Dialer>,
        cluster: ClusterId,
        key_ring: Arc<KeyRing>,
        sources: Sources,
        directory: PathBuf,
    ) -> Self {
        let query_permits = Arc::new(Semaphore::new(queries::MAX_CONCURRENT));
        Self { handle, dialer, cluster, key_ring, sources, directory, query_permits }
    }

    /// Checks a provider's engine, through the node on the engine's machine. Commits a failure as the provider's error,
    /// and returns the log position of that commit. `None` if there is nothing to report.
    pub async fn inspect(&self, provider: &str) -> Option<RegisterProviderResponse> {
        let state = self.handle.view().state;
        let Some(node) = self.remote_host(&state, state.provider(provider)?) else {
            return self.inspect_locally(&state, provider).await;
        };

        let request = GetProviderHealthRequest { name: provider.to_owned(), with_capabilities: false };
        let mut client = PeerServiceClient::new(self.dialer.channel(node)?);
        match timeout(ENGINE_TIMEOUT + RETRY_DELAY, client.inspect_provider(request)).await {
            Ok(Ok(answer)) => Some(answer.into_inner()),
            // The node may run an earlier release that lacks this RPC.
            Ok(Err(status)) if status.code() != Code::Unavailable => None,
            _ => {
                let message = format!("node {node}, which hosts the engine, does not answer");
                self.record_failure(provider, Failure::new(FailureKind::Unreachable, message)).await
            }
        }
    }

    /// Checks an engine that this node can reach.
    pub async fn inspect_locally(&self, state: &State, provider: &str) -> Option<RegisterProviderResponse> {
        let engine = self.engine(state, state.provider(provider)?).await;
        let checked = timeout(ENGINE_TIMEOUT, async { engine?.check().await }).await;
        if checked.is_err() && state.provider(provider)?.is_custom() {
            return Some(RegisterProviderResponse { position: None, check_pending: true, warnings: Vec::new() });
        }

        let timed_out = |_| Err(Failure::new(FailureKind::Unreachable, format!("no answer within {ENGINE_TIMEOUT:?}")));
        let failure =
            checked.unwrap_or_else(timed_out).err().filter(|failure| failure.kind != FailureKind::Throttled)?;
        self.record_failure(provider, failure).await
    }

    /// The node on whose machine the engine runs; `None` if this node can reach the engine.
    fn remote_host(&self, state: &State, provider: &Provider) -> Option<NodeId> {
        provider.node.map(|node| state.data_holder(node)).filter(|node| *node != self.handle.node_id())
    }

    async fn engine(&self, state: &State, provider: &Provider) -> EngineResult {
        let mut engines =
            Engines::new(self.cluster, self.key_ring.clone(), self.sources.clone(), self.directory.clone());
        engines.read_links(state, &[provider]).await;
        engines.of(state, provider).await.0
    }

    async fn record_failure(&self, provider: &str, failure: Failure) -> Option<RegisterProviderResponse> {
        tracing::warn!(provider, %failure, "an engine cannot be used");
        let failed = Some((kind(failure.kind), failure.message));
        let command =
            Command::ProviderHealth { provider: provider.to_owned(), failed, extensions: Extensions::default() };
        let envelope = Envelope { caller: Caller::Node(self.handle.node_id()), command };

        let reply = self.handle.propose(envelope, self.handle.deadline(PROPOSE_TIMEOUT)).await;
        let reply = reply.inspect_err(|error| tracing::debug!(%error, "cannot record an engine's failure")).ok()?;
        Some(RegisterProviderResponse {
            position: Some(describe::position(reply.position)),
            check_pending: false,
            warnings: Vec::new(),
        })
    }
}
