//! Builds a single-voter replica from the remains of an old replica, after a majority was lost permanently.
//!
//! It takes the newest intact state from `db/` or `snapshots/`, and applies the entries that the log still has after
//! it, up to the first gap. It applies uncommitted entries as well, because no node is left that knows what was
//! committed. The new replica starts with an empty log and a snapshot. The snapshot's index is far beyond any index
//! that the lost nodes can have used, so that no fence is given out twice.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc, thread};

use bytes::Bytes;
use hodei_state::{
    RestoreOptions, RowKey, State,
    command::{Command, Envelope},
    ids::{Caller, Millis, NodeId},
    outcome::Outcome,
};
use openraft::{EntryPayload, Membership, alias::StoredMembershipOf};

use super::{
    Commands, Payloads, ReplicatedState, Snapshots,
    files::{self, sync_dir},
    hex,
    sled_store::SledStore,
    snapshot::{self, Content, SnapshotFile},
};
use crate::{
    config::StorageConfig,
    error::StartError,
    log_store::entry,
    os::{RealFs, SystemEntropy},
    types::{Entry, Position, TypeConfig},
    wal::{self, EntryId, Record, Vote, Wal, salvage},
};

/// Number of log indexes to skip: more than the lost majority can have written without this node.
const INDEX_GAP: u64 = 1 << 32;

/// Additional log indexes to skip for each second since a backup was taken. Log indexes serve as fencing tokens, so two
/// restores of the same backup must continue at different indexes.
const INDEX_GAP_PER_SECOND: u64 = 1 << 20;

/// The readable data of a stopped replica.
pub struct SalvagedReplica {
    replicated: ReplicatedState,
    payloads: Payloads,
    damage: Vec<String>,
    /// The newest term that the replica knows.
    term: u64,
}

impl std::fmt::Debug for SalvagedReplica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SalvagedReplica")
            .field("applied", &self.replicated.applied)
            .field("damage", &self.damage)
            .finish()
    }
}

impl SalvagedReplica {
    /// Reads the data under `dir` without changing it. Blocks. The directory must not be in use.
    ///
    /// # Errors
    /// If the disk fails, or if too little is left to rebuild a state.
    pub fn read(dir: &Path, storage: &StorageConfig) -> Result<Self, StartError> {
        let log = salvage::salvage(&RealFs, &dir.join("wal"))?;
        let mut damage = log.damage;
        let replicated = newest_intact_state(dir, storage, &mut damage)?;
        let last_applied = replicated.as_ref().and_then(|replicated| replicated.applied);
        let mut replicated = replicated.unwrap_or_default();
        let payloads = Payloads::new(dir.join("payloads"));

        // Replay the log on top of the newest intact state, up to the first gap or unreadable entry.
        for (id, body) in entries_after(&log.intact_parts, last_applied.as_ref().map(entry::id)) {
            let decoded = entry::decode(id, body).map_err(io::Error::other);
            let replayed = decoded.and_then(|entry| replay(&mut replicated, &payloads, &entry));
            if let Err(error) = replayed {
                damage.push(error.to_string());
                break;
            }
        }

        if replicated.state.cluster().is_none() {
            damage.push("no cluster state is left".to_owned());
            return Err(StartError::Unrebuildable(damage.join("; ")));
        }
        let missing =
            hodei_state::payload_digests(&replicated.state).filter(|digest| !payloads.has_intact(digest)).count();
        if missing > 0 {
            damage.push(format!("{missing} payload files are missing: their jobs cannot run"));
        }

        let applied_term = replicated.applied.map_or(0, |id| Position::from(id).term);
        let term = log.vote.map_or(0, |vote| vote.term).max(applied_term);
        Ok(Self { replicated, payloads, damage, term })
    }

    /// Reads a file written by [`crate::Handle::copy_to`]. `payloads` is the directory of its payload files. Blocks.
    ///
    /// # Errors
    /// If the file or one of its payloads is damaged or missing.
    pub fn from_copy(copy: &Path, payloads: &Path) -> Result<Self, StartError> {
        let read = SnapshotFile::open(copy).and_then(|(_, snapshot)| snapshot.load());
        let replicated = read.map_err(|error| StartError::Unrebuildable(error.to_string()))?;

        let payloads = Payloads::new(payloads.to_owned());
        if let Some(missing) =
            hodei_state::payload_digests(&replicated.state).find(|digest| !payloads.has_intact(digest))
        {
            return Err(StartError::Unrebuildable(format!("payload {} is missing or damaged", hex(&missing))));
        }
        let term = replicated.applied.map_or(0, |id| Position::from(id).term);
        Ok(Self { replicated, payloads, damage: Vec::new(), term })
    }

    /// The salvaged state, still with the old members.
    pub fn state(&self) -> &State {
        &self.replicated.state
    }

    pub fn position(&self) -> Position {
        self.replicated.applied.map_or_else(Position::default, Position::from)
    }

    /// Descriptions of damaged or missing data, for the operator.
    pub fn damage(&self) -> &[String] {
        &self.damage
    }

    /// Durably writes a log and a snapshot under `into`, for a replica whose only voter is `survivor`. Payload files go
    /// to their usual directory. Changes none of the data that was read. Blocks.
    ///
    /// # Errors
    /// If the state rejects `survivor`, or if the disk fails.
    pub fn write(mut self, into: &Path, survivor: NodeId, wall: Millis) -> Result<Position, StartError> {
        let id = EntryId { term: self.term + 1, index: self.position().index + INDEX_GAP };
        let recover = Envelope { caller: Caller::Node(survivor), command: Command::Recover { survivor } };
        let state = &mut self.replicated.state;
        if let Outcome::Refused(refusal) = state.apply(id.index, 0, wall, &recover) {
            return Err(StartError::Unrebuildable(refusal.to_string()));
        }

        let digests = hodei_state::payload_digests(state).collect();
        let content = Content { hash: state.hash(), digests, rows: state.rows() };
        write_single_voter(into, survivor, id, content, &self.payloads)?;
        drop_in_background(self);
        Ok(entry::log_id(id).into())
    }

    /// Durably writes a log and a snapshot under `into`, for the first node of a restored cluster. Returns the node's
    /// id. Blocks.
    ///
    /// # Errors
    /// If the state rejects the restore, or if the disk fails.
    pub fn write_restored(self, into: &Path, backup: &RestoreOptions, wall: Millis) -> Result<NodeId, StartError> {
        let seconds = wall.0.saturating_sub(backup.taken_at.0) / 1_000;
        let index = self.position().index + INDEX_GAP + seconds.saturating_mul(INDEX_GAP_PER_SECOND);
        let id = EntryId { term: self.term + 1, index };

        let restored = self.replicated.state.restore(id.index, wall, backup);
        let restored = restored.map_err(|refusal| StartError::Unrebuildable(refusal.to_string()))?;

        let node = restored.node;
        let digests = restored.payload_digests().collect();
        let content = Content { hash: restored.hash(), digests, rows: restored.rows() };
        write_single_voter(into, node, id, content, &self.payloads)?;
        drop_in_background(restored);
        Ok(node)
    }
}

/// Writes a replica whose only voter is `voter`: a snapshot at the entry `id`, and a log purged up to that entry.
fn write_single_voter(
    into: &Path,
    voter: NodeId,
    id: EntryId,
    mut content: Content<impl Iterator<Item = (RowKey, Vec<u8>)>>,
    payloads: &Payloads,
) -> Result<(), StartError> {
    let last = Some(entry::log_id(id));
    let membership = Membership::new_with_defaults(vec![[voter].into()], []);
    let membership = StoredMembershipOf::<TypeConfig>::new(last, membership);

    let write_snapshot = || {
        files::create_dir(payloads.dir())?;
        payloads.flush()?;
        content.digests.retain(|digest| payloads.has_intact(digest));

        let snapshots = Snapshots::open(&into.join("snapshots"))?;
        snapshot::write_content(&snapshots.path_of(last), last, &membership, content)?;
        sync_dir(snapshots.dir())
    };
    write_snapshot().map_err(StartError::io("writing the snapshot"))?;

    let vote = Vote { term: id.term, node: voter, committed: false };
    write_log(&into.join("wal"), vec![Record::Vote(vote), Record::Purge { upto: id }])?;
    sync_dir(into).map_err(StartError::io("syncing the directory"))
}

/// Freeing a large state takes seconds, and the command is about to exit.
fn drop_in_background(state: impl Send + 'static) {
    let _ = thread::Builder::new().spawn(move || drop(state));
}

/// Returns the newest intact state among the stored ones.
fn newest_intact_state(
    dir: &Path,
    storage: &StorageConfig,
    damage: &mut Vec<String>,
) -> Result<Option<ReplicatedState>, StartError> {
    let stored = SledStore::read(&dir.join("db"), storage.sled_cache);
    let stored = stored.unwrap_or_else(|error| {
        damage.push(format!("the stored state may be damaged: {error}"));
        None
    });

    let snapshots = dir.join("snapshots");
    if !snapshots.is_dir() {
        return Ok(stored);
    }

    let mut candidates: Vec<ReplicatedState> = stored.into_iter().collect();
    for entry in fs::read_dir(&snapshots).map_err(StartError::io("reading the snapshots"))? {
        let path = entry.map_err(StartError::io("reading the snapshots"))?.path();
        if path.extension().is_none_or(|extension| extension != "snap") {
            continue;
        }
        match SnapshotFile::open(&path).and_then(|(_, snapshot)| snapshot.load()) {
            Ok(replicated) => candidates.push(replicated),
            Err(error) => damage.push(format!("snapshot {} is damaged: {error}", path.display())),
        }
    }
    Ok(candidates.into_iter().max_by_key(|replicated| replicated.applied))
}

/// Returns the entries after `last_applied`, up to the first gap. Takes them from the newest intact part of the log
/// that continues from `last_applied`.
fn entries_after(
    intact_parts: &[BTreeMap<u64, (EntryId, Bytes)>],
    last_applied: Option<EntryId>,
) -> impl Iterator<Item = (EntryId, &Bytes)> {
    let first = last_applied.map_or(0, |last_applied| last_applied.index + 1);
    let continues_state = |entries: &&BTreeMap<u64, (EntryId, Bytes)>| match last_applied
        .and_then(|last_applied| entries.get(&last_applied.index))
    {
        Some((id, _)) => Some(*id) == last_applied,
        None => entries.contains_key(&first),
    };
    let part = intact_parts.iter().rev().find(continues_state);

    let entries = part.into_iter().flat_map(move |entries| entries.range(first..));
    (first..).zip(entries).map_while(|(expected, (index, (id, body)))| (expected == *index).then_some((*id, body)))
}

/// Applies an entry. Ignores memberships, because the new replica has its own.
fn replay(replicated: &mut ReplicatedState, payloads: &Payloads, entry: &Entry) -> io::Result<()> {
    if let EntryPayload::Normal(batch) = &entry.payload {
        Commands::read(entry.log_id, batch)?.apply(&mut replicated.state, payloads);
    }
    replicated.applied = Some(entry.log_id);
    Ok(())
}

/// Creates a log with these records, durable on return.
fn write_log(dir: &Path, records: Vec<Record>) -> Result<(), StartError> {
    let (wal, _) = Wal::open(&RealFs, dir, &wal::Options::default(), Arc::new(SystemEntropy))?;
    let written = wal.submit(records, None, None).and_then(|lsn| wal.durable().wait_blocking(|point| point.lsn >= lsn));
    wal.close();
    written.map_err(StartError::io("writing the log"))
}
