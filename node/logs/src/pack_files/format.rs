//! The format of a pack file: records, and once it is sealed, a footer that lists them.
//!
//! ```text
//! name   = number "-" salt ".segment"
//! record = magic "HLR1" | crc32c u32 | len u32 | key | content (len bytes)
//! footer = (offset u32 | len u32 | key) for each record | count u32 | crc32c u32
//! key    = attempt u32 | job u128 in the pack files of logs, a SHA-256 in those of bundles
//! ```
//! All numbers are little endian. Each CRC is seeded with the file's random salt, and a record's also with its offset.
//! So neither a stray block of another file nor job output that imitates a record is mistaken for a record.

use std::{fmt, fs::File, io, os::unix::fs::FileExt as _};

use bytes::{Buf as _, BufMut as _};
use hodei_state::{files::Digest, ids::JobId};

use crate::frame::LogKey;

const MAGIC: &[u8; 4] = b"HLR1";

/// Identifies the log or bundle that a record stores.
pub trait Key: Copy + Ord {
    const BYTES: usize;
    const RECORD_HEADER: usize = 12 + Self::BYTES;
    const FOOTER_ENTRY: usize = 8 + Self::BYTES;

    fn put(self, out: &mut Vec<u8>);
    fn get(bytes: &[u8]) -> Self;
}

impl Key for LogKey {
    const BYTES: usize = 20;

    fn put(self, out: &mut Vec<u8>) {
        out.put_u32_le(self.attempt);
        out.put_u128_le(self.job.0);
    }

    fn get(mut bytes: &[u8]) -> Self {
        let attempt = bytes.get_u32_le();
        Self { job: JobId(bytes.get_u128_le()), attempt }
    }
}

impl Key for Digest {
    const BYTES: usize = 32;

    fn put(self, out: &mut Vec<u8>) {
        out.put_slice(&self);
    }

    fn get(bytes: &[u8]) -> Self {
        std::array::from_fn(|at| bytes[at])
    }
}

/// The name of a pack file. A file with a higher number has newer records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PackFileName {
    pub number: u32,
    salt: u32,
}

impl PackFileName {
    pub fn new(number: u32) -> Self {
        Self { number, salt: rand::random() }
    }

    pub fn parse(file: &str) -> Option<Self> {
        let (number, salt) = file.strip_suffix(".segment")?.split_once('-')?;
        let name = Self { number: number.parse().ok()?, salt: u32::from_str_radix(salt, 16).ok()? };
        (name.to_string() == file).then_some(name)
    }
}

impl fmt::Display for PackFileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}-{:08x}.segment", self.number, self.salt)
    }
}

/// The location of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    pub pack_file: PackFileName,
    pub offset: u32,
    /// The length of the content, without the record's header.
    pub len: u32,
}

impl Extent {
    pub fn end<K: Key>(self) -> u64 {
        u64::from(self.offset) + K::RECORD_HEADER as u64 + u64::from(self.len)
    }

    fn crc(self, covered: &[u8]) -> u32 {
        crc32c::crc32c_append(self.pack_file.salt ^ self.offset, covered)
    }
}

pub type Record<K> = (K, Extent);

fn put_key<K: Key>(out: &mut Vec<u8>, (key, extent): Record<K>) {
    out.put_u32_le(extent.len);
    key.put(out);
}

fn get_key<K: Key>(mut bytes: &[u8], pack_file: PackFileName, offset: u32) -> Record<K> {
    let len = bytes.get_u32_le();
    (K::get(bytes), Extent { pack_file, offset, len })
}

fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("segments are bounded")
}

/// Appends a record to `out`, which will be written at offset `base`.
pub fn write_record<K: Key>(
    out: &mut Vec<u8>,
    pack_file: PackFileName,
    base: u32,
    key: K,
    content: &[u8],
) -> Record<K> {
    let start = out.len();
    let extent = Extent { pack_file, offset: base + length(start), len: length(content.len()) };
    out.put_slice(MAGIC);
    out.put_u32_le(0);
    put_key(out, (key, extent));
    out.put_slice(content);

    let crc = extent.crc(&out[start + 8..]);
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    (key, extent)
}

/// The record with which `bytes` begin, and its content; `None` if it is incomplete or damaged.
pub fn read_record<K: Key>(bytes: &[u8], pack_file: PackFileName, offset: u32) -> Option<(Record<K>, &[u8])> {
    let mut header = bytes.get(..K::RECORD_HEADER)?.strip_prefix(MAGIC)?;
    let crc = header.get_u32_le();
    let (key, extent) = get_key(header, pack_file, offset);
    let record = bytes.get(..K::RECORD_HEADER + extent.len as usize)?;
    (extent.crc(&record[8..]) == crc).then(|| ((key, extent), &record[K::RECORD_HEADER..]))
}

/// The intact records of a whole pack file. After damage, the scan resumes at the next valid record.
pub fn scan<K: Key>(bytes: &[u8], pack_file: PackFileName) -> impl Iterator<Item = (Record<K>, &[u8])> {
    let mut at = 0;
    std::iter::from_fn(move || {
        while at < bytes.len() {
            if let Some((record, content)) = read_record(&bytes[at..], pack_file, u32::try_from(at).ok()?) {
                at += K::RECORD_HEADER + content.len();
                return Some((record, content));
            }
            at += 1;
        }
        None
    })
}

pub fn footer<K: Key>(pack_file: PackFileName, records: &[Record<K>]) -> Vec<u8> {
    let mut out = Vec::with_capacity(records.len() * K::FOOTER_ENTRY + 8);
    for record in records {
        out.put_u32_le(record.1.offset);
        put_key(&mut out, *record);
    }
    out.put_u32_le(length(records.len()));
    out.put_u32_le(crc32c::crc32c_append(pack_file.salt, &out));
    out
}

/// The records that a pack file's footer lists; `None` if it has no intact footer.
pub fn read_footer<K: Key>(file: &File, pack_file: PackFileName) -> io::Result<Option<Vec<Record<K>>>> {
    let size = file.metadata()?.len();
    let mut end = [0; 8];
    let Some(at) = size.checked_sub(8) else { return Ok(None) };
    file.read_exact_at(&mut end, at)?;
    let mut end = &end[..];
    let len = end.get_u32_le() as usize * K::FOOTER_ENTRY;
    let crc = end.get_u32_le();

    let Some(at) = at.checked_sub(len as u64) else { return Ok(None) };
    let mut bytes = vec![0; len + 4];
    file.read_exact_at(&mut bytes, at)?;
    let entry = |mut entry: &[u8]| {
        let offset = entry.get_u32_le();
        get_key(entry, pack_file, offset)
    };
    let is_intact = crc32c::crc32c_append(pack_file.salt, &bytes) == crc;
    Ok(is_intact.then(|| bytes.chunks_exact(K::FOOTER_ENTRY).map(entry).collect()))
}
