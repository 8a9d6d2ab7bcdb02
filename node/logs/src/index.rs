//! Checkpoints of a long log, so that neither opening it nor seeking in it requires a scan from the start.
//!
//! A checkpoint is the beginning of a frame, with the totals of all entries before it. There is one for about every
//! [`CHECKPOINT_INTERVAL_BYTES`] of the log. A copy's checkpoints are also saved in a file beside it, to survive
//! a restart:
//!
//! ```text
//! file       = magic "HODEIIDX" | version u32 | attempt u32 | job u128 | crc32c of the above u32             (36 bytes)
//! checkpoint = offset, last_sequence, lines, continued, dropped, bytes u64 | checksum, flags, crc32c u32     (60 bytes)
//! ```
//!
//! This file is a cache and is never synced. If it is missing or wrong, recovery scans the whole log. It only covers
//! the synced part of the log, so no checkpoint points past the log's end after a power loss. A log that is shorter
//! than [`CHECKPOINT_INTERVAL_BYTES`] has no index file.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::PathBuf,
};

use parking_lot::Mutex;

use super::{
    frame::{self, LogKey},
    tally::Tally,
};

/// About how many bytes of a log lie between two checkpoints. It is smaller in tests, whose logs are short.
pub const CHECKPOINT_INTERVAL_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 256 << 10 };

const MAGIC: &[u8; 8] = b"HODEIIDX";
const VERSION: u32 = 1;
/// Bytes of a checkpoint in the file.
const CHECKPOINT_BYTES: usize = 60;

/// The beginning of a frame, with the totals before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The offset of the frame. Its first sequence is `tally.next()`.
    pub offset: u64,
    /// The totals of all entries before the frame.
    pub tally: Tally,
}

impl Checkpoint {
    fn write(&self, out: &mut Vec<u8>) {
        let Tally { last_sequence, lines, continued, unfinished, dropped, uncounted, bytes, checksum } = self.tally;
        let start = out.len();
        for number in [self.offset, last_sequence, lines, continued, dropped, bytes] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let flags = u32::from(unfinished[0]) | u32::from(unfinished[1]) << 1 | u32::from(uncounted) << 2;
        out.extend_from_slice(&checksum.to_le_bytes());
        out.extend_from_slice(&flags.to_le_bytes());

        let crc = crc32c::crc32c(&out[start..]);
        out.extend_from_slice(&crc.to_le_bytes());
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        let u64_at = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
        let u32_at = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        if u32_at(CHECKPOINT_BYTES - 4)? != crc32c::crc32c(&bytes[..CHECKPOINT_BYTES - 4]) {
            return None;
        }

        let flags = u32_at(52)?;
        let tally = Tally {
            last_sequence: u64_at(8)?,
            lines: u64_at(16)?,
            continued: u64_at(24)?,
            unfinished: [flags & 1 != 0, flags & 2 != 0],
            dropped: u64_at(32)?,
            uncounted: flags & 4 != 0,
            bytes: u64_at(40)?,
            checksum: u32_at(48)?,
        };
        Some(Self { offset: u64_at(0)?, tally })
    }
}

/// The checkpoints of one log; see the module.
pub struct Index {
    header: Vec<u8>,
    /// The index file, or `None` to keep the checkpoints only in memory.
    path: Option<PathBuf>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// In the order of the log.
    checkpoints: Vec<Checkpoint>,
    /// How many checkpoints are in the file.
    saved: usize,
    /// The file was wrong and has been removed. Its path may now belong to the index of the reopened log.
    is_discarded: bool,
}

impl Index {
    pub fn new(key: LogKey, path: Option<PathBuf>) -> Self {
        Self { header: frame::header(MAGIC, VERSION, key), path, state: Mutex::default() }
    }

    /// Loads the checkpoints before offset `end` from the file, and returns the last one.
    pub fn load(&self, end: u64) -> Option<Checkpoint> {
        if end < CHECKPOINT_INTERVAL_BYTES {
            return None;
        }
        let bytes = std::fs::read(self.path.as_ref()?).ok()?;
        let bytes = bytes.strip_prefix(&self.header[..])?;

        let mut state = self.state.lock();
        for checkpoint in bytes.chunks(CHECKPOINT_BYTES).map_while(Checkpoint::read) {
            let before = state.checkpoints.last().map_or(0, |last| last.offset);
            if checkpoint.offset <= before || checkpoint.offset >= end {
                break;
            }
            state.checkpoints.push(checkpoint);
        }
        state.saved = state.checkpoints.len();
        state.checkpoints.last().copied()
    }

    /// Forgets all checkpoints. The next save rewrites the file.
    pub fn clear(&self) {
        *self.state.lock() = State::default();
    }

    /// Adds a checkpoint for the frame at `offset`, unless the previous checkpoint is too close. `tally` covers the
    /// entries before the frame.
    pub fn add_checkpoint(&self, offset: u64, tally: Tally) {
        let mut state = self.state.lock();
        if offset >= state.checkpoints.last().map_or(0, |last| last.offset) + CHECKPOINT_INTERVAL_BYTES {
            state.checkpoints.push(Checkpoint { offset, tally });
        }
    }

    /// The last checkpoint before the entry with this sequence.
    pub fn before(&self, sequence: u64) -> Option<Checkpoint> {
        let state = self.state.lock();
        let after = state.checkpoints.partition_point(|checkpoint| checkpoint.tally.last_sequence < sequence);
        after.checked_sub(1).map(|at| state.checkpoints[at])
    }

    /// Writes the new checkpoints to the file, as far as the log is synced. Blocking.
    pub fn save(&self, synced: u64) {
        let Some(path) = &self.path else { return };
        let mut state = self.state.lock();
        let ready = state.checkpoints.partition_point(|checkpoint| checkpoint.offset < synced);
        if ready <= state.saved || state.is_discarded {
            return;
        }

        let write = || {
            let file = OpenOptions::new().write(true).create(true).truncate(state.saved == 0).open(path)?;
            self.write(&file, &state.checkpoints[..ready], state.saved)
        };
        match write() {
            Ok(()) => state.saved = ready,
            // The index is optional, and the next save retries.
            Err(error) => tracing::debug!(path = %path.display(), %error, "cannot write the index of a log"),
        }
    }

    fn write(&self, file: &File, checkpoints: &[Checkpoint], saved: usize) -> io::Result<()> {
        let mut bytes = Vec::new();
        let mut at = 0;
        if saved == 0 {
            bytes.extend_from_slice(&self.header);
        } else {
            at = (self.header.len() + saved * CHECKPOINT_BYTES) as u64;
            // Drop checkpoints that are torn or refer to a truncated part of the log.
            file.set_len(at)?;
        }

        for checkpoint in &checkpoints[saved..] {
            checkpoint.write(&mut bytes);
        }
        file.write_all_at(&bytes, at)
    }

    /// Removes an index file that does not match its log. The next open then scans the whole log. Blocking.
    pub fn discard(&self) {
        let mut state = self.state.lock();
        if let Some(path) = &self.path
            && !std::mem::replace(&mut state.is_discarded, true)
            && let Err(error) = std::fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove the index of a log");
        }
    }
}
