//! Reads the contents of files from a bundle.

use std::io::{Read, Seek, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use zstd::bulk::Decompressor;

use crate::entry::Meta;
use crate::index::{FRAME_LEN, in_tar, read_range};
use crate::{Digest, Entry, Error, Hasher, Index, Result};

/// Decodes only the frames that it needs, and caches the last one. Reading files in index order reads the source
/// sequentially. No data is returned before its frame has passed the checksum.
pub struct Reader<R> {
    source: R,
    index: Arc<Index>,
    decompressor: Decompressor<'static>,
    compressed: Vec<u8>,
    plain: Vec<u8>,
    /// The frame that is in `plain`.
    loaded: Option<usize>,
}

impl<R: Read + Seek> Reader<R> {
    pub fn new(mut source: R) -> Result<Self> {
        let index = Index::read(&mut source)?;
        Ok(Self::with_index(source, index))
    }

    /// Uses an index that is already parsed. The reader then reads only the ranges that [`Index::span`] returns, and
    /// seeks only with `SeekFrom::Start`.
    pub fn with_index(source: R, index: impl Into<Arc<Index>>) -> Self {
        let decompressor = Decompressor::default();
        Self { source, index: index.into(), decompressor, compressed: Vec::new(), plain: Vec::new(), loaded: None }
    }

    /// A digest of names, modes and contents. Unlike that of the bundle, it does not depend on modification times.
    pub fn content_digest(&mut self) -> Result<Digest> {
        let mut hasher = Hasher::new();
        let index = Arc::clone(self.index());
        for entry in index.entries() {
            hasher.update(&Meta { modified: UNIX_EPOCH, ..entry.meta() }.header(&entry.path));
            self.copy(entry, 0..entry.size, &mut hasher)?;
        }
        Ok(hasher.finish())
    }

    /// The bundle's index. Clone the `Arc` to borrow entries while calling [`Self::copy`].
    pub fn index(&self) -> &Arc<Index> {
        &self.index
    }

    /// Copies a byte range of a file to `out`. The range is clamped to the file's size.
    pub fn copy(&mut self, entry: &Entry, range: Range<u64>, mut out: impl Write) -> Result<()> {
        self.read(entry, range, &mut |bytes| Ok(out.write_all(bytes)?))
    }

    pub(crate) fn read(
        &mut self,
        entry: &Entry,
        range: Range<u64>,
        sink: &mut dyn FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let foreign = || Error::Invalid(format!("{} does not belong to this bundle", entry.path.display()));
        let mut part = in_tar(entry, range);

        while !part.is_empty() {
            let number = (part.start / FRAME_LEN as u64) as usize;
            let start = (part.start % FRAME_LEN as u64) as usize;
            let len = (part.end - part.start).min((FRAME_LEN - start) as u64);

            if self.loaded != Some(number) {
                let (range, plain_len) = self.index.frame(number).ok_or_else(foreign)?;
                self.load(number, range, plain_len)?;
            }
            sink(self.plain.get(start..start + len as usize).ok_or_else(foreign)?)?;
            part.start += len;
        }
        Ok(())
    }

    fn load(&mut self, number: usize, range: Range<u64>, plain_len: usize) -> Result<()> {
        self.loaded = None;
        read_range(&mut self.source, range, &mut self.compressed)?;

        self.plain.clear();
        self.plain.reserve(plain_len);
        match self.decompressor.decompress_to_buffer(&self.compressed, &mut self.plain) {
            Ok(len) if len == plain_len => self.loaded = Some(number),
            Ok(len) => return Err(Error::Damaged(format!("frame {number} has {len} bytes instead of {plain_len}"))),
            Err(error) => return Err(Error::Damaged(format!("frame {number}: {error}"))),
        }
        Ok(())
    }
}
