//! Writes entries as a bundle of format 1. They must be sorted and within the limits, which a `Tree` ensures.

use std::io::{self, Read, Write};
use std::path::Path;

use crate::entry::{Meta, TAR_END, padding};
use crate::frames::FrameWriter;
use crate::index::{Format, IndexWriter, trailer};
use crate::{Digest, Error, Hasher, Result};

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

pub(crate) struct Writer<'a> {
    out: HashedOutput<'a>,
    progress: &'a mut dyn FnMut(u64),
    frames: FrameWriter,
    index: IndexWriter,
    written_bytes: u64,
}

impl<'a> Writer<'a> {
    pub fn new(out: &'a mut dyn Write, progress: &'a mut dyn FnMut(u64)) -> Result<Self> {
        let out = HashedOutput { out, hasher: Hasher::new(), len: 0 };
        Ok(Self { out, progress, frames: FrameWriter::new()?, index: IndexWriter::new(), written_bytes: 0 })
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
        self.frames.append(&meta.header(path), &mut self.out)?;

        let end = self.written_bytes + meta.size;
        while self.written_bytes < end {
            let remaining = end - self.written_bytes;
            self.written_bytes += self.frames.append_some(&mut content, remaining, &unreadable, &mut self.out)?;
            (self.progress)(self.written_bytes);
        }

        self.frames.append(padding(meta.size), &mut self.out)
    }

    pub fn finish(mut self) -> Result<Summary> {
        self.frames.append(TAR_END, &mut self.out)?;
        self.frames.end_frame(&mut self.out)?;

        let IndexWriter { unpacked, files, .. } = self.index;
        let index = self.index.finish(Format::Whole, &self.frames.frames);
        self.out.write_all(&trailer(Format::Whole, &self.frames.compress(&index)?))?;
        self.out.flush()?;
        Ok(Summary { digest: self.out.hasher.finish(), size: self.out.len, unpacked, files })
    }
}

struct HashedOutput<'a> {
    out: &'a mut dyn Write,
    hasher: Hasher,
    len: u64,
}

impl Write for HashedOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes)?;
        self.hasher.update(bytes);
        self.len += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
