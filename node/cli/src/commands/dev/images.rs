//! Container jobs under `dev`: if the user has access to a Docker engine, the first node provisions workers on it.

use std::{env, os::unix::net::UnixStream, path::Path, time::Duration};

use hodei_client::{files::Files, pki::node_identity::Identity};
use hodei_proto::v1::ListPoolsRequest;
use hodei_providers::{
    Failure, Owner, WorkerLifecycle as _,
    docker::{self, Agent, Docker, Endpoint, Settings},
};
use tokio::time::{sleep, timeout};

use super::directory::ClusterDirectory;
use crate::{client::Client, output};

const SOCKET: &str = "/var/run/docker.sock";
/// The provider that the first node creates.
const PROVIDER: &str = "docker-1";

/// How long the first node may take to create its pool.
const POOL_CREATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The Docker engine that the first node will use, if the user has access to it.
pub(super) fn engine() -> Option<Endpoint> {
    let found = docker::discover(|name| env::var(name).ok());
    let found = found
        .inspect_err(|failure| output::note(format_args!("container jobs are unavailable: {}", failure.message)))
        .ok()?;
    match found.map_or_else(|| Endpoint::Socket(SOCKET.into()), |found| found.endpoint()) {
        Endpoint::Socket(path) if UnixStream::connect(&path).is_err() => None,
        engine => Some(engine),
    }
}

/// Waits until the pool for container jobs exists, and warns if such jobs would fail.
pub(super) async fn wait_ready(client: &Client, agent: &Path) {
    if let Ok(Err(failure)) = Agent::read(agent).map(|agent| agent.check()) {
        output::note(format_args!("warning: container jobs will fail: {}", failure.message));
    }

    let has_pool = || async {
        let pools = client.read(&ListPoolsRequest {});
        pools.await.is_ok_and(|answer| !answer.pools.is_empty())
    };
    let created = async {
        while !has_pool().await {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(POOL_CREATION_TIMEOUT, created).await.is_err() {
        output::note("container jobs will wait: the first node has not created its pool yet");
    }
}

/// Removes the cluster's containers, and the volume with the agent binary, from Docker. The nodes must have exited.
pub(super) async fn clear(engine: Endpoint, agent: &Path, directory: &ClusterDirectory) {
    if let Err(failure) = remove(engine, agent, directory).await {
        output::note(format_args!(
            "some containers may be left: docker ps --all --filter label=hodei.worker: {failure}"
        ));
    }
}

async fn remove(engine: Endpoint, agent: &Path, directory: &ClusterDirectory) -> Result<(), Failure> {
    // If the first node has no identity file, it never ran, so there is nothing to remove.
    let files = Files::new("data directory", &directory.path().join("node1"));
    let identity = files.read_toml::<Identity>("identity.toml");
    let (Ok(Some(identity)), Ok(agent)) = (identity, Agent::read(agent)) else { return Ok(()) };

    let engine = Docker::new(Settings {
        owner: Owner { cluster: identity.cluster_id.to_string(), provider: PROVIDER.to_owned() },
        engine,
        network: None,
        mounts: Vec::new(),
        is_unconfined: false,
        agent,
    });
    for worker in engine.list().await? {
        engine.destroy(&worker.id).await?;
    }
    engine.remove_agent_volume().await
}
