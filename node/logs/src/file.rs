//! One log on this node's disk. Only the writer thread appends to the file; any task may read it at any offset. A
//! [`small`] log has no file yet, but looks the same to its readers.
//!
//! A file is either this node's copy of an attempt's log, or a cache of what was pulled from another node. A cache does
//! not count as a copy, so it is never synced, and it is removed with its last reader. Readers wait for [`Progress`]:
//! how far the file is written, and its totals so far.

mod recover;
pub(crate) mod small;

use std::{
    collections::HashSet,
    fs::{File, OpenOptions},
    io::{self, IoSliceMut},
    num::NonZeroU64,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::{Buf as _, Bytes};
use hodei_api_types::log_entries;
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::LogBatch;
use parking_lot::Mutex;
use rustix::{
    fs::{Advice, fadvise},
    io::{ReadWriteFlags, preadv2},
};
use tokio::sync::{Notify, watch};

use self::{recover::recover, small::Small};
use super::{
    frame::{self, FILE_HEADER, FRAME_HEADER, Header, LogKey},
    index::Index,
    tally::{Continuation, Tally},
};
use crate::instruments::instruments;

/// How many bytes at the end of a second copy stay in the page cache. The rest is read only if a node is lost.
const CACHED_TAIL_BYTES: u64 = 8 << 20;

/// How much of a log this node has written, synced and replicated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes that are written and may be read.
    pub len: u64,
    /// The totals of the written entries.
    pub tally: Tally,
    /// The sequence up to which every entry is synced.
    pub durable: u64,
    /// The length of the file up to the `durable` entry.
    pub durable_len: u64,
    /// The sequence up to which another node has the same entries.
    pub copied: u64,
    /// The bytes of output up to the `copied` entry.
    pub copied_bytes: u64,
    /// Whether the agent has to keep the log until another node has all of it, too.
    pub awaits_copy: bool,
    /// A write or a sync failed, or a reader has found damage. The file rejects appends until it is reopened.
    pub failed: bool,
    /// The log has no file of its own, so its unsynced entries exist only in memory.
    pub is_small: bool,
}

impl Progress {
    /// The sequence up to which the entries outlive this process.
    pub(super) fn persisted_sequence(&self) -> u64 {
        if self.is_small { self.durable } else { self.tally.last_sequence }
    }

    /// Advances past a frame that holds `batch`, and offers the frame's start to the index as a checkpoint.
    pub(super) fn add_frame(&mut self, batch: &LogBatch, frame_len: u64, index: &Index) {
        if batch.first_sequence == self.tally.next() {
            index.add_checkpoint(self.len, self.tally);
        }
        self.len += frame_len;
        self.tally.add(batch);
    }
}

/// One log on this node's disk; see the module.
pub struct LogFile {
    key: LogKey,
    path: PathBuf,
    file: OnceLock<File>,
    small: Mutex<Small>,
    kind: LogFileKind,
    index: Index,
    unverified_len: u64,
    progress: watch::Sender<Progress>,
    /// Wakes the tasks that append to this log. Each task serves many files, so it has one `Notify` for all of them.
    /// There can be several tasks: when an agent moves, both its old and its new gateway may send the log here.
    listeners: Mutex<Vec<Weak<Notify>>>,
    /// Set once the directory entry is synced, which happens together with the first data.
    is_name_synced: OnceLock<()>,
    is_truncated: AtomicBool,
    /// Set if the log is replicated to another node as it grows.
    follower: OnceLock<ReplicationHandle>,
    is_second: AtomicBool,
}

/// Whether a file is this node's copy of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFileKind {
    /// A durable replica of the log.
    Copy,
    /// A temporary copy that is pulled from another node for readers. It is not synced, and is deleted after use.
    Cache,
}

impl LogFile {
    /// Opens or creates a file. Blocking. An incomplete or damaged tail is cut off. The agent is asked for those
    /// entries again; it keeps them until the attempt's end is acknowledged.
    ///
    /// # Errors
    /// The file cannot be read, created or cut, or it belongs to another log.
    pub fn open(path: &Path, key: LogKey, kind: LogFileKind) -> io::Result<Self> {
        Self::open_synced(path, key, kind, 0)
    }

    /// Like [`LogFile::open`]. `synced` is the length at which this process last synced the file; if the file still has
    /// that length, it is not synced again.
    pub fn open_synced(path: &Path, key: LogKey, kind: LogFileKind, synced: u64) -> io::Result<Self> {
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;

        let index = Index::new(key, (kind == LogFileKind::Copy).then(|| path.with_extension("index")));
        let (progress, unverified_len) = recover(&file, key, path, &index)?;
        if progress.durable > 0 && progress.len != synced {
            // An earlier process wrote this, perhaps without a sync. Sync it before any of it is acknowledged as
            // durable.
            file.sync_all()?;
        }
        index.save(progress.durable_len);

        let mut log = Self::new(key, path.to_owned(), kind, index, progress);
        log.file = file.into();
        log.unverified_len = unverified_len;
        Ok(log)
    }

    fn new(key: LogKey, path: PathBuf, kind: LogFileKind, index: Index, progress: Progress) -> Self {
        Self {
            key,
            path,
            file: OnceLock::new(),
            small: Mutex::default(),
            kind,
            index,
            unverified_len: 0,
            progress: watch::Sender::new(progress),
            listeners: Mutex::default(),
            is_name_synced: OnceLock::new(),
            is_truncated: AtomicBool::new(false),
            follower: OnceLock::new(),
            is_second: AtomicBool::new(false),
        }
    }

    pub fn key(&self) -> LogKey {
        self.key
    }

    /// The length of the prefix that recovery did not verify, because the index covers it.
    pub fn unverified_len(&self) -> u64 {
        self.unverified_len
    }

    /// How far the file is written.
    pub fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    /// Whether the file has lost entries that its progress counts, by truncation or damage. Readers must reopen it.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated.load(Ordering::Relaxed)
    }

    /// Waits until a write or a sync has failed.
    pub async fn failed(&self) {
        // Never fails, because `self` owns the sender.
        let _ = self.watch().wait_for(|progress| progress.failed).await;
    }

    pub fn watch(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// Wakes `listener` on each progress, until it is dropped.
    pub fn listen(&self, listener: &Arc<Notify>) {
        let mut listeners = self.listeners.lock();
        let listener = Arc::downgrade(listener);
        listeners.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&listener));
        listeners.push(listener);
    }

    /// Appends the new entries of `batch`. Blocking; only the writer thread calls this. Returns whether there is
    /// something to sync.
    pub(super) fn append(&self, batch: LogBatch, flags: u32, buffer: &mut Vec<u8>) -> bool {
        let Some(batch) = self.new_entries(batch) else { return false };

        buffer.clear();
        frame::write(&batch, flags, buffer);
        hodei_state::failpoint!("output::before-write");
        if let Err(error) = self.own_file().and_then(|file| file.write_all_at(buffer, self.progress().len)) {
            tracing::error!(path = %self.path.display(), %error, "cannot write the copy of a log");
            self.fail();
            return false;
        }

        let progress = self.progress_after(&batch, buffer.len());
        self.update(|current| {
            current.len = progress.len;
            current.tally = progress.tally;
        });
        if hodei_state::armed!("bug::line-durable-before-synced") {
            self.update(|current| current.durable = current.tally.last_sequence);
        }
        self.kind == LogFileKind::Copy
    }

    /// Rejects further appends until the log is reopened.
    pub(super) fn fail(&self) {
        self.update(|progress| progress.failed = true);
    }

    /// The entries of `batch` that extend the log, in their stored form.
    fn new_entries(&self, batch: LogBatch) -> Option<LogBatch> {
        let progress = self.progress();
        match progress.tally.continues(batch) {
            Continuation::With(batch) if !progress.failed => Some(LogBatch { attempt: None, ..batch }),
            _ => None,
        }
    }

    /// The progress once the frame of `batch` is added. Also updates the metrics and the index.
    fn progress_after(&self, batch: &LogBatch, frame_len: usize) -> Progress {
        if self.is_first_copy() {
            record_line_metrics(batch);
        }
        let mut progress = self.progress();
        progress.add_frame(batch, frame_len as u64, &self.index);
        progress
    }

    /// Syncs the log's own file. Blocking; only the sync thread calls this. `directories` were already synced since the
    /// file was created, and are skipped.
    pub(super) fn sync(&self, directories: &mut HashSet<PathBuf>) {
        // Never sync a truncated file: a concurrent append may have written entries whose predecessors are gone.
        let Some(file) = self.file.get().filter(|_| !self.is_truncated()) else { return };
        let Progress { len, tally, failed, .. } = self.progress();

        hodei_state::failpoint!("output::before-fsync");
        let synced = file.sync_data().and_then(|()| self.sync_name(directories));
        hodei_state::failpoint!("output::after-fsync");

        match synced {
            Ok(()) => {
                self.update(|progress| {
                    progress.durable = tally.last_sequence.max(progress.durable);
                    progress.durable_len = len;
                });
                self.index.save(len);
                self.evict_from_page_cache(file, len);
            }
            Err(error) => {
                tracing::error!(path = %self.path.display(), %error, "cannot sync the copy of a log");
                if !failed {
                    self.truncate_unsynced();
                }
            }
        }
    }

    /// Truncates the file to its durable length after a failed sync. Blocking.
    ///
    /// The kernel now treats the unsynced pages as clean, so reopening the file would find them and consider them
    /// durable. The agent is asked for the dropped entries again.
    pub(crate) fn truncate_unsynced(&self) {
        self.is_truncated.store(true, Ordering::Relaxed);
        let durable = self.progress().durable_len;
        if let Some(Err(error)) = self.file.get().map(|file| file.set_len(durable)) {
            tracing::error!(path = %self.path.display(), %error, "cannot truncate the copy of a log to its durable length");
        }

        // Set `failed` only after the truncation, because the flag makes other tasks reopen the file.
        self.update(|progress| progress.failed = true);
    }

    fn sync_name(&self, synced: &mut HashSet<PathBuf>) -> io::Result<()> {
        if self.is_name_synced.get().is_none() {
            for directory in self.path.ancestors().skip(1).take(2) {
                if !synced.contains(directory) {
                    File::open(directory)?.sync_all()?;
                    synced.insert(directory.to_owned());
                }
            }
            self.is_name_synced.get_or_init(|| ());
        }
        Ok(())
    }

    /// Evicts all but the end of a long second copy from the page cache.
    fn evict_from_page_cache(&self, file: &File, synced: u64) {
        let old = NonZeroU64::new(synced.saturating_sub(CACHED_TAIL_BYTES));
        if old.is_some() && self.is_second.load(Ordering::Relaxed) {
            // This is only a hint, so a failure is harmless.
            let _ = fadvise(file, 0, old, Advice::DontNeed);
        }
    }

    /// Whether the agent delivers the log to this file.
    pub(super) fn is_first_copy(&self) -> bool {
        self.kind == LogFileKind::Copy && !self.is_second.load(Ordering::Relaxed)
    }

    /// Marks the file as a second copy. Its lines are left out of the metrics, because the gateway counts them.
    pub(super) fn mark_as_second_copy(&self) {
        self.is_second.store(true, Ordering::Relaxed);
    }

    /// Starts replicating the log to another node. Returns false if replication has already started.
    pub(super) fn follow(&self, follower: impl FnOnce() -> ReplicationHandle) -> bool {
        let mut is_new = false;
        let follower = self.follower.get_or_init(|| {
            is_new = true;
            follower()
        });
        if is_new && self.progress().tally.last_sequence > 0 {
            follower.touch();
        }
        is_new
    }

    pub(super) fn follower(&self) -> Option<&ReplicationHandle> {
        self.follower.get()
    }

    /// Sets whether the agent must keep its spooled output until another node has a second copy of this log.
    pub(super) fn set_awaits_copy(&self, awaits: bool) {
        if self.progress().awaits_copy != awaits {
            self.publish(|progress| progress.awaits_copy = awaits);
        }
    }

    /// Records that another node has the same entries up to `sequence`.
    pub(super) fn set_copied(&self, sequence: u64) {
        self.publish(|progress| {
            if sequence == progress.tally.last_sequence {
                progress.copied_bytes = progress.tally.bytes;
            }
            progress.copied = sequence;
        });
    }

    /// Marks the file as removed, so that its users reopen the log.
    pub(super) fn abandon(&self) {
        self.is_truncated.store(true, Ordering::Relaxed);
        self.publish(|progress| progress.failed = true);
    }

    /// Frees the disk space of a removed log. Unlinking alone frees nothing while the file is open. Blocking.
    pub(super) fn free_space(&self) {
        let Some(file) = self.file.get() else { return };

        self.abandon();
        if let Err(error) = file.set_len(0) {
            tracing::warn!(path = %self.path.display(), %error, "cannot truncate the log of a removed job");
        }
    }

    /// Publishes a change of progress, and queues the log for replication.
    fn update(&self, change: impl FnOnce(&mut Progress)) {
        self.publish(change);
        if let Some(follower) = self.follower.get() {
            follower.touch();
        }
    }

    fn publish(&self, change: impl FnOnce(&mut Progress)) {
        self.progress.send_modify(change);
        for listener in self.listeners.lock().iter().filter_map(Weak::upgrade) {
            listener.notify_one();
        }
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        if self.kind == LogFileKind::Cache
            && let Err(error) = std::fs::remove_file(&self.path)
        {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove a cached log");
        }
    }
}

/// Counts the lines of a batch for the metrics. A gap of unknown length counts as one lost line.
fn record_line_metrics(batch: &LogBatch) {
    let lines = batch.kinds.iter().filter(|kind| **kind != log_entries::GAP).count();
    instruments().log_lines.inc_by(lines as u64);
    if lines < batch.kinds.len() {
        let gaps = log_entries::entries(batch).filter(|entry| entry.kind == log_entries::GAP);
        instruments().log_lost_lines.inc_by(gaps.map(|gap| gap.lost_lines().max(1)).sum());
    }
}

/// The format has 32 bits for a batch's length. `log_entries::check` enforces the limit when batches come in.
const _: () = assert!(log_entries::MAX_BATCH_BYTES < u32::MAX as usize);

/// Runs blocking file work off the runtime's threads.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// The queue of logs that have changed and need replication.
#[derive(Default)]
pub(crate) struct ChangedLogs {
    pub files: Mutex<Vec<Arc<LogFile>>>,
    pub wake: Notify,
    /// Whether agents must keep their spooled output until the second copy is confirmed.
    pub agents_wait: AtomicBool,
}

/// A log's handle for adding itself to [`ChangedLogs`].
pub(crate) struct ReplicationHandle {
    pub changed_logs: Arc<ChangedLogs>,
    pub file: Weak<LogFile>,
    pub is_queued: AtomicBool,
}

impl ReplicationHandle {
    /// Queues the log for replication, unless it is already queued.
    pub fn touch(&self) {
        if !self.is_queued.swap(true, Ordering::AcqRel)
            && let Some(file) = self.file.upgrade()
        {
            self.changed_logs.files.lock().push(file);
            self.changed_logs.wake.notify_one();
        }
    }
}

/// Reads the frames of a log, and notices damage.
impl LogFile {
    /// The offset of the first frame with an entry at or after `sequence`. Blocking.
    pub fn seek(&self, sequence: u64) -> io::Result<u64> {
        let end = self.progress().len;
        let checkpoint = self.index.before(sequence);
        let mut offset = checkpoint.map_or(FILE_HEADER, |checkpoint| checkpoint.offset);
        // The highest sequence at which the next frame may start. The frame at a checkpoint must start where the
        // checkpoint says. If it starts later, the index is wrong, and readers would miss entries. Later frames are not
        // checked.
        let mut latest = checkpoint.map_or(u64::MAX, |checkpoint| checkpoint.tally.next());

        let mut bytes = [0; FRAME_HEADER];
        while offset < end {
            self.read_at(&mut bytes, offset)?;
            let header = Header::read(&bytes).filter(|header| header.first_sequence <= latest);
            let header = header.ok_or_else(|| self.damaged(offset))?;
            if header.first_sequence + u64::from(header.count) > sequence {
                break;
            }
            offset += header.frame_len();
            latest = u64::MAX;
        }
        Ok(offset)
    }

    /// Reads whole frames from `offset` on: about `max` bytes, but at least one frame if there is one. Returns the
    /// batches and the offset after them. Blocking.
    pub fn read(&self, offset: u64, max: usize) -> io::Result<(Vec<LogBatch>, u64)> {
        let end = self.progress().len;
        let mut offset = offset.max(FILE_HEADER);
        let mut batches = Vec::new();
        let mut read_len = max;
        while offset < end && batches.is_empty() {
            let available = usize::try_from(end - offset).unwrap_or(usize::MAX);
            let mut bytes = vec![0; read_len.min(available)];
            self.read_at(&mut bytes, offset)?;
            let bytes = Bytes::from(bytes);

            let mut at = 0;
            while let Some(header) = Header::read(&bytes[at..])
                && at + FRAME_HEADER + header.len <= bytes.len()
            {
                let (_, batch) = frame::read(&bytes.slice(at..)).ok_or_else(|| self.damaged(offset))?;
                batches.push(batch);
                at += FRAME_HEADER + header.len;
                offset += header.frame_len();
            }

            if batches.is_empty() {
                // The frame is larger than the bytes that were read.
                if bytes.len() == available {
                    return Err(self.damaged(offset));
                }
                read_len = read_len.saturating_mul(4);
            }
        }
        Ok((batches, offset))
    }

    /// Reads all frames from `offset` on, if they have at most `max` bytes and are in the kernel's cache. Never waits
    /// for the disk. `None`: use [`LogFile::read`], which also deals with damage.
    pub fn read_cached(&self, offset: u64, max: usize) -> Option<(Vec<LogBatch>, u64)> {
        let offset = offset.max(FILE_HEADER);
        let end = self.progress().len;
        let len = usize::try_from(end.checked_sub(offset)?).ok().filter(|len| *len <= max)?;

        let mut bytes = vec![0; len];
        if let Some(file) = self.read_small(&mut bytes, offset) {
            let read = preadv2(file, &mut [IoSliceMut::new(&mut bytes)], offset, ReadWriteFlags::NOWAIT);
            read.ok().filter(|read| *read == len)?;
        }

        let mut bytes = Bytes::from(bytes);
        let mut batches = Vec::new();
        while !bytes.is_empty() {
            let (header, batch) = frame::read(&bytes)?;
            batches.push(batch);
            bytes.advance(FRAME_HEADER + header.len);
        }
        Some((batches, end))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let Some(file) = self.read_small(bytes, offset) else { return Ok(()) };
        file.read_exact_at(bytes, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.damaged(offset),
            _ => error,
        })
    }

    /// Marks the file as damaged and returns the error for the reader. Discards the index, which may have hidden the
    /// damage from recovery. The next open then scans the whole file and truncates it at the damage.
    fn damaged(&self, offset: u64) -> io::Error {
        let message = format!("{} is damaged at {offset}", self.path.display());
        if !self.is_truncated.swap(true, Ordering::Relaxed) {
            tracing::error!("{message}");
            self.index.discard();
            self.update(|progress| progress.failed = true);
        }
        io::Error::new(io::ErrorKind::InvalidData, message)
    }
}

#[cfg(test)]
mod tests;
