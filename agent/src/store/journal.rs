//! The journal: everything that the agent must know about its attempts after a crash. It is one file, so that a record
//! costs one write and one sync.
//!
//! An attempt has these records:
//!
//! 1. *Waiting*: the attempt waits for free capacity. If this is its only record, it never had a process.
//! 2. Its [`Intent`], which is durable before the process starts.
//! 3. Its result, which is written before it is sent to a node. The result of a short job may include its whole log,
//!    and is then durable first. A job with output files has a preliminary result until they are uploaded.
//! 4. *Forgotten*: the other records are no longer needed.
//!
//! A background thread syncs the records. Under load it syncs at most every two milliseconds, so that many short jobs
//! share a sync. A caller that may block can sync at once.
//!
//! **Format.** The file is preallocated with zeros, because a sync that does not change the length is several times as
//! fast. A record consists of
//!
//! ```text
//! length of the payload    u32, little endian
//! CRC-32C of the payload   u32, little endian
//! payload                  a byte for the kind, then JSON (intent) or a message (JobResult, AttemptRef)
//! ```
//!
//! When the file is full, and whenever an agent starts, the live records are written to a new file, which replaces the
//! old one. A crash may tear the last records, but nothing depends on those yet. If an earlier record is damaged, it
//! and all after it are lost, and the leases of their attempts expire.
//!
//! The first record names a session. The file has every attempt of that session that may have had a process, so the
//! next agent knows that all others had none. The record also has the number of the file's inode, because a copy may
//! lack attempts.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use hodei_proto::v1::{AttemptRef, JobResult, LogBatch};
use parking_lot::{Condvar, Mutex};
use prost::Message as _;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::{intent::Intent, key::AttemptKey};
use crate::host::disk;

/// The name of the file.
const NAME: &str = "journal";
/// The minimum length of the file.
const MIN_FILE_LEN: usize = 1 << 20;
/// A new file is at least this many times as long as the live records that are copied into it.
const GROWTH_FACTOR: usize = 4;
const HEADER_LEN: usize = 8;

/// The time between two syncs while records keep coming.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(2);

const INTENT: u8 = 1;
const RESULT: u8 = 2;
const FORGOTTEN: u8 = 3;
const WAITING: u8 = 4;
const SESSION: u8 = 5;

/// Fields that the journal appends to an encoded `JobResult`. An agent of an earlier release skips them, and so reports
/// a log that is stored in `short` as lost.
#[derive(prost::Message)]
struct ResultExtensions {
    #[prost(message, optional, tag = "1000")]
    short: Option<LogBatch>,
    #[prost(bool, tag = "1001")]
    awaits_outputs: bool,
}

/// The records of all attempts that are not forgotten.
pub struct Journal {
    shared: Arc<Shared>,
    session: Mutex<Uuid>,
    /// The id of the previous agent process's session. Set only if the journal on disk listed all of that session's
    /// attempts: the file was intact and was not a copy.
    previous: Option<Uuid>,
    syncer: Option<JoinHandle<()>>,
}

struct Shared {
    path: PathBuf,
    state: Mutex<State>,
    /// Wakes the thread that syncs.
    wake: Condvar,
    /// Held during a sync. The kernel reports a write error only once, so one of two concurrent syncs would wrongly
    /// succeed.
    syncing: Mutex<()>,
}

/// A record that is written, and has to be [made durable](Journal::sync).
#[must_use]
pub struct UnsyncedRecord(oneshot::Receiver<io::Result<()>>);

/// The payloads of one attempt's records.
#[derive(Clone, Default)]
struct Records {
    /// Set only while there is no other record.
    waiting: Option<Vec<u8>>,
    intent: Option<Vec<u8>>,
    result: Option<Vec<u8>>,
}

#[derive(Default)]
struct State {
    live: BTreeMap<AttemptKey, Records>,
    /// The session to name in the file's first record: the latest registered one, if the journal has all its attempts.
    named_session: Option<Uuid>,
    /// `None` if the next record must go to a new file.
    file: Option<Arc<File>>,
    len: usize,
    /// The offset of the next record.
    end: usize,
    /// The callers that wait until their records are durable.
    waiting: Vec<oneshot::Sender<io::Result<()>>>,
    /// Whether a caller wants the next sync without a delay.
    is_urgent: bool,
    closed: bool,
}

impl Journal {
    /// Opens the journal in the data directory, or starts an empty one. Blocking.
    pub fn open(root: &Path) -> io::Result<Self> {
        let path = root.join(NAME);
        let content = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            content => content?,
        };

        let (mut live, damage) = replay(&content);

        // The journal has all attempts of its session only if the file is intact and is not a copy.
        let is_intact = damage.is_none() && content.len() >= MIN_FILE_LEN;
        let inode = fs::metadata(&path).ok().map(|file| file.ino());
        let session_record = parse_record(&content, 0).and_then(|(payload, _)| session_of(payload));
        let previous = match session_record {
            Some((session, recorded_inode)) if is_intact && inode == Some(recorded_inode) => Some(session),
            _ => None,
        };

        if let Some(offset) = damage {
            let error = disk::damaged(&path, &format!("the records from byte {offset} on cannot be read"));
            tracing::error!(%error, "the journal is damaged; attempts that are recorded only in the damaged part are lost");
            // Do not trust the records that show an attempt as waiting. The record of its start may be in the damaged
            // part.
            live.retain(|_, records| records.waiting.is_none());
        }

        let state = Mutex::new(State { live, named_session: previous, ..State::default() });
        let shared = Arc::new(Shared { path, state, wake: Condvar::new(), syncing: Mutex::default() });
        let for_syncer = Arc::clone(&shared);
        let syncer = thread::Builder::new().name("journal".to_owned()).spawn(move || for_syncer.sync_loop())?;
        Ok(Self { shared, session: Mutex::new(Uuid::now_v7()), previous, syncer: Some(syncer) })
    }

    /// All attempts, each with its intent and result if they were written.
    pub fn attempts(&self) -> Vec<(AttemptKey, Option<Intent>, Option<JobResult>)> {
        let read = |(key, records): (&AttemptKey, &Records)| {
            let intent = records.intent.as_ref().and_then(|text| serde_json::from_slice(&text[1..]).ok());
            let result = records.result.as_ref().and_then(|bytes| JobResult::decode(&bytes[1..]).ok());
            (*key, intent, result)
        };
        self.shared.state.lock().live.iter().map(read).collect()
    }

    /// The short log that was stored with an attempt's result.
    pub fn short_log(&self, key: AttemptKey) -> Option<LogBatch> {
        self.result_extensions(key)?.short
    }

    /// Whether an attempt's result is only [preliminary](Self::write_preliminary_result).
    pub fn awaits_outputs(&self, key: AttemptKey) -> bool {
        self.result_extensions(key).is_some_and(|extensions| extensions.awaits_outputs)
    }

    fn result_extensions(&self, key: AttemptKey) -> Option<ResultExtensions> {
        let state = self.shared.state.lock();
        ResultExtensions::decode(&state.live.get(&key)?.result.as_ref()?[1..]).ok()
    }

    pub fn session(&self) -> Uuid {
        *self.session.lock()
    }

    /// Gives this process a new session, and returns the old one.
    pub fn replace_session(&self) -> Uuid {
        std::mem::replace(&mut self.session.lock(), Uuid::now_v7())
    }

    /// The id of the previous agent process's session, if the journal lists every attempt that this session may have
    /// started. `None` if the journal was missing, damaged or a copy.
    pub fn previous_session(&self) -> Option<Uuid> {
        self.previous
    }

    /// Rewrites the file so that it names the current session. Call this once the session is registered. Blocking.
    ///
    /// # Errors
    /// Fails if the new file cannot be written. The old file then remains in use.
    pub fn mark_registered(&self) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        state.named_session = Some(self.session());
        state.rewrite(&self.shared.path)
    }

    /// The attempts that waited for free capacity and never had a process.
    pub fn waiting_attempts(&self) -> Vec<AttemptKey> {
        let state = self.shared.state.lock();
        state.live.iter().filter(|(_, records)| records.waiting.is_some()).map(|(key, _)| *key).collect()
    }

    /// Records that an attempt waits for free capacity and has no process. The record becomes durable with the next
    /// sync. If the machine crashes before that, the attempt's lease simply expires.
    pub fn write_waiting(&self, key: AttemptKey) {
        let mut state = self.shared.state.lock();
        let payload = key_record(WAITING, key);
        // If the file is full or the write fails, the record is written with the next file.
        let _ = state.try_append(&payload);
        state.live.insert(key, Records { waiting: Some(payload), ..Records::default() });
    }

    /// Writes an intent, without a sync.
    pub fn write_intent(&self, intent: &Intent) -> io::Result<UnsyncedRecord> {
        if crate::armed!("bug::intent-not-written") {
            let (done, durable) = oneshot::channel();
            let _ = done.send(Ok(()));
            return Ok(UnsyncedRecord(durable));
        }

        let mut payload = vec![INTENT];
        serde_json::to_writer(&mut payload, intent)?;
        self.append(intent.key(), payload)
    }

    /// Writes an attempt's result, without a sync. `short` is the whole log if it was too short to be spooled.
    pub fn write_result(
        &self,
        key: AttemptKey,
        result: &JobResult,
        short: Option<LogBatch>,
    ) -> io::Result<UnsyncedRecord> {
        self.append_result(key, result, &ResultExtensions { short, awaits_outputs: false })
    }

    /// Like [`Self::write_result`], for an attempt whose output files are not uploaded yet.
    pub fn write_preliminary_result(
        &self,
        key: AttemptKey,
        result: &JobResult,
        short: Option<LogBatch>,
    ) -> io::Result<UnsyncedRecord> {
        self.append_result(key, result, &ResultExtensions { short, awaits_outputs: true })
    }

    fn append_result(
        &self,
        key: AttemptKey,
        result: &JobResult,
        extensions: &ResultExtensions,
    ) -> io::Result<UnsyncedRecord> {
        let mut payload = vec![RESULT];
        result.encode(&mut payload).map_err(io::Error::other)?;
        extensions.encode(&mut payload).map_err(io::Error::other)?;
        self.append(key, payload)
    }

    /// Syncs now, unless the record is already durable. Blocking.
    pub fn sync(&self, UnsyncedRecord(mut durable): UnsyncedRecord) -> io::Result<()> {
        if let Ok(synced) = durable.try_recv() {
            return synced;
        }
        self.shared.sync();
        durable.try_recv().map_err(io::Error::other)?
    }

    /// Wakes the thread that makes records durable.
    pub fn sync_soon(&self) {
        self.shared.state.lock().is_urgent = true;
        self.shared.wake.notify_one();
    }

    /// Makes the records durable after [`MIN_SYNC_INTERVAL`], unless another caller's sync covers them first.
    pub fn sync_later(&self) {
        self.shared.wake.notify_one();
    }

    /// Waits until the background thread has synced a record. Under load, many records share that sync.
    pub async fn synced(&self, UnsyncedRecord(durable): UnsyncedRecord) -> io::Result<()> {
        self.sync_soon();
        durable.await.map_err(io::Error::other)?
    }

    /// Forgets an attempt. The record becomes durable with the next sync. A crash before that only causes the attempt
    /// to be reported again.
    pub fn forget(&self, key: AttemptKey) {
        let mut state = self.shared.state.lock();
        if state.live.remove(&key).is_some() {
            let payload = key_record(FORGOTTEN, key);
            // If the record cannot be written, force a new file, which will not contain the attempt.
            if !state.try_append(&payload).unwrap_or(false) {
                state.file = None;
            }
        }
    }

    fn append(&self, key: AttemptKey, payload: Vec<u8>) -> io::Result<UnsyncedRecord> {
        let (done, durable) = oneshot::channel();
        let mut state = self.shared.state.lock();
        let was_written = state.try_append(&payload)?;

        let records = state.live.entry(key).or_default();
        records.waiting = None;
        if payload[0] == INTENT {
            records.intent = Some(payload);
        } else {
            records.result = Some(payload);
        }

        if !was_written {
            state.rewrite(&self.shared.path)?;
        }
        state.waiting.push(done);
        Ok(UnsyncedRecord(durable))
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.shared.state.lock().closed = true;
        self.shared.wake.notify_one();
        if let Some(syncer) = self.syncer.take() {
            let _ = syncer.join();
        }
    }
}

impl Shared {
    /// Syncs as long as the journal is open.
    fn sync_loop(&self) {
        loop {
            let mut state = self.state.lock();
            while state.waiting.is_empty() {
                if state.closed {
                    return;
                }
                self.wake.wait(&mut state);
            }
            self.wake.wait_while_for(&mut state, |state| !state.is_urgent && !state.closed, MIN_SYNC_INTERVAL);
            if state.waiting.is_empty() {
                continue;
            }
            drop(state);

            let started_at = Instant::now();
            self.sync();
            thread::sleep(MIN_SYNC_INTERVAL.saturating_sub(started_at.elapsed()));
        }
    }

    /// Makes all written records durable, and sends the result to the callers that wait for them.
    fn sync(&self) {
        let _sync_guard = self.syncing.lock();
        let mut state = self.state.lock();
        let waiting = std::mem::take(&mut state.waiting);
        state.is_urgent = false;
        if waiting.is_empty() {
            return;
        }

        let synced = match state.file.clone() {
            None => state.rewrite(&self.path),
            Some(file) => {
                drop(state);
                let synced = file.sync_data();
                state = self.state.lock();
                // After a failed sync the file's content is unknown, even if a retry succeeds. So force a new file,
                // unless the file was already replaced while the lock was released.
                if synced.is_err() && state.file.as_ref().is_some_and(|current| Arc::ptr_eq(current, &file)) {
                    state.file = None;
                }
                synced
            }
        };
        drop(state);

        for done in waiting {
            let _ = done.send(synced.as_ref().copied().map_err(clone_error));
        }
    }
}

impl State {
    /// Writes a record. Returns false if there is no file, or if the file is full.
    fn try_append(&mut self, payload: &[u8]) -> io::Result<bool> {
        let Some(file) = self.file.as_ref().filter(|_| self.end + HEADER_LEN + payload.len() <= self.len) else {
            return Ok(false);
        };

        let record = framed(payload);
        file.write_all_at(&record, self.end as u64)?;
        self.end += record.len();
        Ok(true)
    }

    /// Replaces the file with a new one that holds all live records, and syncs it.
    fn rewrite(&mut self, path: &Path) -> io::Result<()> {
        let temporary = path.with_extension("new");
        let mut file = disk::create(&temporary)?;

        // The session record comes first, then the attempts' records, then zeros.
        let inode = file.metadata()?.ino();
        let session =
            self.named_session.map(|session| [&[SESSION], &session.as_bytes()[..], &inode.to_le_bytes()].concat());
        let payloads =
            self.live.values().flat_map(|records| records.waiting.iter().chain(&records.intent).chain(&records.result));
        let mut content: Vec<u8> = session.iter().chain(payloads).flat_map(|payload| framed(payload)).collect();
        let end = content.len();
        content.resize(MIN_FILE_LEN.max(end * GROWTH_FACTOR), 0);

        let write_result = file.write_all(&content).and_then(|()| file.sync_all());
        if let Err(error) = write_result {
            let _ = fs::remove_file(&temporary);
            return Err(error);
        }

        // From here on, nothing may be written to the old file, because the new file may have replaced it.
        self.file = None;
        fs::rename(&temporary, path)?;
        disk::sync_dir(path.parent().unwrap_or(path))?;

        self.file = Some(Arc::new(file));
        self.len = content.len();
        self.end = end;
        Ok(())
    }
}

/// Clones an error, keeping its errno if it has one.
fn clone_error(error: &io::Error) -> io::Error {
    error.raw_os_error().map_or_else(|| io::Error::new(error.kind(), error.to_string()), io::Error::from_raw_os_error)
}

fn framed(payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).expect("a record is short");
    [&len.to_le_bytes()[..], &crc32c::crc32c(payload).to_le_bytes(), payload].concat()
}

/// A record that only names an attempt.
fn key_record(kind: u8, key: AttemptKey) -> Vec<u8> {
    [vec![kind], key.to_wire().encode_to_vec()].concat()
}

/// Replays a journal file. Returns the records of all attempts that are not forgotten, and the offset of the first
/// damaged record, if any.
fn replay(content: &[u8]) -> (BTreeMap<AttemptKey, Records>, Option<usize>) {
    let mut live = BTreeMap::<AttemptKey, Records>::new();
    let mut offset = 0;
    loop {
        let Some((payload, next)) = parse_record(content, offset) else {
            // The unused part of the file is all zeros. Anything else is damage.
            let is_end = content[offset..].iter().all(|byte| *byte == 0);
            return (live, (!is_end).then_some(offset));
        };
        if offset == 0 && session_of(payload).is_some() {
            offset = next;
            continue;
        }

        let Some(key) = key_of(payload) else { return (live, Some(offset)) };
        let owned = Some(payload.to_vec());
        match payload[0] {
            WAITING => {
                live.insert(key, Records { waiting: owned, ..Records::default() });
            }
            INTENT => {
                live.insert(key, Records { intent: owned, ..Records::default() });
            }
            RESULT => {
                let records = live.entry(key).or_default();
                records.waiting = None;
                records.result = owned;
            }
            // The only other valid kind is `FORGOTTEN`.
            _ => {
                live.remove(&key);
            }
        }
        offset = next;
    }
}

/// Returns the payload of the record at an offset, and the offset of the next record.
fn parse_record(content: &[u8], offset: usize) -> Option<(&[u8], usize)> {
    let word = |offset: usize| Some(u32::from_le_bytes(content.get(offset..offset + 4)?.try_into().ok()?));
    let len = usize::try_from(word(offset)?).ok()?;
    let crc = word(offset + 4)?;
    let payload = content.get(offset + HEADER_LEN..offset + HEADER_LEN + len)?;
    (len > 0 && crc32c::crc32c(payload) == crc).then_some((payload, offset + HEADER_LEN + len))
}

/// Parses a session record into the session's id and the file's inode number.
fn session_of(payload: &[u8]) -> Option<(Uuid, u64)> {
    let (session, inode) = payload.strip_prefix(&[SESSION])?.split_at_checked(16)?;
    Some((Uuid::from_slice(session).ok()?, u64::from_le_bytes(inode.try_into().ok()?)))
}

fn key_of(payload: &[u8]) -> Option<AttemptKey> {
    let (kind, rest) = payload.split_first()?;
    match *kind {
        INTENT => serde_json::from_slice::<Intent>(rest).ok().map(|intent| intent.key()),
        RESULT => AttemptKey::from_wire(JobResult::decode(rest).ok()?.attempt.as_ref()),
        FORGOTTEN | WAITING => AttemptKey::from_wire(Some(&AttemptRef::decode(rest).ok()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
