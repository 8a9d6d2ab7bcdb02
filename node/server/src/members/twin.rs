//! Detects another process with this node's identity, which exists if its machine or its data directory was copied.
//!
//! Each of the two would vote and acknowledge entries without knowing what the other has promised. So only one may take
//! part in the cluster:
//!
//! - A node that starts at a new address first probes its previous address. Meanwhile it sends nothing to other members
//!   ([`Peers::hold_back`]), so they do not learn the new address and it takes no part in Raft. If the probe is
//!   answered, this process is the copy, and exits.
//! - If the original was down while the copy started, both pass that probe. The state then decides which process the
//!   other members talk to: the one with the highest start counter or, in a tie, the one that was committed first. The
//!   loser learns this from the answers to its Hellos. It probes the winner's address and exits if the winner runs,
//!   because the winner has made the latest promises.
//!
//! `address.toml` holds the address at which the node last ran. A process that yields records the address of its twin,
//! so that it yields again after a restart.

use std::{sync::Arc, time::Duration};

use hodei_client::{
    failure::Failure,
    net::{connector, local::is_local, tls},
    pki::node_files::save_address,
};
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::HelloRequest;
use tokio::time::timeout;

use crate::{
    data_dir::DataDir,
    members::peers::{
        Peers,
        hello::{self, LocalNode},
    },
};

/// After this many unanswered probes of an address, the node assumes that no copy of itself runs there.
const PROBE_ATTEMPTS: usize = 2;
/// The timeout of one probe. It is short, because a probe of a machine that is gone always takes this long. Meanwhile
/// this node sends nothing to other members, and readers of its job logs wait.
const PROBE_TIMEOUT: Duration = Duration::from_millis(750);

/// The address to probe for a twin before this process takes part in the cluster. `previous` is the address at which
/// the node last ran, and `current` is its current address.
pub fn address_to_probe(previous: Option<&str>, current: &str) -> Option<String> {
    // No twin can listen on a local address that this process has bound. Any other address must be probed even if it is
    // unchanged, because a copy on another machine may be configured with the same one.
    let is_local_address = || current.parse::<std::net::SocketAddr>().is_ok_and(|current| is_local(current.ip()));
    previous.filter(|previous| *previous != current || !is_local_address()).map(str::to_owned)
}

/// Looks for another process with this node's identity.
pub struct TwinDetector {
    pub myself: Arc<LocalNode>,
    /// Holds back messages during the first probe, and reports which address the other members have for this node.
    pub peers: Arc<Peers>,
    /// Stores the node's address.
    pub dir: Arc<DataDir>,
}

impl TwinDetector {
    /// Resolves when another process with this node's identity is detected. The node must hold back its messages until
    /// the `suspect` address has been probed.
    pub async fn detect(&self, suspect: Option<String>) -> Failure {
        if let Some(address) = suspect
            && self.runs_at(&address).await
        {
            return self.yield_to_twin(address).await;
        }

        self.save_own_address().await;
        self.peers.resume_sending();

        // From now on, watch for members that have recorded another process under this node's id.
        let mut superseded_by = self.peers.superseded_by();
        loop {
            if superseded_by.changed().await.is_err() {
                return std::future::pending().await;
            }
            let Some((address, start_counter)) = superseded_by.borrow_and_update().clone() else { continue };
            if !self.myself.is_superseded_by(&address, start_counter) {
                continue;
            }
            if self.runs_at(&address).await {
                return self.yield_to_twin(address).await;
            }

            // The other process has exited, or `identity.toml` was restored from an older copy.
            tracing::warn!(address, "other members have a stale address for this node; announcing the current one");
            self.announce_own_address(start_counter).await;
        }
    }

    async fn save_own_address(&self) {
        let dir = self.dir.clone();
        let address = self.myself.address();
        let saved = spawn_blocking(move || save_address(&dir, &address)).await;
        if let Ok(Err(failure)) = saved {
            tracing::warn!(%failure, "cannot save this node's address");
        }
    }

    /// Announces this node's address with a start counter above `known_counter`, which the other members have recorded.
    async fn announce_own_address(&self, known_counter: u64) {
        let announcer = self.myself.announcer.clone();
        let dir = self.dir.clone();
        let address = self.myself.address();
        let announced = spawn_blocking(move || announcer.announce_address(&dir, &address, known_counter)).await;
        if let Ok(Err(failure)) = announced {
            tracing::warn!(%failure, "cannot announce this node's address");
        }
    }

    /// Whether a different process with this node's identity answers at `address`.
    async fn runs_at(&self, address: &str) -> bool {
        let name = tls::node_name(self.myself.node);
        let tls = self.peers.tls().borrow().clone();
        // Real start counters are never 0, so the receiver does not take this Hello for an address change.
        let request = HelloRequest { start_counter: 0, ..self.myself.request(&self.peers, 0) };

        for _ in 0..PROBE_ATTEMPTS {
            let answer = async {
                let channel = connector::connect(address, &name, tls.clone()).await.ok()?;
                hello::send(&self.peers, channel, request.clone()).await.ok()
            };
            if let Ok(Some(answer)) = timeout(PROBE_TIMEOUT, answer).await {
                return answer.process != self.myself.announcer.process;
            }
        }
        false
    }

    async fn yield_to_twin(&self, address: String) -> Failure {
        let dir = self.dir.clone();
        let node = self.myself.node;
        let failure = Failure::not_allowed(format!(
            "HODEI-NODE-001: node {node} already runs at {address}, and {} is a copy of its data directory: only one of them may \
             run. To make this machine a node of its own, empty the directory and use `join`",
            dir.path().display()
        ));

        if let Ok(Err(failure)) = spawn_blocking(move || save_address(&dir, &address)).await {
            tracing::warn!(%failure, "cannot save the address of the other process");
        }
        failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_stays_where_it_was_looks_nowhere() {
        assert_eq!(address_to_probe(None, "127.0.0.1:7"), None, "its first start");
        assert_eq!(address_to_probe(Some("127.0.0.1:7"), "127.0.0.1:7"), None);
        assert_eq!(address_to_probe(Some("127.0.0.1:7"), "127.0.0.2:7").as_deref(), Some("127.0.0.1:7"));
        // Copied with its configuration: a name, or an address that this machine does not have.
        assert_eq!(address_to_probe(Some("n3.example:7"), "n3.example:7").as_deref(), Some("n3.example:7"));
        assert_eq!(address_to_probe(Some("192.0.2.3:7"), "192.0.2.3:7").as_deref(), Some("192.0.2.3:7"));
    }
}
