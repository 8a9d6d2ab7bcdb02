//! Presents any bundle as format 1, for programs that know no other.
//!
//! Nothing is compressed. So the size and each byte follow from the files alone, and a download that is resumed on
//! another node continues with the same bytes.

use std::io::{Read, Seek};
use std::ops::Range;

use crate::frames::{FRAME_LEN, FrameLens};
use crate::index::{Format, IndexWriter, trailer};
use crate::{Error, MAX_WHOLE_UNPACKED, Reader, Result};

/// The start of a zstd frame that has one segment, four bytes of length, and no checksum.
const FRAME_START: [u8; 5] = [0x28, 0xB5, 0x2F, 0xFD, 0xA0];
const FRAME_HEADER_LEN: usize = FRAME_START.len() + size_of::<u32>();
const BLOCK_LEN: usize = 128 << 10;
const BLOCK_HEADER_LEN: usize = 3;

pub struct Flat<R> {
    reader: Reader<R>,
    frames_len: u64,
    trailer: Vec<u8>,
}

impl<R: Read + Seek> Flat<R> {
    /// Reads only the index. Fails with [`Error::TooLarge`] if the files exceed the limit of format 1.
    pub fn new(source: R) -> Result<Self> {
        let reader = Reader::new(source)?;
        let index = reader.index();
        if index.unpacked() > MAX_WHOLE_UNPACKED {
            return Err(Error::TooLarge("files of more than 10 GiB need Hodei 0.8.0: upgrade this program".to_owned()));
        }

        let starts = (0..index.tar_len()).step_by(FRAME_LEN);
        let plain_lens = starts.map(|start| (index.tar_len() - start).min(FRAME_LEN as u64) as usize);
        let frames: Vec<_> = plain_lens.map(|len| FrameLens(raw_frame_len(len) as u32, len as u32)).collect();
        let frames_len = frames.iter().map(|FrameLens(len, _)| u64::from(*len)).sum();

        let mut writer = IndexWriter::new();
        for entry in index.entries() {
            writer.add(&entry.path, &entry.meta());
        }
        let trailer = trailer(Format::Whole, &raw_frame(&writer.finish(Format::Whole, &frames)));
        Ok(Self { reader, frames_len, trailer })
    }

    pub fn size(&self) -> u64 {
        self.frames_len + self.trailer.len() as u64
    }

    /// The first bytes of a range, about 1 MiB at most. The range must not be empty, and must end within the size.
    pub fn read(&mut self, range: Range<u64>) -> Result<Vec<u8>> {
        let len = (range.end - range.start).min(2 * FRAME_LEN as u64) as usize;
        if let Some(start) = range.start.checked_sub(self.frames_len) {
            return Ok(self.trailer[start as usize..][..len.min(FRAME_LEN)].to_vec());
        }

        let full_len = raw_frame_len(FRAME_LEN) as u64;
        let tar_start = range.start / full_len * FRAME_LEN as u64;
        let tar_end = self.reader.index().tar_len().min(tar_start + FRAME_LEN as u64);
        let mut frame = raw_frame(&self.reader.dated_tar(tar_start..tar_end)?);

        frame.drain(..(range.start % full_len) as usize);
        frame.truncate(len);
        Ok(frame)
    }
}

fn raw_frame_len(plain_len: usize) -> usize {
    FRAME_HEADER_LEN + plain_len.div_ceil(BLOCK_LEN) * BLOCK_HEADER_LEN + plain_len
}

/// A zstd frame of raw blocks (RFC 8878). `plain` must not be empty.
fn raw_frame(plain: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(raw_frame_len(plain.len()));
    frame.extend_from_slice(&FRAME_START);
    frame.extend_from_slice(&(plain.len() as u32).to_le_bytes());

    let mut blocks = plain.chunks(BLOCK_LEN).peekable();
    while let Some(block) = blocks.next() {
        let header = (block.len() as u32) << 3 | u32::from(blocks.peek().is_none());
        frame.extend_from_slice(&header.to_le_bytes()[..BLOCK_HEADER_LEN]);
        frame.extend_from_slice(block);
    }
    frame
}
