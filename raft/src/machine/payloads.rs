//! Stores large bodies of jobs in files beside the state, named by their digest.
//!
//! A command contains the body. When a replica applies a command, it replaces a body above [`INLINE_LIMIT`] by its
//! digest and length ([`split`]), by the same rule on every replica. The body stays in memory until the write-behind
//! thread has made its file durable, and no batch or snapshot that refers to the file is written before. Only the
//! write-behind thread removes files.

use std::{
    collections::{HashMap, HashSet},
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use hodei_state::{State, command::Envelope, spec::Body};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::files;

/// Bodies up to this number of bytes stay in their row.
pub const INLINE_LIMIT: usize = hodei_state::validate::MAX_INLINE_BODY;

/// If the unwritten payloads exceed this size, the leader rejects new commands.
const UNWRITTEN_LIMIT: usize = 256 << 20;

/// SHA-256 of a payload.
pub(crate) type PayloadDigest = [u8; 32];

pub(crate) struct Payloads {
    pub(super) dir: PathBuf,
    /// Payloads that are not yet durable.
    pub(super) unwritten: Mutex<HashMap<PayloadDigest, Bytes>>,
    unwritten_bytes: AtomicUsize,
    /// The states whose snapshots are being built, by pin token. Their payload files must not be deleted.
    pub(super) pinned_states: Mutex<HashMap<u64, State>>,
    /// The payloads of snapshots that are being received. Their files must not be deleted.
    pub(super) pinned: Mutex<PinnedPayloads>,
}

#[derive(Default)]
pub(super) struct PinnedPayloads {
    pub(super) by_token: HashMap<u64, HashSet<PayloadDigest>>,
    /// The payloads that were unpinned during the running garbage collection, or `None` if none runs. They must be
    /// kept: their snapshot may have been installed after the collection read the state.
    pub(super) recently_unpinned: Option<HashSet<PayloadDigest>>,
}

impl PinnedPayloads {
    pub(super) fn contains(&self, digest: &PayloadDigest) -> bool {
        self.by_token.values().chain(&self.recently_unpinned).any(|pinned| pinned.contains(digest))
    }
}

impl Payloads {
    pub(crate) fn new(dir: PathBuf) -> Self {
        let unwritten = Mutex::default();
        let unwritten_bytes = AtomicUsize::new(0);
        Self { dir, unwritten, unwritten_bytes, pinned_states: Mutex::default(), pinned: Mutex::default() }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Keeps the bytes in memory until they are durable.
    pub(super) fn put(&self, digest: PayloadDigest, bytes: Bytes) {
        let len = bytes.len();
        if self.unwritten.lock().insert(digest, bytes).is_none() {
            self.unwritten_bytes.fetch_add(len, Ordering::Relaxed);
        }
    }

    /// Whether so many payloads are unwritten that the leader should reject new commands.
    pub(crate) fn is_full(&self) -> bool {
        self.unwritten_bytes.load(Ordering::Relaxed) > UNWRITTEN_LIMIT
    }

    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes.load(Ordering::Relaxed) as u64
    }

    pub(super) fn has_unwritten(&self) -> bool {
        !self.unwritten.lock().is_empty()
    }

    /// Reads a payload and checks its digest. Blocks.
    pub(crate) fn read(&self, digest: &PayloadDigest) -> io::Result<Bytes> {
        if let Some(bytes) = self.unwritten.lock().get(digest) {
            return Ok(bytes.clone());
        }

        let bytes = fs::read(self.path(digest))?;
        if &digest_of(&bytes) != digest {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("payload {} is damaged", hex(digest))));
        }
        Ok(bytes.into())
    }

    /// Whether this node has an intact copy of the payload. Blocks.
    pub(crate) fn has_intact(&self, digest: &PayloadDigest) -> bool {
        self.read(digest).is_ok()
    }

    /// Returns the payloads that have a non-empty file. Blocks.
    pub(super) fn present(&self) -> io::Result<HashSet<PayloadDigest>> {
        let mut present = HashSet::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if let Some(digest) = entry.file_name().to_str().and_then(from_hex)
                && entry.metadata()?.len() > 0
            {
                present.insert(digest);
            }
        }
        Ok(present)
    }

    /// Makes all payloads durable. Blocks. Only the write-behind thread may call this.
    pub(super) fn flush(&self) -> io::Result<()> {
        let unwritten: Vec<(PayloadDigest, Bytes)> =
            self.unwritten.lock().iter().map(|(digest, bytes)| (*digest, bytes.clone())).collect();
        if unwritten.is_empty() {
            return Ok(());
        }

        hodei_state::failpoint!("payload::before-write");
        let files = unwritten.iter().map(|(digest, bytes)| (self.path(digest), bytes.as_ref()));
        let missing: Vec<_> = files
            .filter(|(path, bytes)| !fs::metadata(path).is_ok_and(|metadata| metadata.len() == bytes.len() as u64))
            .collect();
        if !hodei_state::armed!("bug::payload-not-written") {
            files::write_files_synced(&self.dir, &missing)?;
        }
        hodei_state::failpoint!("payload::after-write");

        let mut map = self.unwritten.lock();
        for (digest, bytes) in &unwritten {
            map.remove(digest);
            self.unwritten_bytes.fetch_sub(bytes.len(), Ordering::Relaxed);
        }
        Ok(())
    }

    pub(crate) fn path(&self, digest: &PayloadDigest) -> PathBuf {
        self.dir.join(hex(digest))
    }
}

/// Takes a large body out of a command. The result depends on the command only, so that every replica does the same.
pub(super) fn split(envelope: &mut Envelope) -> Option<(PayloadDigest, Bytes)> {
    let body = envelope.command.body_mut()?;
    let Body::Inline(inline) = body else { return None };
    if inline.len() <= INLINE_LIMIT {
        return None;
    }

    let bytes = Bytes::from(std::mem::take(inline));
    let digest = digest_of(&bytes);
    *body = Body::Payload { digest, len: bytes.len() as u64 };
    Some((digest, bytes))
}

/// Whether applying the command would write a payload file.
pub(crate) fn has_payload(mut envelope: Envelope) -> bool {
    matches!(envelope.command.body_mut(), Some(Body::Inline(inline)) if inline.len() > INLINE_LIMIT)
}

pub(crate) fn digest_of(bytes: &[u8]) -> PayloadDigest {
    Sha256::digest(bytes).into()
}

pub(crate) fn hex(digest: &PayloadDigest) -> String {
    use std::fmt::Write as _;
    digest.iter().fold(String::with_capacity(64), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writing to a string");
        text
    })
}

/// Writes the file of a payload that came with a snapshot. The caller must have pinned the payload, and must sync the
/// directory.
pub(crate) fn write_payload(dir: &Path, digest: &PayloadDigest, bytes: &[u8]) -> io::Result<()> {
    files::write_synced(&dir.join(hex(digest)), bytes)
}

pub(super) fn from_hex(text: &str) -> Option<PayloadDigest> {
    let bytes = text.as_bytes();
    if bytes.len() != 64 {
        return None;
    }

    let mut digest = [0; 32];
    for (at, pair) in bytes.as_chunks::<2>().0.iter().enumerate() {
        let high = (pair[0] as char).to_digit(16)?;
        let low = (pair[1] as char).to_digit(16)?;
        digest[at] = u8::try_from(high * 16 + low).ok()?;
    }
    Some(digest)
}
