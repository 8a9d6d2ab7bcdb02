//! The high-water mark: the last record that this replica may have acknowledged.
//!
//! The file has two slots of one page each, which are written in turn. A torn write damages only the slot that is being
//! written; the other slot still holds the mark before it.
//!
//! A mark must not become durable before its record. Otherwise, recovery could not distinguish a record that was never
//! written from one that was lost. So the mark is normally synced after the segment. The two syncs can run at once if
//! the slot holds a copy of the new records: the [`Tail`]. Releases before 0.5.0 ignore the tail, and see only the mark
//! before it.

use std::path::Path;

use bincode::{Decode, Encode};

use super::{
    Lsn, OpenError, Quarantine, Vote,
    block::{self, BLOCK_BYTES, BlockError},
    fatal::Failure,
    segment::LoadedSegment,
    summary::LogSummary,
};
use crate::os::{File, Fs};

/// Name of the mark's file in the log's directory.
pub const FILE: &str = "mark";

const MAGIC: [u8; 8] = *b"HODEIHWM";
const TAIL_MAGIC: [u8; 8] = *b"HODEITAI";
const VERSION: u32 = 1;
/// The offset of the [`Tail`] within a slot of the mark file.
const TAIL_OFFSET: usize = 128;
/// Maximum total size of the records that a [`Tail`] copies into the mark file.
pub(crate) const MAX_TAIL_BYTES: usize = BLOCK_BYTES - TAIL_OFFSET - 128;

/// The high-water mark: the last record that this replica may have acknowledged, and so must never lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// LSN of the last acknowledged record.
    pub lsn: Lsn,
    /// Chain hash of that record.
    pub chain: u128,
    /// Vote as of that record.
    pub vote: Option<Vote>,
}

impl From<&LogSummary> for Mark {
    fn from(summary: &LogSummary) -> Self {
        Self { lsn: summary.lsn, chain: summary.chain, vote: summary.vote }
    }
}

/// A copy of the log's newest records, byte for byte as they are written to their segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tail {
    /// The mark before these records. The segments are already durable up to it.
    pub(crate) before: Mark,
    pub(crate) after: Mark,
    /// Where the records belong: the segment's base LSN, its salt, and the offset in the segment.
    pub(crate) location: (Lsn, u32, u64),
    pub(crate) records: Vec<u8>,
}

impl Tail {
    /// Patches the records into the in-memory copy of the last segment, in case they are missing or damaged on disk.
    pub(crate) fn restore<F>(&self, last: &mut LoadedSegment<F>) {
        let (base, salt, offset) = self.location;
        let range = offset as usize..offset as usize + self.records.len();
        let is_same_segment = base == last.segment.base && salt == last.segment.salt;
        if is_same_segment && last.bytes.get(range.clone()) != Some(&self.records) {
            let mut bytes = last.bytes.to_vec();
            bytes.resize(bytes.len().max(range.end), 0);
            bytes[range].copy_from_slice(&self.records);
            last.bytes = bytes.into();
        }
    }
}

// Frozen: this is the format on disk.
#[derive(Encode, Decode)]
struct SlotV1 {
    sequence: u64,
    lsn: u64,
    chain: u128,
    vote: Option<(u64, u64, bool)>,
}

#[derive(Encode, Decode)]
struct TailV1 {
    after: SlotV1,
    location: (u64, u32, u64),
    records: Vec<u8>,
}

impl SlotV1 {
    fn new(sequence: u64, mark: &Mark) -> Self {
        let vote = mark.vote.map(|vote| (vote.term, vote.node, vote.committed));
        Self { sequence, lsn: mark.lsn, chain: mark.chain, vote }
    }

    fn mark(&self) -> Mark {
        let vote = self.vote.map(|(term, node, committed)| Vote { term, node, committed });
        Mark { lsn: self.lsn, chain: self.chain, vote }
    }
}

/// The open file of the mark.
#[derive(Debug)]
pub struct MarkFile<F: File> {
    file: F,
    /// Sequence number of the latest write. Even numbers go to the first slot, odd ones to the second.
    sequence: u64,
}

impl<F: File> MarkFile<F> {
    /// Creates the file durably, with the mark in both slots.
    pub(crate) fn create<D: Fs<File = F>>(fs: &D, dir: &Path, mark: &Mark) -> Result<Self, OpenError> {
        let temporary = dir.join("mark.tmp");
        let create = || {
            let file = fs.create(&temporary)?;
            let mut bytes = encode_slot(0, mark);
            bytes.extend(encode_slot(1, mark));
            file.write_at(&bytes, 0)?;
            file.sync_data()?;
            fs.rename(&temporary, &dir.join(FILE))?;
            fs.sync_dir(dir)?;
            Ok(file)
        };
        Ok(Self { file: create().map_err(OpenError::io("create the high-water mark"))?, sequence: 1 })
    }

    /// Opens the file and reads the newest valid slot. If the slot has a tail, the returned mark covers its records.
    pub(crate) fn open<D: Fs<File = F>>(fs: &D, dir: &Path) -> Result<(Self, Mark, Option<Tail>), OpenError> {
        let file = fs.open(&dir.join(FILE)).map_err(OpenError::io("open the high-water mark"))?;
        let slots = [read_slot(&file, 0)?, read_slot(&file, 1)?];

        let Some((slot, tail)) = slots.into_iter().flatten().max_by_key(|(slot, _)| slot.sequence) else {
            return Err(OpenError::quarantined(Quarantine::Mark, "no slot of the high-water mark is readable"));
        };
        let mark = tail.as_ref().map_or(slot.mark(), |tail| tail.after);
        Ok((Self { file, sequence: slot.sequence }, mark, tail))
    }

    /// Writes the mark into the older slot. The mark is valid only after [`MarkFile::sync`].
    ///
    /// # Errors
    /// If the disk fails. The process must then abort.
    pub fn write(&mut self, mark: &Mark) -> Result<(), Failure> {
        self.write_slot(&encode_slot(self.sequence + 1, mark))
    }

    /// Like [`MarkFile::write`], for records that need not be durable in their segment yet.
    ///
    /// # Errors
    /// If the disk fails. The process must then abort.
    pub fn write_tail(&mut self, tail: Tail) -> Result<(), Failure> {
        self.write_slot(&encode_slot_with_tail(self.sequence + 1, tail))
    }

    fn write_slot(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.sequence += 1;
        let offset = (self.sequence % 2) * BLOCK_BYTES as u64;
        self.file.write_at(bytes, offset).map_err(Failure::write("write the high-water mark"))
    }

    /// Makes the written mark durable.
    ///
    /// # Errors
    /// If the disk fails. The process must then abort.
    pub fn sync(&mut self) -> Result<(), Failure> {
        if hodei_state::armed!("bug::mark-not-synced") {
            return Ok(());
        }
        self.file.sync_data().map_err(Failure::sync("fdatasync of the high-water mark"))
    }
}

fn encode_slot(sequence: u64, mark: &Mark) -> Vec<u8> {
    block::encode(MAGIC, VERSION, &SlotV1::new(sequence, mark))
}

fn encode_slot_with_tail(sequence: u64, Tail { before, after, location, records }: Tail) -> Vec<u8> {
    let mut bytes = encode_slot(sequence, &before);
    let tail = block::encode(TAIL_MAGIC, VERSION, &TailV1 { after: SlotV1::new(sequence, &after), location, records });
    bytes[TAIL_OFFSET..].copy_from_slice(&tail[..BLOCK_BYTES - TAIL_OFFSET]);
    bytes
}

/// Decodes the tail in the bytes of a slot. Returns `None` if it is absent, torn, or left over from another write.
fn decode_tail(slot: &SlotV1, bytes: &[u8]) -> Option<Tail> {
    let TailV1 { after, location, records } = block::decode(TAIL_MAGIC, VERSION, &bytes[TAIL_OFFSET..]).ok()?;
    if after.sequence != slot.sequence {
        return None;
    }
    Some(Tail { before: slot.mark(), after: after.mark(), location, records })
}

/// Reads slot 0 or 1. Returns `None` if the slot is missing or damaged.
fn read_slot(file: &impl File, number: u64) -> Result<Option<(SlotV1, Option<Tail>)>, OpenError> {
    let mut bytes = vec![0; BLOCK_BYTES];
    match file.read_at(&mut bytes, number * BLOCK_BYTES as u64) {
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result.map_err(OpenError::io("read the high-water mark"))?,
    }

    match block::decode::<SlotV1>(MAGIC, VERSION, &bytes) {
        Ok(slot) if slot.sequence % 2 == number => {
            let tail = decode_tail(&slot, &bytes);
            Ok(Some((slot, tail)))
        }
        Ok(_) | Err(BlockError::Damaged) => Ok(None),
        Err(BlockError::Newer(version)) => {
            let message = format!("the high-water mark has version {version}, but this program supports {VERSION}");
            Err(OpenError::quarantined(Quarantine::Newer, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::RealFs;

    const MARK: Mark = Mark { lsn: 1_000, chain: 0xabc, vote: Some(Vote { term: 7, node: 3, committed: false }) };

    /// Written by the first version; it must decode for ever.
    #[test]
    fn a_slot_on_disk_never_changes() {
        let bytes = encode_slot(12, &MARK);
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 2;
        let hex: String = bytes[..used].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "484f44454948574d01000000cf59d8230b0000000cfbe803fbbc0a01070300");
    }

    #[test]
    fn the_largest_tail_fits_and_a_torn_one_leaves_the_mark_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, path) = (dir.path(), dir.path().join(FILE));
        let vote = Some(Vote { term: u64::MAX, node: u64::MAX, committed: true });
        let [before, after] = [1, 0].map(|less| Mark { lsn: u64::MAX - less, chain: u128::MAX, vote });
        let tail = Tail { before, after, location: (u64::MAX, u32::MAX, u64::MAX), records: vec![7; MAX_TAIL_BYTES] };
        let mut file = MarkFile::create(&RealFs, dir, &MARK).unwrap();
        file.sequence = u64::MAX - 2;
        file.write_tail(tail.clone()).unwrap();
        let read = || MarkFile::open(&RealFs, dir).map(|(_, mark, tail)| (mark, tail)).unwrap();
        assert_eq!(read(), (after, Some(tail)));
        let mut torn = std::fs::read(&path).unwrap();
        torn[512..1024].fill(0);
        std::fs::write(&path, torn).unwrap();
        assert_eq!(read(), (before, None));
    }

    #[test]
    fn the_newest_slot_counts_and_a_spoiled_one_leaves_the_other() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, path) = (dir.path(), dir.path().join(FILE));
        let mut file = MarkFile::create(&RealFs, dir, &MARK).unwrap();
        let marks: Vec<Mark> = (1..=5).map(|more| Mark { lsn: MARK.lsn + more, ..MARK }).collect();
        for mark in &marks {
            file.write(mark).unwrap();
            file.sync().unwrap();
        }
        assert_eq!(MarkFile::open(&RealFs, dir).unwrap().1, marks[4]);
        let intact = std::fs::read(&path).unwrap();
        let newest = (file.sequence % 2) as usize;
        for (slot, left) in [(newest, marks[3]), (1 - newest, marks[4])] {
            let mut spoiled = intact.clone();
            spoiled[slot * BLOCK_BYTES + 22] ^= 1;
            std::fs::write(&path, spoiled).unwrap();
            assert_eq!(MarkFile::open(&RealFs, dir).unwrap().1, left);
        }
        std::fs::write(&path, vec![0; 2 * BLOCK_BYTES]).unwrap();
        assert_eq!(MarkFile::open(&RealFs, dir).map(|_| ()).unwrap_err().code(), Some("HODEI-STORAGE-011"));
    }
}
