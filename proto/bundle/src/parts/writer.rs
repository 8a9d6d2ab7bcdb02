//! Writes entries as a bundle of format 2.
//!
//! The writer first collects what belongs to a part. It reads the files only if the cache does not know that part.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::mem::take;
use std::ops::Range;
use std::path::Path;

use super::cache::CachedPart;
use super::{Identity, MAX_PARTS, MAX_WHOLE_BYTES, PREFIX_LEN, Part, PartCache, PartSink, PartedBundle, bundle_digest};
use crate::entry::{Meta, TAR_END, bytes, padding};
use crate::frames::{FrameLens, FrameWriter};
use crate::index::{Format, IndexWriter, trailer};
use crate::tree::Tree;
use crate::{Digest, Error, MAX_UNPACKED, Result, Summary};

const MIN_PART_SIZE: u64 = 4 << 20;
/// From this size on, a file's content shares no frame with a header. See [`crate::dated`].
const OWN_FRAME_BYTES: u64 = 32 << 10;

/// Gives access to the files of a bundle, which the caller names by values of type `F`.
pub(crate) trait Contents<F> {
    /// Opens a file at an offset.
    fn open(&mut self, file: &F, offset: u64) -> Result<FileReader<'_>>;
    /// Fails if the file that was read last has changed.
    fn check_unchanged(&mut self, _file: &F) -> Result<()> {
        Ok(())
    }
}

pub(crate) struct FileReader<'a> {
    pub content: Box<dyn Read + 'a>,
    /// Converts a read error, including `UnexpectedEof` if the file has become shorter.
    pub unreadable: Box<dyn Fn(io::Error) -> Error + 'a>,
    /// See [`super::is_cacheable`].
    pub is_cacheable: bool,
}

/// A section of the tar.
enum Section<F> {
    Bytes(Vec<u8>),
    Content { file: F, identity: Option<Identity>, range: Range<u64> },
}

pub(crate) struct PartWriter<'a, F> {
    contents: &'a mut dyn Contents<F>,
    cache: &'a mut PartCache,
    sink: &'a mut dyn PartSink,
    progress: &'a mut dyn FnMut(u64),
    cutter: Cutter,
    frames: FrameWriter,
    index: IndexWriter,
    /// What belongs to the current part.
    pending: Vec<Section<F>>,
    parts: Vec<Part>,
    /// The keys of the cache that this bundle has used.
    keys: BTreeSet<Digest>,
    written_bytes: u64,
}

impl<'a, F: Clone> PartWriter<'a, F> {
    /// Chooses the part size for `tree`, whose entries the caller then adds. After an error, `cache` also has the parts
    /// that the sink has received.
    pub fn new<T>(
        tree: &Tree<T>,
        contents: &'a mut dyn Contents<F>,
        cache: &'a mut PartCache,
        sink: &'a mut dyn PartSink,
        progress: &'a mut dyn FnMut(u64),
    ) -> Result<Self> {
        tree.check()?;
        let mut part_size = cache.part_size.max(MIN_PART_SIZE);
        while count_parts(tree, part_size) > MAX_PARTS as u64 {
            part_size *= 4;
        }
        cache.part_size = part_size;

        Ok(Self {
            contents,
            cache,
            sink,
            progress,
            cutter: Cutter { part_size, len: 0 },
            frames: FrameWriter::new()?,
            index: IndexWriter::new(),
            pending: Vec::new(),
            parts: Vec::new(),
            keys: BTreeSet::new(),
            written_bytes: 0,
        })
    }

    /// Appends an entry. Without an `identity`, the parts with its content are not cached.
    pub fn add(&mut self, path: &Path, meta: &Meta, file: F, identity: Option<Identity>) -> Result<()> {
        self.index.add(path, meta);
        self.pending.push(Section::Bytes(meta.undated_header(path)));

        let cut = self.cutter.next(path, meta);
        let part_size = self.cutter.part_size;
        for start in (0..meta.size).step_by(part_size as usize) {
            if cut == Cut::OwnParts {
                self.end_part()?;
            }
            let range = start..meta.size.min(start + part_size);
            self.pending.push(Section::Content { file: file.clone(), identity, range });
        }

        if cut == Cut::Continue { Ok(()) } else { self.end_part() }
    }

    /// `None` if the files have changed so much since they were selected that they are beyond the limits of parts.
    pub fn finish(mut self) -> Result<Option<PartedBundle>> {
        self.end_part()?;
        let IndexWriter { unpacked, files, .. } = self.index;
        if unpacked <= MAX_WHOLE_BYTES || unpacked > MAX_UNPACKED || self.parts.len() >= MAX_PARTS {
            return Ok(None);
        }

        let mut out = PartOutput::start(self.sink, self.cache, &self.frames)?;
        self.frames.append(TAR_END, &mut out)?;
        out.end_frames(&mut self.frames)?;
        let index = self.index.finish(Format::Parts, &self.frames.frames);
        out.write_all(&trailer(Format::Parts, &self.frames.compress(&index)?))?;
        self.parts.push(out.finish()?);

        self.cache.parts.retain(|key, _| self.keys.contains(key));
        let digest = bundle_digest(self.parts.iter().map(|part| &part.digest));
        let size = self.parts.iter().map(|part| part.size).sum();
        Ok(Some(PartedBundle { summary: Summary { digest, size, unpacked, files }, parts: self.parts }))
    }

    fn end_part(&mut self) -> Result<()> {
        let sections = take(&mut self.pending);
        if sections.is_empty() {
            return Ok(());
        }

        let key = cache_key(&sections);
        self.keys.extend(key);
        let Some(CachedPart { part, frames }) = key.and_then(|key| self.cache.parts.get(&key)) else {
            return self.write_part(&sections, key);
        };

        self.parts.push(*part);
        self.frames.frames.extend(frames);
        self.written_bytes += sections.iter().map(Section::content_len).sum::<u64>();
        (self.progress)(self.written_bytes);
        Ok(())
    }

    fn write_part(&mut self, sections: &[Section<F>], mut key: Option<Digest>) -> Result<()> {
        let mut out = PartOutput::start(self.sink, self.cache, &self.frames)?;
        for section in sections {
            let (file, range) = match section {
                Section::Content { file, range, .. } => (file, range),
                Section::Bytes(bytes) => {
                    self.frames.append(bytes, &mut out)?;
                    continue;
                }
            };
            let has_own_frames = section.content_len() >= OWN_FRAME_BYTES;
            if has_own_frames {
                self.frames.end_frame(&mut out)?;
            }

            let mut reader = self.contents.open(file, range.start)?;
            let end = self.written_bytes + section.content_len();
            while self.written_bytes < end {
                let remaining = end - self.written_bytes;
                self.written_bytes +=
                    self.frames.append_some(&mut reader.content, remaining, &reader.unreadable, &mut out)?;
                (self.progress)(self.written_bytes);
            }
            key = key.filter(|_| reader.is_cacheable);
            drop(reader);
            self.contents.check_unchanged(file)?;

            self.frames.append(padding(range.end), &mut out)?;
            if has_own_frames {
                self.frames.end_frame(&mut out)?;
            }
        }

        let frames = out.end_frames(&mut self.frames)?;
        let part = out.finish()?;
        self.parts.push(part);
        self.cache.parts.extend(key.map(|key| (key, CachedPart { part, frames })));
        Ok(())
    }
}

impl<F> Section<F> {
    fn content_len(&self) -> u64 {
        if let Self::Content { range, .. } = self { range.end - range.start } else { 0 }
    }
}

/// `None` if a file has no identity.
fn cache_key<F>(sections: &[Section<F>]) -> Option<Digest> {
    let mut hasher = blake3::Hasher::new();
    for section in sections {
        match section {
            Section::Bytes(bytes) => drop(hasher.update(b"b").update(bytes)),
            Section::Content { identity, range, .. } => {
                hasher.update(b"c").update(&range.start.to_le_bytes()).update(&range.end.to_le_bytes());
                identity.as_ref()?.hash_into(&mut hasher);
            }
        }
    }
    Some(Digest(hasher.finalize().into()))
}

/// Hashes the bytes of one part on their way to the sink.
struct PartOutput<'a> {
    sink: &'a mut dyn PartSink,
    hasher: blake3::Hasher,
    size: u64,
    first_frame: usize,
}

impl<'a> PartOutput<'a> {
    fn start(sink: &'a mut dyn PartSink, cache: &PartCache, frames: &FrameWriter) -> Result<Self> {
        let mut out = Self { sink, hasher: blake3::Hasher::new(), size: 0, first_frame: frames.frames.len() };
        out.write_all(&cache.owner.prefix())?;
        Ok(out)
    }

    /// Returns the part's frames. The index counts the owner's prefix as the beginning of the first.
    fn end_frames(&mut self, frames: &mut FrameWriter) -> Result<Vec<FrameLens>> {
        frames.end_frame(self)?;
        frames.frames[self.first_frame].0 += PREFIX_LEN as u32;
        Ok(frames.frames[self.first_frame..].to_vec())
    }

    fn finish(self) -> Result<Part> {
        let part = Part { digest: Digest(self.hasher.finalize().into()), size: self.size };
        self.sink.end_part(part)?;
        Ok(part)
    }
}

impl Write for PartOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.sink.write_all(bytes)?;
        self.hasher.update(bytes);
        self.size += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.sink.flush()
    }
}

/// How an entry affects the parts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cut {
    Continue,
    After,
    /// The header ends the current part, and the content has parts of its own.
    OwnParts,
}

/// Decides where parts end.
struct Cutter {
    part_size: u64,
    /// The uncompressed length of the current part.
    len: u64,
}

impl Cutter {
    /// Small files fill half the part size on average, because an edit tends to hit one of the longer parts.
    fn next(&mut self, path: &Path, meta: &Meta) -> Cut {
        let entry_len = meta.header_len(path) + meta.size;
        self.len += entry_len;

        let hash = blake3::hash(bytes(path));
        let draw = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
        let cut = if meta.size >= self.part_size {
            Cut::OwnParts
        } else if draw % (self.part_size / 2) < entry_len || self.len >= self.part_size * 3 / 2 {
            Cut::After
        } else {
            return Cut::Continue;
        };

        self.len = 0;
        cut
    }
}

/// An upper bound for the number of parts.
fn count_parts<T>(tree: &Tree<T>, part_size: u64) -> u64 {
    let mut cutter = Cutter { part_size, len: 0 };
    let ended = tree.entries().iter().map(|(path, (meta, _))| match cutter.next(path, meta) {
        Cut::Continue => 0,
        Cut::After => 1,
        Cut::OwnParts => 1 + meta.size.div_ceil(part_size),
    });
    // The last entries may not end their part, and the index has one of its own.
    ended.sum::<u64>() + 2
}
