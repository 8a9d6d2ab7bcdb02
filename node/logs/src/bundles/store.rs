//! The layout of this node's bundles on disk.
//!
//! ```text
//! logs/bundles/DIGEST.bundle    a large bundle
//! logs/bundles/segments/        small ones
//! logs/bundles/partial/         running or interrupted uploads
//! ```
//!
//! A copy reaches the disk before the state records it. To keep it from being swept meanwhile, take a [`Pin`] before
//! storing a copy or relying on an existing one.

use std::{
    collections::{HashMap, HashSet},
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use hodei_common::durable;
use hodei_state::{
    files::{BundleInfo, Digest},
    ids::Millis,
};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::{
    SMALL_BYTES, Span,
    file::{BundleFile, PartialUpload, file_len},
};
use crate::{pack_files::PackFiles, store::remove_directory};

/// How long a pin stays in effect after it is dropped. By then, the sending node has committed the copy or given up.
pub const COMMIT_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// One uploader's partial upload of a digest. The stream that writes to it holds the lock.
pub type Slot = Arc<tokio::sync::Mutex<Option<PartialUpload>>>;

/// The directory of bundles. Methods that access files are blocking.
pub struct BundleStore {
    dir: PathBuf,
    partial_dir: PathBuf,
    pub pack_files: PackFiles<Digest>,
    opened_at: Instant,
    has_swept: AtomicBool,
    pins: Mutex<HashMap<Digest, Pins>>,
    /// Held from checking a bundle's pins until its file is removed.
    removal: Mutex<()>,
    slots: Mutex<HashMap<(Digest, String), Slot>>,
    /// Large bundles in which a reader has found damage. They do not count as copies, but intact blocks are served.
    damaged_digests: Mutex<HashSet<Digest>>,
    /// Notified when a reader has found damage.
    pub damaged: Notify,
}

/// Tracks the [`Pin`]s that protect one bundle from deletion.
struct Pins {
    count: usize,
    dropped_at: Instant,
    /// The upload time that the state had for the bundle when it was last pinned. The pins are released early only once
    /// the state shows a newer upload. The earlier upload does not protect the copy, because its row may be removed
    /// before the new upload is committed.
    earlier_upload: Option<Millis>,
}

/// Keeps [`BundleStore::sweep`] from removing a bundle.
pub struct Pin {
    store: Arc<BundleStore>,
    digest: Digest,
}

impl Drop for Pin {
    fn drop(&mut self) {
        if let Some(pins) = self.store.pins.lock().get_mut(&self.digest) {
            pins.count -= 1;
            pins.dropped_at = Instant::now();
        }
    }
}

impl BundleStore {
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        let partial_dir = dir.join("partial");
        remove_directory(&partial_dir)?;
        // Ignore errors, because a node must be able to start on a full disk.
        let _ = fs::create_dir_all(&partial_dir);
        dir.parent().map_or(Ok(()), durable::sync_directory)?;

        Ok(Self {
            pack_files: PackFiles::open(dir.join("segments"))?,
            dir,
            partial_dir,
            opened_at: Instant::now(),
            has_swept: AtomicBool::new(false),
            pins: Mutex::default(),
            removal: Mutex::default(),
            slots: Mutex::default(),
            damaged_digests: Mutex::default(),
            damaged: Notify::new(),
        })
    }

    pub fn partial_dir(&self) -> &Path {
        &self.partial_dir
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.dir.join(format!("{}.bundle", hodei_bundle::Digest(digest)))
    }

    /// Protects a bundle from deletion. `earlier_upload` is the upload time that the state has now. Does not block.
    pub fn pin(self: &Arc<Self>, digest: Digest, earlier_upload: Option<Millis>) -> Pin {
        let mut all = self.pins.lock();
        let pins = all.entry(digest).or_insert_with(|| self.inherited_pins());
        pins.count += 1;
        pins.earlier_upload = earlier_upload;
        Pin { store: self.clone(), digest }
    }

    fn inherited_pins(&self) -> Pins {
        Pins { count: 0, dropped_at: self.opened_at, earlier_upload: None }
    }

    /// The slot for a bundle's partial upload, created if needed. Does not block.
    ///
    /// Each uploader has a slot of its own. An upload gives the right to read the bundle, so nobody may complete
    /// another's by sending only its last bytes. `uploader` is a caller as text, or empty if a node has the whole file.
    pub fn slot(&self, digest: Digest, uploader: &str) -> Slot {
        self.slots.lock().entry((digest, uploader.to_owned())).or_default().clone()
    }

    /// Whether a copy is here, as far as is known without reading it.
    pub fn has(&self, info: &BundleInfo) -> bool {
        if info.size <= SMALL_BYTES {
            return self.pack_files.contains(info.digest);
        }
        match fs::metadata(self.path(info.digest)) {
            Ok(found) => found.len() == file_len(info.size) && !self.is_damaged(&info.digest),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    pub fn is_damaged(&self, digest: &Digest) -> bool {
        self.damaged_digests.lock().contains(digest)
    }

    /// The durable file of a large bundle that the caller has pinned.
    pub fn existing(&self, info: &BundleInfo) -> io::Result<Option<BundleFile>> {
        // Wait for any removal that started before the caller took its pin.
        drop(self.removal.lock());
        if !self.has(info) {
            return Ok(None);
        }

        let file = BundleFile::open(&self.path(info.digest), info.digest)?;
        // The task that stored the file may not have synced its directory yet.
        self.sync_directories().map(|()| Some(file))
    }

    /// Makes a whole upload durable. Returns false if its bytes have another digest.
    pub fn persist(&self, partial: PartialUpload, file: &BundleFile) -> io::Result<bool> {
        let digest = partial.info.digest;
        if !partial.finish(file, &self.path(digest))? {
            return Ok(false);
        }
        self.damaged_digests.lock().remove(&digest);
        self.sync_directories().map(|()| true)
    }

    fn sync_directories(&self) -> io::Result<()> {
        self.dir.ancestors().take(2).try_for_each(durable::sync_directory)
    }

    /// Reads from the file of a bundle, and notes damage.
    pub fn read_file(&self, digest: Digest, file: &BundleFile, range: Range<u64>) -> io::Result<Bytes> {
        file.read(range).inspect_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData && self.damaged_digests.lock().insert(digest) {
                tracing::error!(%error, "{} is damaged", self.path(digest).display());
                self.damaged.notify_one();
            }
        })
    }

    /// The bytes of each span, or `None` if this node has no intact copy of it.
    pub fn read(&self, spans: &[Span]) -> Vec<Option<Bytes>> {
        let mut pack_reader = self.pack_files.reader();
        let mut read = |Span { digest, range, .. }: &Span| -> io::Result<Bytes> {
            if !self.pack_files.contains(*digest) {
                return self.read_file(*digest, &BundleFile::open(&self.path(*digest), *digest)?, range.clone());
            }
            let Some(bytes) = pack_reader.read(*digest)? else {
                self.damaged.notify_one();
                return Err(io::ErrorKind::NotFound.into());
            };
            let part = bytes.get(range.start as usize..range.end as usize).ok_or(io::ErrorKind::InvalidInput)?;
            Ok(Bytes::copy_from_slice(part))
        };

        let report = |error: &io::Error| {
            if error.raw_os_error().is_some() && error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read a bundle");
            }
        };
        spans.iter().map(|span| read(span).inspect_err(report).ok()).collect()
    }

    /// The digests of all copies.
    pub fn inventory(&self) -> io::Result<Vec<Digest>> {
        self.pack_files.find_losses();
        let mut digests = self.pack_files.keys();
        if !self.dir.try_exists()? {
            return Ok(digests);
        }

        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let digest = name.to_str().and_then(|name| name.strip_suffix(".bundle")?.parse().ok());
            digests.extend(digest.map(|digest: hodei_bundle::Digest| digest.0));
        }
        Ok(digests)
    }

    /// Removes the `unused` copies, except those that were pinned at `as_of` or later and so may be about to be
    /// recorded. `unused` must come from a state that is newer than `as_of`.
    pub fn sweep(&self, unused: &[Digest], as_of: Instant) -> io::Result<()> {
        let is_over = |dropped_at: Instant| dropped_at + COMMIT_GRACE_PERIOD <= as_of;
        let mut pins = self.pins.lock();
        if !self.has_swept.swap(true, Ordering::Relaxed) {
            // Pins do not survive a restart, so assume that the previous process had pinned all these copies.
            for digest in unused {
                pins.entry(*digest).or_insert_with(|| self.inherited_pins());
            }
        }
        pins.retain(|_, pins| pins.count > 0 || !is_over(pins.dropped_at));
        drop(pins);

        // Try every copy, and return the first error.
        unused.iter().map(|digest| self.remove_unless_pinned(*digest)).fold(Ok(()), Result::and)
    }

    fn remove_unless_pinned(&self, digest: Digest) -> io::Result<()> {
        let _removal = self.removal.lock();
        let pins = self.pins.lock();
        if pins.contains_key(&digest) {
            return Ok(());
        }
        if self.pack_files.contains(digest) {
            self.pack_files.remove(digest);
            return Ok(());
        }

        drop(pins);
        self.damaged_digests.lock().remove(&digest);
        durable::remove(&self.path(digest))
    }

    /// Ends the grace period of dropped pins early if the state has recorded a newer upload of their bundle since the
    /// pin was taken. Does not block.
    pub fn unpin(&self, recorded_at: impl Fn(&Digest) -> Option<Millis>) {
        self.pins.lock().retain(|digest, pins| pins.count > 0 || recorded_at(digest) <= pins.earlier_upload);
    }

    /// Removes the partial uploads that have been idle for `age`.
    pub fn sweep_partial(&self, age: Duration) {
        let is_kept = |partial: &PartialUpload| partial.written_at.elapsed() < age;
        let is_over = |slot: &Slot| {
            Arc::strong_count(slot) == 1 && slot.try_lock().is_ok_and(|partial| !partial.as_ref().is_some_and(is_kept))
        };
        // Dropping an upload deletes its file. Collect them, so that this happens after the lock is released.
        let _expired: Vec<_> = self.slots.lock().extract_if(|_, slot| is_over(slot)).collect();
    }
}
