//! Writes entries as a bundle. They must be sorted and within the limits, which a `Tree` ensures.

use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use zstd::bulk::Compressor;

use crate::entry::{Meta, TAR_END, padding};
use crate::index::{FRAME_LEN, IndexWriter, trailer};
use crate::{Digest, Error, Hasher, Kind, Result};

/// The fastest zstd level that still entropy-codes literals.
const COMPRESSION_LEVEL: i32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub digest: Digest,
    /// The size of the bundle, in bytes.
    pub size: u64,
    /// The total size of all files, in bytes.
    pub unpacked: u64,
    /// The number of files and links.
    pub files: u64,
}

/// Writes a bundle. Its buffers and zstd's tables grow on demand, so a small bundle needs little memory.
pub(crate) struct Writer<'a> {
    out: &'a mut dyn Write,
    progress: &'a mut dyn FnMut(u64),
    compressor: Compressor<'static>,
    hasher: Hasher,
    /// Tar bytes that are not yet compressed. Between calls, this is always less than a frame.
    plain: Vec<u8>,
    compressed: Vec<u8>,
    frame_lens: Vec<u32>,
    index: IndexWriter,
    unpacked: u64,
    files: u64,
}

impl<'a> Writer<'a> {
    pub fn new(out: &'a mut dyn Write, progress: &'a mut dyn FnMut(u64)) -> Result<Self> {
        let mut compressor = Compressor::new(COMPRESSION_LEVEL)?;
        compressor.include_checksum(true)?;
        Ok(Self {
            out,
            progress,
            compressor,
            hasher: Hasher::new(),
            plain: Vec::new(),
            compressed: Vec::new(),
            frame_lens: Vec::new(),
            index: IndexWriter::new(),
            unpacked: 0,
            files: 0,
        })
    }

    /// Appends an entry. `unreadable` converts errors of `content`, including `UnexpectedEof` if it has fewer than
    /// `meta.size` bytes.
    pub fn add(
        &mut self,
        path: &Path,
        meta: &Meta,
        mut content: impl Read,
        unreadable: impl Fn(io::Error) -> Error,
    ) -> Result<()> {
        self.index.add(path, meta);
        self.files += u64::from(meta.kind != Kind::Directory);
        self.append(&meta.header(path))?;

        let mut remaining = meta.size;
        while remaining > 0 {
            let len = remaining.min((FRAME_LEN - self.plain.len()) as u64);
            self.plain.reserve(len as usize);
            if content.by_ref().take(len).read_to_end(&mut self.plain).map_err(&unreadable)? < len as usize {
                return Err(unreadable(ErrorKind::UnexpectedEof.into()));
            }
            self.write_full_frame()?;

            remaining -= len;
            self.unpacked += len;
            (self.progress)(self.unpacked);
        }

        self.append(padding(meta.size))
    }

    pub fn finish(mut self) -> Result<Summary> {
        self.append(TAR_END)?;
        if !self.plain.is_empty() {
            self.write_frame()?;
        }

        let index = self.index.finish(&self.frame_lens);
        let trailer = trailer(&self.compressor.compress(&index)?);
        self.hasher.update(&trailer);
        self.out.write_all(&trailer)?;
        self.out.flush()?;

        let size = self.frame_lens.iter().copied().map(u64::from).sum::<u64>() + trailer.len() as u64;
        Ok(Summary { digest: self.hasher.finish(), size, unpacked: self.unpacked, files: self.files })
    }

    fn append(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(FRAME_LEN - self.plain.len()));
            self.plain.extend_from_slice(now);
            self.write_full_frame()?;
            bytes = later;
        }
        Ok(())
    }

    fn write_full_frame(&mut self) -> Result<()> {
        if self.plain.len() == FRAME_LEN { self.write_frame() } else { Ok(()) }
    }

    fn write_frame(&mut self) -> Result<()> {
        self.compressed.clear();
        self.compressed.reserve(zstd::zstd_safe::compress_bound(self.plain.len()));
        self.compressor.compress_to_buffer(&self.plain, &mut self.compressed)?;
        self.plain.clear();

        self.frame_lens.push(self.compressed.len() as u32);
        self.hasher.update(&self.compressed);
        Ok(self.out.write_all(&self.compressed)?)
    }
}
