//! Reads the contents of files from a bundle.

use std::io::{Read, Seek, Write};
use std::ops::Range;
use std::sync::Arc;

use zstd::bulk::Decompressor;

use crate::index::{in_tar, read_range};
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
            hasher.update(&entry.meta().undated_header(&entry.path));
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
        let range = in_tar(entry, range);
        if range.end > self.index.tar_len() {
            return Err(Error::Invalid(format!("{} does not belong to this bundle", entry.path.display())));
        }
        self.read_tar(range, sink)
    }

    /// A range of the tar, with the modification times in its headers.
    pub(crate) fn dated_tar(&mut self, range: Range<u64>) -> Result<Vec<u8>> {
        let mut tar = Vec::new();
        self.read_tar(range.clone(), &mut |bytes| {
            tar.extend_from_slice(bytes);
            Ok(())
        })?;

        for entry in self.index.headers_in(range.clone()) {
            let header = entry.meta().header(&entry.path);
            let header_start = entry.offset - header.len() as u64;
            let overlap = header_start.max(range.start)..entry.offset.min(range.end);
            let from = |start: u64| (overlap.start - start) as usize..(overlap.end - start) as usize;
            tar[from(range.start)].copy_from_slice(&header[from(header_start)]);
        }
        Ok(tar)
    }

    /// The compressed bytes of the frame that was read last.
    pub(crate) fn compressed_frame(&self) -> &[u8] {
        &self.compressed
    }

    pub(crate) fn read_tar(&mut self, mut range: Range<u64>, sink: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        while !range.is_empty() {
            let number = self.index.frame_at(range.start);
            let (in_bundle, in_tar) = self.index.frame(number).ok_or_else(|| Error::damaged("it ends too early"))?;
            if self.loaded != Some(number) {
                self.load(number, in_bundle, (in_tar.end - in_tar.start) as usize)?;
            }

            let end = range.end.min(in_tar.end);
            sink(&self.plain[(range.start - in_tar.start) as usize..(end - in_tar.start) as usize])?;
            range.start = end;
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
