//! Stores the state on disk between restarts, in one sled tree. The write-behind thread updates the tree. It is rebuilt
//! if any check of its content fails.
//!
//! sled's `flush` does not make data durable, and sled opens damaged files without an error. So this module syncs the
//! database file itself after each flush, and adds a checksum to every value. All rows together must also give the hash
//! in the meta row. Data that fails a check is discarded, because snapshot and log contain everything.
//!
//! The key of the meta row is `m`. The key of a page of rows is `p` and the page's lower bound ([`super::pages`]). A
//! value is a version byte, a CRC32C over key and value, and the value.

use std::{
    fs::{File, TryLockError},
    io, panic,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use hodei_common::file_lock::FileLock;
use hodei_state::{RowKey, State};
use serde::{Deserialize, Serialize};

use super::{
    files,
    pages::{self, PageUpdate, Pages, Row},
    replica::ReplicatedState,
};
use crate::codec::{self, DecodeError, LogIdV1, StoredMembershipV1};

const META_KEY: &[u8] = b"m";
const PAGE_PREFIX: u8 = b'p';
const VALUE_VERSION: u8 = 1;
/// Pages per batch when all rows are written after a snapshot.
const PAGES_PER_BATCH: usize = 1_000;
/// How long to wait for sled to release its file lock after the store was closed.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The position and the hash of the stored rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MetaV1 {
    pub(crate) applied: Option<LogIdV1>,
    pub(crate) membership: StoredMembershipV1,
    /// Hash of the state that the rows form.
    pub(crate) hash: u128,
    /// Bytes of log applied since the last snapshot.
    pub(crate) log_bytes: u64,
}

pub(crate) struct SledStore {
    db: sled::Db,
    pages: Pages,
    dir: PathBuf,
    /// The database file, opened by this module: only a sync through this handle makes data durable.
    file: File,
}

impl SledStore {
    /// Opens the store. Also returns its state, if any, with the bytes of log applied since the last snapshot. A store
    /// that may be damaged is replaced by an empty one. The caller must sync the parent of `dir`.
    pub(crate) fn open(dir: &Path, cache: u64) -> io::Result<(Self, Option<(ReplicatedState, u64)>)> {
        wait_until_closed(dir)?;
        let error = match Self::open_and_load(dir, cache) {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };

        tracing::warn!(doubt = %error, dir = %dir.display(), "the stored state may be damaged; it is rebuilt from snapshot and log");
        Ok((Self::recreate(dir, cache)?, None))
    }

    /// Reads the state in a store, or returns `None` if there is none. Unlike `open`, leaves a damaged store in place.
    pub(crate) fn read(dir: &Path, cache: u64) -> io::Result<Option<ReplicatedState>> {
        if !dir.exists() {
            return Ok(None);
        }
        wait_until_closed(dir)?;
        let (_, loaded) = Self::open_and_load(dir, cache)?;
        Ok(loaded.map(|(replicated, _)| replicated))
    }

    pub(crate) fn recreate(dir: &Path, cache: u64) -> io::Result<Self> {
        if dir.exists() {
            wait_until_closed(dir)?;
            files::clear_dir(dir)?;
        }
        Self::try_open(dir, cache)
    }

    /// sled panics at some damage, for example if its index names a segment beyond the end of a truncated file.
    fn open_and_load(dir: &Path, cache: u64) -> io::Result<(Self, Option<(ReplicatedState, u64)>)> {
        let loaded = panic::catch_unwind(|| {
            let mut store = Self::try_open(dir, cache)?;
            let loaded = store.load()?;
            Ok((store, loaded))
        });
        loaded.unwrap_or_else(|_| Err(invalid_data("reading it has panicked")))
    }

    fn try_open(dir: &Path, cache: u64) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let db = sled::Config::new()
            .path(dir)
            .cache_capacity(cache)
            // The write-behind thread flushes.
            .flush_every_ms(None)
            .print_profile_on_drop(false)
            .open()
            .map_err(into_io)?;

        // Sync the files and directories that sled may have created.
        db.flush().map_err(into_io)?;
        let file = File::options().read(true).write(true).open(dir.join("db"))?;
        file.sync_all()?;
        files::sync_dir(dir)?;
        let blobs = dir.join("blobs");
        if blobs.exists() {
            files::sync_dir(&blobs)?;
        }
        Ok(Self { db, pages: Pages::default(), dir: dir.to_owned(), file })
    }

    fn load(&mut self) -> io::Result<Option<(ReplicatedState, u64)>> {
        let Some(meta) = self.db.get(META_KEY).map_err(into_io)? else {
            if self.db.is_empty() {
                return Ok(None);
            }
            return Err(invalid_data("rows without a meta row"));
        };
        let meta: MetaV1 = codec::decode(unseal(META_KEY, &meta)?)?;

        // Stream the rows into a state, up to the first unreadable page.
        let mut first_error = None;
        let pages = &mut self.pages;
        let decoded_pages = self.db.scan_prefix([PAGE_PREFIX]).map(|page| page.map_err(into_io).and_then(decode_page));
        let rows_per_page = decoded_pages.map_while(|page| match page {
            Ok((bound, rows)) => {
                pages.add_bound(bound);
                Some(rows)
            }
            Err(error) => {
                first_error = Some(error);
                None
            }
        });
        let state = State::from_rows(rows_per_page.flatten());
        if let Some(error) = first_error {
            return Err(error);
        }

        let state = state.map_err(|error| invalid_data(&error.to_string()))?;
        if state.hash() != meta.hash {
            return Err(invalid_data("the rows do not match their hash"));
        }

        let membership = Arc::new(meta.membership.into_stored()?);
        let replicated = ReplicatedState { state, applied: meta.applied.map(Into::into), membership };
        Ok(Some((replicated, meta.log_bytes)))
    }

    /// Writes the rows that `changed` names, as they are in `state`, in one atomic batch. `changed` must be in key
    /// order. Durable on return. Blocks.
    pub(crate) fn write(&mut self, state: State, changed: &[RowKey], meta: &MetaV1) -> io::Result<()> {
        let mut batch = sled::Batch::default();
        self.pages.rewrite(&state, changed, |rewrite| add_to_batch(&mut batch, &rewrite));
        // Drop this clone early: while it shares its tables with the live state, each change must copy parts of them.
        drop(state);
        self.commit(batch, meta)
    }

    /// Replaces all rows. This is not atomic: a crash leaves rows without a meta row, and the next start discards them.
    pub(crate) fn replace(&mut self, state: &State, meta: &MetaV1) -> io::Result<()> {
        self.db.remove(META_KEY).map_err(into_io)?;
        self.sync()?;
        self.db.clear().map_err(into_io)?;

        let mut batch = sled::Batch::default();
        let mut count = 0;
        let mut first_error = None;
        self.pages.fill(state, |rewrite| {
            add_to_batch(&mut batch, &rewrite);
            count += 1;
            if count == PAGES_PER_BATCH {
                count = 0;
                let result = self.db.apply_batch(std::mem::take(&mut batch));
                if let Err(error) = result {
                    first_error.get_or_insert(error);
                }
            }
        });
        if let Some(error) = first_error {
            return Err(into_io(error));
        }

        self.commit(batch, meta)
    }

    fn commit(&self, mut batch: sled::Batch, meta: &MetaV1) -> io::Result<()> {
        batch.insert(META_KEY, seal(META_KEY, &codec::encode(meta)));
        self.db.apply_batch(batch).map_err(into_io)?;
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        self.db.flush().map_err(into_io)?;
        self.file.sync_all()?;
        // The directory changes when sled adds a file under `blobs/` or writes a snapshot of its index.
        files::sync_dir(&self.dir)
    }
}

/// Waits until the store is unlocked. sled's threads can hold its lock for a moment after the store was dropped,
/// and sled does not wait for the lock.
fn wait_until_closed(dir: &Path) -> io::Result<()> {
    let Ok(file) = File::open(dir.join("db")) else { return Ok(()) };
    let deadline = Instant::now() + UNLOCK_TIMEOUT;
    loop {
        match FileLock::exclusive(file.try_clone()?) {
            Ok(_) => return Ok(()),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => thread::sleep(Duration::from_millis(1)),
            Err(error) => return Err(error.into()),
        }
    }
}

fn add_to_batch(batch: &mut sled::Batch, PageUpdate { bound, page }: &PageUpdate) {
    let mut key = vec![PAGE_PREFIX];
    key.extend_from_slice(&bound.to_bytes());
    match page {
        Some(page) => batch.insert(key.as_slice(), seal(&key, page)),
        None => batch.remove(key),
    }
}

fn decode_page((key, value): (sled::IVec, sled::IVec)) -> io::Result<(RowKey, Vec<Row>)> {
    let rows = pages::rows(unseal(&key, &value)?)?;
    let bound = RowKey::from_bytes(&key[1..]).ok_or_else(|| invalid_data("malformed key"))?;
    Ok((bound, rows))
}

/// Adds the version byte and the CRC32C over key and value.
pub(crate) fn seal(key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(5 + value.len());
    out.push(VALUE_VERSION);
    out.extend_from_slice(&checksum(key, value).to_le_bytes());
    out.extend_from_slice(value);
    out
}

pub(crate) fn unseal<'a>(key: &[u8], sealed: &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let (&version, rest) = sealed.split_first().ok_or(DecodeError::Empty)?;
    if version != VALUE_VERSION {
        return Err(DecodeError::Version(version));
    }

    let (crc, value) = rest.split_first_chunk::<4>().ok_or_else(|| DecodeError::Malformed("no checksum".to_owned()))?;
    if u32::from_le_bytes(*crc) != checksum(key, value) {
        return Err(DecodeError::Malformed("checksum mismatch".to_owned()));
    }
    Ok(value)
}

fn checksum(key: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), value)
}

fn invalid_data(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_owned())
}

fn into_io(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(error) => error,
        other => io::Error::other(other),
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{Command, Envelope},
        ids::{Caller, Millis},
    };

    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn golden_bytes() {
        assert_eq!(hex(&seal(b"rkey", b"value")), "01e004827c76616c7565");
        let meta = MetaV1 {
            applied: Some(LogIdV1 { term: 3, index: 300 }),
            membership: StoredMembershipV1::default(),
            hash: 0x0102,
            log_bytes: 7,
        };
        assert_eq!(hex(&codec::encode(&meta)), "010103fb2c01000000fb020107");
    }

    #[test]
    fn a_row_under_another_key_or_with_another_bit_is_refused() {
        let sealed = seal(b"key", b"value");
        assert_eq!(unseal(b"key", &sealed).unwrap(), b"value");
        assert!(unseal(b"kez", &sealed).is_err());
        for at in 0..sealed.len() {
            for bit in 0..8 {
                let mut damaged = sealed.clone();
                damaged[at] ^= 1 << bit;
                assert!(unseal(b"key", &damaged).is_err(), "byte {at} bit {bit}");
            }
        }
        assert!(unseal(b"key", &sealed[..4]).is_err());
    }

    #[test]
    fn what_was_written_is_found_again_and_replaced_as_a_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let cache = 1 << 20;
        let (mut store, loaded) = SledStore::open(&path, cache).unwrap();
        assert!(loaded.is_none());
        let mut state = State::new();
        state.apply(1, 0, Millis(7), &Envelope { caller: Caller::Node(1), command: Command::RemoveNode { node: 9 } });
        let changed = state.take_changes().keys;
        assert_eq!(changed, [RowKey::Meta]);
        let meta = MetaV1 { hash: state.hash(), log_bytes: 9, ..MetaV1::default() };
        store.write(state.clone(), &changed, &meta).unwrap();
        drop(store);
        let (mut store, loaded) = SledStore::open(&path, cache).unwrap();
        let (replicated, log_bytes) = loaded.unwrap();
        assert_eq!((replicated.state.hash(), log_bytes), (state.hash(), 9));
        store.replace(&state, &meta).unwrap();
        // A hash that the rows do not add up to: thrown away.
        store.write(state.clone(), &[], &MetaV1 { hash: state.hash() ^ 1, ..meta }).unwrap();
        drop(store);
        let (_, loaded) = SledStore::open(&path, cache).unwrap();
        assert!(loaded.is_none());
    }

    #[test]
    fn a_truncated_store_is_replaced_even_if_sled_panics() {
        let cache = 1 << 20;
        let state = State::new();
        let meta = MetaV1 { hash: state.hash(), ..MetaV1::default() };

        // sled panics if it has begun to reuse the first segment of its file, which takes about four rounds.
        for rounds in 3..=5 {
            let dir = tempfile::tempdir().unwrap();
            for round in 0..rounds {
                let (mut store, _) = SledStore::open(dir.path(), cache).unwrap();
                for key in 0..300_u32 {
                    store.db.insert(key.to_be_bytes(), vec![round; 1_000]).unwrap();
                }
                store.write(state.clone(), &[], &meta).unwrap();
            }

            // Opening writes the index.
            assert!(SledStore::read(dir.path(), cache).unwrap().is_some());
            wait_until_closed(dir.path()).unwrap();
            let file = File::options().write(true).open(dir.path().join("db")).unwrap();
            file.set_len(256 << 10).unwrap();

            assert!(SledStore::read(dir.path(), cache).is_err());
            assert!(SledStore::open(dir.path(), cache).unwrap().1.is_none());
        }
    }

    #[test]
    fn opening_waits_for_a_store_that_is_being_closed() {
        let dir = tempfile::tempdir().unwrap();
        let cache = 1 << 20;
        let (mut store, _) = SledStore::open(dir.path(), cache).unwrap();
        let state = State::new();
        store.replace(&state, &MetaV1 { hash: state.hash(), ..MetaV1::default() }).unwrap();
        drop(store);
        let lock = File::open(dir.path().join("db")).unwrap();
        lock.lock().unwrap();
        let opening = thread::spawn({
            let dir = dir.path().to_owned();
            move || SledStore::open(&dir, cache).unwrap().1.is_some()
        });
        thread::sleep(Duration::from_millis(100));
        assert!(!opening.is_finished());
        drop(lock);
        assert!(opening.join().unwrap());
    }
}
