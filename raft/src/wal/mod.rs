//! The write-ahead log, which stores this replica's Raft log and vote.
//!
//! # Concept
//!
//! Everything that Raft must remember becomes a [`Record`]: an appended entry, a vote, a truncation or a purge. Records
//! get consecutive log sequence numbers ([`Lsn`]) and go through one queue, in order, into *segments*. A segment is a
//! file that is filled with zeros first, written once from front to back, and never reused. Each record has a CRC32C,
//! salted by its segment, and a *chain* hash over the whole history up to the record.
//!
//! A file beside the segments holds the *high-water mark*: LSN, chain and vote of the last record that this replica may
//! have acknowledged. The mark distinguishes a torn write from lost history. Invalid data above the mark was never
//! acknowledged and is cut off. If a record up to the mark is missing, the replica has lost acknowledged data and is
//! quarantined.
//!
//! # Flow
//!
//! 1. [`Wal::submit`] gives records their LSNs, updates the in-memory [`index`], and queues them.
//! 2. The writer thread takes a group of records from the queue and writes it with one write and one fdatasync
//!    ([`engine`]).
//! 3. The marker thread writes the mark for the newest written group and fdatasyncs it. Only then does it run the
//!    callbacks of all groups up to the mark. It works while the writer writes the next group ([`pipeline`]). If a
//!    group is small, the marker gets a copy in advance, so that both syncs run at once ([`mark::Tail`]).
//! 4. The remover thread removes the segments that a purge has freed, oldest first, after the mark covers the purge.
//!    The preparer thread prepares the next segment.
//!
//! A failed write or fsync aborts the process ([`fatal`]). Never retry an fsync: after a failure the kernel may drop
//! the data and report success the next time. If the disk has no space for the next segment, the writer waits.
//!
//! # Opening
//!
//! [`recover`] replays all segments. It checks CRCs, LSNs, the chain, and what each segment's header says about the
//! records before it. It then copies the valid records of the last segment to a new file, syncs the file, renames it
//! over the old one, and writes the mark. So the log never reports a record that only the page cache holds. If anything
//! is missing or damaged up to the mark, or before the last segment, opening fails with [`OpenError::Quarantined`].
//!
//! # Deliberately missing
//!
//! - A lock on the directory: the node holds a lock on its data directory.
//! - Detecting that an older copy replaced the whole directory: nothing in the directory could tell.
//! - Compression.
//! - Reuse of segment files: old records in a reused file would differ from new ones by their checksum only.

pub mod engine;
pub mod fatal;
pub mod index;
pub mod mark;
pub mod pipeline;
pub mod record;
pub mod recover;
pub mod salvage;
pub mod segment;
pub mod steps;
pub mod summary;

mod block;
mod durable;
mod threads;

use std::{fmt, io};

pub use durable::{Durable, DurablePoint};
pub use pipeline::Wal;
pub use record::{Body, Record};
pub use recover::Recovered;
pub use threads::{DurableCallback, Permit};

/// A log sequence number: 1 for the first record that a log ever gets, then consecutive.
pub type Lsn = u64;

/// The position of an entry in Raft's log. Ordered like Raft's logs: by term, then by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    pub index: u64,
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term, self.index)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Vote {
    pub term: u64,
    pub node: u64,
    /// Whether a quorum granted the vote.
    pub committed: bool,
}

/// Limits on disk and memory.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Size of a segment in bytes, with its header. A record that does not fit gets a larger segment.
    pub segment_bytes: u64,
    /// Maximum number of bytes between two fdatasyncs, unless one submission is larger.
    pub group_bytes: usize,
    /// Capacity of the queue in bytes. [`Wal::admit`] waits while the queue is full.
    pub queue_bytes: usize,
    /// Whether a missing log is an error, because this node has run before. Otherwise a new log is created.
    pub must_exist: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { segment_bytes: 16 << 20, group_bytes: 4 << 20, queue_bytes: 32 << 20, must_exist: false }
    }
}

/// Why a replica must neither vote nor serve. Each variant has an error code and a page in the documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Quarantine {
    /// The log or all of its segments are missing.
    Missing,
    /// The high-water mark is missing or cannot be read.
    Mark,
    /// Records at or below the high-water mark are missing or damaged.
    Damaged,
    /// Log and high-water mark have different histories, one is older than the other, or the log belongs to another
    /// node.
    Contradiction,
    /// A newer version of Hodei wrote the data.
    Newer,
}

impl Quarantine {
    /// The code in messages and in the documentation.
    pub fn code(self) -> &'static str {
        match self {
            Self::Missing => "HODEI-STORAGE-010",
            Self::Mark => "HODEI-STORAGE-011",
            Self::Damaged => "HODEI-STORAGE-012",
            Self::Contradiction => "HODEI-STORAGE-013",
            Self::Newer => "HODEI-STORAGE-014",
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// This replica has lost data that it acknowledged, or cannot tell whether it has. It must neither vote nor serve.
    /// A retry does not help.
    #[error("{}: {what}", reason.code())]
    Quarantined {
        reason: Quarantine,
        /// What is damaged and where, for the operator.
        what: String,
    },
    /// An operation on the disk failed. No data is known to be lost.
    #[error("{what}: {source}")]
    Io { what: String, source: io::Error },
}

impl OpenError {
    pub(crate) fn quarantined(reason: Quarantine, what: impl Into<String>) -> Self {
        Self::Quarantined { reason, what: what.into() }
    }

    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    /// The error code for operators, if this is a quarantine.
    pub fn code(&self) -> Option<&'static str> {
        match self {
            Self::Quarantined { reason, .. } => Some(reason.code()),
            Self::Io { .. } => None,
        }
    }
}
