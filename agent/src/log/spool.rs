//! The log of an attempt on disk. Lines are not synced one by one. The whole spool is synced before the result that
//! names its last entry.
//!
//! A spool consists of files, each named after its first sequence. A file consists of frames:
//!
//! ```text
//! length of the payload    u32, little endian
//! CRC-32C of the payload   u32, little endian
//! payload                  an encoded LogBatch without its attempt
//! ```
//!
//! When a spool is opened, a frame that a crash has left half written is cut off.

use std::{
    collections::VecDeque,
    fs::{self, File, OpenOptions},
    io::{self, BufReader, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
};

use hodei_proto::v1::LogBatch;
use prost::Message as _;
use rustix::fs::{Advice, fadvise};

use super::{MAX_UNDURABLE_BYTES, last_sequence_of};
use crate::host::disk;

const HEADER_BYTES: usize = 8;
/// A frame that claims to be larger than this is damaged.
const MAX_FRAME_BYTES: u32 = 1 << 20;
/// A new file is started at this size.
const CHUNK_BYTES: u64 = 32 << 20;
/// If a spool is larger than this, its oldest file is deleted.
const MAX_SPOOL_BYTES: u64 = 1 << 30;
/// How many full files stay in the page cache. Older ones are durable on the nodes, and are read only after a failover.
const CACHED_FILES: usize = (MAX_UNDURABLE_BYTES / CHUNK_BYTES) as usize;
/// The minimum distance between two points of the sparse index, in bytes.
const INDEX_SPACING_BYTES: u64 = 256 << 10;

/// The position of a frame in the spool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FramePosition {
    /// The spool file, identified by the sequence number of its first entry.
    chunk: u64,
    first: u64,
    offset: u64,
    len: u64,
}

/// A byte range of a spool file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    path: PathBuf,
    offset: u64,
    end: u64,
}

#[derive(Debug)]
struct Chunk {
    first: u64,
    len: u64,
    /// A sparse index: the first sequence and the offset of some frames.
    points: Vec<(u64, u64)>,
}

/// Maps sequences to files and offsets.
#[derive(Debug, Default)]
pub struct Index {
    dir: PathBuf,
    chunks: VecDeque<Chunk>,
}

impl Index {
    /// The oldest sequence on disk.
    pub fn first_available(&self) -> Option<u64> {
        self.chunks.front().map(|chunk| chunk.first)
    }

    pub fn add_frame(&mut self, position: FramePosition) {
        let FramePosition { chunk, first, offset, len } = position;
        if self.chunks.back().is_none_or(|last| last.first != chunk) {
            self.chunks.push_back(Chunk { first: chunk, len: 0, points: Vec::new() });
        }

        let Some(last) = self.chunks.back_mut() else { return };
        last.len = offset + len;
        if last.points.last().is_none_or(|(_, point)| offset >= point + INDEX_SPACING_BYTES) {
            last.points.push((first, offset));
        }
    }

    /// Where to begin reading to find `from`.
    pub fn locate(&self, from: u64) -> Option<Location> {
        let at = self.chunks.partition_point(|chunk| chunk.first <= from).checked_sub(1)?;
        let chunk = &self.chunks[at];
        let point = chunk.points.partition_point(|(first, _)| *first <= from).checked_sub(1)?;
        let path = chunk_path(&self.dir, chunk.first);
        Some(Location { path, offset: chunk.points[point].1, end: chunk.len })
    }

    /// The first sequence of the file after the one with `from`.
    pub fn next_file_after(&self, from: u64) -> Option<u64> {
        let at = self.chunks.partition_point(|chunk| chunk.first <= from);
        self.chunks.get(at).map(|chunk| chunk.first)
    }

    /// Drops the oldest files from the index while the spool is too large. The caller must delete the returned files.
    pub fn trim_oldest(&mut self) -> Vec<PathBuf> {
        let mut total: u64 = self.chunks.iter().map(|chunk| chunk.len).sum();
        let mut obsolete = Vec::new();
        while total > MAX_SPOOL_BYTES && self.chunks.len() > 1 {
            if let Some(oldest) = self.chunks.pop_front() {
                total -= oldest.len;
                obsolete.push(chunk_path(&self.dir, oldest.first));
            }
        }
        obsolete
    }
}

fn chunk_path(dir: &Path, first: u64) -> PathBuf {
    dir.join(format!("spool-{first:020}"))
}

/// Appends to the spool. Blocking.
#[derive(Debug)]
pub struct Writer {
    dir: PathBuf,
    file: Option<File>,
    /// The newest full files; see [`CACHED_FILES`].
    cached: VecDeque<File>,
    chunk: u64,
    len: u64,
    buffer: Vec<u8>,
}

impl Writer {
    /// A new spool in `dir`. The directory and the first file are created with the first entry.
    pub fn new(dir: &Path) -> (Self, Index) {
        let writer =
            Self { dir: dir.to_owned(), file: None, cached: VecDeque::new(), chunk: 0, len: 0, buffer: Vec::new() };
        (writer, Index { dir: dir.to_owned(), chunks: VecDeque::new() })
    }

    /// Appends whole batches. After an error none of them is in the spool, and the call may be repeated.
    pub fn append(&mut self, batches: &[LogBatch]) -> io::Result<Vec<FramePosition>> {
        let Some(first) = batches.first() else { return Ok(Vec::new()) };
        if self.file.is_none() || self.len >= CHUNK_BYTES {
            self.start_file(first.first_sequence)?;
        }

        self.buffer.clear();
        let mut positions = Vec::with_capacity(batches.len());
        for batch in batches {
            let offset = self.len + self.buffer.len() as u64;
            let len = encode_frame(batch, &mut self.buffer);
            positions.push(FramePosition { chunk: self.chunk, first: batch.first_sequence, offset, len });
        }

        let file = self.file.as_mut().expect("opened above");
        if let Err(error) = file.write_all(&self.buffer) {
            // Cut off what was written of the batches, so that the next try continues at the boundary of a frame.
            file.set_len(self.len)?;
            file.seek(SeekFrom::Start(self.len))?;
            return Err(error);
        }

        self.len += self.buffer.len() as u64;
        self.buffer.shrink_to(256 << 10);
        Ok(positions)
    }

    /// Makes everything appended durable.
    pub fn sync(&mut self) -> io::Result<()> {
        match &self.file {
            Some(file) => {
                file.sync_all()?;
                disk::sync_dir(&self.dir)?;
                self.dir.parent().map_or(Ok(()), disk::sync_dir)
            }
            None => Ok(()),
        }
    }

    fn start_file(&mut self, first: u64) -> io::Result<()> {
        if let Some(file) = self.file.take() {
            file.sync_all()?;
            self.cached.push_back(file);
        }

        if self.cached.len() > CACHED_FILES
            && let Some(old) = self.cached.pop_front()
        {
            // Keep the output from pushing the job's own files out of the page cache. A failure is harmless.
            let _ = fadvise(old, 0, None, Advice::DontNeed);
        }

        disk::create_dir(&self.dir, 0o700)?;
        let path = chunk_path(&self.dir, first);
        let file = disk::create(&path)?;
        self.file = Some(file);
        self.chunk = first;
        self.len = 0;
        Ok(())
    }
}

fn encode_frame(batch: &LogBatch, out: &mut Vec<u8>) -> u64 {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    batch.encode_raw(out);

    let payload = &out[start + HEADER_BYTES..];
    let len = u32::try_from(payload.len()).expect("batches are bounded");
    let crc = crc32c::crc32c(payload);
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    out[start + 4..start + HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    (out.len() - start) as u64
}

/// Reads the batch that contains `from` and the batches after it, about `budget` bytes. Blocking.
pub fn read(location: &Location, from: u64, budget: u64) -> io::Result<Vec<LogBatch>> {
    let mut file = File::open(&location.path)?;
    file.seek(SeekFrom::Start(location.offset))?;
    let mut reader = BufReader::with_capacity(64 << 10, file.take(location.end - location.offset));

    let mut batches = Vec::new();
    let mut bytes_read = 0;
    while bytes_read < budget {
        let Some((batch, len)) = next_frame(&mut reader)? else { break };
        if last_sequence_of(&batch) >= from {
            bytes_read += len;
            batches.push(batch);
        }
    }
    Ok(batches)
}

/// The next frame and its length on disk; `None` at the end of the file, or if the frame is damaged.
fn next_frame(reader: &mut impl io::Read) -> io::Result<Option<(LogBatch, u64)>> {
    let mut header = [0; HEADER_BYTES];
    if !try_read_exact(reader, &mut header)? {
        return Ok(None);
    }

    let word = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let len = word(0);
    let crc = word(4);
    if len == 0 || len > MAX_FRAME_BYTES {
        return Ok(None);
    }

    let mut payload = vec![0; len as usize];
    if !try_read_exact(reader, &mut payload)?
        || (crc32c::crc32c(&payload) != crc && !crate::armed!("bug::spool-unchecked"))
    {
        return Ok(None);
    }

    let batch = LogBatch::decode(bytes::Bytes::from(payload)).ok().filter(|batch| !batch.lens.is_empty());
    Ok(batch.map(|batch| (batch, (HEADER_BYTES as u64) + u64::from(len))))
}

fn try_read_exact(reader: &mut impl io::Read, into: &mut [u8]) -> io::Result<bool> {
    match reader.read_exact(into) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

/// Opens a spool that another process has left. Returns its index and its last sequence. Cuts off a damaged end, and
/// everything after `upto`. Blocking.
pub fn recover(dir: &Path, upto: u64) -> io::Result<(Index, u64)> {
    let first_sequences = list_chunks(dir)?;
    let mut index = Index { dir: dir.to_owned(), chunks: VecDeque::new() };
    let mut last = first_sequences.first().map_or(0, |first: &u64| first - 1);

    for chunk in first_sequences {
        if chunk != last + 1 || chunk > upto {
            // Remove the file, because the next writer may create one of the same name.
            fs::remove_file(chunk_path(dir, chunk))?;
            continue;
        }
        last = recover_chunk(dir, chunk, last, upto, &mut index)?;
    }
    Ok((index, last))
}

/// The first sequence of each spool file in `dir`, in ascending order.
fn list_chunks(dir: &Path) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(dir) {
        // There was no output.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut first_sequences = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        if let Some(first) = name.to_str().and_then(|name| name.strip_prefix("spool-")?.parse().ok()) {
            first_sequences.push(first);
        }
    }
    first_sequences.sort_unstable();
    Ok(first_sequences)
}

fn recover_chunk(dir: &Path, chunk: u64, mut last: u64, upto: u64, index: &mut Index) -> io::Result<u64> {
    let file = OpenOptions::new().read(true).write(true).open(chunk_path(dir, chunk))?;
    let mut reader = BufReader::with_capacity(256 << 10, &file);
    let mut offset = 0;

    while let Some((batch, len)) = next_frame(&mut reader)? {
        if batch.first_sequence != last + 1 || last_sequence_of(&batch) > upto {
            break;
        }
        last = last_sequence_of(&batch);
        index.add_frame(FramePosition { chunk, first: batch.first_sequence, offset, len });
        offset += len;
    }

    file.set_len(offset)?;
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::{
        super::batch::{Batcher, STDOUT},
        *,
    };

    fn batches(count: usize) -> Vec<LogBatch> {
        let mut batcher = Batcher::default();
        for line in 0..count {
            batcher.push(STDOUT, format!("line {line}\n").as_bytes(), 1);
            if line % 1_000 == 999 {
                batcher.flush(1);
            }
        }
        batcher.flush(1);
        batcher.take_closed()
    }

    #[test]
    fn appended_batches_can_be_read_from_any_sequence() {
        let dir = tempfile::tempdir().unwrap();
        let (mut writer, mut index) = Writer::new(dir.path());
        let all = batches(5_000);
        for positions in writer.append(&all).unwrap() {
            index.add_frame(positions);
        }
        for from in [1, 2, 100, 101, 2_345, 5_000] {
            let read = read(&index.locate(from).unwrap(), from, u64::MAX).unwrap();
            assert!(read[0].first_sequence <= from && last_sequence_of(&read[0]) >= from);
            assert_eq!(last_sequence_of(read.last().unwrap()), 5_000);
        }
        let (again, last) = recover(dir.path(), u64::MAX).unwrap();
        assert_eq!((again.locate(4_000), last), (index.locate(4_000), 5_000));
    }

    #[test]
    fn unpublished_batches_are_cut_off_and_can_be_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let (mut writer, _) = Writer::new(dir.path());
        let all = batches(5_000);
        writer.append(&all).unwrap();
        let (_, last) = recover(dir.path(), 3_000).unwrap();
        assert_eq!(last, 3_000);
        let (mut writer, _) = Writer::new(dir.path());
        writer.append(&all[3..]).unwrap();
        let (index, last) = recover(dir.path(), u64::MAX).unwrap();
        assert_eq!(last, 5_000);
        assert_eq!(read(&index.locate(3_000).unwrap(), 3_000, 1).unwrap().len(), 1);
        assert_eq!(recover(dir.path(), 3_000).unwrap().1, 3_000);
        assert!(!chunk_path(dir.path(), 3_001).exists());
    }

    #[test]
    fn a_torn_or_damaged_end_is_cut_off() {
        let dir = tempfile::tempdir().unwrap();
        let (mut writer, _) = Writer::new(dir.path());
        let positions = writer.append(&batches(3_000)).unwrap();
        let path = chunk_path(dir.path(), 1);
        let whole = fs::read(&path).unwrap();
        for cut in [whole.len() - 1, usize::try_from(positions[2].offset).unwrap() + 3] {
            fs::write(&path, &whole[..cut]).unwrap();
            assert_eq!(recover(dir.path(), u64::MAX).unwrap().1, 2_000);
            assert_eq!(fs::metadata(&path).unwrap().len(), positions[2].offset);
        }
        let mut damaged = whole;
        damaged[usize::try_from(positions[1].offset).unwrap() + 20] ^= 1;
        fs::write(&path, damaged).unwrap();
        assert_eq!(recover(dir.path(), u64::MAX).unwrap().1, 1_000);
    }
}
