//! The files that hold the records.
//!
//! ```text
//! page 0: header block (salt, and the summary of the log that the segment continues from) | records … | zeros
//! ```
//! A new segment is filled with zeros and synced under a temporary name. When the log needs it, it gets its header, is
//! synced again, and is renamed to `<LSN of its first record>.wal`. From then on it is written once, from front to
//! back. The existence of a segment proves that everything before it is durable.

use std::{
    fmt,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bincode::{Decode, Encode};
use bytes::Bytes;

use super::{
    EntryId, Lsn, OpenError, Quarantine, Vote,
    block::{self, BLOCK_BYTES, BlockError},
    fatal::Failure,
    record::{self, RawRecord},
    summary::LogSummary,
};
use crate::os::{Entropy, File, Fs};

const MAGIC: [u8; 8] = *b"HODEIWAL";
const VERSION: u32 = 1;

/// Offset of the first record.
pub const FIRST_RECORD: usize = BLOCK_BYTES;

/// A new segment is zeroed and synced in chunks of this size, so that the log's syncs never wait for a whole segment.
const FILL_BYTES: usize = 1 << 20;

/// An open segment. Readers may share it, because only the tail of the newest segment changes.
pub struct Segment<F> {
    /// LSN of the last record before the segment.
    pub(crate) base: Lsn,
    /// Seed of the records' CRCs.
    pub(crate) salt: u32,
    /// Size in bytes.
    pub(crate) size: u64,
    pub(crate) file: F,
}

impl<F> fmt::Debug for Segment<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "segment after {}", self.base)
    }
}

/// A segment and the range of live entries in it, as of the last record written.
#[derive(Debug)]
pub(crate) struct LiveSegment<F> {
    pub(crate) segment: Arc<Segment<F>>,
    pub(crate) live: Range<u64>,
}

// Frozen: this is the format on disk.
#[derive(Encode, Decode)]
struct HeaderV1 {
    salt: u32,
    lsn: u64,
    chain: u128,
    vote: Option<(u64, u64, bool)>,
    purged: Option<(u64, u64)>,
    live_start: u64,
    live_end: u64,
}

fn encode_header(salt: u32, summary: &LogSummary) -> Vec<u8> {
    let header = HeaderV1 {
        salt,
        lsn: summary.lsn,
        chain: summary.chain,
        vote: summary.vote.map(|vote| (vote.term, vote.node, vote.committed)),
        purged: summary.purged.map(|id| (id.term, id.index)),
        live_start: summary.live.start,
        live_end: summary.live.end,
    };
    block::encode(MAGIC, VERSION, &header)
}

fn decode_header(bytes: &[u8]) -> Result<(u32, LogSummary), BlockError> {
    let header: HeaderV1 = block::decode(MAGIC, VERSION, bytes)?;
    let summary = LogSummary {
        lsn: header.lsn,
        chain: header.chain,
        vote: header.vote.map(|(term, node, committed)| Vote { term, node, committed }),
        purged: header.purged.map(|(term, index)| EntryId { term, index }),
        live: header.live_start..header.live_end,
    };
    Ok((header.salt, summary))
}

/// Returns the file name of the segment that follows the record `base`.
pub fn name(base: Lsn) -> String {
    format!("{:020}.wal", base + 1)
}

/// Parses a segment's file name into its base: the LSN of the last record before the segment.
pub fn base_of(name: &str) -> Option<Lsn> {
    let digits = name.strip_suffix(".wal").filter(|digits| digits.len() == 20)?;
    digits.parse::<u64>().ok()?.checked_sub(1)
}

/// A segment that is filled with zeros, but has no header and no final name yet.
pub struct PreparedSegment<F> {
    file: F,
    path: PathBuf,
    size: u64,
    salt: u32,
}

/// Creates a file of at least `segment_bytes`, large enough for a record of `record_bytes`, and fills it durably with
/// zeros.
pub fn prepare<D: Fs>(
    fs: &D,
    dir: &Path,
    entropy: &dyn Entropy,
    segment_bytes: u64,
    record_bytes: u64,
) -> Result<PreparedSegment<D::File>, Failure> {
    create_zeroed(fs, dir, entropy, segment_bytes, record_bytes, ZeroSync::EachChunk)
}

/// When the zeros of a new segment become durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ZeroSync {
    /// After each [`FILL_BYTES`], so that the running log is not stalled.
    EachChunk,
    /// With the header, in [`PreparedSegment::install`]. This suits a log that is being opened and has no other writes.
    OnInstall,
}

pub(super) fn create_zeroed<D: Fs>(
    fs: &D,
    dir: &Path,
    entropy: &dyn Entropy,
    segment_bytes: u64,
    record_bytes: u64,
    sync: ZeroSync,
) -> Result<PreparedSegment<D::File>, Failure> {
    // The name must be unique, because the previous segment may still have its temporary name.
    let path = dir.join(format!("{:016x}.tmp", entropy.next_u64()));
    let size = segment_bytes.max(FIRST_RECORD as u64 + record_bytes);
    let file = fs.create(&path).map_err(Failure::write("create a segment"))?;

    let zeros = vec![0; FILL_BYTES.min(usize::try_from(size).unwrap_or(FILL_BYTES))];
    let mut at = 0;
    while at < size {
        let len = (size - at).min(zeros.len() as u64);
        if let Err(error) = file.write_at(&zeros[..len as usize], at) {
            // Remove the partial file, which could keep the disk full.
            let _ = fs.remove(&path);
            return Err(Failure::write("fill a segment with zeros")(error));
        }
        if sync == ZeroSync::EachChunk {
            file.sync_data().map_err(Failure::sync("fdatasync of a new segment"))?;
        }
        at += len;
    }
    Ok(PreparedSegment { file, path, size, salt: entropy.next_u64() as u32 })
}

impl<F: File> PreparedSegment<F> {
    /// Removes the unused segment.
    pub fn discard<D: Fs<File = F>>(self, fs: &D) -> Result<(), Failure> {
        fs.remove(&self.path).map_err(Failure::write("remove an unused segment"))
    }

    pub(crate) fn salt(&self) -> u32 {
        self.salt
    }

    /// Writes bytes before the segment is part of the log.
    pub(crate) fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), Failure> {
        self.file.write_at(bytes, offset).map_err(Failure::write("write into a new segment"))
    }

    /// Writes the header and gives the segment its final name. It is then durably part of the log.
    pub(crate) fn install<D: Fs<File = F>>(
        self,
        fs: &D,
        dir: &Path,
        summary: &LogSummary,
    ) -> Result<Segment<F>, Failure> {
        self.write_at(&encode_header(self.salt, summary), 0)?;
        self.file.sync_data().map_err(Failure::sync("fdatasync of a new segment"))?;

        let path = dir.join(name(summary.lsn));
        hodei_state::failpoint!("wal::before-segment-rename");
        fs.rename(&self.path, &path).map_err(Failure::write("rename a new segment"))?;
        fs.sync_dir(dir).map_err(Failure::sync("fsync of the log's directory"))?;
        Ok(Segment { base: summary.lsn, salt: self.salt, size: self.size, file: self.file })
    }
}

/// Removes a segment and syncs the directory, so that segments disappear oldest first even if the machine crashes.
pub fn remove<D: Fs>(fs: &D, dir: &Path, base: Lsn) -> Result<(), Failure> {
    fs.remove(&dir.join(name(base))).map_err(Failure::write("remove a segment"))?;
    fs.sync_dir(dir).map_err(Failure::sync("fsync of the log's directory"))
}

/// A segment that was read from disk, with a valid header.
pub(crate) struct LoadedSegment<F> {
    pub(crate) segment: Arc<Segment<F>>,
    pub(crate) summary: LogSummary,
    pub(crate) bytes: Bytes,
}

/// Reads a whole segment.
pub(crate) fn load<D: Fs>(fs: &D, dir: &Path, base: Lsn) -> Result<LoadedSegment<D::File>, OpenError> {
    let name = name(base);
    let read = || {
        let file = fs.open(&dir.join(&name))?;
        let size = file.size()?;
        let mut bytes = vec![0; usize::try_from(size).map_err(std::io::Error::other)?];
        file.read_at(&mut bytes, 0)?;
        Ok((file, size, bytes))
    };
    let (file, size, bytes) = read().map_err(OpenError::io(format!("read segment {name}")))?;

    match decode_header(&bytes) {
        Ok((salt, summary)) if summary.lsn == base => {
            Ok(LoadedSegment { segment: Arc::new(Segment { base, salt, size, file }), summary, bytes: bytes.into() })
        }
        Ok(_) | Err(BlockError::Damaged) => {
            Err(OpenError::quarantined(Quarantine::Damaged, format!("the header of segment {name} is damaged")))
        }
        Err(BlockError::Newer(version)) => {
            let message = format!("segment {name} has version {version}, but this program supports {VERSION}");
            Err(OpenError::quarantined(Quarantine::Newer, message))
        }
    }
}

/// Reads a segment's records in order. Stops at the first record with a wrong CRC, LSN or chain hash.
pub(crate) struct Scan {
    bytes: Bytes,
    offset: usize,
    salt: u32,
}

impl Scan {
    pub(crate) fn new<F>(loaded: &LoadedSegment<F>) -> Self {
        Self { bytes: loaded.bytes.clone(), offset: FIRST_RECORD, salt: loaded.segment.salt }
    }

    /// Returns the record that follows `lsn` and `chain`, with its offset.
    pub(crate) fn next(&mut self, lsn: Lsn, chain: u128) -> Option<(usize, RawRecord)> {
        let raw = record::read(&self.bytes, self.offset, self.salt).ok()?;
        if raw.lsn != lsn + 1 || !raw.follows(chain) {
            return None;
        }
        let offset = self.offset;
        self.offset += raw.len();
        Some((offset, raw))
    }

    /// Offset after the last record that was returned.
    pub(crate) fn offset(&self) -> usize {
        self.offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by the first version; it must decode for ever.
    #[test]
    fn a_header_on_disk_never_changes() {
        let summary = LogSummary {
            lsn: 1_000,
            chain: 0x0123_4567_89ab_cdef,
            vote: Some(Vote { term: 7, node: 3, committed: true }),
            purged: Some(EntryId { term: 6, index: 200 }),
            live: 201..900,
        };
        let bytes = encode_header(0x0102_0304, &summary);
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        let hex: String = bytes[..used].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "484f44454957414c010000004a44a36a1c000000fc04030201fbe803fdefcdab8967452301010703010106c8c9fb8403"
        );
        assert_eq!(decode_header(&bytes), Ok((0x0102_0304, summary)));
    }

    #[test]
    fn a_segment_is_named_after_its_first_record() {
        assert_eq!(name(41), "00000000000000000042.wal");
        assert_eq!(base_of(&name(41)), Some(41));
        for other in ["mark", "42.wal", "00000000000000000000.wal", "0000000000000000004x.wal", "x.tmp"] {
            assert_eq!(base_of(other), None, "{other}");
        }
    }
}
