//! Workers as containers of a Docker engine, 20.10 or newer.
//!
//! [`Docker::create`](WorkerLifecycle::create) does this:
//!
//! 1. It pulls the image if the pull policy requires it (`image`).
//! 2. It creates the container `hodei-worker-<id>` with the owner's labels and all limits (`container`).
//! 3. It ensures that the volume `hodei-agent-<hash>` holds the agent, which must be a static binary (`agent`). The
//!    container mounts the volume read-only, so the image need not contain the agent.
//! 4. It uploads an empty data directory that every user may write to, unless the agent can create that itself
//!    (`directories`). It opens new volumes likewise (`mounts`), and starts the container.
//! 5. It starts the worker's services, if it has any (`services`).
//!
//! Everything goes through the engine's API, so nothing has to be installed on a remote engine's machine.
//!
//! Containers are not removed automatically, because their exit status must be read first. Containers with the labels
//! of another owner are never touched, whatever their name.

mod agent;
mod api_error;
mod client;
mod container;
mod create;
mod directories;
mod discovery;
mod endpoint;
mod image;
mod inspect;
mod kind;
mod machine;
mod mounts;
mod origin;
mod remote;
mod services;

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bollard::query_parameters::{
    ListContainersOptionsBuilder, RemoveContainerOptionsBuilder, StopContainerOptionsBuilder,
};
use futures::FutureExt as _;
use tokio::{sync::OnceCell, time::Instant};

pub(crate) use self::agent::is_dynamically_linked;
pub use self::{
    agent::Agent,
    container::NO_NEW_PRIVILEGES,
    discovery::{DiscoveredEngine, discover},
    endpoint::Endpoint,
    kind::KIND,
    mounts::Mount,
    remote::{Remote, Tls},
};
use self::{
    api_error::ApiError,
    client::{CALL_TIMEOUT, Client},
    machine::Machine,
};
use crate::{
    Capabilities, Failure, FailureKind, GpuHost, Health, ObservedService, ObservedWorker, OnCreateStep, Owner,
    Provider, ProviderFuture, WorkerEntry, WorkerHealth, WorkerLifecycle, WorkerLogs, WorkerNetwork,
    WorkerProviderIdentity, WorkerSpec, worker_name,
};

/// How long an agent may take to exit before it is killed.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long the engine may take to remove a container. Removing a large one is slow.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Docker's default network.
const BRIDGE: &str = "bridge";

/// A Docker engine as a provider. It connects lazily.
#[derive(Clone, Debug)]
pub struct Docker {
    settings: Settings,
    loader_owner: agent::LoaderOwner,
    client: Arc<Mutex<Option<Client>>>,
    /// The resources of the engine's machine, cached on first use.
    machine: Arc<OnceCell<Machine>>,
}

#[derive(Clone, Debug)]
pub struct Settings {
    pub owner: Owner,
    pub engine: Endpoint,
    /// The engine's network that workers join; `None`: the engine's default.
    pub network: Option<String>,
    pub mounts: Vec<Mount>,
    /// Whether workers run without the engine's seccomp and AppArmor profiles, which block image builders.
    pub is_unconfined: bool,
    /// The agent binary for the engine's architecture.
    pub agent: Agent,
}

impl Docker {
    pub fn new(settings: Settings) -> Self {
        let loader_owner = agent::LoaderOwner::new(&settings.owner);
        Self { settings, loader_owner, client: Arc::default(), machine: Arc::default() }
    }

    /// The address of the engine's machine on the workers' network. Workers of a local engine reach a node there, if
    /// the node listens on it.
    ///
    /// # Errors
    /// If the engine does not answer, or the network has no gateway.
    pub async fn gateway(&self) -> Result<IpAddr, Failure> {
        let name = self.settings.network.as_deref().unwrap_or(BRIDGE);
        let client = self.connect().await?;
        let network = client.call(CALL_TIMEOUT, client.docker.inspect_network(name, None)).await?;

        let ranges = network.ipam.and_then(|ipam| ipam.config).unwrap_or_default();
        let gateway = ranges.into_iter().find_map(|range| match range.gateway {
            Some(gateway) => gateway.parse().ok(),
            None => first_address(&range.subnet?),
        });
        gateway.ok_or_else(|| Failure::new(FailureKind::Refused, format!("the network {name} has no gateway")))
    }

    /// Removes the agent's volume, unless a container uses it. The next worker reinstalls the agent.
    pub async fn remove_agent_volume(&self) -> Result<(), Failure> {
        agent::remove_volume(&self.connect().await?, self.settings.agent.volume()).await;
        Ok(())
    }

    /// The client of the earlier calls, unless it is stale.
    async fn connect(&self) -> Result<Client, Failure> {
        let current = self.client().clone().filter(|client| !client.is_stale());
        match current {
            Some(client) => Ok(client),
            None => self.reconnect().await,
        }
    }

    async fn reconnect(&self) -> Result<Client, Failure> {
        let connected = Client::connect(&self.settings.engine).await;
        *self.client() = connected.as_ref().ok().cloned();
        connected
    }

    fn client(&self) -> MutexGuard<'_, Option<Client>> {
        self.client.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The container's status, if it exists. Fails if the container belongs to another owner.
    async fn observe_owned(&self, client: &Client, id: &str) -> Result<Option<ObservedWorker>, Failure> {
        let Some(container) = client.inspect(id).await? else { return Ok(None) };
        inspect::observe(&self.settings.owner, &container).map(Some)
    }

    async fn read_status(&self, worker: &str) -> Result<Option<ObservedWorker>, Failure> {
        let client = self.connect().await?;
        let Some(mut observed) = self.observe_owned(&client, &worker_name(worker)).await? else { return Ok(None) };
        if observed.message.is_empty() && observed.failure().is_some() {
            observed.message = client.tail(&observed.id, 1).await?.pop().unwrap_or_default();
        }
        Ok(Some(observed))
    }

    async fn stop_worker(&self, id: &str) -> Result<(), Failure> {
        let client = self.connect().await?;
        if self.observe_owned(&client, id).await?.is_none() {
            return Ok(());
        }

        let grace = i32::try_from(STOP_GRACE_PERIOD.as_secs()).unwrap_or(i32::MAX);
        let options = StopContainerOptionsBuilder::default().t(grace).build();
        let stopped =
            client.call(STOP_GRACE_PERIOD + CALL_TIMEOUT, client.docker.stop_container(id, Some(options))).await;
        stopped.map(drop).or_else(ApiError::ignore_not_found).map_err(Failure::from)
    }

    /// Removes a container. A worker's services go first, so that a repeated call still finds them.
    async fn remove(&self, id: &str) -> Result<(), Failure> {
        let client = self.connect().await?;
        let Some(container) = client.inspect(id).await? else { return Ok(()) };
        let observed = inspect::observe(&self.settings.owner, &container)?;

        for service in inspect::service_names(&container) {
            let name = services::container_name(&observed.worker, service);
            if let Some(service) = self.observe_owned(&client, &name).await? {
                remove_container(&client, &service.id).await?;
            }
        }
        remove_container(&client, &observed.id).await
    }

    async fn list_workers(&self) -> Result<Vec<WorkerEntry>, Failure> {
        let client = self.connect().await?;
        let labels = container::owner_labels(&self.settings.owner).map(|(key, value)| format!("{key}={value}"));
        let filters = HashMap::from([("label".to_owned(), labels.to_vec())]);
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let containers = client.call(CALL_TIMEOUT, client.docker.list_containers(Some(options))).await?;

        let listed = containers.into_iter().filter_map(|container| {
            Some(WorkerEntry { id: container.id?, worker: container.labels?.remove(container::WORKER_ID_LABEL)? })
        });
        Ok(listed.collect())
    }

    async fn machine(&self, client: &Client) -> Result<&Machine, Failure> {
        self.machine.get_or_try_init(|| Machine::fetch(client)).await
    }

    async fn fetch_capabilities(&self) -> Result<Capabilities, Failure> {
        Ok(self.machine(&self.connect().await?).await?.capabilities.clone())
    }

    async fn fetch_gpu_host(&self) -> Result<Option<GpuHost>, Failure> {
        let client = self.connect().await?;
        let Some(name) = self.machine(&client).await?.hostname.clone() else { return Ok(None) };
        let taken = machine::taken_gpus(&client).await?;
        Ok(Some(GpuHost { name, taken }))
    }

    async fn probe(&self) -> Result<Health, Failure> {
        self.settings.agent.check()?;
        let started_at = Instant::now();
        let client = self.reconnect().await?;
        Ok(Health { version: client.version, latency: started_at.elapsed() })
    }
}

async fn remove_container(client: &Client, id: &str) -> Result<(), Failure> {
    let deadline = Instant::now() + REMOVE_TIMEOUT;
    loop {
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        match client.call(REMOVE_TIMEOUT, client.docker.remove_container(id, Some(options))).await {
            // Another caller is removing the container. Wait until it is gone.
            Err(error) if error.is_conflict() && Instant::now() < deadline => {
                tokio::time::sleep(client::POLL_INTERVAL).await;
            }
            removed => return removed.or_else(ApiError::ignore_not_found).map_err(Failure::from),
        }
    }
}

/// The first address of a subnet, such as 172.17.0.1 of 172.17.0.0/16. Docker 20.10 uses this address as the gateway of
/// its default bridge, but does not report it.
fn first_address(range: &str) -> Option<IpAddr> {
    let network: Ipv4Addr = range.split_once('/')?.0.parse().ok()?;
    network.to_bits().checked_add(1).map(|first| Ipv4Addr::from_bits(first).into())
}

impl WorkerProviderIdentity for Docker {
    fn kind(&self) -> &'static str {
        "docker"
    }

    fn name(&self) -> &str {
        &self.settings.owner.provider
    }

    fn capabilities(&self) -> ProviderFuture<'_, Capabilities> {
        self.fetch_capabilities().boxed()
    }

    fn gpu_host(&self) -> ProviderFuture<'_, Option<GpuHost>> {
        self.fetch_gpu_host().boxed()
    }
}

impl WorkerLifecycle for Docker {
    fn create<'a>(&'a self, spec: &'a WorkerSpec, steps: OnCreateStep<'a>) -> ProviderFuture<'a, ObservedWorker> {
        self.create_worker(spec, steps).boxed()
    }

    fn status<'a>(&'a self, worker: &'a str) -> ProviderFuture<'a, Option<ObservedWorker>> {
        self.read_status(worker).boxed()
    }

    fn stop<'a>(&'a self, id: &'a str) -> ProviderFuture<'a, ()> {
        self.stop_worker(id).boxed()
    }

    fn destroy<'a>(&'a self, id: &'a str) -> ProviderFuture<'a, ()> {
        self.remove(id).boxed()
    }

    fn list(&self) -> ProviderFuture<'_, Vec<WorkerEntry>> {
        self.list_workers().boxed()
    }
}

impl WorkerHealth for Docker {
    fn check(&self) -> ProviderFuture<'_, Health> {
        self.probe().boxed()
    }
}

impl WorkerLogs for Docker {
    fn tail<'a>(&'a self, id: &'a str, lines: u32) -> ProviderFuture<'a, Vec<String>> {
        async move {
            let client = self.connect().await?;
            match self.observe_owned(&client, id).await? {
                Some(observed) => client.tail(&observed.id, lines).await,
                None => Ok(Vec::new()),
            }
        }
        .boxed()
    }

    fn service<'a>(
        &'a self,
        worker: &'a str,
        service: &'a str,
        lines: u32,
    ) -> ProviderFuture<'a, Option<ObservedService>> {
        self.read_service(worker, service, lines).boxed()
    }
}

impl WorkerNetwork for Docker {
    fn machine_address(&self) -> ProviderFuture<'_, Option<IpAddr>> {
        async move { if self.settings.engine.is_local() { self.gateway().await.map(Some) } else { Ok(None) } }.boxed()
    }
}

impl Provider for Docker {}
