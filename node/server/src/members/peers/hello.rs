//! Heartbeats between nodes: a periodic Hello tells every member this node's id and address.
//!
//! A Hello has four purposes:
//!
//! - It spreads addresses. If a node starts under another address, the others learn it at once, and a command writes it
//!   to the state ([`commit`]).
//! - It shows which nodes are alive, and which of them are [healthy](Peers::is_healthy).
//! - It finds the other members again. If all of them have moved, the node asks its seeds.
//! - It reports the node's current feature level and the highest one that it supports. These decide when an upgrade is
//!   finalized ([`crate::members::upgrade`]).

use std::{collections::HashSet, sync::Arc, time::Duration};

use hodei_client::net::{connector, tls};
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::{HelloRequest, HelloResponse, peer_service_client::PeerServiceClient};
use hodei_raft::{FoundingId, Handle};
use hodei_scheduler::upgrade::MemberUpgrade;
use hodei_state::{
    State,
    command::{Command, Envelope, NodeHello},
    ids::{Caller, ClusterId, NodeId},
    level::FIRST_LEVEL,
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{self, Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;
use tonic::{Status, transport::Channel};

use super::Peers;
use crate::{
    data_dir::DataDir,
    error,
    members::upgrade::{Announcement, Announcer},
};

/// Interval between Hellos to one member. Several of them fit into two election timeouts.
const HELLO_INTERVAL: Duration = Duration::from_millis(300);
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How many Hellos may wait to be committed. Further ones are dropped; their senders repeat them anyway.
const INBOX_CAPACITY: usize = 64;

/// The identity and address of this node.
#[derive(Clone, Debug)]
pub struct LocalNode {
    pub cluster: ClusterId,
    /// Distinguishes this cluster from others that were founded from the same bootstrap files, and so share its id.
    pub founding: FoundingId,
    pub node: NodeId,
    /// The feature level, address and start counter that this node announces.
    pub announcer: Arc<Announcer>,
}

impl LocalNode {
    /// Where others reach this node.
    pub fn address(&self) -> String {
        self.announcer.announcement().address
    }

    /// Whether another process has taken over this node's id. `address` and `start_counter` are what the other members
    /// have recorded for that id.
    pub fn is_superseded_by(&self, address: &str, start_counter: u64) -> bool {
        let current = self.announcer.announcement();
        start_counter > current.start_counter || (start_counter == current.start_counter && address != current.address)
    }

    fn command(&self) -> NodeHello {
        let Announcement { level, start_counter, address } = self.announcer.announcement();
        NodeHello {
            node: self.node,
            address,
            start_counter,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: level,
        }
    }

    pub fn request(&self, peers: &Peers, applied_index: u64) -> HelloRequest {
        let hello = self.command();
        let MemberUpgrade { supported_level, agrees_in_ms } = self.announcer.upgrade_status();

        HelloRequest {
            cluster_id: self.cluster.to_string(),
            founding: self.founding.0,
            node_id: hello.node,
            address: hello.address,
            start_counter: hello.start_counter,
            version: hello.version,
            feature_level: hello.feature_level,
            applied_index,
            warnings: Some(peers.warnings.local_report()),
            speaks_level: supported_level,
            finalize_in_ms: agrees_in_ms,
        }
    }
}

/// A member's upgrade status, from the fields of its Hello. The release of feature level 1 leaves these fields empty.
pub fn upgrade_status(speaks_level: u32, finalize_in_ms: Option<u64>) -> MemberUpgrade {
    MemberUpgrade { supported_level: speaks_level.max(FIRST_LEVEL), agrees_in_ms: finalize_in_ms }
}

/// A queue of Hellos whose start counter is higher than the one in the state. [`commit`] proposes them.
pub type Inbox = mpsc::Sender<NodeHello>;

/// The queue of Hellos to commit. Its receiver is for [`commit`].
pub fn inbox() -> (Inbox, mpsc::Receiver<NodeHello>) {
    mpsc::channel(INBOX_CAPACITY)
}

/// Whether a Hello is newer than what the state knows of its node.
pub fn is_newer_than_state(state: &State, hello: &NodeHello) -> bool {
    state
        .member(hello.node)
        .is_some_and(|member| member.removed_at.is_none() && member.start_counter < hello.start_counter)
}

/// Commits the Hellos that are new to the state, until `stop`.
pub async fn commit(handle: Handle, mut inbox: mpsc::Receiver<NodeHello>, stop: CancellationToken) {
    while let Some(Some(hello)) = stop.run_until_cancelled(inbox.recv()).await {
        if !is_newer_than_state(&handle.view().state, &hello) {
            continue;
        }

        let node = hello.node;
        let envelope = Envelope { caller: Caller::Node(node), command: Command::NodeHello(hello) };
        let proposing = handle.propose(envelope, handle.deadline(COMMIT_TIMEOUT));
        // If this fails, the next Hello is committed instead.
        if let Some(Err(error)) = stop.run_until_cancelled(proposing).await {
            tracing::debug!(node, %error, "a member's address is not committed yet");
        }
    }
}

/// The task that sends Hellos.
pub struct HelloSender {
    pub myself: LocalNode,
    pub peers: Arc<Peers>,
    /// Addresses at which there may be a member.
    pub seeds: Vec<String>,
    pub handle: Handle,
    /// Where the address book is kept.
    pub dir: Arc<DataDir>,
    /// The queue through which this node's own Hello is committed to the state.
    pub inbox: Inbox,
    /// Cancelled when a member reports that this node was removed.
    pub removed: CancellationToken,
    /// Whether a peer with a different [`FoundingId`] has answered. That error is logged only once.
    pub met_other_founding: bool,
}

type HelloResult = (Recipient, Result<HelloResponse, Status>);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Recipient {
    Member(NodeId),
    Seed(String),
}

impl HelloSender {
    /// Sends Hellos until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut ticks = time::interval(HELLO_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut book = self.peers.book();
        let mut in_flight = HashSet::new();
        let mut hellos = JoinSet::new();

        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => self.send_hellos(&mut in_flight, &mut hellos),
                Some(joined) = hellos.join_next() => match joined {
                    Ok((to, answer)) => {
                        in_flight.remove(&to);
                        self.handle_result(&to, answer);
                    }
                    Err(error) => tracing::error!(%error, "a Hello task failed"),
                },
                Ok(()) = book.changed() => self.save_book().await,
            }
        }
    }

    /// Sends a Hello to every member and seed that has none in flight.
    fn send_hellos(&self, in_flight: &mut HashSet<Recipient>, hellos: &mut JoinSet<HelloResult>) {
        let view = self.handle.view();
        let raft = self.handle.status();
        self.peers.sync_addresses(&view.state, &raft);
        self.peers.check_health(&view.state, &raft);

        let own_hello = self.myself.command();
        if is_newer_than_state(&view.state, &own_hello) {
            // If the queue is full, the next tick retries.
            let _ = self.inbox.try_send(own_hello);
        }

        let members: Vec<_> = self.peers.book().borrow().entries().map(|(node, ..)| Recipient::Member(node)).collect();
        for to in members.into_iter().chain(self.seeds.iter().cloned().map(Recipient::Seed)) {
            let Some(channel) = self.channel(&to) else { continue };
            let was_idle = in_flight.insert(to.clone());
            if was_idle {
                let request = self.myself.request(&self.peers, view.position.index);
                let peers = self.peers.clone();
                let sent_at = Instant::now();
                hellos.spawn(async move {
                    let answer = send(&peers, channel, request).await;
                    if let Ok(answer) = &answer {
                        peers.round_trips.lock().entry(answer.node_id).or_default().record(sent_at.elapsed());
                    }
                    (to, answer)
                });
            }
        }
    }

    fn channel(&self, to: &Recipient) -> Option<Channel> {
        match to {
            Recipient::Member(node) => self.peers.channel_to(*node),
            Recipient::Seed(_) if self.peers.is_silent() => None,
            // Any node may answer at a seed. The id in its answer is verified later, when it is dialled as a member.
            Recipient::Seed(address) => connector::lazy_channel(address, tls::ANY_NODE, self.peers.tls()).ok(),
        }
    }

    /// Handles the result of a Hello. A seed address that has answered is not contacted as a seed again.
    fn handle_result(&mut self, to: &Recipient, answer: Result<HelloResponse, Status>) {
        match answer {
            Ok(answer) => {
                if let Recipient::Seed(address) = to {
                    tracing::info!(address, node = answer.node_id, "found a member");
                    self.seeds.retain(|seed| seed != address);
                }
                self.handle_response(&answer);
            }
            Err(status) => {
                tracing::debug!(?to, reason = status.message(), "no answer to Hello");
                if let Recipient::Member(node) = to {
                    self.peers.record_failure(*node, &status);
                }

                match error::detail(&status).as_ref().map(|detail| detail.code.as_str()) {
                    Some(error::code::REMOVED) => self.removed.cancel(),
                    Some(error::code::OTHER_FOUNDING) if !self.met_other_founding => {
                        self.met_other_founding = true;
                        tracing::error!(peer = ?to, "{}", status.message());
                    }
                    _ => {}
                }
            }
        }
    }

    fn handle_response(&self, answer: &HelloResponse) {
        self.peers.record_response(answer);
        self.peers.outages.record_report(answer.node_id, &self.myself.address(), &answer.unreachable);

        self.peers.check_superseded(&self.myself, answer);
        for (node, address) in &answer.members {
            self.peers.learn(*node, address, answer.start_counters.get(node).copied().unwrap_or(0));
        }
    }

    async fn save_book(&self) {
        let book = self.peers.book().borrow().clone();
        let dir = self.dir.clone();
        let written = spawn_blocking(move || dir.write_toml("peers.toml", &book)).await;
        match written {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => tracing::warn!(%failure, "cannot save the members' addresses"),
            Err(error) => tracing::error!(%error, "the task that saves the members' addresses failed"),
        }
    }
}

/// Sends another Hello to every recently heard member, and waits up to [`Peers::liveness_window`] for the answers. A
/// member that does not answer [stops counting as alive](Peers::record_failure).
pub async fn refresh_liveness(peers: &Peers, myself: &LocalNode, applied_index: u64) {
    let hellos = peers.all_heard_within(peers.liveness_window).into_iter().filter_map(|node| {
        let hello = send(peers, peers.channel_to(node)?, myself.request(peers, applied_index));
        Some(async move {
            match time::timeout(peers.with_slack(peers.liveness_window), hello).await {
                Ok(Ok(answer)) => peers.record_response(&answer),
                Ok(Err(status)) => peers.record_failure(node, &status),
                Err(_) => peers.record_failure(node, &Status::deadline_exceeded("no answer in time")),
            }
        })
    });
    futures::future::join_all(hellos).await;
}

/// Sends one Hello.
///
/// # Errors
/// The request times out, or the other node rejects it.
pub async fn send(peers: &Peers, channel: Channel, request: HelloRequest) -> Result<HelloResponse, Status> {
    let mut request = tonic::Request::new(request);
    let timeout = peers.with_slack(HELLO_TIMEOUT);
    request.set_timeout(timeout);

    match time::timeout(timeout, PeerServiceClient::new(channel).hello(request)).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no answer in time")),
    }
}
