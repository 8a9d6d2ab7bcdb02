//! The index and the footer of a bundle: written by [`IndexWriter`], checked and read as [`Index`].
//!
//! The index has the number of entries (4 bytes), the entries, and the compressed length of each frame (4 bytes). An
//! entry has these fields:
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
use crate::{Entry, Error, Kind, MAX_ENTRIES, MAX_NAMES, MAX_UNPACKED, Result};

pub const FOOTER_LEN: usize = 24;
/// The uncompressed size of a frame.
pub(crate) const FRAME_LEN: usize = 1 << 20;
/// The size limit of the index, both compressed and uncompressed: the limit on names, plus 8 MiB for all other fields.
const MAX_INDEX_LEN: u64 = MAX_NAMES as u64 + (8 << 20);
const VERSION: u32 = 1;
const MAGIC: [u8; 8] = *b"hodeibdl";
const SKIPPABLE_MAGIC: u32 = 0x184D_2A5B;
const SKIPPABLE_HEADER_LEN: usize = 8;

pub(crate) struct IndexWriter {
    bytes: Vec<u8>,
    count: u32,
    previous: Vec<u8>,
}

impl IndexWriter {
    pub fn new() -> Self {
        Self { bytes: vec![0; size_of::<u32>()], count: 0, previous: Vec::new() }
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
    }

    /// The index, not yet compressed.
    pub fn finish(mut self, frame_lens: &[u32]) -> Vec<u8> {
        self.bytes[..size_of::<u32>()].copy_from_slice(&self.count.to_le_bytes());
        self.bytes.extend(frame_lens.iter().flat_map(|len| len.to_le_bytes()));
        self.bytes
    }
}

/// What follows the frames of the tar: the compressed index and the footer.
pub(crate) fn trailer(index: &[u8]) -> Vec<u8> {
    let skippable =
        |content: &[u8]| [&SKIPPABLE_MAGIC.to_le_bytes(), &(content.len() as u32).to_le_bytes(), content].concat();
    let footer = [&(index.len() as u32).to_le_bytes()[..], &VERSION.to_le_bytes(), &MAGIC].concat();
    [skippable(index), skippable(&footer)].concat()
}

/// What a bundle holds, and where.
#[derive(Clone, Debug)]
pub struct Index {
    entries: Vec<Entry>,
    /// Where each frame starts in the bundle, and where the last one ends.
    frame_bounds: Vec<u64>,
    tar_len: u64,
}

impl Index {
    /// The byte range of the compressed index, for [`Self::parse`]. `footer` is the last [`FOOTER_LEN`] bytes of the
    /// bundle.
    pub fn locate(footer: &[u8], bundle_size: u64) -> Result<Range<u64>> {
        if footer.len() != FOOTER_LEN || !footer.ends_with(&MAGIC) {
            return Err(Error::damaged("it has no footer"));
        }

        let mut fields = Fields(&footer[SKIPPABLE_HEADER_LEN..]);
        let len = u64::from(fields.u32()?);
        let version = fields.u32()?;
        if version != VERSION {
            return Err(Error::Invalid(format!(
                "the bundle has format {version}, and this program reads {VERSION}: upgrade it"
            )));
        }

        match bundle_size.checked_sub(len + FOOTER_LEN as u64) {
            Some(start) if len <= MAX_INDEX_LEN => Ok(start..start + len),
            _ => Err(Error::damaged("its index is too long")),
        }
    }

    pub fn parse(compressed: &[u8]) -> Result<Self> {
        let len = zstd_safe::get_frame_content_size(compressed).ok().flatten().filter(|len| *len <= MAX_INDEX_LEN);
        let plain = len.and_then(|len| zstd::bulk::decompress(compressed, len as usize).ok());
        let plain = plain.ok_or_else(|| Error::damaged("its index cannot be decompressed"))?;

        let mut fields = Fields(&plain);
        let (entries, tar_len) = parse_entries(&mut fields)?;

        let mut frame_bounds = vec![0];
        let mut end = 0;
        for _ in 0..tar_len.div_ceil(FRAME_LEN as u64) {
            let len = fields.u32()?;
            if len as usize > zstd_safe::compress_bound(FRAME_LEN) {
                return Err(Error::damaged("a frame is too long"));
            }
            end += u64::from(len);
            frame_bounds.push(end);
        }

        if !fields.0.is_empty() {
            return Err(Error::damaged("its index has too many frames"));
        }
        Ok(Self { entries, frame_bounds, tar_len })
    }

    pub fn read(mut source: impl Read + Seek) -> Result<Self> {
        let size = source.seek(SeekFrom::End(0))?;
        let mut bytes = Vec::new();
        read_range(&mut source, size.saturating_sub(FOOTER_LEN as u64)..size, &mut bytes)?;
        let range = Self::locate(&bytes, size)?;

        read_range(&mut source, range.clone(), &mut bytes)?;
        let index = Self::parse(&bytes)?;

        if index.frame_bounds.last().map(|end| end + SKIPPABLE_HEADER_LEN as u64) != Some(range.start) {
            return Err(Error::damaged("its length does not agree with its index"));
        }
        Ok(index)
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
        let bound = |frame: u64| self.frame_bounds[(frame as usize).min(self.frame_bounds.len() - 1)];
        if part.is_empty() {
            0..0
        } else {
            bound(part.start / FRAME_LEN as u64)..bound(part.end.div_ceil(FRAME_LEN as u64))
        }
    }

    /// A frame's byte range in the bundle, and its uncompressed length.
    pub(crate) fn frame(&self, number: usize) -> Option<(Range<u64>, usize)> {
        let &[start, end] = self.frame_bounds.get(number..number + 2)? else { return None };
        Some((start..end, (self.tar_len - number as u64 * FRAME_LEN as u64).min(FRAME_LEN as u64) as usize))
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
fn parse_entries(fields: &mut Fields<'_>) -> Result<(Vec<Entry>, u64)> {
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
        if unpacked > MAX_UNPACKED || names > MAX_NAMES {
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
