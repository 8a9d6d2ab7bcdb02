//! The work of the log's threads: the writer, the marker, and those that create and remove segments.
//!
//! [`super::pipeline`] connects them with queues.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
};

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use super::{
    EntryId, Lsn, Record,
    durable::{DurablePoint, Publisher},
    engine::{Engine, WrittenGroup},
    fatal::{self, Failure},
    index::Index,
    mark::{Mark, MarkFile, Tail},
    segment::{self, PreparedSegment},
};
use crate::os::{DISK_FULL_RETRY_DELAY, Entropy, File, Fs, is_disk_full};

/// A callback that runs when submitted records are durable and covered by the high-water mark. It must not block,
/// because it runs on the thread that writes the mark.
pub type DurableCallback = Box<dyn FnOnce() + Send>;

/// Reserved capacity in the queue.
#[derive(Debug)]
pub struct Permit(#[expect(dead_code, reason = "held until the records are written")] pub(super) OwnedSemaphorePermit);

/// Records that were submitted together and wait in the queue.
pub(super) struct QueuedRecords {
    pub(super) records: Vec<Record>,
    /// The log's last entry after these records.
    pub(super) last: Option<EntryId>,
    pub(super) on_durable: Option<DurableCallback>,
    pub(super) permit: Option<Permit>,
}

/// A group whose records are durable.
pub(super) struct Group {
    pub(super) mark: Mark,
    pub(super) last: Option<EntryId>,
    pub(super) callbacks: Vec<DurableCallback>,
    pub(super) freed: Vec<Lsn>,
}

/// A message from the thread that writes segments to the thread that writes the high-water mark.
pub(super) enum WriterEvent {
    /// A copy of a small group that is about to be written.
    Writing(Tail),
    Written(Group),
}

fn or_abort<T>(result: Result<T, Failure>) -> T {
    result.unwrap_or_else(|failure| fatal::abort(&failure))
}

/// Writes groups of records into segments.
pub(super) struct Writer<F: Fs> {
    pub(super) engine: Engine<F>,
    pub(super) index: Arc<Mutex<Index<F::File>>>,
    pub(super) group_bytes: usize,
    pub(super) prepared: mpsc::Receiver<Result<PreparedSegment<F::File>, Failure>>,
    pub(super) store: SegmentDir<F>,
    /// Whether to wait for space on a full disk instead of failing. True while the log has threads and is open.
    pub(super) waits_for_disk_space: Arc<AtomicBool>,
}

impl<F: Fs> Writer<F> {
    pub(super) fn run(mut self, queued: &mpsc::Receiver<QueuedRecords>, groups: &mpsc::SyncSender<WriterEvent>) {
        while let Ok(first) = queued.recv() {
            let send_tail = |tail| {
                // Sending the records in advance only saves time. If the queue is full, the high-water mark is written
                // after the segment's sync instead.
                let _ = groups.try_send(WriterEvent::Writing(tail));
                Ok(())
            };
            let group = or_abort(self.write(first, queued, send_tail));
            if groups.send(WriterEvent::Written(group)).is_err() {
                return;
            }
        }
    }

    /// Writes `first` and further queued records as one group.
    pub(super) fn write(
        &mut self,
        first: QueuedRecords,
        queued: &mpsc::Receiver<QueuedRecords>,
        copy_tail: impl FnOnce(Tail) -> Result<(), Failure>,
    ) -> Result<Group, Failure> {
        let batch = self.gather(first, queued);
        let Self { engine, prepared, store, waits_for_disk_space, .. } = self;
        let records = batch.iter().flat_map(|submission| &submission.records);
        let written =
            engine.write(records, |bytes| next_segment(prepared, store, bytes, waits_for_disk_space), copy_tail)?;
        Ok(self.finish(batch, written))
    }

    /// Takes queued records up to the size of a group, so that one sync covers all of them.
    fn gather(&self, first: QueuedRecords, queued: &mpsc::Receiver<QueuedRecords>) -> Vec<QueuedRecords> {
        let approximate_size =
            |submission: &QueuedRecords| submission.records.iter().map(Record::approximate_size).sum::<usize>();
        let mut bytes = approximate_size(&first);
        let mut batch = vec![first];
        while bytes < self.group_bytes
            && let Ok(submission) = queued.try_recv()
        {
            bytes += approximate_size(&submission);
            batch.push(submission);
        }
        batch
    }

    /// Enters the written records' positions into the index, and releases their queue capacity.
    fn finish(&self, batch: Vec<QueuedRecords>, written: WrittenGroup<F::File>) -> Group {
        let mut index = self.index.lock();
        for segment in written.new_segments {
            index.segments.insert(segment.base, segment);
        }
        for entry in &written.entries {
            index.set_position(entry);
        }
        drop(index);

        let last = batch.last().and_then(|submission| submission.last);
        let mut callbacks = Vec::with_capacity(batch.len());
        for submission in batch {
            drop(submission.permit);
            callbacks.extend(submission.on_durable);
        }
        Group { mark: written.mark, last, callbacks, freed: written.freed }
    }
}

/// Returns the prepared segment. Creates a new one if the record is too large for it, or if preparing it failed. While
/// this waits for disk space, the node is unhealthy, as if its disk hung.
fn next_segment<F: Fs>(
    prepared: &mpsc::Receiver<Result<PreparedSegment<F::File>, Failure>>,
    store: &SegmentDir<F>,
    record_bytes: u64,
    waits_for_disk_space: &AtomicBool,
) -> Result<PreparedSegment<F::File>, Failure> {
    let fits_prepared_segment = record_bytes <= store.segment_bytes.saturating_sub(segment::FIRST_RECORD as u64);
    if fits_prepared_segment && let Ok(Ok(ready)) = prepared.recv() {
        return Ok(ready);
    }

    let mut has_logged = false;
    loop {
        match store.prepare(record_bytes) {
            Err(Failure { code: fatal::WRITE_FAILED, source, .. })
                if is_disk_full(&source) && waits_for_disk_space.load(Ordering::Relaxed) =>
            {
                if !has_logged {
                    has_logged = true;
                    tracing::error!(error = %source, "the disk is full: this node writes nothing until there is space");
                }
                std::thread::sleep(DISK_FULL_RETRY_DELAY);
            }
            result => return result,
        }
    }
}

/// Writes the high-water mark and acknowledges records.
pub(super) struct Marker<D: File> {
    pub(super) file: MarkFile<D>,
    pub(super) publisher: Publisher,
    pub(super) removals: mpsc::SyncSender<Vec<Lsn>>,
    /// The mark that follows the group which the writer is still writing. Set once a copy of that group (a [`Tail`]) is
    /// durable in the mark file.
    pub(super) durable_tail: Option<Mark>,
}

impl<D: File> Marker<D> {
    pub(super) fn run(mut self, groups: &mpsc::Receiver<WriterEvent>) {
        while let Ok(first) = groups.recv() {
            let is_remover_alive = or_abort(self.mark(first, groups));
            if !is_remover_alive {
                return;
            }
        }
    }

    /// Advances the high-water mark over all waiting groups with at most one sync, and acknowledges them. Returns false
    /// if the remover thread has exited.
    ///
    /// A small group arrives twice: as a [`Tail`], a copy for the mark file, before the writer writes the group, and
    /// again once its segment is synced.
    pub(super) fn mark(&mut self, first: WriterEvent, groups: &mpsc::Receiver<WriterEvent>) -> Result<bool, Failure> {
        // `batch` collects the groups that still need a mark. `tail` is the copy of a group that is not yet written.
        let mut batch = Vec::new();
        let mut tail = None;
        for event in std::iter::once(first).chain(groups.try_iter()) {
            match event {
                WriterEvent::Writing(next) => tail = Some(next),
                WriterEvent::Written(group) => {
                    // A group whose tail is durable needs no further sync, unless it frees segments. Those may only be
                    // removed once the mark itself covers the group, not just its tail.
                    let is_tail_durable = self.durable_tail.take() == Some(group.mark);
                    if is_tail_durable && group.freed.is_empty() {
                        self.acknowledge(vec![group]);
                    } else {
                        // If `tail` is set, it is a copy of this group. The segment has the records now, so drop it.
                        tail = None;
                        batch.push(group);
                    }
                }
            }
        }
        if tail.is_none() && batch.is_empty() {
            return Ok(true);
        }

        // A remaining tail is newer than all groups in `batch`, so writing it advances the mark over those too.
        hodei_state::failpoint!("wal::before-mark");
        self.durable_tail = tail.as_ref().map(|tail| tail.after);
        match tail {
            Some(tail) => self.file.write_tail(tail)?,
            None => self.file.write(&batch.last().expect("without a tail, the batch is not empty").mark)?,
        }
        hodei_state::failpoint!("wal::before-mark-fsync");
        self.file.sync()?;
        Ok(self.acknowledge(batch))
    }

    /// Runs the groups' callbacks and passes their freed segments to the remover. Returns false if it has exited.
    fn acknowledge(&self, batch: Vec<Group>) -> bool {
        let Some(newest) = batch.last() else { return true };

        hodei_state::failpoint!("wal::before-acknowledge");
        self.publisher.publish(DurablePoint { lsn: newest.mark.lsn, last: newest.last });
        for group in batch {
            for on_durable in group.callbacks {
                on_durable();
            }
            if !group.freed.is_empty() && self.removals.send(group.freed).is_err() {
                return false;
            }
        }
        true
    }
}

/// The directory of the segments, and the settings for new ones.
pub(super) struct SegmentDir<F> {
    pub(super) fs: F,
    pub(super) dir: PathBuf,
    pub(super) segment_bytes: u64,
    pub(super) entropy: Arc<dyn Entropy>,
}

impl<F: Clone> Clone for SegmentDir<F> {
    fn clone(&self) -> Self {
        let Self { fs, dir, segment_bytes, entropy } = self;
        Self { fs: fs.clone(), dir: dir.clone(), segment_bytes: *segment_bytes, entropy: entropy.clone() }
    }
}

impl<F: Fs> SegmentDir<F> {
    fn prepare(&self, record_bytes: u64) -> Result<PreparedSegment<F::File>, Failure> {
        segment::prepare(&self.fs, &self.dir, &*self.entropy, self.segment_bytes, record_bytes)
    }
}

/// Creates the next segment before the writer needs it.
pub(super) struct SegmentPreparer<F: Fs> {
    pub(super) store: SegmentDir<F>,
    pub(super) ready: mpsc::SyncSender<Result<PreparedSegment<F::File>, Failure>>,
}

impl<F: Fs> SegmentPreparer<F> {
    /// Keeps one segment ready until the writer ends. If the disk is full, the writer tries again when it needs the
    /// segment. A failed sync ends the process at once.
    pub(super) fn run(self) {
        loop {
            let prepared = self.store.prepare(0);
            if let Err(failure) = &prepared
                && failure.code == fatal::SYNC_FAILED
            {
                fatal::abort(failure);
            }

            if let Err(mpsc::SendError(unused)) = self.ready.send(prepared) {
                // The writer has exited. If removing the unused file fails, the next recovery removes it.
                if let Ok(unused) = unused {
                    let _ = unused.discard(&self.store.fs);
                }
                return;
            }
        }
    }
}

pub(super) struct SegmentRemover<F: Fs> {
    pub(super) store: SegmentDir<F>,
    pub(super) index: Arc<Mutex<Index<F::File>>>,
}

impl<F: Fs> SegmentRemover<F> {
    pub(super) fn run(self, freed: &mpsc::Receiver<Vec<Lsn>>) {
        for base in freed.iter().flatten() {
            or_abort(self.remove(base));
        }
    }

    pub(super) fn remove(&self, base: Lsn) -> Result<(), Failure> {
        self.index.lock().segments.remove(&base);
        hodei_state::failpoint!("wal::before-remove-segment");
        segment::remove(&self.store.fs, &self.store.dir, base)
    }
}
