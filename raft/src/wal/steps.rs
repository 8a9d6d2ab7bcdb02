//! Runs the work of the log's threads step by step, for simulations with one thread and a simulated time.
//!
//! [`Wal::open_stepped`](super::Wal::open_stepped) returns a log without threads, and its [`WalStepper`]. Their owner
//! decides when the next group is written and when it is marked, and handles the errors of the disk.

use std::sync::mpsc;

use super::{
    Lsn,
    fatal::Failure,
    mark::{Mark, Tail},
    threads::{Marker, QueuedRecords, SegmentRemover, Writer, WriterEvent},
};
use crate::os::Fs;

/// Lets a simulation run the WAL's writer, marker and remover step by step, instead of on threads.
pub struct WalStepper<F: Fs> {
    pub(super) writer: Writer<F>,
    pub(super) queued: mpsc::Receiver<QueuedRecords>,
    pub(super) groups: mpsc::SyncSender<WriterEvent>,
    pub(super) marker: Marker<F::File>,
    pub(super) unmarked: mpsc::Receiver<WriterEvent>,
    pub(super) remover: SegmentRemover<F>,
    pub(super) freed: mpsc::Receiver<Vec<Lsn>>,
}

impl<F: Fs> WalStepper<F> {
    /// Writes and syncs one group of the waiting records. Returns `None` if none are waiting. Call [`WalStepper::mark`]
    /// often enough: this blocks when 32 written groups wait for their mark.
    ///
    /// # Errors
    /// If the disk fails. Nothing may be acknowledged after that.
    pub fn write(&mut self) -> Result<Option<Mark>, Failure> {
        let Ok(first) = self.queued.try_recv() else { return Ok(None) };

        // With threads, the marker may sync the tail before or after the writer syncs the segment. Simulate both.
        let copy_tail = |tail: Tail| {
            let is_marker_faster = tail.after.lsn.is_multiple_of(2);
            self.groups.send(WriterEvent::Writing(tail)).expect("the receiver is owned by this struct");
            if is_marker_faster && let Ok(first) = self.unmarked.try_recv() {
                self.marker.mark(first, &self.unmarked)?;
            }
            Ok(())
        };

        let group = self.writer.write(first, &self.queued, copy_tail)?;
        let mark = group.mark;
        self.groups.send(WriterEvent::Written(group)).expect("the receiver is owned by this struct");
        Ok(Some(mark))
    }

    /// Advances the high-water mark over the written groups, acknowledges them, and removes the segments they freed.
    pub fn mark(&mut self) -> Result<(), Failure> {
        let Ok(first) = self.unmarked.try_recv() else { return Ok(()) };
        self.marker.mark(first, &self.unmarked)?;
        self.freed.try_iter().flatten().try_for_each(|base| self.remover.remove(base))
    }
}
