//! The index and the footer of a bundle: written by [`IndexWriter`], checked and read as [`Index`].
//!
//! The index has the number of entries (4 bytes), the entries, and the compressed length of each frame (4 bytes). In
//! format 2, the frame's uncompressed length follows it (4 bytes). An entry has these fields:
//!
//! | field | bytes |
//! | --- | --- |
//! | kind, mode, size | 1, 2, 8 |
//! | modification time: seconds, nanoseconds | 8, 4 |
//! | length of the prefix that the path shares with the previous path | 2 |
//! | rest of the path: length, content | 2, variable |
//! | link target: length, content | 2, variable |
//!
//! Offsets in the tar are computed from the entries rather than stored, so contents cannot overlap.

use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::Path;

use zstd::zstd_safe;

use crate::entry::{Meta, TAR_END, bytes, invalid_reason, padding, parent, path_of, since_epoch};
use crate::frames::{FRAME_LEN, FrameLens, SKIPPABLE_HEADER_LEN, skippable};
use crate::{Entry, Error, Kind, MAX_ENTRIES, MAX_NAMES, MAX_UNPACKED, MAX_WHOLE_UNPACKED, Result};

pub const FOOTER_LEN: usize = 24;
/// The size limit of the index, both compressed and uncompressed: the limit on names, plus 24 MiB for all other fields.
const MAX_INDEX_LEN: u64 = MAX_NAMES as u64 + (24 << 20);
const MAGIC: [u8; 8] = *b"hodeibdl";

/// The version of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Whole = 1,
    Parts = 2,
}

pub(crate) struct IndexWriter {
    bytes: Vec<u8>,
    count: u32,
    previous: Vec<u8>,
    /// The total size of all files, in bytes.
    pub unpacked: u64,
    /// The number of files and links.
    pub files: u64,
}

impl IndexWriter {
    pub fn new() -> Self {
        Self { bytes: vec![0; size_of::<u32>()], count: 0, previous: Vec::new(), unpacked: 0, files: 0 }
    }

    pub fn add(&mut self, path: &Path, meta: &Meta) {
        let path = bytes(path);
        let modified = since_epoch(meta.modified);
        let shared = path.iter().zip(&self.previous).take_while(|(a, b)| a == b).count();

        self.bytes.push(match meta.kind {
            Kind::File => b'f',
            Kind::Directory => b'd',
            Kind::Link(_) => b'l',
        });
        self.bytes.extend_from_slice(&(meta.mode as u16).to_le_bytes());
        self.bytes.extend_from_slice(&meta.size.to_le_bytes());
        self.bytes.extend_from_slice(&modified.as_secs().to_le_bytes());
        self.bytes.extend_from_slice(&modified.subsec_nanos().to_le_bytes());
        self.bytes.extend_from_slice(&(shared as u16).to_le_bytes());
        for text in [&path[shared..], meta.target()] {
            self.bytes.extend_from_slice(&(text.len() as u16).to_le_bytes());
            self.bytes.extend_from_slice(text);
        }

        path.clone_into(&mut self.previous);
        self.count += 1;
        self.unpacked = self.unpacked.saturating_add(meta.size);
        self.files += u64::from(meta.kind != Kind::Directory);
    }

    /// The index, not yet compressed.
    pub fn finish(mut self, format: Format, frames: &[FrameLens]) -> Vec<u8> {
        self.bytes[..size_of::<u32>()].copy_from_slice(&self.count.to_le_bytes());
        for FrameLens(compressed, plain) in frames {
            self.bytes.extend_from_slice(&compressed.to_le_bytes());
            if format == Format::Parts {
                self.bytes.extend_from_slice(&plain.to_le_bytes());
            }
        }
        self.bytes
    }
}

/// What follows the frames of the tar: the compressed index and the footer.
pub(crate) fn trailer(format: Format, index: &[u8]) -> Vec<u8> {
    let footer = [&(index.len() as u32).to_le_bytes()[..], &(format as u32).to_le_bytes(), &MAGIC].concat();
    [skippable(index), skippable(&footer)].concat()
}

/// What a bundle holds, and where.
#[derive(Clone, Debug)]
pub struct Index {
    format: Format,
    entries: Vec<Entry>,
    /// Where each frame starts in the bundle, and where the last one ends.
    frame_bounds: Vec<u64>,
    /// The same positions in the tar.
    tar_bounds: Vec<u64>,
}

impl Index {
    /// The format, and the byte range of the compressed index. `footer` is the last [`FOOTER_LEN`] bytes of the bundle.
    pub(crate) fn locate(footer: &[u8], bundle_size: u64) -> Result<(Format, Range<u64>)> {
        if footer.len() != FOOTER_LEN || !footer.ends_with(&MAGIC) {
            return Err(Error::damaged("it has no footer"));
        }

        let mut fields = Fields(&footer[SKIPPABLE_HEADER_LEN..]);
        let len = u64::from(fields.u32()?);
        let format = match fields.u32()? {
            1 => Format::Whole,
            2 => Format::Parts,
            version => {
                let message = format!("the bundle has format {version}, and this program reads 1 and 2: upgrade it");
                return Err(Error::Invalid(message));
            }
        };

        match bundle_size.checked_sub(len + FOOTER_LEN as u64) {
            Some(start) if len <= MAX_INDEX_LEN => Ok((format, start..start + len)),
            _ => Err(Error::damaged("its index is too long")),
        }
    }

    pub(crate) fn parse(format: Format, compressed: &[u8]) -> Result<Self> {
        let len = zstd_safe::get_frame_content_size(compressed).ok().flatten().filter(|len| *len <= MAX_INDEX_LEN);
        let plain = len.and_then(|len| zstd::bulk::decompress(compressed, len as usize).ok());
        let plain = plain.ok_or_else(|| Error::damaged("its index cannot be decompressed"))?;

        let mut fields = Fields(&plain);
        let max_unpacked = if format == Format::Whole { MAX_WHOLE_UNPACKED } else { MAX_UNPACKED };
        let (entries, tar_len) = parse_entries(&mut fields, max_unpacked)?;

        let mut index = Self { format, entries, frame_bounds: vec![0], tar_bounds: vec![0] };
        while index.tar_len() < tar_len {
            let len = fields.u32()?;
            let max_plain_len = (tar_len - index.tar_len()).min(FRAME_LEN as u64);
            let plain_len = if format == Format::Whole { max_plain_len } else { fields.u32()?.into() };
            if len as usize > zstd_safe::compress_bound(FRAME_LEN) || plain_len > max_plain_len {
                return Err(Error::damaged("a frame is too long"));
            }
            if plain_len == 0 {
                return Err(Error::damaged("a frame is empty"));
            }

            index.frame_bounds.push(index.frames_len() + u64::from(len));
            index.tar_bounds.push(index.tar_len() + plain_len);
        }

        if !fields.0.is_empty() {
            return Err(Error::damaged("its index has too many frames"));
        }
        Ok(index)
    }

    pub fn read(mut source: impl Read + Seek) -> Result<Self> {
        let size = source.seek(SeekFrom::End(0))?;
        let mut bytes = Vec::new();
        read_range(&mut source, size.saturating_sub(FOOTER_LEN as u64)..size, &mut bytes)?;
        let (format, range) = Self::locate(&bytes, size)?;

        read_range(&mut source, range.clone(), &mut bytes)?;
        let index = Self::parse(format, &bytes)?;

        if index.frames_len() + SKIPPABLE_HEADER_LEN as u64 != range.start {
            return Err(Error::damaged("its length does not agree with its index"));
        }
        Ok(index)
    }

    /// Whether the bundle has format 2.
    pub fn has_parts(&self) -> bool {
        self.format == Format::Parts
    }

    /// The entries, sorted by path. A directory directly precedes its content.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The total size of all files, in bytes.
    pub fn unpacked(&self) -> u64 {
        self.entries.iter().map(|entry| entry.size).sum()
    }

    /// The number of files and links.
    pub fn files(&self) -> u64 {
        self.entries.iter().filter(|entry| entry.kind != Kind::Directory).count() as u64
    }

    pub fn find(&self, path: impl AsRef<Path>) -> Option<&Entry> {
        let path = path.as_ref();
        let path = path.strip_prefix(".").unwrap_or(path);
        self.entries
            .binary_search_by(|entry| entry.path.as_path().cmp(path))
            .ok()
            .map(|position| &self.entries[position])
    }

    /// The bytes of the bundle that [`crate::Reader::copy`] reads for this part of a file.
    pub fn span(&self, entry: &Entry, range: Range<u64>) -> Range<u64> {
        let part = in_tar(entry, range);
        if part.is_empty() {
            return 0..0;
        }

        let bound = |frame: usize| self.frame_bounds[frame.min(self.frame_bounds.len() - 1)];
        bound(self.frame_at(part.start))..bound(self.frame_at(part.end - 1) + 1)
    }

    /// The number of the frame with this offset of the tar.
    pub(crate) fn frame_at(&self, offset: u64) -> usize {
        self.tar_bounds.partition_point(|start| *start <= offset) - 1
    }

    /// A frame's byte ranges in the bundle and in the tar.
    pub(crate) fn frame(&self, number: usize) -> Option<(Range<u64>, Range<u64>)> {
        let range = |bounds: &[u64]| Some(*bounds.get(number)?..*bounds.get(number + 1)?);
        range(&self.frame_bounds).zip(range(&self.tar_bounds))
    }

    pub(crate) fn tar_len(&self) -> u64 {
        self.tar_bounds.last().copied().unwrap_or(0)
    }

    /// The compressed length of all frames.
    pub(crate) fn frames_len(&self) -> u64 {
        self.frame_bounds.last().copied().unwrap_or(0)
    }

    /// The entries whose headers overlap a range of the tar.
    pub(crate) fn headers_in(&self, range: Range<u64>) -> impl Iterator<Item = &Entry> {
        let later = &self.entries[self.entries.partition_point(|entry| entry.offset <= range.start)..];
        later.iter().take_while(move |entry| entry.offset - entry.meta().header_len(&entry.path) < range.end)
    }
}

/// Converts a byte range of a file to a range of the tar.
pub(crate) fn in_tar(entry: &Entry, range: Range<u64>) -> Range<u64> {
    entry.offset + range.start.min(entry.size)..entry.offset + range.end.min(entry.size)
}

pub(crate) fn read_range(source: &mut (impl Read + Seek), range: Range<u64>, into: &mut Vec<u8>) -> Result<()> {
    let len = (range.end - range.start) as usize;
    // Avoid `read_exact`, whose error would not distinguish a truncated bundle from a failing source.
    into.clear();
    into.reserve(len);
    source.seek(SeekFrom::Start(range.start))?;
    if source.take(len as u64).read_to_end(into)? < len {
        return Err(Error::damaged("it ends too early"));
    }
    Ok(())
}

/// Parses and validates the index's entries. Returns them with the length of the uncompressed tar.
fn parse_entries(fields: &mut Fields<'_>, max_unpacked: u64) -> Result<(Vec<Entry>, u64)> {
    let over_limit = || Error::damaged("it is larger than the limits allow");
    let count = fields.u32()? as usize;
    if count > MAX_ENTRIES {
        return Err(over_limit());
    }

    let mut entries: Vec<Entry> = Vec::with_capacity(count);
    let mut tar_len = 0;
    let mut unpacked = 0_u64;
    let mut names = 0;
    for _ in 0..count {
        let previous = entries.last().map_or(Path::new(""), |entry| &entry.path);
        let (path, meta) = parse_entry(fields, bytes(previous))?;
        let path = path_of(&path);

        // The parent must be a directory entry. Entries are sorted, so it can only be the previous entry or one of that
        // entry's ancestors, which are known to be directories.
        let previous_is_dir = entries.last().is_some_and(|entry| entry.kind == Kind::Directory);
        let last_dir = if previous_is_dir { previous } else { parent(previous) };
        let is_in_place = path > previous && last_dir.starts_with(parent(path));
        let misplaced = (!is_in_place).then_some("it is out of order or in no folder");
        if let Some(reason) = invalid_reason(path, &meta).or(misplaced) {
            return Err(Error::Damaged(format!("`{}` is refused: {reason}", bytes(path).escape_ascii())));
        }

        unpacked = unpacked.saturating_add(meta.size);
        names += bytes(path).len() + meta.target().len();
        if unpacked > max_unpacked || names > MAX_NAMES {
            return Err(over_limit());
        }

        let offset = tar_len + meta.header_len(path);
        let Meta { kind, size, mode, modified } = meta;
        tar_len = offset + size + padding(size).len() as u64;
        entries.push(Entry { path: path.to_owned(), kind, size, mode, modified, offset });
    }

    Ok((entries, tar_len + TAR_END.len() as u64))
}

fn parse_entry(fields: &mut Fields<'_>, previous: &[u8]) -> Result<(Vec<u8>, Meta)> {
    let [kind] = fields.array()?;
    let mode = fields.u16()?;
    let size = u64::from_le_bytes(fields.array()?);
    let seconds = i64::from_le_bytes(fields.array()?);
    let nanos = fields.u32()?;

    let shared =
        previous.get(..fields.u16()?.into()).ok_or_else(|| Error::damaged("a path in its index is incomplete"))?;
    let path = [shared, fields.text()?].concat();
    let kind = match (kind, fields.text()?) {
        (b'f', []) => Kind::File,
        (b'd', []) => Kind::Directory,
        (b'l', target) => Kind::Link(path_of(target).to_owned()),
        _ => return Err(Error::Damaged(format!("`{}` is not a file, folder or link", path.escape_ascii()))),
    };
    Ok((path, Meta::new(kind, size, mode.into(), seconds, nanos)))
}

struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        self.0.split_off(..len).ok_or_else(|| Error::damaged("its index ends too early"))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        Ok(self.take(N)?.try_into().expect("N bytes were taken"))
    }

    fn u16(&mut self) -> Result<u16> {
        self.array().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn text(&mut self) -> Result<&'a [u8]> {
        let len = self.u16()?;
        self.take(len.into())
    }
}
