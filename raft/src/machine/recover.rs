//! Opens the state machine: decides which data on disk is valid, and from which of it to rebuild the state.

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
    types::{LogId, TypeConfig},
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) cluster: ClusterId,
    /// Size of sled's page cache in bytes. `None` runs without sled.
    pub(crate) sled_cache: Option<u64>,
    pub(crate) write_interval: Duration,
    pub(crate) snapshot_floor: u64,
}

/// The opened machine and its shared parts.
pub(crate) struct Opened {
    pub(crate) machine: Machine,
    pub(crate) replica: Arc<Replica>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) write_behind: WriteBehind,
}

/// Opens the files under `dir`. The log must be open already, and is only read.
pub(crate) async fn open<L>(
    dir: &Path,
    log: &mut L,
    durable: LogDurable,
    options: Options,
) -> Result<Opened, StartError>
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
            files::create_dir(&payload_dir)?;
            files::remove_temporary(&payload_dir)?;
            let snapshots = Snapshots::open(&snapshot_dir)?;
            let opened = options.sled_cache.map(|cache| SledStore::open(&db, cache)).transpose()?;
            let required = Requirements { cluster: options.cluster, payloads: payloads.present()?, payload_dir };
            io::Result::Ok((snapshots, opened, payloads, required))
        }
    })
    .await;
    let (snapshots, opened, payloads, required) =
        opened.flatten().map_err(StartError::io("opening the state's files"))?;
    let (mut store, stored) = opened.map_or((None, None), |(store, stored)| (Some(store), stored));
    let had_state = stored.is_some();
    let chosen = choose(log, stored, &snapshots, required).await?;
    // Recreate the store only after the choice: if the choice fails, an operator may still recover from the stored
    // state.
    if let (true, None, Some(cache)) = (had_state, &chosen, options.sled_cache) {
        drop(store);
        store = Some(SledStore::recreate(&db, cache).map_err(StartError::io("recreating the state's store"))?);
    }
    let (replicated, log_bytes) = chosen.unwrap_or_default();

    let replica = Arc::new(Replica::new(replicated, payloads, options.snapshot_floor));
    replica.set_log_bytes(log_bytes);
    let snapshots = Arc::new(snapshots);
    let write_behind = WriteBehind::spawn(
        store,
        replica.clone(),
        snapshots.clone(),
        durable.clone(),
        options.write_interval,
        options.sled_cache.is_none(),
    )
    .map_err(StartError::io("starting the write-behind thread"))?;
    let machine = Machine::new(replica.clone(), snapshots.clone(), write_behind.stage(), durable);
    Ok(Opened { machine, replica, snapshots, write_behind })
}

/// What a state on disk must match. Each directory can be a mount of its own, so one of them may belong to another node
/// or be empty.
struct Requirements {
    cluster: ClusterId,
    /// Digests of the payloads that have a file.
    payloads: HashSet<PayloadDigest>,
    payload_dir: PathBuf,
}

impl Requirements {
    /// Returns the reason why a state must not be used, if there is one.
    fn wrong_cluster(&self, state: Option<ClusterId>) -> Option<String> {
        let other = state.filter(|cluster| *cluster != self.cluster)?;
        Some(format!("it belongs to cluster {other}"))
    }

    /// Names a payload that the state refers to and that has no file, if there is one.
    fn missing_payload(&self, mut payloads: impl Iterator<Item = PayloadDigest>) -> Option<String> {
        let missing = payloads.find(|digest| !self.payloads.contains(digest))?;
        Some(format!("{} is missing or empty", self.payload_dir.join(hex(&missing)).display()))
    }

    /// Reads a whole snapshot and returns the result of [`Requirements::missing_payload`]. Blocks. It reads every byte
    /// even if this start does not need the snapshot, because followers that are sent a damaged one must refuse it.
    fn check(&self, file: &SnapshotFile, needed: bool) -> io::Result<Option<String>> {
        let (cluster, lacking) = if needed {
            let state = file.load()?.state;
            (state.cluster().map(|cluster| cluster.id), self.missing_payload(hodei_state::payload_digests(&state)))
        } else {
            (file.verify()?, self.missing_payload(file.digests.iter().copied()))
        };
        self.wrong_cluster(cluster).map_or(Ok(lacking), |why| Err(io::Error::other(why)))
    }
}

/// Returns the stored state if the replica is to start from it. Discards an unusable snapshot, so that a new one is
/// built.
///
/// A stored state that lacks payloads is rebuilt if snapshot and log have them. Otherwise it is used as it is, and only
/// the jobs that need those payloads cannot run: after `recover`, payloads may be missing for good.
///
/// # Errors
/// If neither the stored state nor the snapshot reaches the beginning of the log.
async fn choose<L>(
    log: &mut L,
    mut stored: Option<(ReplicatedState, u64)>,
    snapshots: &Snapshots,
    required: Requirements,
) -> Result<Option<(ReplicatedState, u64)>, StartError>
where
    L: RaftLogStorage<TypeConfig>,
{
    let purged = log.get_log_state().await.map_err(StartError::io("reading the log"))?.last_purged_log_id;
    let mut doubts = Vec::new();
    let mut doubt = |what: &str, why: &str| {
        tracing::warn!(why, "{what} is not used");
        doubts.push(format!("{what} is not used: {why}"));
    };
    let refused = match &stored {
        Some((replicated, _)) if !log_knows(log, replicated.applied, snapshots.current_id()).await? => {
            Some("it does not match this log".to_owned())
        }
        Some((replicated, _)) => required.wrong_cluster(replicated.state.cluster().map(|cluster| cluster.id)),
        None => None,
    };
    if let Some(why) = refused {
        doubt("the stored state", &why);
        stored = None;
    }
    let applied = stored.as_ref().and_then(|(replicated, _)| replicated.applied);
    let lacking = stored
        .as_ref()
        .and_then(|(replicated, _)| required.missing_payload(hodei_state::payload_digests(&replicated.state)));
    // The snapshot's last entry, if the snapshot has all its payloads.
    let mut whole = None;
    if let Some((meta, file)) = snapshots.current() {
        let last = meta.last_log_id;
        let needed = last > applied || lacking.is_some();
        let why = match blocking(move || required.check(&file, needed)).await.flatten() {
            Err(error) => Some(error.to_string()),
            Ok(_) if last < purged => Some("it is older than the log's first entry".to_owned()),
            Ok(Some(why)) if needed => {
                tracing::warn!(why, "the snapshot lacks the payloads of some jobs");
                None
            }
            Ok(Some(why)) => Some(why),
            Ok(None) => {
                whole = last;
                None
            }
        };
        if let Some(why) = why {
            doubt("the snapshot", &why);
            snapshots.discard();
        }
    }
    match lacking {
        Some(why) if purged <= whole => {
            doubt("the stored state", &why);
            stored = None;
        }
        Some(why) => tracing::error!(why, "jobs that need it cannot run"),
        None => {}
    }
    let applied = stored.as_ref().and_then(|(replicated, _)| replicated.applied);
    // Never start from a state that ends before the log begins: the missing entries would be skipped, and later ones
    // applied to the wrong state. openraft checks this in debug builds only.
    if purged > applied.max(snapshots.current_id()) {
        doubts.insert(0, "no intact state or snapshot reaches it".to_owned());
        return Err(StartError::Unrebuildable(format!(
            "the log begins after {}, and {}",
            purged.map_or_else(String::new, |id| id.to_string()),
            doubts.join("; ")
        )));
    }
    Ok(stored)
}

/// Whether `applied` is an entry of this log's history: an entry in the log with the same term and index, the last
/// purged entry, or the snapshot's last entry.
async fn log_knows<L>(log: &mut L, applied: Option<LogId>, snapshot: Option<LogId>) -> Result<bool, StartError>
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
