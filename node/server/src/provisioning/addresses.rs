//! Where workers reach the cluster.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use hodei_client::net::local::is_local;
use hodei_providers::{Failure, FailureKind, Provider};
use hodei_state::State;
use tokio::{
    net::{TcpListener, lookup_host},
    sync::mpsc,
    time::timeout,
};

use crate::config::AdvertisedAddress;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens this node's port on more addresses. A node that listens only on loopback is unreachable from a container, so
/// it also listens on its machine's address in the engine's network.
#[derive(Clone)]
pub struct WorkerListeners {
    main: SocketAddr,
    listeners: mpsc::Sender<TcpListener>,
}

impl WorkerListeners {
    /// `main` is the node's gRPC socket. The server accepts connections on every listener sent through `listeners`.
    pub const fn new(main: SocketAddr, listeners: mpsc::Sender<TcpListener>) -> Self {
        Self { main, listeners }
    }

    /// Listens on this address too, if the node does not do so already. Returns the address for workers.
    async fn open(&self, address: IpAddr) -> Result<SocketAddr, Failure> {
        let address = SocketAddr::new(address, self.main.port());
        match TcpListener::bind(address).await {
            Ok(listener) => {
                tracing::info!(%address, "listening for workers");
                // Fails if the node is stopping.
                let _ = self.listeners.send(listener).await;
            }
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                // Nodes on different loopback addresses can share a port, so the listener may be another cluster's.
                if address.ip().is_loopback() && self.main.ip().is_loopback() {
                    return Ok(self.main);
                }
            }
            Err(error) => {
                let message =
                    format!("workers would reach this node at {address}, but it cannot listen there: {error}");
                return Err(Failure::new(FailureKind::Refused, message));
            }
        }
        Ok(address)
    }
}

/// The node addresses that a worker of this engine can reach. Names are resolved here, so that the worker needs no DNS.
pub(super) async fn for_workers(
    state: &State,
    listeners: &WorkerListeners,
    engine: &dyn Provider,
) -> Result<Vec<SocketAddr>, Failure> {
    // Prefer this machine's address in the engine's network, and start listening there.
    let mut addresses = Vec::new();
    let machine = engine.machine_address().await?;
    // The address is not local if the engine is rootless or runs in a virtual machine.
    if let Some(address) = machine.filter(|address| is_local(*address)) {
        addresses.push(listeners.open(address).await?);
    }

    let mut member_addresses = resolve_members(state).await;
    member_addresses.retain(|address| !addresses.contains(address));
    addresses.extend(member_addresses);

    if addresses.is_empty() && machine.is_some() {
        // The nodes listen only on loopback, as with `dev`. Open the port on this machine's external address.
        let detected = AdvertisedAddress::Any { port: listeners.main.port(), v6: false }.find(&[], None, None).await;
        let external_ip = detected.ok().and_then(|text| text.parse::<SocketAddr>().ok()).map(|address| address.ip());
        if let Some(ip) = external_ip.filter(|ip| !ip.is_loopback()) {
            addresses.push(listeners.open(ip).await?);
        }
    }

    // If a custom provider gives an address that is not local, an administrator has configured it as this machine's
    // public address behind NAT. Put it first.
    if let Some(public) = machine.filter(|address| engine.kind() == "custom" && !is_local(*address)) {
        let public = SocketAddr::new(public, listeners.main.port());
        addresses.retain(|other| *other != public);
        addresses.insert(0, public);
    }

    if addresses.is_empty() {
        let message = "no node has an address that a worker can reach: start the nodes with --advertise";
        let on_machine = if engine.kind() == "custom" {
            ", or set address=127.0.0.1 if the workers run on this machine"
        } else {
            ""
        };
        return Err(Failure::new(FailureKind::Refused, format!("{message}{on_machine}")));
    }
    Ok(addresses)
}

/// Resolves the advertised addresses of all members, except those that only work on the member's own machine.
async fn resolve_members(state: &State) -> BTreeSet<SocketAddr> {
    let mut addresses = BTreeSet::new();
    for member in state.members().filter(|member| member.removed_at.is_none()) {
        if let Ok(Ok(found)) = timeout(RESOLVE_TIMEOUT, lookup_host(&member.address)).await {
            addresses.extend(found.filter(|address| !address.ip().is_loopback() && !address.ip().is_unspecified()));
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn workers_are_not_sent_to_another_listener_on_loopback() {
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let taken = other.local_addr().unwrap();
        let main = SocketAddr::from(([127, 0, 0, 2], taken.port()));

        let listeners = WorkerListeners::new(main, mpsc::channel(1).0);
        assert_eq!(listeners.open(taken.ip()).await.unwrap(), main);
    }
}
