//! Creates and removes the workers that the state asks for, on the engines that this node manages.
//!
//! The leader decides which workers should exist (`leader::term`, [`hodei_scheduler::provision()`]), but calls no
//! other node. Each node reconciles its engines with the state that it has applied. A node manages the engines on its
//! own machine, and the leader manages those that any node can reach.
//!
//! [`run`] registers the node's initial providers ([`initial`]). It keeps one task per worker ([`lifecycle`]) and one
//! per provider ([`sweep`]). All of them can be dropped and restarted at any point, here or on another node.

mod addresses;
mod agents;
mod engines;
mod gpus;
mod health;
mod initial;
mod inspector;
mod lifecycle;
mod notes;
mod service_mask;
mod services;
mod size;
mod spec;
mod sweep;
pub mod uploads;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use hodei_logs::bundles::Bundles;
use hodei_raft::{Deduplication, Handle, Leadership, Topic};
use hodei_state::{
    State,
    command::{Command, Envelope},
    ids::{Caller, ClusterId, NodeId, RequestId, WorkerId},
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
    initial::{InitialProvider, initial_providers},
    inspector::Inspector,
    notes::ProgressMessages,
};
use crate::{pki::ca_tracker::CaTracker, secret_sources::Sources, secrets::KeyRing};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to reconcile even without a change notification.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a failed proposal or engine call.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the tasks share.
#[derive(Clone)]
pub struct Provisioner {
    pub handle: Handle,
    /// Distinguishes this cluster's workers from others on the same engine.
    pub cluster: ClusterId,
    /// Derives the enrollment tokens of workers.
    pub key_ring: Arc<KeyRing>,
    pub sources: Sources,
    /// Supplies the CA whose hash is part of each token.
    pub ca_tracker: CaTracker,
    /// Providers may keep files here, each in a directory of its own.
    pub directory: PathBuf,
    /// Opens the node's port on the networks of engines.
    pub listeners: WorkerListeners,
    pub agents: Agents,
    /// Stores the last output of services.
    pub bundles: Bundles,
    pub notes: ProgressMessages,
}

/// Registers the initial providers, and runs the tasks of this node's engines until `stop`.
pub async fn run(provisioner: Provisioner, providers: Vec<InitialProvider>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => {}
        ((), ()) = async { tokio::join!(initial::register(&provisioner, providers), reconcile(&provisioner)) } => {}
    }
}

/// Keeps the tasks in line with the state and the leadership, until the replica stops.
async fn reconcile(provisioner: &Provisioner) {
    let mut leadership = provisioner.handle.leadership();
    let mut changes = provisioner.handle.subscribe(Topic::Providers);
    let mut engines = Engines::new(
        provisioner.cluster,
        provisioner.key_ring.clone(),
        provisioner.sources.clone(),
        provisioner.directory.clone(),
    );
    let mut tasks = Tasks::default();

    loop {
        changes.borrow_and_update();
        let is_leader = matches!(*leadership.borrow_and_update(), Leadership::Leading { .. });
        let state = provisioner.handle.view().state;
        let managed: Vec<_> = state
            .providers()
            .filter(|provider| manages(&state, provider, provisioner.handle.node_id(), is_leader))
            .collect();
        engines.read_links(&state, &managed).await;
        tasks.reconcile(&state, &mut engines, provisioner, &managed).await;

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            Some(_) = tasks.running.join_next() => {}
            // A secret that a provider names may have changed.
            () = tokio::time::sleep(RESYNC_INTERVAL) => {}
        }
    }
}

/// Whether this node manages a provider's engine.
fn manages(state: &State, provider: &Provider, me: NodeId, is_leader: bool) -> bool {
    provider.node.map_or(is_leader, |node| state.data_holder(node) == me)
}

/// One task per worker and per provider. They are aborted on drop.
#[derive(Default)]
struct Tasks {
    running: JoinSet<()>,
    /// The provider's name and the task, by worker.
    workers: BTreeMap<WorkerId, (String, AbortHandle)>,
    sweeps: BTreeMap<String, AbortHandle>,
}

impl Tasks {
    /// Starts the missing tasks for these providers and their workers, and aborts all others.
    async fn reconcile(
        &mut self,
        state: &State,
        engines: &mut Engines,
        provisioner: &Provisioner,
        providers: &[&Provider],
    ) {
        let managed: BTreeSet<&str> = providers.iter().map(|provider| provider.name.as_str()).collect();
        let wanted: BTreeMap<WorkerId, &str> = state
            .provisioned_workers()
            .filter(|provisioned| provisioned.gone_at.is_none() && managed.contains(provisioned.provider.as_str()))
            .map(|provisioned| (provisioned.id, provisioned.provider.as_str()))
            .collect();

        // Get each provider's engine, which is rebuilt if its settings have changed.
        let mut built = BTreeMap::new();
        for provider in managed.iter().filter_map(|name| state.provider(name)) {
            let (engine, is_new) = engines.of(state, provider).await;
            // A task holds on to its engine, so it must restart to use a new one.
            if is_new {
                self.forget(&provider.name);
            }
            built.insert(provider.name.as_str(), engine);
        }

        // Abort obsolete tasks. Forget finished ones, so that they restart below.
        self.workers.retain(|id, (_, task)| keep_or_abort(task, wanted.contains_key(id)));
        self.sweeps.retain(|name, task| keep_or_abort(task, built.contains_key(name.as_str())));

        // Start the missing tasks: one sweep for each provider, and one lifecycle for each worker.
        for (name, engine) in &built {
            self.sweeps.entry((*name).to_owned()).or_insert_with(|| {
                self.running.spawn(sweep::run(provisioner.clone(), (*name).to_owned(), engine.clone()))
            });
        }
        for (id, name) in wanted {
            let Some(engine) = built.get(name) else { continue };
            self.workers.entry(id).or_insert_with(|| {
                (name.to_owned(), self.running.spawn(lifecycle::run(provisioner.clone(), id, engine.clone())))
            });
        }
    }

    /// Aborts the tasks of a provider and its workers.
    fn forget(&mut self, provider: &str) {
        if let Some(sweep) = self.sweeps.remove(provider) {
            sweep.abort();
        }
        self.workers.retain(|_, (name, task)| {
            if name == provider {
                task.abort();
            }
            name != provider
        });
    }
}

/// Aborts a task unless it is wanted. Returns whether the task is wanted and still runs.
fn keep_or_abort(task: &AbortHandle, is_wanted: bool) -> bool {
    if !is_wanted {
        task.abort();
    }
    is_wanted && !task.is_finished()
}

impl Provisioner {
    /// Proposes a command until its outcome is known, and waits until this node has applied it. Without the wait, a
    /// task on a follower would read a stale state and repeat its last step.
    async fn commit(&self, command: Command) -> Outcome {
        let caller = Caller::Node(self.handle.node_id());
        let request = Deduplication::Request(RequestId(rand::random()));
        let reply = loop {
            let envelope = Envelope { caller, command: command.clone() };
            match self.handle.propose_with(envelope, request, self.handle.deadline(PROPOSE_TIMEOUT)).await {
                Ok(reply) => break reply,
                Err(error) => {
                    tracing::debug!(%error, "cannot commit a worker report; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        };

        while let Err(error) =
            self.handle.wait_applied(reply.position.index, self.handle.deadline(PROPOSE_TIMEOUT)).await
        {
            tracing::debug!(%error, "this node is behind");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        reply.outcome
    }
}
