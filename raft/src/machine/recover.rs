//! Opens the state machine: validates the data on disk, and chooses whether to start from sled or from the snapshot.

use std::{
    collections::HashSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hodei_state::ids::ClusterId;
use openraft::{RaftLogReader, storage::RaftLogStorage};

use super::{
    LogDurable, Machine, PayloadDigest, Replica, ReplicatedState, Snapshots, WriteBehind, files, hex,
    payloads::Payloads, sled_store::SledStore, snapshot::SnapshotFile,
};
use crate::{
    error::StartError,
    os::blocking,
    types::{LogId, Position, TypeConfig},
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) cluster: ClusterId,
    /// Size of sled's page cache in bytes. `None` runs without sled.
    pub(crate) sled_cache: Option<u64>,
    pub(crate) write_interval: Duration,
    /// Minimum number of log bytes between two snapshots.
    pub(crate) min_snapshot_log_bytes: u64,
}

/// The opened machine and its shared parts.
pub(crate) struct OpenedMachine {
    pub(crate) machine: Machine,
    pub(crate) replica: Arc<Replica>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) write_behind: WriteBehind,
}

/// Opens sled, the snapshots and the payloads under `dir`, chooses the state to start from, and starts the write-behind
/// thread. The log must be open already, and is only read.
pub(crate) async fn open<L>(
    dir: &Path,
    log: &mut L,
    durable: LogDurable,
    options: Options,
) -> Result<OpenedMachine, StartError>
where
    L: RaftLogStorage<TypeConfig>,
{
    let db = dir.join("db");
    let snapshot_dir = dir.join("snapshots");
    let payload_dir = dir.join("payloads");
    let payloads = Payloads::new(payload_dir.clone());

    let opened = blocking({
        let db = db.clone();
        move || {
            let snapshots = Snapshots::open(&snapshot_dir)?;
            let sled = options.sled_cache.map(|cache| SledStore::open(&db, cache)).transpose()?;

            // This comes last, because its sync of the parent also makes the other two directories durable.
            files::create_dir(&payload_dir)?;
            files::remove_temporary(&payload_dir)?;
            let requirements = Requirements { cluster: options.cluster, payloads: payloads.present()?, payload_dir };
            io::Result::Ok((snapshots, sled, payloads, requirements))
        }
    })
    .await;
    let (snapshots, sled, payloads, requirements) =
        opened.flatten().map_err(StartError::io("opening the state's files"))?;
    let (mut store, stored) = match sled {
        Some((store, stored)) => (Some(store), stored),
        None => (None, None),
    };

    let had_state = stored.is_some();
    let ChosenState { stored, newer_snapshot } = choose_state(log, stored, &snapshots, requirements).await?;

    // Wipe sled if its state was rejected. This comes after `choose_state`, because if that fails, an operator may
    // still need sled's data for a recovery.
    if had_state
        && stored.is_none()
        && let Some(cache) = options.sled_cache
    {
        drop(store);
        store = Some(SledStore::recreate(&db, cache).map_err(StartError::io("recreating the state's store"))?);
    }
    let (replicated, log_bytes) = stored.unwrap_or_default();

    let replica = Arc::new(Replica::new(replicated, payloads, options.min_snapshot_log_bytes));
    replica.set_log_bytes(log_bytes);
    let snapshots = Arc::new(snapshots);
    let is_simulated = options.sled_cache.is_none();
    let write_behind = WriteBehind::spawn(
        store,
        replica.clone(),
        snapshots.clone(),
        durable.clone(),
        options.write_interval,
        is_simulated,
    )
    .map_err(StartError::io("starting the write-behind thread"))?;
    let machine = Machine::new(replica.clone(), snapshots.clone(), write_behind.stage(), durable, newer_snapshot);
    Ok(OpenedMachine { machine, replica, snapshots, write_behind })
}

/// The conditions for using a state on disk. Each directory can be a separate mount, so one of them may belong to
/// another node or be empty.
struct Requirements {
    cluster: ClusterId,
    /// Digests of the payloads that have a file.
    payloads: HashSet<PayloadDigest>,
    payload_dir: PathBuf,
}

impl Requirements {
    /// Returns an error message if the state belongs to another cluster.
    fn wrong_cluster(&self, state: Option<ClusterId>) -> Option<String> {
        let other = state.filter(|cluster| *cluster != self.cluster)?;
        Some(format!("it belongs to cluster {other}"))
    }

    /// Returns an error message if one of the `payloads` has no file.
    fn missing_payload(&self, mut payloads: impl Iterator<Item = PayloadDigest>) -> Option<String> {
        let missing = payloads.find(|digest| !self.payloads.contains(digest))?;
        Some(format!("{} is missing or empty", self.payload_dir.join(hex(&missing)).display()))
    }

    /// Verifies a whole snapshot, and loads its state if it `is_needed`. Blocks.
    ///
    /// Reads every byte even if this start does not need the snapshot, because followers could not install a damaged
    /// one.
    fn check(&self, file: &SnapshotFile, is_needed: bool) -> io::Result<CheckedSnapshot> {
        let loaded = is_needed.then(|| file.load()).transpose()?;
        let (cluster, missing_payload) = match &loaded {
            Some(ReplicatedState { state, .. }) => {
                (state.cluster().map(|cluster| cluster.id), self.missing_payload(hodei_state::payload_digests(state)))
            }
            None => (file.verify()?, self.missing_payload(file.digests.iter().copied())),
        };

        match self.wrong_cluster(cluster) {
            Some(reason) => Err(io::Error::other(reason)),
            None => Ok(CheckedSnapshot { loaded, missing_payload }),
        }
    }
}

struct CheckedSnapshot {
    loaded: Option<ReplicatedState>,
    /// The result of [`Requirements::missing_payload`].
    missing_payload: Option<String>,
}

/// What a replica starts from.
struct ChosenState {
    /// The state in sled, and the bytes of log since the last snapshot. `None` if the state must be rebuilt.
    stored: Option<(ReplicatedState, u64)>,
    /// The state of the snapshot, if that is newer. openraft installs such a snapshot first.
    newer_snapshot: Option<ReplicatedState>,
}

/// Descriptions of the data that was rejected, for the error message if nothing usable remains.
#[derive(Default)]
struct Rejections(Vec<String>);

impl Rejections {
    fn add(&mut self, subject: &str, reason: &str) {
        tracing::warn!(why = reason, "{subject} is not used");
        self.0.push(format!("{subject} is not used: {reason}"));
    }
}

/// Decides whether the replica starts from `stored`, the state in sled, or rebuilds its state from snapshot and log.
/// Also discards an unusable snapshot, so that a new one is built.
///
/// A stored state that lacks payloads is rebuilt if snapshot and log have them. Otherwise it is used as it is, and only
/// the jobs that need those payloads cannot run: after a disaster recovery, payloads may be lost permanently.
///
/// # Errors
/// If neither the stored state nor the snapshot reaches the beginning of the log.
async fn choose_state<L>(
    log: &mut L,
    mut stored: Option<(ReplicatedState, u64)>,
    snapshots: &Snapshots,
    requirements: Requirements,
) -> Result<ChosenState, StartError>
where
    L: RaftLogStorage<TypeConfig>,
{
    let purged = log.get_log_state().await.map_err(StartError::io("reading the log"))?.last_purged_log_id;
    let mut rejections = Rejections::default();

    if is_ahead_of_vote(log, snapshots.current_id()).await? {
        rejections.add("the snapshot", "it is from a later term than this log");
        snapshots.discard();
    }

    // The stored state must belong to this log and to this cluster.
    if let Some((replicated, _)) = &stored {
        let matches_log = is_in_log_history(log, replicated.applied, snapshots.current_id()).await?;
        let mismatch = if matches_log {
            requirements.wrong_cluster(replicated.state.cluster().map(|cluster| cluster.id))
        } else {
            Some("it does not match this log".to_owned())
        };
        if let Some(reason) = mismatch {
            rejections.add("the stored state", &reason);
            stored = None;
        }
    }

    // The snapshot is needed if it is newer than the stored state, or if the stored state lacks payloads.
    let applied = stored.as_ref().and_then(|(replicated, _)| replicated.applied);
    let missing_payload = stored
        .as_ref()
        .and_then(|(replicated, _)| requirements.missing_payload(hodei_state::payload_digests(&replicated.state)));
    let is_needed = snapshots.current_id() > applied || missing_payload.is_some();
    let snapshot = check_snapshot(snapshots, requirements, purged, is_needed, &mut rejections).await;
    let is_complete = snapshot.as_ref().is_some_and(|snapshot| snapshot.missing_payload.is_none());
    let complete_snapshot_end = snapshots.current_id().filter(|_| is_complete);

    // Rebuild a state that lacks payloads. That requires every purged entry to be in a snapshot with all its payloads.
    let can_rebuild = purged <= complete_snapshot_end;
    match missing_payload {
        Some(reason) if can_rebuild => {
            rejections.add("the stored state", &reason);
            stored = None;
        }
        Some(reason) => tracing::error!(why = reason, "a payload file is missing, so its jobs cannot run"),
        None => {}
    }

    // Never start from a state that ends before the log begins: the missing entries would be skipped, and later ones
    // applied to the wrong state. openraft checks this in debug builds only.
    let applied = stored.as_ref().and_then(|(replicated, _)| replicated.applied);
    if purged > applied.max(snapshots.current_id()) {
        let Rejections(mut reasons) = rejections;
        reasons.insert(0, "no intact state or snapshot reaches it".to_owned());
        return Err(StartError::Unrebuildable(format!(
            "the log begins after {}, and {}",
            purged.map_or_else(String::new, |id| id.to_string()),
            reasons.join("; ")
        )));
    }

    let newer_snapshot = snapshot.and_then(|snapshot| snapshot.loaded).filter(|loaded| loaded.applied > applied);
    Ok(ChosenState { stored, newer_snapshot })
}

/// Verifies the current snapshot, and discards it if it is unusable. A snapshot that lacks payloads is kept only if it
/// `is_needed`.
async fn check_snapshot(
    snapshots: &Snapshots,
    requirements: Requirements,
    purged: Option<LogId>,
    is_needed: bool,
    rejections: &mut Rejections,
) -> Option<CheckedSnapshot> {
    let (meta, file) = snapshots.current()?;
    let reason = match blocking(move || requirements.check(&file, is_needed)).await.flatten() {
        Err(error) => error.to_string(),
        Ok(_) if meta.last_log_id < purged => "it is older than the log's first entry".to_owned(),
        Ok(CheckedSnapshot { missing_payload: Some(reason), .. }) if !is_needed => reason,
        Ok(checked) => {
            if let Some(why) = &checked.missing_payload {
                tracing::warn!(why, "the snapshot lacks the payloads of some jobs");
            }
            return Some(checked);
        }
    };

    rejections.add("the snapshot", &reason);
    snapshots.discard();
    None
}

/// Whether the snapshot ends in a later term than the log's vote. A replica saves a leader's vote before it installs
/// that leader's snapshot, so such a snapshot is another node's. With it, this replica could lead a past term again.
async fn is_ahead_of_vote<L>(log: &mut L, snapshot: Option<LogId>) -> Result<bool, StartError>
where
    L: RaftLogStorage<TypeConfig>,
{
    let mut reader = log.get_log_reader().await;
    let vote = reader.read_vote().await.map_err(StartError::io("reading the log"))?;
    Ok(snapshot.zip(vote).is_some_and(|(snapshot, vote)| Position::from(snapshot).term > vote.leader_id.term))
}

/// Whether `applied` is an entry of this log's history: an entry in the log with the same term and index, the last
/// purged entry, or the snapshot's last entry.
async fn is_in_log_history<L>(log: &mut L, applied: Option<LogId>, snapshot: Option<LogId>) -> Result<bool, StartError>
where
    L: RaftLogStorage<TypeConfig>,
{
    let Some(applied) = applied else { return Ok(true) };

    let state = log.get_log_state().await.map_err(StartError::io("reading the log"))?;
    if Some(applied) == state.last_purged_log_id || Some(applied) == snapshot {
        return Ok(true);
    }
    if state.last_purged_log_id.is_some_and(|purged| applied.index() <= purged.index()) {
        return Ok(false);
    }

    let mut reader = log.get_log_reader().await;
    let entries = reader
        .try_get_log_entries(applied.index()..=applied.index())
        .await
        .map_err(StartError::io("reading the log"))?;
    Ok(entries.first().is_some_and(|entry| entry.log_id == applied))
}
