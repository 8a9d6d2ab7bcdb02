//! The two tasks that write log files. Both use blocking threads, so that a slow disk never blocks the runtime.
//!
//! The writer appends batches to files as they come, and readers see them at once. The syncer makes them durable. It
//! runs at most once every [`SYNC_INTERVAL`], so that many lines share one sync. Small logs need no writer: they grow
//! in memory, and the syncer writes all of them to one pack file.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::LogBatch;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use super::{
    file::{LogFile, small},
    frame::LogKey,
    space::Space,
    store::Store,
};

/// How long written lines may wait, to be synced together with others.
pub const SYNC_INTERVAL: Duration = Duration::from_millis(25);
/// The maximum number of batches that may wait for the writer. When the queue is full, senders wait.
const QUEUE_CAPACITY: usize = 64;
/// When this many logs await a sync, small logs also use the bounded queue. Otherwise a hung disk would exhaust memory.
const MAX_UNSYNCED: usize = 4_096;

/// Hands batches to the writer. The tasks end when the last clone is dropped and everything is synced.
#[derive(Clone)]
pub struct Writer {
    queue: mpsc::Sender<Append>,
    dirty: Arc<Dirty>,
    store: Arc<Store>,
}

struct Append {
    file: Arc<LogFile>,
    batch: LogBatch,
    flags: u32,
}

/// The node is stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log writer has stopped")]
pub struct Stopped;

impl Writer {
    pub(super) fn start(store: Arc<Store>, space: Arc<Space>) -> Self {
        let (queue, appends) = mpsc::channel(QUEUE_CAPACITY);
        let dirty = Arc::<Dirty>::default();
        tokio::spawn(sync(dirty.clone(), store.clone()));
        tokio::spawn(write(appends, dirty.clone(), space));
        Self { queue, dirty, store }
    }

    /// Queues a batch. The file's progress shows whether and when it is written.
    ///
    /// # Errors
    /// The writer has stopped.
    pub async fn append(&self, file: Arc<LogFile>, batch: LogBatch, flags: u32) -> Result<(), Stopped> {
        let has_capacity = self.dirty.files.lock().len() < MAX_UNSYNCED;
        let batch = match file.append_small(batch, flags, has_capacity) {
            Ok(has_grown) => {
                if has_grown {
                    self.dirty.add(file);
                }
                return Ok(());
            }
            Err(batch) => *batch,
        };

        if file.progress().is_small {
            self.store.note_file(file.key());
        }
        self.queue.send(Append { file, batch, flags }).await.map_err(|_| Stopped)
    }
}

/// Files with something to sync; bounded by the number of open files.
#[derive(Default)]
struct Dirty {
    files: Mutex<HashMap<LogKey, Arc<LogFile>>>,
    added: Notify,
    /// Cancelled when the writer has ended.
    ended: CancellationToken,
}

impl Dirty {
    fn add(&self, file: Arc<LogFile>) {
        let mut files = self.files.lock();
        if files.is_empty() {
            self.added.notify_one();
        }
        files.insert(file.key(), file);
    }
}

impl Append {
    /// Appends the batch and schedules a sync, or marks the file as failed if the disk lacks space. Blocking.
    fn write(self, dirty: &Dirty, space: &Space, buffer: &mut Vec<u8>) {
        let Self { file, batch, flags } = self;
        if !space.grow(file.progress().len, batch.data.len() as u64) {
            if file.is_first_copy() {
                space.hold(file.key().job);
            }
            file.fail();
        } else if file.append(batch, flags, buffer) {
            space.release(file.key().job);
            dirty.add(file);
        }
    }
}

async fn write(mut appends: mpsc::Receiver<Append>, dirty: Arc<Dirty>, space: Arc<Space>) {
    let _ending = dirty.ended.clone().drop_guard();
    let mut buffer = Vec::new();
    while let Some(first) = appends.recv().await {
        let dirty = dirty.clone();
        let space = space.clone();
        // The thread keeps the queue until it is empty, so a steady flow of batches costs no switches between threads.
        let writing = spawn_blocking(move || {
            first.write(&dirty, &space, &mut buffer);
            while let Ok(append) = appends.try_recv() {
                append.write(&dirty, &space, &mut buffer);
            }
            (appends, buffer)
        });
        let Ok(returned) = writing.await else { return };
        (appends, buffer) = returned;
    }
}

async fn sync(dirty: Arc<Dirty>, store: Arc<Store>) {
    loop {
        let due = async {
            dirty.added.notified().await;
            sleep(SYNC_INTERVAL).await;
        };
        let is_last = dirty.ended.run_until_cancelled(due).await.is_none();

        let files = std::mem::take(&mut *dirty.files.lock());
        let store = store.clone();
        let syncing = spawn_blocking(move || {
            small::sync(files.values(), &store.pack_files);
            // All logs have a common grandparent directory, which needs only one sync.
            let mut directories = HashSet::new();
            for file in files.values() {
                file.sync(&mut directories);
            }
        });
        if syncing.await.is_err() || is_last {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::ids::JobId;

    use super::{super::file::LogFileKind, *};
    use hodei_test_support::batches::lines;

    #[tokio::test]
    async fn only_so_many_small_logs_wait_in_memory_for_a_disk_that_hangs() {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(dir.path()).unwrap());
        let (dirty, (queue, appends)) = (Arc::default(), mpsc::channel(QUEUE_CAPACITY));
        // It has no tasks, so nothing is ever written.
        let writer = Writer { queue, dirty, store: store.clone() };
        for job in 0..MAX_UNSYNCED + QUEUE_CAPACITY {
            let key = LogKey { job: JobId(job as u128), attempt: 1 };
            let file = Arc::new(LogFile::small(store.path(key), key, Vec::new()));
            writer.append(file, lines(1, &["x\n"]), 0).await.unwrap();
        }
        assert_eq!((writer.dirty.files.lock().len(), appends.len()), (MAX_UNSYNCED, QUEUE_CAPACITY));
    }

    #[tokio::test]
    async fn what_is_appended_becomes_durable() {
        let dir = tempfile::tempdir().unwrap();
        let key = LogKey { job: JobId(1), attempt: 1 };
        let file = Arc::new(LogFile::open(&dir.path().join("log"), key, LogFileKind::Copy).unwrap());
        let writer = Writer::start(Arc::new(Store::open(dir.path()).unwrap()), Arc::new(Space::new(dir.path())));
        for sequence in 1..=100 {
            writer.append(file.clone(), lines(sequence, &["x\n"]), 0).await.unwrap();
        }
        let mut progress = file.watch();
        progress.wait_for(|progress| progress.durable == 100).await.unwrap();
    }
}
