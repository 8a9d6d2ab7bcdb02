//! Cuts a large bundle into parts, so that a sender uploads only what has changed.
//!
//! ```text
//! tar     a.py b.py │ c.py header │ model.bin │ model.bin │ model.bin │ z.txt │ end, index
//! parts   small files share parts   a large file has its own, at fixed offsets  the last part has the times
//! ```
//!
//! - A bundle is its parts, one after the other. Its digest is the SHA-256 of their digests.
//! - A part begins with a skippable frame that names its [`Owner`], so users never share parts. Its digest is the
//!   BLAKE3 of its bytes.
//! - Whether a part ends after a small file depends on that file's path and size alone. So an edit moves no other cut.
//!
//! The `writer` passes each part to a [`PartSink`], such as a [`Stage`]. It skips the parts that the [`PartCache`]
//! knows, without reading their files.
//!
//! There is no content-defined chunking: an insertion into a large file changes all its later parts.

mod cache;
mod stage;
mod writer;

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};

use serde::{Deserialize, Serialize};

pub(crate) use self::cache::{Identity, is_cacheable};
pub(crate) use self::writer::{Contents, FileReader, PartWriter};
pub use self::{
    cache::PartCache,
    stage::{Stage, StagedPart},
};
use crate::frames::skippable;
use crate::{Digest, Error, Hasher, Index, Result, Summary};

/// Files of up to this size together travel as a bundle of format 1.
pub const MAX_WHOLE_BYTES: u64 = 8 << 20;
pub const MAX_PARTS: usize = 4_096;
/// The length of [`Owner::prefix`].
pub const PREFIX_LEN: usize = 32;
const MAGIC: [u8; 8] = *b"hodeiprt";
/// How many of a part's first bytes are the same for all owners.
const MARK_LEN: usize = PREFIX_LEN - size_of::<Owner>();

/// The id of the user whose files are in a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner(pub [u8; 16]);

impl Owner {
    /// The first bytes of each of this owner's parts.
    pub fn prefix(self) -> Vec<u8> {
        skippable(&[&MAGIC[..], &self.0].concat())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub digest: Digest,
    pub size: u64,
}

/// A bundle of format 2.
#[derive(Clone, Debug)]
pub struct PartedBundle {
    pub summary: Summary,
    pub parts: Vec<Part>,
}

/// Receives the bytes of the parts that the cache does not know.
pub trait PartSink: Write {
    /// The bytes that were written since the last call are this part.
    fn end_part(&mut self, part: Part) -> io::Result<()>;
}

impl PartSink for io::Sink {
    fn end_part(&mut self, _: Part) -> io::Result<()> {
        Ok(())
    }
}

/// The space that these parts take on a node, which stores a repeated one once.
pub fn distinct_bytes(parts: &[Part]) -> u64 {
    let sizes: BTreeMap<_, _> = parts.iter().map(|part| (part.digest, part.size)).collect();
    sizes.values().sum()
}

/// The digest of the bundle that has these parts.
pub fn bundle_digest<'a>(parts: impl IntoIterator<Item = &'a Digest>) -> Digest {
    let mut hasher = Hasher::new();
    for part in parts {
        hasher.update(&part.0);
    }
    hasher.finish()
}

/// Reads the index of a bundle from its last part, which begins at the offset `start` of the bundle.
pub fn read_index(last_part: impl Read + Seek, start: u64) -> Result<Index> {
    let index = Index::read(Tail { part: last_part, start })?;
    let is_parted = index.has_parts() && index.unpacked() > MAX_WHOLE_BYTES;
    if is_parted { Ok(index) } else { Err(Error::damaged("only files of more than 8 MiB in format 2 have parts")) }
}

/// A bundle of which only the last part can be read.
struct Tail<R> {
    part: R,
    start: u64,
}

impl<R: Read> Read for Tail<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.part.read(buffer)
    }
}

impl<R: Seek> Seek for Tail<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let outside = || io::Error::new(io::ErrorKind::InvalidInput, "the index is not in the last part");
        let to = match to {
            SeekFrom::Start(offset) => SeekFrom::Start(offset.checked_sub(self.start).ok_or_else(outside)?),
            relative => relative,
        };
        Ok(self.start + self.part.seek(to)?)
    }
}

/// Computes the digest of bytes that are either a part or a bundle of format 1. The first bytes say which.
#[derive(Clone, Default)]
pub struct Verifier {
    /// The first bytes, until there are enough to choose the hash function.
    start: Vec<u8>,
    hasher: Option<AnyHasher>,
}

#[derive(Clone)]
enum AnyHasher {
    Bundle(Box<Hasher>),
    Part(Box<blake3::Hasher>),
}

impl Verifier {
    pub fn digest_of(bytes: &[u8]) -> Digest {
        let mut verifier = Self::default();
        verifier.update(bytes);
        verifier.finish()
    }

    pub fn update(&mut self, mut bytes: &[u8]) {
        if self.hasher.is_none() {
            let (start, rest) = bytes.split_at(bytes.len().min(MARK_LEN - self.start.len()));
            self.start.extend_from_slice(start);
            if self.start.len() < MARK_LEN {
                return;
            }

            let is_part = Owner([0; 16]).prefix().starts_with(&self.start);
            let hasher = if is_part { AnyHasher::Part(Box::default()) } else { AnyHasher::Bundle(Box::default()) };
            self.hasher.insert(hasher).update(&self.start);
            bytes = rest;
        }

        if let Some(hasher) = &mut self.hasher {
            hasher.update(bytes);
        }
    }

    pub fn finish(self) -> Digest {
        match self.hasher {
            None => Digest::of(&self.start),
            Some(AnyHasher::Bundle(hasher)) => hasher.finish(),
            Some(AnyHasher::Part(hasher)) => Digest(hasher.finalize().into()),
        }
    }
}

impl AnyHasher {
    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Bundle(hasher) => hasher.update(bytes),
            Self::Part(hasher) => drop(hasher.update(bytes)),
        }
    }
}
