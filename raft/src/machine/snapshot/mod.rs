//! Snapshots: one file each, complete or absent. Only the newest one is kept. An older one remains readable while it is
//! being sent.

mod builder;
pub(crate) mod format;

use std::{
    collections::HashSet,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use hodei_state::{RowKey, ids::ClusterId};
use openraft::alias::{SnapshotMetaOf, StoredMembershipOf};
use parking_lot::Mutex;

pub(crate) use self::builder::Builder;
use self::format::{HeaderV1, Reader};
use super::{
    files::{self, SyncingWriter},
    payloads::PayloadDigest,
    replica::ReplicatedState,
};
use crate::{
    codec::StoredMembershipV1,
    types::{LogId, TypeConfig},
};

/// An open snapshot file. It stays readable after a newer snapshot has replaced it.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotFile {
    pub(crate) file: Arc<File>,
    pub(crate) path: PathBuf,
    pub(crate) len: u64,
    pub(crate) digests: Arc<Vec<PayloadDigest>>,
}

impl SnapshotFile {
    /// Opens a snapshot, and reads only its header and payload digests. Blocks.
    pub(crate) fn open(path: &Path) -> io::Result<(SnapshotMetaOf<TypeConfig>, Self)> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        let (mut reader, header) = Reader::open(&file)?;
        let digests = reader.digests(&header)?;
        Ok((header.meta()?, Self { file: Arc::new(file), path: path.to_owned(), len, digests: Arc::new(digests) }))
    }

    /// Reads and checks the whole file. Blocks.
    pub(crate) fn load(&self) -> io::Result<ReplicatedState> {
        let file = File::open(&self.path)?;
        let (mut reader, header) = Reader::open(file)?;
        reader.digests(&header)?;
        let meta = header.meta()?;
        let state = reader.state(&header)?;
        Ok(ReplicatedState { state, applied: meta.last_log_id, membership: Arc::new(meta.last_membership) })
    }

    /// Checks the file as [`SnapshotFile::load`] does, row by row, but builds no state. Blocks.
    pub(crate) fn check_rows(&self) -> io::Result<()> {
        let (mut reader, header) = Reader::open(File::open(&self.path)?)?;
        reader.digests(&header)?;
        reader.check_rows(&header)
    }

    /// Reads the whole file and checks each block, but builds no state. Returns the snapshot's cluster. Blocks.
    pub(crate) fn verify(&self) -> io::Result<Option<ClusterId>> {
        let (mut reader, header) = Reader::open(File::open(&self.path)?)?;
        reader.digests(&header)?;
        reader.verify()
    }
}

/// The directory of the snapshots, and the newest one in it.
pub(crate) struct Snapshots {
    dir: PathBuf,
    current: Mutex<Option<(SnapshotMetaOf<TypeConfig>, SnapshotFile)>>,
    /// The next unique id for a pin, which keeps payload files from being deleted while a snapshot is built or
    /// received.
    next_token: AtomicU64,
    /// Whether the replica has stopped. `adopt` holds this lock while it makes a file the current snapshot.
    closed: Mutex<bool>,
}

impl Snapshots {
    /// Finds the newest snapshot with an intact header. Removes half-written files and skips damaged ones. The caller
    /// must sync the parent of `dir`.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        files::sync_dir(dir)?;
        files::remove_temporary(dir)?;

        let mut snapshots: Vec<(SnapshotMetaOf<TypeConfig>, SnapshotFile)> = Vec::new();
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "snap") {
                continue;
            }
            match SnapshotFile::open(&path) {
                Ok(snapshot) => snapshots.push(snapshot),
                Err(error) => {
                    tracing::warn!(%error, path = %path.display(), "skipping a damaged snapshot");
                }
            }
        }

        snapshots.sort_by_key(|(meta, _)| meta.last_log_id);
        let current = Mutex::new(snapshots.pop());
        let closed = Mutex::new(false);
        Ok(Self { dir: dir.to_owned(), current, next_token: AtomicU64::new(1), closed })
    }

    /// Makes all later calls of `adopt` fail, so that a running build cannot replace the snapshot after the replica has
    /// stopped. openraft does not cancel such a build, and waiting for it could take too long. Blocks.
    pub(crate) fn close(&self) {
        *self.closed.lock() = true;
    }

    fn is_closed(&self) -> bool {
        *self.closed.lock()
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn current(&self) -> Option<(SnapshotMetaOf<TypeConfig>, SnapshotFile)> {
        self.current.lock().clone()
    }

    pub(crate) fn current_id(&self) -> Option<LogId> {
        self.current.lock().as_ref().and_then(|(meta, _)| meta.last_log_id)
    }

    pub(crate) fn current_len(&self) -> u64 {
        self.current.lock().as_ref().map_or(0, |(_, file)| file.len)
    }

    /// Forgets an unusable snapshot. Its file is removed when a new snapshot replaces it.
    pub(crate) fn discard(&self) {
        *self.current.lock() = None;
    }

    pub(crate) fn next_token(&self) -> u64 {
        self.next_token.fetch_add(1, Ordering::Relaxed)
    }

    /// Payloads that the newest snapshot refers to.
    pub(crate) fn digests(&self) -> HashSet<PayloadDigest> {
        self.current.lock().iter().flat_map(|(_, file)| file.digests.iter().copied()).collect()
    }

    pub(crate) fn path_of(&self, id: Option<LogId>) -> PathBuf {
        let (index, term) = id.map_or((0, 0), |id| (id.index(), **id.committed_leader_id()));
        self.dir.join(format!("{index:020}-{term}.snap"))
    }

    /// Durably renames a synced file so that it is the newest snapshot, and removes older ones. Blocks.
    pub(crate) fn adopt(&self, written: &Path, id: Option<LogId>) -> io::Result<SnapshotFile> {
        let path = self.path_of(id);
        let closed = self.closed.lock();
        if *closed {
            if written != path {
                fs::remove_file(written)?;
            }
            return Err(io::Error::other("the replica has stopped"));
        }

        if written != path {
            fs::rename(written, &path)?;
            files::sync_dir(&self.dir)?;
        }
        let (meta, file) = SnapshotFile::open(&path)?;

        // A newer snapshot may have been adopted while this one was written.
        let mut current = self.current.lock();
        if current.as_ref().is_some_and(|(newest, _)| newest.last_log_id > meta.last_log_id) {
            return Ok(file);
        }
        *current = Some((meta, file.clone()));
        drop(current);

        self.remove_others(&path)?;
        Ok(file)
    }

    fn remove_others(&self, kept: &Path) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path != kept && path.extension().is_some_and(|extension| extension == "snap") {
                fs::remove_file(path)?;
            }
        }
        files::sync_dir(&self.dir)
    }
}

/// The state that a snapshot holds.
pub(super) struct Content<Rows> {
    pub hash: u128,
    /// The payloads that the rows refer to, in any order.
    pub digests: Vec<PayloadDigest>,
    pub rows: Rows,
}

/// Writes a state and the digests of its payloads to a new file, and syncs the file. The caller must sync the
/// directory. Blocks.
pub(super) fn write(path: &Path, replicated: &ReplicatedState, digests: Vec<PayloadDigest>) -> io::Result<()> {
    write_to(SyncingWriter::new(File::create(path)?), replicated, digests)?.sync_all()
}

/// Like [`write()`], but syncs nothing.
pub(super) fn write_to<W: Write>(file: W, replicated: &ReplicatedState, digests: Vec<PayloadDigest>) -> io::Result<W> {
    let ReplicatedState { state, applied, membership } = replicated;
    encode(file, *applied, membership, Content { hash: state.hash(), digests, rows: state.rows() })
}

/// Like [`write()`], for rows that form no [`ReplicatedState`].
pub(super) fn write_content(
    path: &Path,
    last: Option<LogId>,
    membership: &StoredMembershipOf<TypeConfig>,
    content: Content<impl Iterator<Item = (RowKey, Vec<u8>)>>,
) -> io::Result<()> {
    encode(SyncingWriter::new(File::create(path)?), last, membership, content)?.sync_all()
}

fn encode<W: Write>(
    file: W,
    last: Option<LogId>,
    membership: &StoredMembershipOf<TypeConfig>,
    Content { hash, mut digests, rows }: Content<impl Iterator<Item = (RowKey, Vec<u8>)>>,
) -> io::Result<W> {
    digests.sort_unstable();
    digests.dedup();

    let header = HeaderV1 {
        last: last.map(Into::into),
        membership: StoredMembershipV1::from(membership),
        hash,
        payloads: digests.len() as u64,
    };
    format::write(file, &header, &digests, rows)
}
