//! The other members: their addresses ([`AddressBook`]), channels to them ([`Peers`]), and their liveness ([`hello`]).
//!
//! An address only says where to connect. The node that is dialled there has to prove with its certificate that it is
//! `<id>.node.hodei.internal`. Every address comes with its node's start counter, which grows with each start and each
//! move. The address with the highest counter is used, whether it comes from the state, from an authenticated Hello or
//! from another member's answer.

pub mod hello;
pub mod outages;
pub mod warnings;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use hodei_client::{
    net::{connector, tls},
    pki::address_book::AddressBook,
};
use hodei_proto::v1::HelloResponse;
use hodei_raft::{LatencySamples, Status};
use hodei_scheduler::upgrade::{MemberUpgrade, ReachableMembers};
use hodei_state::{State, ids::NodeId};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::sync::watch;
use tonic::transport::Channel;

use self::{outages::Outages, warnings::Warnings};

/// The first feature level whose releases report a node's health in its Hellos.
const HEALTH_LEVEL: u32 = 5;

/// The last contact with a member.
#[derive(Clone, Debug)]
pub struct LastContact {
    pub at: Instant,
    /// Whether a Hello to the member has failed since this contact.
    pub lost: bool,
    /// The log index that the member had applied.
    pub applied_index: u64,
    /// The version of the member's binary.
    pub version: String,
    /// The member's upgrade status.
    pub upgraded: MemberUpgrade,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ChannelKind {
    Control,
    Bulk,
}

/// Tracks the members' addresses and liveness, and creates channels to them.
pub struct Peers {
    me: NodeId,
    tls: watch::Receiver<Arc<ClientConfig>>,
    book: watch::Sender<AddressBook>,
    channels: Mutex<HashMap<(NodeId, ChannelKind), (String, Channel)>>,
    started_at: Instant,
    last_contacts: Mutex<HashMap<NodeId, LastContact>>,
    /// A member counts as alive if it was heard within this time.
    pub liveness_window: Duration,
    /// Added to timeouts and liveness windows when the disk or the network is slow.
    slack: Mutex<Duration>,
    healthy_at: Mutex<HashMap<NodeId, Instant>>,
    round_trips: Mutex<HashMap<NodeId, LatencySamples>>,
    pub outages: Outages,
    /// Whether this node sends nothing to other members, because a [copy of it](crate::members::twin) may be running.
    held_back: AtomicBool,
    /// The address and start counter of another process that has taken over this node's id, if members report one.
    superseded_by: watch::Sender<Option<(String, u64)>>,
    pub warnings: Arc<Warnings>,
}

impl Peers {
    pub fn new(
        me: NodeId,
        tls: watch::Receiver<Arc<ClientConfig>>,
        book: AddressBook,
        liveness_window: Duration,
    ) -> Self {
        Self {
            me,
            tls,
            book: watch::channel(book).0,
            channels: Mutex::default(),
            started_at: Instant::now(),
            last_contacts: Mutex::default(),
            liveness_window,
            slack: Mutex::default(),
            healthy_at: Mutex::default(),
            round_trips: Mutex::default(),
            outages: Outages::default(),
            held_back: AtomicBool::new(false),
            superseded_by: watch::Sender::new(None),
            warnings: Arc::default(),
        }
    }

    /// Sends nothing to other members until [`Peers::resume_sending`], neither for Raft nor otherwise.
    pub fn hold_back(&self) {
        self.held_back.store(true, Ordering::SeqCst);
    }

    /// Resumes sending after [`Peers::hold_back`].
    pub fn resume_sending(&self) {
        self.held_back.store(false, Ordering::SeqCst);
    }

    pub fn is_silent(&self) -> bool {
        self.held_back.load(Ordering::SeqCst)
    }

    /// Watches for another process that has taken over this node's id, and yields its address and start counter.
    pub fn superseded_by(&self) -> watch::Receiver<Option<(String, u64)>> {
        self.superseded_by.subscribe()
    }

    pub fn book(&self) -> watch::Receiver<AddressBook> {
        self.book.subscribe()
    }

    /// Records the address that a node has announced with `start_counter`.
    pub fn learn(&self, node: NodeId, address: &str, start_counter: u64) {
        if node != self.me {
            self.book.send_if_modified(|book| book.learn(node, address, start_counter));
        }
    }

    /// Copies the members' addresses from the state. A removed member is forgotten only once it has left Raft's
    /// membership. Until then Raft needs its address, even for the change that removes it.
    pub fn sync_addresses(&self, state: &State, raft: &Status) {
        for member in state.members() {
            if member.removed_at.is_some() && !raft.has_member(member.id) {
                self.forget(member.id);
            } else {
                self.learn(member.id, &member.address, member.start_counter);
            }
        }
    }

    /// Records this node's health, and which members are healthy now.
    pub fn check_health(&self, state: &State, raft: &Status) {
        *self.slack.lock() = raft.slack;
        *self.warnings.own_health.lock() = raft.unhealthy;
        let healthy: Vec<_> = state.members().map(|member| member.id).filter(|node| self.is_healthy(*node)).collect();
        self.healthy_at.lock().extend(healthy.into_iter().map(|node| (node, Instant::now())));
    }

    /// Whether a member answers, and [reports](hodei_raft::Handle::unhealthy) a reachable leader and a working disk.
    pub fn is_healthy(&self, node: NodeId) -> bool {
        self.is_alive(node) && self.warnings.unhealthy(self.me, node).is_none()
    }

    /// Whether a member is known to reach the leader. False for older releases, which do not report a missing leader.
    pub fn reaches_leader(&self, node: NodeId) -> bool {
        let reports_health = || {
            node == self.me || self.last_contact(node).is_some_and(|seen| seen.upgraded.supported_level >= HEALTH_LEVEL)
        };
        self.is_healthy(node) && reports_health()
    }

    /// When a member was last seen healthy, or when this process started if it never was.
    pub fn last_healthy(&self, node: NodeId) -> Instant {
        self.healthy_at.lock().get(&node).copied().unwrap_or(self.started_at)
    }

    /// Whether a member is this node, or was heard recently.
    pub fn is_alive(&self, node: NodeId) -> bool {
        node == self.me || self.heard_within(node, self.liveness_window)
    }

    /// The leader, if a majority still follows it as far as this node can know. A follower must have heard from the
    /// leader lately, and the leader itself must have heard from a majority lately.
    pub fn leader(&self, raft: &Status) -> Option<NodeId> {
        let majority = || raft.voters.iter().filter(|&&voter| self.is_alive(voter)).count() * 2 > raft.voters.len();
        let is_confirmed = |leader| self.is_alive(leader) && (leader != self.me || majority());
        raft.leader.filter(|&leader| raft.quorum && is_confirmed(leader))
    }

    /// Extends a timeout by the slack for slow disks and networks.
    fn with_slack(&self, timeout: Duration) -> Duration {
        timeout + *self.slack.lock()
    }

    /// The live member with the highest sustained round-trip time.
    pub fn slowest_member(&self) -> Option<(NodeId, Duration)> {
        let times: Vec<_> = self.round_trips.lock().iter().map(|(node, times)| (*node, times.sustained())).collect();
        times.into_iter().filter(|(node, _)| self.is_alive(*node)).max_by_key(|(_, time)| *time)
    }

    /// Forgets a removed member, so that it is no longer dialled.
    fn forget(&self, node: NodeId) {
        self.book.send_if_modified(|book| book.forget(node));
        self.channels.lock().retain(|(to, _), _| *to != node);
        self.outages.forget(node);
        self.warnings.forget(node);
        self.last_contacts.lock().remove(&node);
        self.healthy_at.lock().remove(&node);
        self.round_trips.lock().remove(&node);
    }

    pub fn record_contact(&self, node: NodeId, applied_index: u64, version: &str, upgraded: MemberUpgrade) {
        let version = version.to_owned();
        let contact = LastContact { at: Instant::now(), lost: false, applied_index, version, upgraded };
        self.last_contacts.lock().insert(node, contact);
    }

    /// Records a member's answer to a Hello.
    pub fn record_response(&self, answer: &HelloResponse) {
        self.outages.record_success(answer.node_id);
        let upgraded = hello::upgrade_status(answer.speaks_level, answer.finalize_in_ms);
        self.record_contact(answer.node_id, answer.applied_index, &answer.version, upgraded);
        self.warnings.record_node_report(answer.node_id, answer.warnings.clone());
    }

    /// Notifies [`Peers::superseded_by`] if the answer shows that another process has superseded this one.
    fn check_superseded(&self, myself: &hello::LocalNode, answer: &HelloResponse) {
        let address = answer.members.get(&self.me);
        let start = answer.start_counters.get(&self.me);
        if let (Some(address), Some(&start)) = (address, start)
            && myself.is_superseded_by(address, start)
        {
            self.superseded_by.send_replace(Some((address.clone(), start)));
        }
    }

    /// Records that a member has failed to answer. It stops counting as alive at once.
    pub fn record_failure(&self, node: NodeId, status: &tonic::Status) {
        if let Some(address) = self.book.borrow().address(node) {
            self.outages.record_failure(node, address, status);
        }
        if let Some(contact) = self.last_contacts.lock().get_mut(&node) {
            contact.lost = true;
        }
    }

    /// Why a member is unreachable at its address. `None` if it is reachable, or if the outage has only just begun.
    pub fn unreachable(&self, node: NodeId) -> Option<String> {
        self.outages.reason(node)
    }

    pub fn last_contact(&self, node: NodeId) -> Option<LastContact> {
        self.last_contacts.lock().get(&node).cloned()
    }

    /// When a member was last heard, or when this process started if it never was.
    pub fn silent_since(&self, node: NodeId) -> Instant {
        if node == self.me {
            return Instant::now();
        }
        self.last_contacts.lock().get(&node).map_or(self.started_at, |contact| contact.at)
    }

    /// Whether a member was heard within `window`, and has not failed to answer since.
    pub fn heard_within(&self, node: NodeId, window: Duration) -> bool {
        let window = self.with_slack(window);
        self.last_contacts.lock().get(&node).is_some_and(|contact| !contact.lost && contact.at.elapsed() <= window)
    }

    /// The members that were heard within `window`, and have not failed to answer since.
    pub fn all_heard_within(&self, window: Duration) -> Vec<NodeId> {
        self.upgrade_statuses_within(window).into_keys().collect()
    }

    /// The upgrade status of each member that was heard within `window` and has not failed to answer since.
    pub fn upgrade_statuses_within(&self, window: Duration) -> ReachableMembers {
        let window = self.with_slack(window);
        let contacts = self.last_contacts.lock();
        let heard = contacts.iter().filter(|(_, contact)| !contact.lost && contact.at.elapsed() <= window);
        heard.map(|(&node, contact)| (node, contact.upgraded)).collect()
    }

    /// The TLS configuration with which this node dials its peers.
    pub fn tls(&self) -> watch::Receiver<Arc<ClientConfig>> {
        self.tls.clone()
    }

    /// A lazily connecting channel to a member, cached until the member's address changes. `None` if the address is
    /// unknown or messages are held back.
    pub fn channel_to(&self, node: NodeId) -> Option<Channel> {
        self.cached_channel(node, ChannelKind::Control)
    }

    /// Like [`Peers::channel_to`], but on a separate connection, so that large transfers do not hold up Raft.
    pub fn bulk_channel_to(&self, node: NodeId) -> Option<Channel> {
        self.cached_channel(node, ChannelKind::Bulk)
    }

    /// A new channel, which shares its connection with no other.
    pub fn dedicated_channel_to(&self, node: NodeId) -> Option<Channel> {
        self.new_channel(node, &self.address_to_dial(node)?)
    }

    fn address_to_dial(&self, node: NodeId) -> Option<String> {
        if self.is_silent() {
            return None;
        }
        self.book.borrow().address(node).map(str::to_owned)
    }

    fn cached_channel(&self, node: NodeId, kind: ChannelKind) -> Option<Channel> {
        let address = self.address_to_dial(node)?;
        let mut channels = self.channels.lock();
        if let Some((cached_address, channel)) = channels.get(&(node, kind))
            && *cached_address == address
        {
            return Some(channel.clone());
        }

        let channel = self.new_channel(node, &address)?;
        channels.insert((node, kind), (address, channel.clone()));
        Some(channel)
    }

    fn new_channel(&self, node: NodeId, address: &str) -> Option<Channel> {
        let channel = connector::lazy_channel(address, &tls::node_name(node), self.tls.clone());
        channel.inspect_err(|error| tracing::warn!(node, address, %error, "a member's address is malformed")).ok()
    }
}

impl hodei_raft::Dialer for Peers {
    fn channel(&self, node: NodeId) -> Option<Channel> {
        self.channel_to(node)
    }
}
