//! Makes a replica with one voter from the remains of an old replica, after a majority was lost for good.
//!
//! It takes the newest intact state from `db/` or `snapshots/`, and applies the entries that the log still has after
//! it, up to the first gap. It applies uncommitted entries as well, because no node is left that knows what was
//! committed. The new replica starts with an empty log and a snapshot. The snapshot's index is far beyond any index
//! that the lost nodes can have used, so that no fence is given out twice.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc};

use bytes::Bytes;
use hodei_state::{
    State,
    command::{Command, Envelope, ReplaceNode},
    ids::{Caller, ClusterId, Millis, NodeId, UserId},
    outcome::Outcome,
};
use openraft::{EntryPayload, Membership, alias::StoredMembershipOf};

use super::{
    Commands, Payloads, ReplicatedState, Snapshots,
    files::{self, sync_dir},
    hex,
    sled_store::SledStore,
    snapshot::{self, SnapshotFile},
};
use crate::{
    config::Storage,
    error::StartError,
    log_store::entry,
    os::{RealFs, SystemEntropy},
    types::{Entry, Position, TypeConfig},
    wal::{self, EntryId, Record, Vote, Wal, salvage},
};

/// Number of log indexes to skip: more than the lost majority can have written without this node.
const SKIPPED: u64 = 1 << 32;

/// The same for each second since a backup, so that one that is restored twice gives out no fence twice.
const SKIPPED_PER_SECOND: u64 = 1 << 20;

/// The readable data of a replica that does not run.
pub struct SalvagedReplica {
    replicated: ReplicatedState,
    payloads: Payloads,
    damage: Vec<String>,
    /// The newest term that the replica knows.
    term: u64,
}

/// A backup that is restored.
#[derive(Clone, Debug)]
pub struct Backup {
    /// When it was made.
    pub taken_at: Millis,
    /// The member in whose place the new node goes on, and the new node.
    pub replace: ReplaceNode,
    /// The administrator who restores it, and the hash of that person's key.
    pub admin: (UserId, [u8; 32]),
    /// The id of the new cluster, if it is only a copy.
    pub copy: Option<ClusterId>,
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
    /// If the disk fails, or if too little is left to make a state.
    pub fn read(dir: &Path, storage: &Storage) -> Result<Self, StartError> {
        let log = salvage::salvage(&RealFs, &dir.join("wal"))?;
        let mut damage = log.damage;
        let replicated = newest(dir, storage, &mut damage)?;
        let known = replicated.as_ref().and_then(|replicated| replicated.applied);
        let mut replicated = replicated.unwrap_or_default();
        let payloads = Payloads::new(dir.join("payloads"));
        for (id, body) in following(&log.stretches, known.as_ref().map(entry::id)) {
            let replayed = entry::decode(id, body).map_err(io::Error::other);
            if let Err(error) = replayed.and_then(|entry| replay(&mut replicated, &payloads, &entry)) {
                damage.push(error.to_string());
                break;
            }
        }
        if replicated.state.cluster().is_none() {
            damage.push("no cluster state is left".to_owned());
            return Err(StartError::Unrebuildable(damage.join("; ")));
        }
        let missing = hodei_state::payload_digests(&replicated.state).filter(|digest| !payloads.holds(digest)).count();
        if missing > 0 {
            damage.push(format!("{missing} bodies of jobs are missing: those jobs cannot run"));
        }
        let applied = replicated.applied.map_or(0, |id| Position::from(id).term);
        let term = log.vote.map_or(0, |vote| vote.term).max(applied);
        Ok(Self { replicated, payloads, damage, term })
    }

    /// Reads a copy that [`crate::Handle::copy_to`] has made. `payloads` has the files to which it refers. Blocks.
    ///
    /// # Errors
    /// If anything of it is damaged or missing.
    pub fn of_copy(copy: &Path, payloads: &Path) -> Result<Self, StartError> {
        let read = SnapshotFile::open(copy).and_then(|(_, snapshot)| snapshot.load());
        let replicated = read.map_err(|error| StartError::Unrebuildable(error.to_string()))?;
        let payloads = Payloads::new(payloads.to_owned());
        if let Some(missing) = hodei_state::payload_digests(&replicated.state).find(|digest| !payloads.holds(digest)) {
            return Err(StartError::Unrebuildable(format!("payload {} is missing or damaged", hex(&missing))));
        }
        let term = replicated.applied.map_or(0, |id| Position::from(id).term);
        Ok(Self { replicated, payloads, damage: Vec::new(), term })
    }

    /// The state that the new replica gets, before the changes that make `survivor` its only member.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.replicated.state
    }

    #[must_use]
    pub fn position(&self) -> Position {
        self.replicated.applied.map_or_else(Position::default, Position::from)
    }

    /// Descriptions of damaged or missing data, for the operator.
    #[must_use]
    pub fn damage(&self) -> &[String] {
        &self.damage
    }

    /// Writes log and snapshot of a replica whose only voter is `survivor` below `into`, durably. Writes bodies of jobs
    /// to their usual directory. Changes none of the data that was read. Blocks.
    ///
    /// # Errors
    /// If the state does not allow this member to go on, or if the disk fails.
    pub fn write(mut self, into: &Path, survivor: NodeId, wall: Millis) -> Result<Position, StartError> {
        let id = EntryId { term: self.term + 1, index: self.position().index + SKIPPED };
        let recover = Envelope { caller: Caller::Node(survivor), command: Command::Recover { survivor } };
        match self.replicated.state.apply(id.index, 0, wall, &recover) {
            Outcome::Refused(refusal) => Err(StartError::Unrebuildable(refusal.to_string())),
            _ => self.write_alone(into, survivor, id),
        }
    }

    /// Writes log and snapshot of the first node of a restored cluster below `into`, durably. Returns the node's id. Blocks.
    ///
    /// # Errors
    /// If the state does not allow this, or if the disk fails.
    pub fn write_restored(mut self, into: &Path, backup: &Backup, wall: Millis) -> Result<NodeId, StartError> {
        let seconds = wall.0.saturating_sub(backup.taken_at.0) / 1_000;
        let index = self.position().index + SKIPPED + seconds.saturating_mul(SKIPPED_PER_SECOND);
        let id = EntryId { term: self.term + 1, index };
        match self.replicated.state.restore(id.index, wall, backup.taken_at, &backup.replace, backup.admin) {
            Outcome::Enrolled { issued: Caller::Node(node), .. } => {
                if let Some(copy) = backup.copy {
                    self.replicated.state.become_copy(copy, backup.admin.0);
                }
                self.write_alone(into, node, id)?;
                Ok(node)
            }
            Outcome::Refused(refusal) => Err(StartError::Unrebuildable(refusal.to_string())),
            other => Err(StartError::Unrebuildable(format!("the new node is {other:?}"))),
        }
    }

    /// Writes the state as that of a replica whose only voter is `survivor`, and whose log ends with the entry `id`.
    fn write_alone(mut self, into: &Path, survivor: NodeId, id: EntryId) -> Result<Position, StartError> {
        let term = id.term;
        let last = entry::log_id(id);
        drop(self.replicated.state.take_changes());
        self.replicated.applied = Some(last);
        let alone = Membership::new_with_defaults(vec![[survivor].into()], []);
        self.replicated.membership = Arc::new(StoredMembershipOf::<TypeConfig>::new(Some(last), alone));
        self.write_snapshot(&into.join("snapshots")).map_err(StartError::io("writing the snapshot"))?;
        let vote = Vote { term, node: survivor, committed: false };
        write_log(&into.join("wal"), vec![Record::Vote(vote), Record::Purge { upto: id }])?;
        sync_dir(into).map_err(StartError::io("syncing the directory"))?;
        Ok(last.into())
    }

    fn write_snapshot(&self, dir: &Path) -> io::Result<()> {
        files::create_dir(self.payloads.dir())?;
        self.payloads.flush()?;
        let snapshots = Snapshots::open(dir)?;
        let digests = hodei_state::payload_digests(&self.replicated.state).filter(|digest| self.payloads.holds(digest));
        snapshot::write(&snapshots.path_of(self.replicated.applied), &self.replicated, digests.collect())?;
        sync_dir(dir)
    }
}

/// Returns the newest intact state among the stored ones.
fn newest(dir: &Path, storage: &Storage, damage: &mut Vec<String>) -> Result<Option<ReplicatedState>, StartError> {
    let stored = SledStore::read(&dir.join("db"), storage.sled_cache);
    let stored = stored.unwrap_or_else(|error| {
        damage.push(format!("the stored state may be damaged: {error}"));
        None
    });
    let snapshots = dir.join("snapshots");
    if !snapshots.is_dir() {
        return Ok(stored);
    }
    let mut found: Vec<ReplicatedState> = stored.into_iter().collect();
    for entry in fs::read_dir(&snapshots).map_err(StartError::io("reading the snapshots"))? {
        let path = entry.map_err(StartError::io("reading the snapshots"))?.path();
        if path.extension().is_none_or(|extension| extension != "snap") {
            continue;
        }
        match SnapshotFile::open(&path).and_then(|(_, snapshot)| snapshot.load()) {
            Ok(replicated) => found.push(replicated),
            Err(error) => damage.push(format!("snapshot {} is damaged: {error}", path.display())),
        }
    }
    Ok(found.into_iter().max_by_key(|replicated| replicated.applied))
}

/// Returns the entries of the log after `known`, up to the first gap. Takes them from the newest stretch that continues
/// from `known`.
fn following(
    stretches: &[BTreeMap<u64, (EntryId, Bytes)>],
    known: Option<EntryId>,
) -> impl Iterator<Item = (EntryId, &Bytes)> {
    let first = known.map_or(0, |known| known.index + 1);
    let leads_there =
        |entries: &&BTreeMap<u64, (EntryId, Bytes)>| match known.map(|known| (known, entries.get(&known.index))) {
            Some((known, Some((id, _)))) => *id == known,
            _ => entries.contains_key(&first),
        };
    let entries = stretches.iter().rev().find(leads_there);
    let from_there = entries.into_iter().flat_map(move |entries| entries.range(first..));
    (first..).zip(from_there).map_while(|(due, (index, (id, body)))| (due == *index).then_some((*id, body)))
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
