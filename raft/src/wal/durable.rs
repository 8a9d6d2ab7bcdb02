//! Publishes how far the log is durable, to waiting threads and tasks.

use std::{io, sync::Arc};

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::{EntryId, Lsn};

/// The last record that is durable and covered by the high-water mark.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurablePoint {
    /// LSN of the last durable record.
    pub lsn: Lsn,
    /// The last entry of the log as of that record, or the last purged one if the log is empty.
    pub last: Option<EntryId>,
}

/// A handle for reading or awaiting the log's [`DurablePoint`]. Clones observe the same log.
#[derive(Clone, Debug)]
pub struct Durable {
    shared: Arc<Shared>,
    watch: watch::Receiver<DurablePoint>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    moved: Condvar,
}

#[derive(Debug)]
struct State {
    point: DurablePoint,
    is_closed: bool,
}

pub(super) fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed")
}

impl Durable {
    pub fn now(&self) -> DurablePoint {
        self.shared.state.lock().point
    }

    /// Subscribes to the durable point. The sender is dropped when the log closes.
    pub fn watch(&self) -> watch::Receiver<DurablePoint> {
        self.watch.clone()
    }

    /// Blocks the thread until `reached` returns true.
    ///
    /// # Errors
    /// If the log closes first.
    pub fn wait_blocking(&self, reached: impl Fn(&DurablePoint) -> bool) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        while !reached(&state.point) {
            if state.is_closed {
                return Err(closed());
            }
            self.shared.moved.wait(&mut state);
        }
        Ok(())
    }

    /// Waits until `reached` returns true.
    ///
    /// # Errors
    /// If the log closes first.
    pub async fn wait(&self, reached: impl Fn(&DurablePoint) -> bool) -> io::Result<()> {
        match self.watch.clone().wait_for(reached).await {
            Ok(_) => Ok(()),
            Err(_) => Err(closed()),
        }
    }
}

/// The publishing side of [`Durable`].
pub(super) struct Publisher {
    shared: Arc<Shared>,
    watch: watch::Sender<DurablePoint>,
}

/// Creates both sides for a log that is durable up to `point`.
pub(super) fn durable(point: DurablePoint) -> (Publisher, Durable) {
    let state = Mutex::new(State { point, is_closed: false });
    let shared = Arc::new(Shared { state, moved: Condvar::new() });
    let (sender, watch) = watch::channel(point);
    (Publisher { shared: shared.clone(), watch: sender }, Durable { shared, watch })
}

impl Publisher {
    pub(super) fn publish(&self, point: DurablePoint) {
        self.shared.state.lock().point = point;
        self.shared.moved.notify_all();
        self.watch.send_replace(point);
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
        self.shared.moved.notify_all();
    }
}
