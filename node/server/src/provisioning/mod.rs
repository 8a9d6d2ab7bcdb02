//! Creates and removes the workers that the state wants, on the engines for which this node acts.
//!
//! The leader decides which workers there should be (`leader::term`, [`hodei_scheduler::provision()`]). Each node compares the
//! state that it has applied with what its engines have, and nobody calls it. A node acts for an engine on its own machine,
//! and the leader acts for engines that any node can reach.
//!
//! [`run`] makes the node's first providers ([`initial`]). It keeps one task for each wanted worker ([`lifecycle`]) and one sweep for
//! each provider ([`sweep`]). All of them can be dropped and begun again at any point, here or on another node.

mod addresses;
mod agents;
mod engines;
mod initial;
mod inspector;
mod lifecycle;
mod notes;
mod size;
mod spec;
mod sweep;
mod trouble;
pub mod uploads;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use hodei_raft::{Handle, Leadership, Topic};
use hodei_state::{
    State,
    command::{Command, Envelope},
    ids::{Caller, ClusterId, NodeId, WorkerId},
    outcome::Outcome,
    provider::Provider,
};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use self::engines::Engines;
pub use self::engines::secret_settings;
pub use self::{
    addresses::WorkerListeners,
    agents::Agents,
    initial::{InitialProvider, wanted},
    inspector::Inspector,
    notes::Notes,
};
use crate::{pki::authorities::Authorities, secret_sources::Sources, secrets::KeyRing};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to look again though nothing seems to have changed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait after a proposal or an engine's call that failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the tasks share.
#[derive(Clone)]
pub struct Provisioner {
    pub handle: Handle,
    /// The cluster, whose containers are told from those of others by its id.
    pub cluster: ClusterId,
    /// Knows the tokens of wanted workers.
    pub key_ring: Arc<KeyRing>,
    pub sources: Sources,
    /// Knows the CA that the tokens name.
    pub authorities: Authorities,
    /// Providers may keep files here, each in a directory of its own.
    pub directory: PathBuf,
    /// Opens the node's port on the networks of engines.
    pub listeners: WorkerListeners,
    pub agents: Agents,
    pub notes: Notes,
}

/// Makes the node's first providers, and keeps the tasks of its engines, until `stop`.
pub async fn run(acting: Provisioner, first: Vec<InitialProvider>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => {}
        ((), ()) = async { tokio::join!(initial::make(&acting, first), follow(&acting)) } => {}
    }
}

/// Ends only with the replica.
async fn follow(acting: &Provisioner) {
    let mut leadership = acting.handle.leadership();
    let mut changes = acting.handle.subscribe(Topic::Providers);
    let mut engines =
        Engines::new(acting.cluster, acting.key_ring.clone(), acting.sources.clone(), acting.directory.clone());
    let mut tasks = Tasks::default();
    loop {
        changes.borrow_and_update();
        let leads = matches!(*leadership.borrow_and_update(), Leadership::Leading { .. });
        let state = acting.handle.view().state;
        let mine: Vec<_> =
            state.providers().filter(|provider| acts(&state, provider, acting.handle.node_id(), leads)).collect();
        engines.read_links(&state, &mine).await;
        tasks.follow(&state, &mut engines, acting, leads);
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            Some(_) = tasks.running.join_next() => {}
            // A secret that a provider names may have changed.
            () = tokio::time::sleep(RESYNC_INTERVAL) => {}
        }
    }
}

/// Whether this node acts for a provider.
fn acts(state: &State, provider: &Provider, me: NodeId, leads: bool) -> bool {
    provider.node.map_or(leads, |node| state.data_holder(node) == me)
}

/// One task per worker and per provider. Dropping this ends them.
#[derive(Default)]
struct Tasks {
    running: JoinSet<()>,
    /// Each with its provider.
    workers: BTreeMap<WorkerId, (String, AbortHandle)>,
    sweeps: BTreeMap<String, AbortHandle>,
}

impl Tasks {
    /// Begins the tasks that are missing, and ends those that are no longer this node's.
    fn follow(&mut self, state: &State, engines: &mut Engines, acting: &Provisioner, leads: bool) {
        let me = acting.handle.node_id();
        let mine: BTreeSet<&str> = state
            .providers()
            .filter(|provider| acts(state, provider, me, leads))
            .map(|provider| provider.name.as_str())
            .collect();
        let wanted: BTreeMap<WorkerId, &str> = state
            .made_workers()
            .filter(|made| made.gone_at.is_none() && mine.contains(made.provider.as_str()))
            .map(|made| (made.id, made.provider.as_str()))
            .collect();
        let mut built = BTreeMap::new();
        for provider in mine.iter().filter_map(|name| state.provider(name)) {
            let (engine, is_new) = engines.of(state, provider);
            // Tasks keep their engine, so they begin again with the new one.
            if is_new {
                self.forget(&provider.name);
            }
            built.insert(provider.name.as_str(), engine);
        }
        self.workers.retain(|id, (_, task)| {
            if !wanted.contains_key(id) {
                task.abort();
            }
            wanted.contains_key(id) && !task.is_finished()
        });
        self.sweeps.retain(|name, task| {
            if !built.contains_key(name.as_str()) {
                task.abort();
            }
            built.contains_key(name.as_str()) && !task.is_finished()
        });
        for (name, engine) in &built {
            self.sweeps
                .entry((*name).to_owned())
                .or_insert_with(|| self.running.spawn(sweep::run(acting.clone(), (*name).to_owned(), engine.clone())));
        }
        for (id, name) in wanted {
            let Some(engine) = built.get(name) else { continue };
            self.workers.entry(id).or_insert_with(|| {
                (name.to_owned(), self.running.spawn(lifecycle::run(acting.clone(), id, engine.clone())))
            });
        }
    }

    /// Ends the tasks of a provider.
    fn forget(&mut self, provider: &str) {
        self.sweeps.remove(provider).iter().for_each(AbortHandle::abort);
        self.workers.retain(|_, (name, task)| {
            if name == provider {
                task.abort();
            }
            name != provider
        });
    }
}

impl Provisioner {
    /// Proposes a command until its outcome is known, and waits until this node's own state shows it. Otherwise a task on a node
    /// that does not lead would do the last step again.
    async fn commit(&self, command: Command) -> Outcome {
        let caller = Caller::Node(self.handle.node_id());
        loop {
            let envelope = Envelope { caller, command: command.clone() };
            match self.handle.propose(envelope, self.handle.deadline(PROPOSE_TIMEOUT)).await {
                Ok(reply) => {
                    while let Err(error) =
                        self.handle.wait_applied(reply.position.index, self.handle.deadline(PROPOSE_TIMEOUT)).await
                    {
                        tracing::debug!(%error, "this node is behind");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    return reply.outcome;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot commit a worker report; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}
