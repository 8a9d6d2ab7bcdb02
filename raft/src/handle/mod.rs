//! The only way to the replicated state. A [`Handle`] is cheap to clone and works on every node.
//!
//! ```text
//! propose ─ leads? ─ yes ─ queue ─ Coalescer ─ one entry, stamped ─ openraft ─ Machine ─ outcome to each waiter
//!                  └ no ── queue ─ ForwardTask ─ one call to the leader ─ Service ─ (the same there)
//! read ─ queue ─ ReadIndexTask ─ read index at the leader, one for all that wait ─ applied here? ─ View
//! ```
//!
//! No call waits longer than its deadline. The handle owns every task; [`Handle::shutdown`] stops them.
//!
//! Public calls return boxed futures. An `async fn` would be compiled, with much of openraft, in each crate that polls
//! it.
//!
//! If the state of a replica differs from what a majority computed at the same index, the replica stops itself
//! ([`Handle::fatal`], `HODEI-STATE-001`). It deletes nothing, so that operators can find out why the states differ. To
//! bring the replica back, remove its `db/` and `snapshots/` if the log reaches far enough, or join it as a new member.

mod clocks;
mod compact;
mod compare;
mod election;
mod failover;
mod forward;
mod health;
mod leadership;
mod members;
mod once;
pub(crate) mod propose;
mod quorum;
mod read;
mod space;
mod start;
mod status;
mod transfer;
mod upcoming;

use std::{iter::Peekable, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use hodei_common::retry::Backoff;
use hodei_state::{
    State,
    command::{Command, Envelope},
    ids::{Caller, NodeId},
    level::FIRST_LEVEL,
    outcome::Outcome,
    spec::{Body, Execution, JobSpec},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::Instant,
};

use self::{forward::Forwarder, propose::Proposer, quorum::Quorum, read::ReadIndex, space::DiskSpace};
pub use self::{
    health::Unhealthy,
    leadership::{Election, Leadership},
    once::Deduplication,
    propose::MAX_COMMAND,
    start::{start, start_simulated},
    status::{ClusterFull, PeerStatus, Status},
    transfer::LeaderTerm,
    upcoming::UpcomingEntry,
};
pub(crate) use self::{propose::Answer, read::read_index_on_leader};
use crate::{
    codec,
    config::Config,
    error::{Fatal, NotDone, ProposeError, ReadError},
    log_store::Log,
    machine::{
        JobWatch, Raft, Replica, Snapshots, Topic, WriteBehind,
        copy::{self, StateCopy},
    },
    network::peers::Peers,
    os::blocking,
    types::Position,
};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(200));

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// Result of the command; a refusal by the state is a result, too.
    pub outcome: Outcome,
    /// The entry that contains the command.
    pub position: Position,
}

/// A command as it is proposed, with the facts that its retries need.
struct EncodedCommand {
    bytes: Bytes,
    required_level: u32,
    /// Whether it is a [`Command::Once`].
    is_once: bool,
}

/// A cheap copy of the state as of a position.
#[derive(Clone)]
pub struct View {
    pub state: State,
    /// The last entry that this state contains.
    pub position: Position,
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("View").field("position", &self.position).finish_non_exhaustive()
    }
}

#[derive(Clone)]
pub struct Handle {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) config: Config,
    pub(crate) raft: Raft,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) space: Arc<DiskSpace>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) peers: Peers,
    pub(crate) quorum: Quorum,
    leadership: watch::Sender<Leadership>,
    elections: leadership::Elections,
    term_clock: watch::Receiver<Option<leadership::TermClock>>,
    /// Notified when an append stream from the leader fails.
    pub(crate) leader_stream_broken: Arc<Notify>,
    /// The newest transfer of leadership that this node has started.
    transfer: Mutex<Option<transfer::StartedTransfer>>,
    proposer: Proposer,
    upcoming: watch::Sender<Option<UpcomingEntry>>,
    forwarder: Forwarder,
    pub(crate) reads: ReadIndex,
    pub(crate) write_behind: WriteBehind,
    fatal: watch::Sender<Option<Fatal>>,
    stopping: watch::Sender<bool>,
    full: Mutex<Option<ClusterFull>>,
    tasks: Mutex<JoinSet<()>>,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").field("node", &self.inner.config.node_id).finish_non_exhaustive()
    }
}

impl Handle {
    pub fn node_id(&self) -> NodeId {
        self.inner.config.node_id
    }

    /// The time to add to a timeout that was chosen for a LAN with fast disks, given the currently measured latency.
    pub fn slack(&self) -> Duration {
        self.inner.peers.timeouts.slack()
    }

    /// The deadline for an operation that starts now: its `usual` timeout plus [`Handle::slack`].
    pub fn deadline(&self, usual: Duration) -> Instant {
        Instant::now() + usual + self.slack()
    }

    /// Sends a command to the leader, and waits for its outcome.
    ///
    /// Retries until `deadline`, even if an earlier try may have taken effect. These retries apply an unsafe command at
    /// most once ([`hodei_state::request`]). The error says whether the command certainly had no effect, or whether its
    /// outcome is unknown.
    pub fn propose(&self, envelope: Envelope, deadline: Instant) -> BoxFuture<'_, Result<Reply, ProposeError>> {
        self.propose_with(envelope, Deduplication::OwnRetries, deadline)
    }

    /// As [`Handle::propose`], for a caller that has retries of its own, or needs no deduplication.
    pub fn propose_with(
        &self,
        envelope: Envelope,
        deduplication: Deduplication,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Reply, ProposeError>> {
        match deduplication.request_id(&envelope.command) {
            Some(request) => Box::pin(self.propose_once(envelope, request, deadline)),
            None => Box::pin(self.propose_as_is(envelope, deadline)),
        }
    }

    fn propose_as_is(
        &self,
        envelope: Envelope,
        deadline: Instant,
    ) -> impl Future<Output = Result<Reply, ProposeError>> + Send + '_ {
        // Keep the envelope out of the future to save memory: thousands of proposals may wait at once.
        let command = EncodedCommand {
            bytes: codec::encode_command(&envelope),
            required_level: envelope.command.feature_level(),
            is_once: matches!(envelope.command, Command::Once(_)),
        };
        drop(envelope);
        self.propose_encoded(command, deadline)
    }

    async fn propose_encoded(&self, command: EncodedCommand, deadline: Instant) -> Result<Reply, ProposeError> {
        let EncodedCommand { bytes: command, required_level, is_once } = command;
        self.check_level_linearizable(required_level, deadline).await?;
        if command.len() > MAX_COMMAND {
            return Err(NotDone::TooLarge { bytes: command.len(), limit: MAX_COMMAND }.into());
        }

        let mut leadership = self.inner.leadership.subscribe();
        // Once any attempt has an unknown outcome, the error must say so, however later attempts fail.
        let mut unknown_outcome = None;
        let mut last_rejection = NotDone::NoLeader;
        let mut backoff = RETRY_BACKOFF;
        loop {
            let role = *leadership.borrow_and_update();
            match self.try_propose(role, &command, deadline).await {
                Some(Answer::Applied(position, outcomes)) => {
                    let outcome = outcomes.into_iter().next();
                    let outcome = outcome.expect("an entry has one outcome per command");

                    // The state keeps no refusal, so an earlier try that is still under way may yet be accepted.
                    if let (true, Outcome::Refused(refusal), Some(reason)) = (is_once, &outcome, &unknown_outcome) {
                        return Err(ProposeError::Unknown(format!("{reason}; the next try was refused: {refusal}")));
                    }
                    return Ok(Reply { outcome, position });
                }
                Some(Answer::NotDone(reason)) => {
                    if self.is_stopping() {
                        return Err(unknown_outcome.map_or(NotDone::Stopped.into(), ProposeError::Unknown));
                    }
                    last_rejection = reason;
                }
                Some(Answer::Unknown(reason)) => unknown_outcome = Some(reason),
                None => {}
            }

            if Instant::now() >= deadline {
                return Err(unknown_outcome.map_or(last_rejection.into(), ProposeError::Unknown));
            }
            wait_before_retry(&mut backoff, &mut leadership, deadline).await;
        }
    }

    /// Submits the command once, locally or through the leader. Returns `None` if no leader is ready.
    async fn try_propose(&self, role: Leadership, command: &Bytes, deadline: Instant) -> Option<Answer> {
        let leadership_changed = self.leadership_changed(role);
        match role {
            Leadership::Leading { .. } => {
                Some(self.inner.proposer.submit(vec![command.clone()], None, deadline, leadership_changed).await)
            }
            Leadership::Following { leader: Some(leader) } => {
                Some(self.inner.forwarder.submit(leader, command.clone(), deadline, leadership_changed).await)
            }
            Leadership::Preparing { .. } | Leadership::Following { leader: None } => None,
        }
    }

    /// Resolves when this node's [`Leadership`] differs from `role`.
    async fn leadership_changed(&self, role: Leadership) {
        let mut leadership = self.inner.leadership.subscribe();
        // The handle itself owns the sender, so waiting cannot fail.
        drop(leadership.wait_for(|now| *now != role).await);
    }

    /// Submits a command that another node forwarded. It is never forwarded again.
    pub(crate) async fn submit_forwarded(&self, command: Bytes, deadline: Instant) -> Answer {
        let mut leadership = self.inner.leadership.subscribe();
        let ready = leadership.wait_for(|role| !matches!(role, Leadership::Preparing { .. }));
        let role = match tokio::time::timeout_at(deadline, ready).await {
            Ok(Ok(role)) => *role,
            Ok(Err(_)) => return Answer::NotDone(NotDone::Stopped),
            Err(_) => return Answer::NotDone(NotDone::NoLeader),
        };
        if !matches!(role, Leadership::Leading { .. }) {
            return Answer::NotDone(NotDone::NoLeader);
        }

        self.inner.proposer.submit(vec![command], None, deadline, self.leadership_changed(role)).await
    }

    /// Proposes commands of the leader's background tasks, such as the scheduler. They are appended in `term` or not at
    /// all, and are never forwarded or retried. The outcomes are in the order of the commands.
    ///
    /// The commands may span several log entries. So after an error some of them may have been applied, and the caller
    /// must read the state again.
    pub fn propose_in_term(
        &self,
        term: u64,
        commands: Vec<Command>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Outcome>, ProposeError>> {
        Box::pin(async move {
            commands.iter().try_for_each(|command| self.check_level(command))?;

            let caller = Caller::Node(self.node_id());
            let mut outcomes = Vec::with_capacity(commands.len());
            let mut encoded =
                commands.into_iter().map(|command| codec::encode_command(&Envelope { caller, command })).peekable();
            while encoded.peek().is_some() {
                let group = take_commands_for_entry(&mut encoded);
                let leadership_changed = self.leadership_changed(Leadership::Leading { term });
                match self.inner.proposer.submit(group, Some(term), deadline, leadership_changed).await {
                    Answer::Applied(_, group_outcomes) => outcomes.extend(group_outcomes),
                    Answer::NotDone(NotDone::NoLeader) => return Err(NotDone::LeadershipOver { term }.into()),
                    Answer::NotDone(reason) => return Err(reason.into()),
                    Answer::Unknown(reason) => return Err(ProposeError::Unknown(reason)),
                }
            }
            Ok(outcomes)
        })
    }

    /// A linearizable read: the returned state contains every write that any node acknowledged before this call.
    pub fn read(&self, deadline: Instant) -> BoxFuture<'_, Result<View, ReadError>> {
        Box::pin(async move {
            let mut leadership = self.inner.leadership.subscribe();
            let mut backoff = RETRY_BACKOFF;
            let position = loop {
                leadership.borrow_and_update();
                let reason = match self.inner.reads.confirm(deadline).await {
                    Ok(position) => break position,
                    Err(reason) => reason,
                };

                if self.is_stopping() {
                    return Err(ReadError::Stopped);
                }
                if Instant::now() >= deadline {
                    return Err(ReadError::NoQuorum(reason));
                }
                wait_before_retry(&mut backoff, &mut leadership, deadline).await;
            };

            self.wait_applied(position.index, deadline).await?;
            Ok(self.view())
        })
    }

    /// Waits until this node has applied the entry at `index`.
    pub fn wait_applied(&self, index: u64, deadline: Instant) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            let mut applied = self.inner.replica.applied();
            let reached = applied.wait_for(|applied| applied.is_some_and(|id| id.index() >= index));
            match tokio::time::timeout_at(deadline, reached).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(ReadError::Stopped),
                Err(_) => Err(ReadError::NoQuorum(format!("this node has not caught up with entry {index}"))),
            }
        })
    }

    /// Returns this node's local state, which may be stale.
    pub fn view(&self) -> View {
        let replicated = self.inner.replica.replicated();
        View { state: replicated.state, position: replicated.applied.map_or_default(Position::from) }
    }

    /// Passes the local state to `read` without copying it, for checks that every request needs. `read` must be quick,
    /// because it blocks `apply`.
    pub fn inspect<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        self.inner.replica.with(|replicated| read(&replicated.state))
    }

    /// Wakes the receiver when a change to `topic` was applied; the value is the index of the entry. Several changes
    /// may cause one wake-up.
    pub fn subscribe(&self, topic: Topic) -> watch::Receiver<u64> {
        let applied = self.inner.replica.with(|replicated| replicated.applied.map_or(0, |id| id.index()));
        self.inner.replica.topics.subscribe(topic, applied)
    }

    /// A subscription to a set of jobs, which is empty at first.
    pub fn watch_jobs(&self) -> JobWatch {
        self.inner.replica.topics.jobs.subscribe()
    }

    /// Whether the members lack memory or disk space for more state. Check this before proposing new work.
    pub fn full(&self) -> Option<ClusterFull> {
        self.inner.full.lock().clone()
    }

    pub fn set_full(&self, full: Option<ClusterFull>) {
        self.inner.write_behind.set_memory_short(full.as_ref().is_some_and(|full| full.is_memory_short));
        *self.inner.full.lock() = full;
    }

    /// Subscribes to changes of leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// The newest elections that this node has seen since its start, newest first.
    pub fn elections(&self) -> Vec<Election> {
        self.inner.elections.lock().iter().copied().collect()
    }

    /// Subscribes to the submissions that this leader is about to propose on an idle cluster. The subscriber responds
    /// to each value with a proposal or with [`UpcomingEntry::release`]. The value is `None` while no entry waits.
    pub fn upcoming(&self) -> watch::Receiver<Option<UpcomingEntry>> {
        self.inner.upcoming.subscribe()
    }

    /// Writes the local state to a new file and verifies the file. Does not block commands.
    ///
    /// # Errors
    /// If the file cannot be written, or fails verification.
    pub fn copy_to(&self, path: std::path::PathBuf) -> BoxFuture<'_, std::io::Result<StateCopy>> {
        let Inner { replica, write_behind, snapshots, .. } = &*self.inner;
        Box::pin(copy::copy(replica.clone(), write_behind.stage(), snapshots.next_token(), path))
    }

    /// Returns the bytes of a [`Body`]: a small one is stored inline, and a large one is read from its payload file.
    pub fn body<'a>(&'a self, body: &'a Body) -> BoxFuture<'a, Result<Bytes, std::io::Error>> {
        Box::pin(async move {
            match body {
                Body::Inline(bytes) => Ok(Bytes::copy_from_slice(bytes)),
                Body::Payload { digest, .. } => {
                    let digest = *digest;
                    let replica = self.inner.replica.clone();
                    blocking(move || replica.payloads.read(&digest)).await?
                }
            }
        })
    }

    /// Reads what the agent executes for a job, from the job's row or its payload file.
    pub fn execution<'a>(&'a self, spec: &'a JobSpec) -> BoxFuture<'a, Result<Execution, std::io::Error>> {
        Box::pin(async move {
            let bytes = self.body(&spec.body).await?;
            hodei_state::codec::decode_execution(&bytes)
                .map_err(|error| std::io::Error::new(std::io::ErrorKind::InvalidData, error.to_string()))
        })
    }

    /// Resolves when this replica must stop. The process must then log the code and exit with a non-zero status.
    pub fn fatal(&self) -> BoxFuture<'_, Fatal> {
        Box::pin(async move {
            let mut fatal = self.inner.fatal.subscribe();
            match fatal.wait_for(Option::is_some).await.map(|fatal| fatal.clone()) {
                Ok(Some(fatal)) => fatal,
                _ => std::future::pending().await,
            }
        })
    }

    /// Stops all tasks and writes staged changes to disk. Callers that still wait get the error that the node is
    /// stopping.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let was_stopping = self.inner.stopping.send_replace(true);
            if was_stopping {
                return;
            }

            if let Err(error) = self.inner.raft.shutdown().await {
                tracing::warn!(%error, "openraft did not end cleanly");
            }
            let mut tasks = std::mem::take(&mut *self.inner.tasks.lock());
            tasks.shutdown().await;

            let inner = self.inner.clone();
            let stop_writing = move || {
                inner.snapshots.close();
                inner.write_behind.stop();
            };
            if blocking(stop_writing).await.is_err() {
                tracing::error!("the write-behind thread did not end cleanly");
            }

            if let Err(error) = self.inner.log.close().await {
                tracing::error!(%error, "the log did not close cleanly");
            }
        })
    }

    pub(crate) fn feature_level(&self) -> u32 {
        self.inner.replica.with(|replicated| replicated.state.feature_level())
    }

    /// Checks that the cluster's feature level allows the command. Uses the local state, which may be stale.
    pub(crate) fn check_level(&self, command: &Command) -> Result<(), NotDone> {
        self.check_required_level(command.feature_level())
    }

    fn check_required_level(&self, needed: u32) -> Result<(), NotDone> {
        let level = self.feature_level().max(FIRST_LEVEL);
        if needed > level { Err(NotDone::FeatureLevel { needed, level }) } else { Ok(()) }
    }

    /// Checks that the cluster has the `needed` feature level. If the local state says no, catches up with the leader
    /// and checks again, so that a lagging node does not reject new commands after an upgrade.
    async fn check_level_linearizable(&self, needed: u32, deadline: Instant) -> Result<(), NotDone> {
        if self.check_required_level(needed).is_ok() {
            return Ok(());
        }
        match self.read(deadline).await {
            Ok(_) => self.check_required_level(needed),
            Err(ReadError::NoQuorum(reason)) => Err(NotDone::NoQuorum(reason)),
            Err(ReadError::Stopped) => Err(NotDone::Stopped),
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.inner.stopping.borrow()
    }
}

/// Takes as many commands as fit into one log entry, but at least one.
fn take_commands_for_entry(commands: &mut Peekable<impl Iterator<Item = Bytes>>) -> Vec<Bytes> {
    let mut bytes = 0;
    let mut group = Vec::new();
    while let Some(command) = commands.next_if(|next| {
        group.is_empty()
            || (group.len() < propose::MAX_ENTRY_COMMANDS && bytes + next.len() <= propose::MAX_ENTRY_BYTES)
    }) {
        bytes += command.len();
        group.push(command);
    }
    group
}

/// Waits between two attempts, unless the leadership changes earlier.
async fn wait_before_retry(backoff: &mut Backoff, leadership: &mut watch::Receiver<Leadership>, deadline: Instant) {
    if tokio::time::timeout_at(deadline.min(Instant::now() + backoff.peek()), leadership.changed()).await.is_err() {
        backoff.next_delay();
    }
}
