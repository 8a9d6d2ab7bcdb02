//! The replicated state machine: `hodei_state::State` in memory, and its copies on disk.
//!
//! openraft passes committed entries in order. For each entry, [`Machine::apply`] decodes the commands, takes large
//! bodies out of them, and applies them under the write lock. It then stages the changed rows for the write-behind
//! thread, publishes the new applied index, wakes subscribers and answers the proposer. `apply` does no I/O and never
//! waits.
//!
//! The disk has three layers: `db/` (sled, written behind), `snapshots/` (files) and the log. `db/` can be rebuilt from
//! a snapshot and the log. Payload files belong to both `db/` and `snapshots/`. These rules make a power cut harmless:
//!
//! - Write a sled batch or a snapshot only when the log is durable up to its last entry ([`LogDurable`]).
//! - Make payload files durable before the batch or snapshot that refers to them.
//! - Purge the log only up to a durable snapshot (openraft does that).
//! - Discard sled's data if its last applied entry is not part of the log's history ([`recover`]).
//!
//! Deliberately missing: partial reads from disk (the state fits in memory), and repair of a diverged state (such a
//! node stops itself, see [`crate::handle`]).

pub(crate) mod copy;
mod files;
mod job_watch;
mod pages;
mod payloads;
pub(crate) mod recover;
mod replica;
pub(crate) mod salvage;
mod sled_store;
pub(crate) mod snapshot;
mod topics;
mod unused_payloads;
mod write_behind;

use std::{io, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt, Stream, TryStreamExt, future::BoxFuture};
use hodei_state::{RowKey, State, command::Envelope, ids::Millis, outcome::Outcome};
use openraft::{
    EntryPayload, OptionalSend,
    alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf},
    storage::{EntryResponder, RaftStateMachine},
};

pub(crate) use self::{
    files::{SyncingWriter, sync_dir},
    payloads::{PayloadDigest, digest_of, has_payload, hex, write_payload},
    replica::{Replica, ReplicatedState},
    snapshot::{Builder, SnapshotFile, Snapshots},
    unused_payloads::PayloadPins,
    write_behind::{WriteBehind, WriteBehindHandle},
};
pub use self::{job_watch::JobWatch, payloads::INLINE_LIMIT, topics::Topic};
use self::{payloads::Payloads, unused_payloads::StatePin};
use crate::{
    codec,
    log_store::Durable,
    os::{Fs, blocking},
    types::{Batch, Entry, LogId, TypeConfig},
};

/// openraft with this state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, Machine>;

/// Waits until the log is durable.
pub(crate) trait Durability: Send + Sync {
    /// Waits until the log is durable up to a committed entry. Fails only if the log closes first.
    fn through(&self, id: LogId) -> BoxFuture<'_, io::Result<()>>;
    /// Waits until all records submitted so far are durable, truncations included.
    fn barrier(&self) -> BoxFuture<'_, io::Result<()>>;
}

impl<F: Fs> Durability for Durable<F> {
    fn through(&self, id: LogId) -> BoxFuture<'_, io::Result<()>> {
        self.wait(id).boxed()
    }

    fn barrier(&self) -> BoxFuture<'_, io::Result<()>> {
        Durable::barrier(self).boxed()
    }
}

/// The log's durability, for any file system.
pub(crate) type LogDurable = Arc<dyn Durability>;

/// The state machine that openraft drives. Only it writes to the [`Replica`].
pub(crate) struct Machine {
    replica: Arc<Replica>,
    snapshots: Arc<Snapshots>,
    stage: WriteBehindHandle,
    log: LogDurable,
    /// The state of the snapshot that the start installs. It was loaded for its check, and loading takes seconds.
    preloaded: Option<ReplicatedState>,
}

impl Machine {
    pub(crate) fn new(
        replica: Arc<Replica>,
        snapshots: Arc<Snapshots>,
        stage: WriteBehindHandle,
        log: LogDurable,
        preloaded: Option<ReplicatedState>,
    ) -> Self {
        Self { replica, snapshots, stage, log, preloaded }
    }

    fn apply_entry(&self, entry: Entry) -> io::Result<Vec<Outcome>> {
        let log_id = entry.log_id;
        let (outcomes, changed, bytes) = match entry.payload {
            EntryPayload::Blank => {
                let ((), changed) = self.change(log_id, 0, |_| ((), Vec::new()));
                (Vec::new(), changed, 0)
            }
            EntryPayload::Membership(membership) => {
                let membership = Arc::new(StoredMembershipOf::<TypeConfig>::new(Some(log_id), membership));
                let ((), changed) = self.change(log_id, 0, |replicated| {
                    replicated.membership = membership;
                    ((), Vec::new())
                });
                (Vec::new(), changed, 0)
            }
            EntryPayload::Normal(batch) => {
                let (outcomes, changed) = self.apply_batch(log_id, &batch)?;
                (outcomes, changed, batch.commands.len() as u64)
            }
        };

        self.replica.publish(log_id, &changed, bytes);
        Ok(outcomes)
    }

    /// Runs `change` for a log entry of size `bytes`, and hands the changed row keys to the write-behind thread while
    /// the state is still locked. Call this before publishing the entry as applied: publishing may trigger a snapshot,
    /// which requires that the entry's payloads are already queued for writing.
    fn change<R>(
        &self,
        log_id: LogId,
        bytes: u64,
        change: impl FnOnce(&mut ReplicatedState) -> (R, Vec<RowKey>),
    ) -> (R, Vec<RowKey>) {
        let log_bytes = self.replica.log_bytes() + bytes;
        self.replica.change(|replicated| {
            let (result, changed) = change(replicated);
            replicated.applied = Some(log_id);
            self.stage.changed(&changed, bytes, log_bytes);
            (result, changed)
        })
    }

    fn apply_batch(&self, log_id: LogId, batch: &Batch) -> io::Result<(Vec<Outcome>, Vec<RowKey>)> {
        let mut commands = Commands::read(log_id, batch)?;
        Ok(self.change(log_id, batch.commands.len() as u64, |replicated| {
            // Store the payloads under the state's lock, so that every view can read the payloads that it refers to.
            let outcomes = commands.apply(&mut replicated.state, &self.replica.payloads);
            (outcomes, replicated.state.take_changes().keys)
        }))
    }

    /// Loads a received snapshot, checks that its payloads are present, and makes it the current snapshot.
    async fn load(&mut self, snapshot: SnapshotFile) -> io::Result<(ReplicatedState, SnapshotFile)> {
        let snapshots = self.snapshots.clone();
        let replica = self.replica.clone();
        let preloaded = self.preloaded.take().filter(|loaded| snapshots.path_of(loaded.applied) == snapshot.path);
        blocking(move || {
            let replicated = preloaded.map_or_else(|| snapshot.load(), Ok)?;
            if let Some(missing) = snapshot.digests.iter().find(|digest| !replica.payloads.has_intact(digest)) {
                return Err(io::Error::new(io::ErrorKind::NotFound, format!("payload {} is missing", hex(missing))));
            }

            let file = snapshots.adopt(&snapshot.path, replicated.applied)?;
            Ok((replicated, file))
        })
        .await?
    }
}

/// Predicts the state after `batch` is applied as the next entry. See [`State::after_submissions`].
pub(crate) fn after_submissions(replicated: &ReplicatedState, batch: &Batch) -> Option<State> {
    let mut commands = codec::decode_batch(&batch.commands).ok()?;
    for command in &mut commands {
        payloads::split(command);
    }
    replicated.state.after_submissions(replicated.applied?.index() + 1, batch.at, &commands)
}

/// The decoded commands of an entry, with their large bodies split off as payloads.
struct Commands {
    index: u64,
    at: Millis,
    commands: Vec<Envelope>,
    bodies: Vec<Option<(PayloadDigest, Bytes)>>,
}

impl Commands {
    fn read(log_id: LogId, batch: &Batch) -> io::Result<Self> {
        let mut commands = codec::decode_batch(&batch.commands).map_err(|error| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{}: entry {log_id} cannot be read: {error}", crate::error::STATE_UNREADABLE),
            )
        })?;

        let bodies = commands.iter_mut().map(payloads::split).collect();
        Ok(Self { index: log_id.index(), at: batch.at, commands, bodies })
    }

    /// Applies the commands, and stores the payloads of those that were not refused. Payloads that no row refers to are
    /// garbage-collected later.
    fn apply(&mut self, state: &mut State, payloads: &Payloads) -> Vec<Outcome> {
        let outcomes: Vec<Outcome> = (0..)
            .zip(&self.commands)
            .map(|(offset, envelope)| state.apply(self.index, offset, self.at, envelope))
            .collect();

        for (outcome, body) in outcomes.iter().zip(&mut self.bodies) {
            if let Some((digest, bytes)) = body.take()
                && !matches!(outcome, Outcome::Refused(_))
            {
                payloads.put(digest, bytes);
            }
        }
        outcomes
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<TypeConfig>)> {
        Ok(self.replica.with(|replicated| (replicated.applied, (*replicated.membership).clone())))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            hodei_state::failpoint!("apply::before");
            let outcomes = self.apply_entry(entry)?;
            hodei_state::failpoint!("apply::after");
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let token = self.snapshots.next_token();
        // Copy the state and pin its payload files under one lock, so that none is garbage-collected in between.
        let (replicated, pin) = self.replica.with(|replicated| {
            let pin = StatePin::new(self.replica.clone(), token, replicated.state.clone());
            (replicated.clone(), pin)
        });

        Builder {
            replicated,
            pin,
            replica: self.replica.clone(),
            snapshots: self.snapshots.clone(),
            stage: self.stage.clone(),
            log: self.log.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<TypeConfig>, snapshot: SnapshotFile) -> io::Result<()> {
        // Wait until earlier truncations are durable, or a crash after the installation could undo them.
        self.log.barrier().await?;

        hodei_state::failpoint!("install::before-load");
        let (replicated, file) = self.load(snapshot).await?;
        if replicated.applied != meta.last_log_id {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot's last entry differs from the announced one",
            ));
        }

        hodei_state::failpoint!("install::before-replace");
        let old = self.replica.replace(replicated, || self.stage.replaced());
        hodei_state::failpoint!("install::after");
        self.replica.snapshot_taken(file.len);

        // Freeing a large state can take seconds.
        blocking(move || drop(old)).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotFile>>> {
        Ok(self.snapshots.current().map(|(meta, snapshot)| SnapshotOf::<TypeConfig, _> { meta, snapshot }))
    }
}
