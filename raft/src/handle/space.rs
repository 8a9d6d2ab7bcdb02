//! Keeps large commands from filling the disk.
//!
//! A replica needs disk space to free disk space: it must log the removal of jobs, and write or receive a snapshot. So
//! it accepts a command with a payload only if a reserve stays free. A leader that lacks the space rejects the command,
//! and hands its leadership over. A follower stops taking entries, and catches up when it has purged its log, or from a
//! snapshot that no longer has the payloads ([`super::compact`]).

use std::{sync::Arc, time::Duration};

use openraft::{EntryPayload, raft::AppendEntriesRequest};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    codec,
    config::Config,
    log_store::Log,
    machine::{INLINE_LIMIT, Replica, Snapshots, has_payload},
    types::TypeConfig,
};

/// The reserve in segments of the log: one for the log to grow by, and one for a restart and for sled.
const RESERVED_SEGMENTS: u64 = 2;
/// A shortage ends this long after the last refusal. A leader retries more often.
const SHORTAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// If a refused entry is still not committed after this time, the majority needs this follower.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Decides whether this replica has the space for large commands.
pub(crate) struct DiskSpace {
    config: Config,
    log: Arc<dyn Log>,
    replica: Arc<Replica>,
    snapshots: Arc<Snapshots>,
    /// Log index and size of the admitted commands that may not be on the disk yet.
    admitted: Mutex<Vec<(u64, u64)>>,
    shortage: Mutex<Option<Shortage>>,
}

#[derive(Clone, Copy)]
struct Shortage {
    first_refusal: Instant,
    last_refusal: Instant,
}

impl DiskSpace {
    pub(super) fn new(config: Config, log: Arc<dyn Log>, replica: Arc<Replica>, snapshots: Arc<Snapshots>) -> Self {
        Self { config, log, replica, snapshots, admitted: Mutex::default(), shortage: Mutex::default() }
    }

    /// How long this replica has been refusing large commands.
    pub(super) fn short_for(&self) -> Option<Duration> {
        let shortage = self.shortage.lock().filter(|shortage| shortage.last_refusal.elapsed() < SHORTAGE_TIMEOUT)?;
        Some(shortage.first_refusal.elapsed())
    }

    /// Whether this leader may append the encoded `commands` at about `index`.
    pub(super) fn admit_commands(&self, index: u64, commands: &[bytes::Bytes]) -> bool {
        let large = || commands.iter().filter(|command| command.len() > INLINE_LIMIT);
        let bytes = large().map(|command| command.len() as u64).sum();
        self.admit(index, bytes, || large().filter_map(|command| codec::decode_command(command).ok()).any(has_payload))
    }

    /// Whether this follower may append the entries of `request`.
    pub(crate) fn admit_entries(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let large = || {
            request.entries.iter().filter_map(|entry| match &entry.payload {
                EntryPayload::Normal(batch) if batch.commands.len() > INLINE_LIMIT => Some((entry.log_id, batch)),
                _ => None,
            })
        };
        let Some((last, _)) = large().next_back() else { return true };

        // The reserve must not stop the cluster, so an entry that the others cannot commit alone may use it.
        let may_refuse = || {
            let has_waited = self.short_for().is_some_and(|time| time >= COMMIT_TIMEOUT);
            large().any(|(id, batch)| {
                let is_needed = has_waited && request.leader_commit < Some(id);
                !is_needed && codec::decode_batch(&batch.commands).into_iter().flatten().any(has_payload)
            })
        };
        self.admit(last.index(), large().map(|(_, batch)| batch.commands.len() as u64).sum(), may_refuse)
    }

    /// Sets space aside for `bytes` of commands up to `index`. If the disk lacks it, `may_refuse` decides.
    fn admit(&self, index: u64, bytes: u64, may_refuse: impl FnOnce() -> bool) -> bool {
        if bytes == 0 {
            return true;
        }

        let has_space = self.free_bytes().is_none_or(|free| free >= self.needed_bytes(bytes));
        if !has_space && may_refuse() {
            self.record_refusal();
            return false;
        }

        self.admitted.lock().push((index, bytes));
        *self.shortage.lock() = None;
        true
    }

    fn needed_bytes(&self, new_bytes: u64) -> u64 {
        let applied = *self.replica.applied().borrow();
        let written = applied.min(self.log.last_durable()).map_or(0, |id| id.index());
        let mut admitted = self.admitted.lock();
        admitted.retain(|(index, _)| *index > written);

        // A command is stored twice: in the log, and in its payload file.
        let commands = 2 * (new_bytes + admitted.iter().map(|(_, bytes)| bytes).sum::<u64>());
        let reserve = RESERVED_SEGMENTS * self.config.storage.log.wal.segment_bytes + self.snapshots.current_len();
        commands + self.replica.payloads.unwritten_bytes() + reserve
    }

    /// The free space for log and payloads, which may be separate mounts.
    fn free_bytes(&self) -> Option<u64> {
        let disks = ["wal", "payloads"].map(|dir| rustix::fs::statvfs(self.config.dir.join(dir)));
        disks.into_iter().flatten().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)).min()
    }

    fn record_refusal(&self) {
        let now = Instant::now();
        let short_for = self.short_for();
        if short_for.is_none() {
            tracing::error!("the disk is almost full: this node takes no large commands until there is space");
        }
        let first_refusal = now - short_for.unwrap_or_default();
        *self.shortage.lock() = Some(Shortage { first_refusal, last_refusal: now });
    }
}
