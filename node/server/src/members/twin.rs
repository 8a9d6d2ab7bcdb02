//! Detects another process with this node's identity, which exists if its machine or its data directory was copied.
//!
//! Each of the two would vote and acknowledge entries without knowing what the other one has promised. So only one may take
//! part in the cluster:
//!
//! - A node that starts at another address than before first looks whether it still runs at the old one. Until it knows, it
//!   sends nothing to other members ([`Peers::hold_back`]), and they do not know its new address. So it has no part in Raft
//!   yet. If there is an answer, this process is the copy, and ends.
//! - If the node did not run while its copy started, both get that far. The state then decides whom the others follow: the
//!   start with the highest number, and among equal ones that which was committed first. The other process hears of that
//!   with the answers to its Hellos. It looks whether somebody runs there, and ends: what was promised last, was promised
//!   there.
//!
//! `address.toml` has the address at which the node ran last. A process that gives way writes down that of the other one, so
//! that it also gives way if it is started again.

use std::{sync::Arc, time::Duration};

use hodei_client::{
    failure::Failure,
    net::{connector, local::is_local, tls},
    pki::node_files::note_address,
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

/// How often an address is tried before it counts as deserted.
const PROBE_ATTEMPTS: usize = 2;
/// How long one try may take. Meanwhile the node says nothing, and readers of the output that it holds wait. The address of a machine
/// that is gone never answers.
const PROBE_TIMEOUT: Duration = Duration::from_millis(750);

/// Where to look for another process before this one takes part in the cluster. `before` is where the node ran last, `now`
/// where it is reached now.
#[must_use]
pub fn suspect(before: Option<&str>, now: &str) -> Option<String> {
    // Nobody else can listen on an address of this machine on which this process listens. A copy on another machine may have
    // been told the same name or address, though.
    let is_here = || now.parse::<std::net::SocketAddr>().is_ok_and(|now| is_local(now.ip()));
    before.filter(|before| *before != now || !is_here()).map(str::to_owned)
}

/// Looks for another process with this node's identity.
pub struct TwinDetector {
    pub myself: Arc<LocalNode>,
    /// Is told to hold back messages, and hears whom others follow.
    pub peers: Arc<Peers>,
    /// Where the node's address is noted.
    pub dir: Arc<DataDir>,
}

impl TwinDetector {
    /// Returns if another process is this node. `suspect` is where it may run; until this has looked there, the node must
    /// hold back its messages.
    pub async fn found(&self, suspect: Option<String>) -> Failure {
        if let Some(address) = suspect
            && self.runs_at(&address).await
        {
            return self.give_way(address).await;
        }
        let dir = self.dir.clone();
        let address = self.myself.address();
        if let Ok(Err(failure)) = spawn_blocking(move || note_address(&dir, &address)).await {
            tracing::warn!(%failure, "cannot save this node's address");
        }
        self.peers.speak();
        let mut followed = self.peers.followed();
        loop {
            if followed.changed().await.is_err() {
                return std::future::pending().await;
            }
            let Some((address, start_counter)) = followed.borrow_and_update().clone() else { continue };
            if !self.myself.is_overtaken(&address, start_counter) {
                continue;
            }
            if self.runs_at(&address).await {
                return self.give_way(address).await;
            }
            // That start has ended, or `identity.toml` is an older copy.
            tracing::warn!(address, "other members have a stale address for this node; announcing the current one");
            let own = self.myself.own.clone();
            let dir = self.dir.clone();
            let now = self.myself.address();
            if let Ok(Err(failure)) = spawn_blocking(move || own.say_again(&dir, &now, start_counter)).await {
                tracing::warn!(%failure, "cannot announce this node's address");
            }
        }
    }

    /// Whether a process answers at `address` that proves this node's identity and is not this one.
    async fn runs_at(&self, address: &str) -> bool {
        let name = tls::node_name(self.myself.node);
        let tls = self.peers.tls().borrow().clone();
        // No start has the number 0, so nobody takes this for news.
        let request = HelloRequest { start_counter: 0, ..self.myself.request(&self.peers, 0) };
        for _ in 0..PROBE_ATTEMPTS {
            let answer = async {
                let channel = connector::connect(address, &name, tls.clone()).await.ok()?;
                hello::say(&self.peers, channel, request.clone()).await.ok()
            };
            if let Ok(Some(answer)) = timeout(PROBE_TIMEOUT, answer).await {
                return answer.process != self.myself.own.process;
            }
        }
        false
    }

    async fn give_way(&self, address: String) -> Failure {
        let dir = self.dir.clone();
        let node = self.myself.node;
        let failure = Failure::not_allowed(format!(
            "HODEI-NODE-001: node {node} already runs at {address}, and {} is a copy of its data directory: only one of them may \
             run. To make this machine a node of its own, empty the directory and use `join`",
            dir.path().display()
        ));
        if let Ok(Err(failure)) = spawn_blocking(move || note_address(&dir, &address)).await {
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
        assert_eq!(suspect(None, "127.0.0.1:7"), None, "its first start");
        assert_eq!(suspect(Some("127.0.0.1:7"), "127.0.0.1:7"), None);
        assert_eq!(suspect(Some("127.0.0.1:7"), "127.0.0.2:7").as_deref(), Some("127.0.0.1:7"));
        // Copied with its configuration: a name, or an address that this machine does not have.
        assert_eq!(suspect(Some("n3.example:7"), "n3.example:7").as_deref(), Some("n3.example:7"));
        assert_eq!(suspect(Some("192.0.2.3:7"), "192.0.2.3:7").as_deref(), Some("192.0.2.3:7"));
    }
}
