//! The format of a log file: a header that identifies the attempt, then a frame with a CRC for each batch.
//!
//! ```text
//! file   = magic "HODEILOG" | version u32 | attempt u32 | job u128 | crc32c of the above u32      (36 bytes)
//! frame  = len u32 | crc32c u32 | first_sequence u64 | count u32 | flags u32 | batch (len bytes)  (24 + len bytes)
//! ```
//! All numbers are little endian. A frame's CRC covers everything after it. The batch is an encoded `LogBatch` without
//! its attempt. To find a sequence, a reader only needs the first 24 bytes of each frame.

use bytes::Bytes;
use hodei_api_types::log_entries;
use hodei_proto::v1::LogBatch;
use hodei_state::ids::JobId;
use prost::Message as _;

const MAGIC: &[u8; 8] = b"HODEILOG";
const VERSION: u32 = 1;

/// Bytes of the file's header.
pub const FILE_HEADER: u64 = 36;
pub const FRAME_HEADER: usize = 24;
/// An encoded batch is larger than its data, because each entry also has a length, a kind and a time.
const MAX_FRAME_BYTES: usize = 16 * log_entries::MAX_BATCH_BYTES;

/// Flag: the entries came after their attempt had ended without a result.
pub const FLAG_LATE: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogKey {
    pub job: JobId,
    pub attempt: u32,
}

impl From<LogKey> for hodei_proto::v1::AttemptRef {
    fn from(key: LogKey) -> Self {
        Self { job_id: key.job.to_string(), attempt: key.attempt, fence: 0 }
    }
}

/// The first bytes of a log's file.
pub fn file_header(key: LogKey) -> Vec<u8> {
    header(MAGIC, VERSION, key)
}

/// The header that log files and index files share.
pub(super) fn header(magic: &[u8; 8], version: u32, key: LogKey) -> Vec<u8> {
    let mut header = Vec::with_capacity(36);
    header.extend_from_slice(magic);
    header.extend_from_slice(&version.to_le_bytes());
    header.extend_from_slice(&key.attempt.to_le_bytes());
    header.extend_from_slice(&key.job.0.to_le_bytes());
    header.extend_from_slice(&crc32c::crc32c(&header).to_le_bytes());
    header
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Bytes of the batch.
    pub len: usize,
    crc: u32,
    /// Sequence of the first entry.
    pub first_sequence: u64,
    /// Number of entries.
    pub count: u32,
    /// [`FLAG_LATE`] or 0.
    pub flags: u32,
}

impl Header {
    pub fn frame_len(&self) -> u64 {
        (FRAME_HEADER + self.len) as u64
    }

    /// Reads a header; `None` if it is incomplete or invalid.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let word = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        let len = word(0)? as usize;
        let first_sequence = u64::from_le_bytes(bytes.get(8..16)?.try_into().ok()?);
        let header = Self { len, crc: word(4)?, first_sequence, count: word(16)?, flags: word(20)? };
        (len > 0 && len <= MAX_FRAME_BYTES && header.count > 0 && first_sequence > 0).then_some(header)
    }
}

/// Appends a frame to `out`. `batch.attempt` must be `None`, because the file's header identifies the attempt.
pub fn write(batch: &LogBatch, flags: u32, out: &mut Vec<u8>) {
    debug_assert!(batch.attempt.is_none(), "the file's header names it");
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_HEADER]);
    batch.encode_raw(out);

    let len = u32::try_from(out.len() - start - FRAME_HEADER).expect("batches are bounded");
    let count = u32::try_from(batch.lens.len()).expect("batches are bounded");
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    out[start + 8..start + 16].copy_from_slice(&batch.first_sequence.to_le_bytes());
    out[start + 16..start + 20].copy_from_slice(&count.to_le_bytes());
    out[start + 20..start + 24].copy_from_slice(&flags.to_le_bytes());

    let crc = crc32c::crc32c(&out[start + 8..]);
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
}

/// Reads the frame at the beginning of `bytes`; `None` if it is incomplete or damaged. The batch shares the bytes.
pub fn read(bytes: &Bytes) -> Option<(Header, LogBatch)> {
    let header = Header::read(bytes)?;
    let end = FRAME_HEADER + header.len;
    let covered = bytes.get(8..end)?;
    if crc32c::crc32c(covered) != header.crc {
        return None;
    }

    let batch = LogBatch::decode(bytes.slice(FRAME_HEADER..end)).ok()?;
    log_entries::check(&batch).ok()?;
    (batch.first_sequence == header.first_sequence && batch.lens.len() == header.count as usize)
        .then_some((header, batch))
}
