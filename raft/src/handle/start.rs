//! Starts a replica: first the log, then the state, then openraft, then the tasks.

use std::sync::Arc;

use futures::future::BoxFuture;
use openraft::{async_runtime::watch::WatchReceiver, storage::RaftLogStorage};
use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};

use super::{
    Handle, Inner, Leadership, compact, compare, election, failover, forward, health, leadership::LeadershipTracker,
    propose, quorum::Quorum, read, space::DiskSpace,
};
use crate::{
    config::{self, Config, Dialer},
    error::{Fatal, RAFT_STOPPED, STATE_UNREADABLE, StartError},
    log_store::{Log, LogStore},
    machine::{
        Raft,
        recover::{self, OpenedMachine, Options},
    },
    network::{factory::Factory, peers::Peers},
    os::{Fs, RealFs, SystemEntropy, blocking},
    timing::Timeouts,
    types::LogId,
};

/// Opens the data under `config.dir` and takes part in the cluster. A node without a membership waits for
/// [`Handle::initialize`], or for the leader to add it as a learner.
pub fn start(config: Config, dialer: Arc<dyn Dialer>) -> BoxFuture<'static, Result<Handle, StartError>> {
    Box::pin(async move {
        let log = open_log(&config).await?;
        let sled_cache = config.storage.sled_cache;
        start_on(config, dialer, log, Some(sled_cache)).await
    })
}

/// Like [`start`], but with an open log and without sled: each start rebuilds the state from snapshot and log. It
/// starts no thread of its own.
pub async fn start_simulated<F: Fs>(
    config: Config,
    dialer: Arc<dyn Dialer>,
    log: LogStore<F>,
) -> Result<Handle, StartError> {
    start_on(config, dialer, log, None).await
}

/// Recovers the state, and starts openraft and the background tasks on an open `log`. `sled_cache` is the size of
/// sled's page cache, or `None` to run without sled.
async fn start_on<F: Fs>(
    config: Config,
    dialer: Arc<dyn Dialer>,
    mut log: LogStore<F>,
    sled_cache: Option<u64>,
) -> Result<Handle, StartError> {
    let settings = config::openraft_config(&config)?;

    let options = Options {
        cluster: config.cluster_id,
        sled_cache,
        write_interval: config.storage.write_interval,
        min_snapshot_log_bytes: config.storage.snapshot_log_bytes,
    };
    let durable = Arc::new(log.durable());
    let OpenedMachine { machine, replica, snapshots, write_behind } =
        recover::open(&config.dir, &mut log, durable, options).await?;
    purge_overtaken_log(&mut log, snapshots.current_id()).await?;

    let peers = Peers::new(&config, dialer, Timeouts::new(config.timing, log.writes()));
    let raft = Raft::new(config.node_id, settings, Factory(peers.clone()), log.clone(), machine)
        .await
        .map_err(|error| StartError::Raft(error.to_string()))?;

    // Create the background tasks, each with the queue or channel through which the handle reaches it.
    let (term_clock, term_clock_receiver) = watch::channel(None);
    let leadership = watch::Sender::new(Leadership::Following { leader: None });
    let quorum = Quorum::new(raft.metrics(), peers.timeouts.clone());
    let upcoming = watch::Sender::new(None);
    let log = Arc::new(log);
    let space = Arc::new(DiskSpace::new(config.clone(), log.clone(), replica.clone(), snapshots.clone()));
    let (proposer, coalescer) = propose::coalescer(
        raft.clone(),
        replica.clone(),
        term_clock_receiver.clone(),
        quorum.clone(),
        config.clock.clone(),
        upcoming.clone(),
        space.clone(),
    );
    let (forwarder, forward_task) = forward::forwarder(peers.clone());
    let (reads, read_index_task) = read::read_index(raft.clone(), peers.clone());
    let tracker = LeadershipTracker {
        metrics: raft.server_metrics(),
        replica: replica.clone(),
        peers: peers.clone(),
        clock: config.clock.clone(),
        term_clock,
        leadership: leadership.clone(),
        elections: Arc::default(),
    };

    let inner = Inner {
        config,
        raft,
        log,
        space,
        replica,
        snapshots,
        peers,
        quorum,
        leadership,
        elections: tracker.elections.clone(),
        term_clock: term_clock_receiver,
        leader_stream_broken: Arc::default(),
        transfer: Mutex::default(),
        proposer,
        upcoming,
        forwarder,
        reads,
        write_behind,
        fatal: watch::Sender::new(None),
        stopping: watch::Sender::new(false),
        full: Mutex::default(),
        tasks: Mutex::default(),
    };
    let handle = Handle { inner: Arc::new(inner) };

    let mut tasks = handle.inner.tasks.lock();
    tasks.spawn(tracker.run());
    tasks.spawn(coalescer.run());
    tasks.spawn(forward_task.run());
    tasks.spawn(read_index_task.run());
    tasks.spawn(compare::run(handle.clone()));
    tasks.spawn(compact::run(handle.clone()));
    tasks.spawn(election::run(handle.clone()));
    tasks.spawn(failover::run(handle.clone()));
    tasks.spawn(health::run(handle.clone()));
    tasks.spawn(monitor_raft(handle.clone()));
    drop(tasks);
    Ok(handle)
}

async fn open_log(config: &Config) -> Result<LogStore, StartError> {
    let dir = config.dir.join("wal");
    let options = config.storage.log;
    let opened = blocking(move || LogStore::open(&RealFs, &dir, &options, Arc::new(SystemEntropy)));
    let (log, _) = opened.await.map_err(StartError::io("opening the log"))??;
    Ok(log)
}

/// Completes the installation of a snapshot that a crash has interrupted before its purge. openraft does that itself,
/// unless the shorter log ends in a later term than the snapshot. It then takes the log for the newer of the two, and
/// would append entries after a gap.
async fn purge_overtaken_log<F: Fs>(log: &mut LogStore<F>, snapshot: Option<LogId>) -> Result<(), StartError> {
    match snapshot {
        Some(snapshot) if log.overtaken_entry(snapshot).is_some() => {
            log.purge(snapshot).await.map_err(StartError::io("purging the log"))
        }
        _ => Ok(()),
    }
}

/// Reports a fatal error if openraft stops unexpectedly.
async fn monitor_raft(handle: Handle) {
    let mut metrics = handle.inner.raft.metrics();
    loop {
        let state = metrics.borrow_watched().running_state.clone();
        if let Err(error) = state {
            return report_fatal(&handle, &error.to_string());
        }
        if metrics.changed().await.is_err() {
            return report_fatal(&handle, "openraft stopped without an error");
        }

        // The metrics change with every entry. A failure stays in them, so checking less often misses nothing.
        sleep(handle.inner.config.timing.heartbeat).await;
    }
}

fn report_fatal(handle: &Handle, message: &str) {
    if handle.is_stopping() {
        return;
    }

    let code = if message.contains(STATE_UNREADABLE) { STATE_UNREADABLE } else { RAFT_STOPPED };
    tracing::error!(code, message, "this replica has stopped");
    handle.inner.fatal.send_if_modified(|fatal| {
        let is_first = fatal.is_none();
        if is_first {
            *fatal = Some(Fatal { code, message: message.to_owned() });
        }
        is_first
    });
}
