//! Compresses a tar into independent zstd frames.

use std::io::{self, ErrorKind, Read, Write};

use serde::{Deserialize, Serialize};
use zstd::bulk::Compressor;

use crate::{Error, Result};

/// The uncompressed size of a full frame.
pub(crate) const FRAME_LEN: usize = 1 << 20;
/// The fastest zstd level that still entropy-codes literals.
const COMPRESSION_LEVEL: i32 = 1;
const SKIPPABLE_MAGIC: u32 = 0x184D_2A5B;
pub(crate) const SKIPPABLE_HEADER_LEN: usize = 8;

/// A frame's compressed and uncompressed length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FrameLens(pub u32, pub u32);

/// Its buffers and zstd's tables grow on demand, so a small bundle needs little memory.
pub(crate) struct FrameWriter {
    compressor: Compressor<'static>,
    /// Tar bytes that are not yet compressed. Between calls, this is always less than a frame.
    plain: Vec<u8>,
    compressed: Vec<u8>,
    pub frames: Vec<FrameLens>,
}

impl FrameWriter {
    pub fn new() -> Result<Self> {
        let mut compressor = Compressor::new(COMPRESSION_LEVEL)?;
        compressor.include_checksum(true)?;
        Ok(Self { compressor, plain: Vec::new(), compressed: Vec::new(), frames: Vec::new() })
    }

    pub fn append(&mut self, mut bytes: &[u8], out: &mut dyn Write) -> Result<()> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(FRAME_LEN - self.plain.len()));
            self.plain.extend_from_slice(now);
            self.end_full_frame(out)?;
            bytes = later;
        }
        Ok(())
    }

    /// Appends up to `max_len` bytes of `content`, and returns their number. `unreadable` converts the errors of
    /// `content`, including `UnexpectedEof` if it ends early.
    pub fn append_some(
        &mut self,
        content: &mut dyn Read,
        max_len: u64,
        unreadable: &dyn Fn(io::Error) -> Error,
        out: &mut dyn Write,
    ) -> Result<u64> {
        let len = max_len.min((FRAME_LEN - self.plain.len()) as u64);
        self.plain.reserve(len as usize);
        if content.take(len).read_to_end(&mut self.plain).map_err(unreadable)? < len as usize {
            return Err(unreadable(ErrorKind::UnexpectedEof.into()));
        }

        self.end_full_frame(out)?;
        Ok(len)
    }

    /// Writes the bytes that were appended since the last frame, if there are any.
    pub fn end_frame(&mut self, out: &mut dyn Write) -> Result<()> {
        if self.plain.is_empty() {
            return Ok(());
        }

        self.compressed.clear();
        self.compressed.reserve(zstd::zstd_safe::compress_bound(self.plain.len()));
        self.compressor.compress_to_buffer(&self.plain, &mut self.compressed)?;
        self.frames.push(FrameLens(self.compressed.len() as u32, self.plain.len() as u32));
        self.plain.clear();
        Ok(out.write_all(&self.compressed)?)
    }

    /// Compresses bytes that are no part of the tar.
    pub fn compress(&mut self, bytes: &[u8]) -> Result<Vec<u8>> {
        Ok(self.compressor.compress(bytes)?)
    }

    fn end_full_frame(&mut self, out: &mut dyn Write) -> Result<()> {
        if self.plain.len() == FRAME_LEN { self.end_frame(out) } else { Ok(()) }
    }
}

/// A frame that zstd skips.
pub(crate) fn skippable(content: &[u8]) -> Vec<u8> {
    [&SKIPPABLE_MAGIC.to_le_bytes(), &(content.len() as u32).to_le_bytes(), content].concat()
}
