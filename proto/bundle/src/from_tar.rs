//! Builds a bundle from files in memory, or from a plain tar. A bundle is sorted by path, so a tar's contents are
//! spooled to a scratch file until all names are known.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use tar::EntryType;

use crate::entry::{Meta, bytes, parent, path_of, relative};
use crate::parts::{Contents, FileReader, PartCache, PartSink, PartWriter, PartedBundle};
use crate::tree::Tree;
use crate::writer::Writer;
use crate::{Error, Kind, MAX_WHOLE_SIZE, MAX_WHOLE_UNPACKED, Result, Summary};

/// The limit on header bytes between the contents of two files. The `tar` crate buffers long names and extended headers
/// without a limit of its own.
const MAX_HEADERS_LEN: u64 = 4 << 20;
const USTAR_MAGIC_AT: usize = 257;
const BUFFER_LEN: usize = 128 << 10;
const OTHER_FORMATS: [(&[u8], &str); 5] = [
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\xfd7zXZ", "xz"),
    (b"BZh", "bzip2"),
    (b"PK\x03\x04", "zip"),
];

/// Converts a tar to a bundle. Reads all of `tar` before it writes anything. If two entries have the same name, the
/// last wins. Hard links become copies, and missing parent directories are added. The scratch file is unlinked, so
/// nothing is left behind.
pub fn from_tar(mut tar: impl Read, scratch_dir: &Path, mut out: impl Write) -> Result<Summary> {
    SpooledTar::read(&mut tar, scratch_dir, &|_| Ok(()))?.pack(&mut out)
}

/// A tar that was read to its end, as [`from_tar`] does it.
pub struct SpooledTar<'a> {
    /// The entries, each with the offset of its content in the scratch file.
    tree: Tree<u64>,
    scratch: Scratch<'a>,
}

struct Scratch<'a> {
    file: File,
    dir: &'a Path,
}

impl<'a> SpooledTar<'a> {
    /// Calls `reserve` with the size of each write to the scratch file. The total can exceed the tar's length, because
    /// holes in sparse files are written out.
    pub fn read(tar: &mut dyn Read, dir: &'a Path, reserve: &dyn Fn(usize) -> io::Result<()>) -> Result<Self> {
        let file = tempfile::tempfile_in(dir).map_err(|error| Error::file("create a file in", dir, error))?;
        let mut spool = Spool { tree: Tree::default(), file, dir, reserve, len: 0, buffer: vec![0; BUFFER_LEN] };
        spool.read(tar)?;

        let Spool { mut tree, file, .. } = spool;
        add_missing_dirs(&mut tree)?;
        tree.check_within(MAX_WHOLE_UNPACKED)?;
        Ok(Self { tree, scratch: Scratch { file, dir } })
    }

    /// The total size of all files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.tree.bytes()
    }

    /// Writes a bundle of format 1.
    pub fn pack(mut self, out: &mut dyn Write) -> Result<Summary> {
        let mut no_progress = |_| {};
        let mut writer = Writer::new(out, &mut no_progress)?;
        for (path, (meta, start)) in self.tree.entries() {
            let FileReader { content, unreadable, .. } = self.scratch.open(start, 0)?;
            writer.add(path, meta, content, unreadable)?;
        }
        writer.finish()
    }

    /// Writes a bundle in [parts](crate::parts). The files must have more than [`crate::parts::MAX_WHOLE_BYTES`].
    pub fn pack_parts(mut self, cache: &mut PartCache, sink: &mut dyn PartSink) -> Result<PartedBundle> {
        let mut no_progress = |_| {};
        let mut writer = PartWriter::new(&self.tree, &mut self.scratch, cache, sink, &mut no_progress)?;
        for (path, (meta, start)) in self.tree.entries() {
            writer.add(path, meta, *start, None)?;
        }
        writer.finish()?.ok_or_else(|| Error::Invalid("files of at most 8 MiB have no parts".to_owned()))
    }
}

impl Contents<u64> for Scratch<'_> {
    fn open(&mut self, start: &u64, offset: u64) -> Result<FileReader<'_>> {
        let dir = self.dir;
        let unreadable = move |error| Error::file("read a file in", dir, error);
        self.file.seek(SeekFrom::Start(start + offset)).map_err(unreadable)?;
        Ok(FileReader { content: Box::new(&self.file), unreadable: Box::new(unreadable), is_cacheable: false })
    }
}

/// Builds a bundle from paths and contents. Each file gets mode 644 and modification time 0.
pub fn from_contents(files: &[(String, Vec<u8>)], out: &mut dyn Write) -> Result<Summary> {
    from_dated_contents(files, UNIX_EPOCH, out)
}

/// Like [`from_contents`], with this modification time for each file.
pub fn from_dated_contents(files: &[(String, Vec<u8>)], modified: SystemTime, out: &mut dyn Write) -> Result<Summary> {
    let since_epoch = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX);

    let mut tree = Tree::default();
    for (index, (path, content)) in (0..).zip(files) {
        let meta = Meta::new(Kind::File, content.len() as u64, 0o644, seconds, since_epoch.subsec_nanos());
        tree.insert(&relative(Path::new(path))?, meta, index)?;
    }
    add_missing_dirs(&mut tree)?;
    tree.check_within(MAX_WHOLE_UNPACKED)?;

    let mut no_progress = |_| {};
    let mut writer = Writer::new(out, &mut no_progress)?;
    for (path, (meta, index)) in tree.entries() {
        writer.add(path, meta, files[*index as usize].1.as_slice(), Error::Stream)?;
    }
    writer.finish()
}

struct Spool<'a> {
    /// The entries, each with the offset of its content in `file`.
    tree: Tree<u64>,
    file: File,
    dir: &'a Path,
    reserve: &'a dyn Fn(usize) -> io::Result<()>,
    len: u64,
    buffer: Vec<u8>,
}

impl Spool<'_> {
    /// Reads a whole tar: its entries into `tree`, and their contents into the scratch file.
    fn read(&mut self, tar: &mut dyn Read) -> Result<()> {
        // Keep the first block, to recognize other formats in case of an error.
        let mut start = Vec::new();
        tar.take(512).read_to_end(&mut start)?;
        let has_tar_magic = start.get(USTAR_MAGIC_AT..).unwrap_or_default().starts_with(b"ustar");

        let guard = ReadGuard { allowance: Cell::new(MAX_HEADERS_LEN), failure: Cell::new(None) };
        let source = BufReader::with_capacity(BUFFER_LEN, start.chain(tar).take(MAX_WHOLE_SIZE));
        let mut archive = tar::Archive::new(GuardedReader { source, guard: &guard });

        for (number, entry) in archive.entries()?.enumerate() {
            let mut entry = entry.map_err(|error| match guard.explain(&error) {
                Error::Invalid(_) if number == 0 && !has_tar_magic => not_a_tar(&start),
                other => other,
            })?;
            self.add(&mut entry, &guard)?;
        }

        // Reject data after the end marker, such as a second tar, rather than dropping it silently.
        let mut rest = archive.into_inner().source.take(MAX_HEADERS_LEN);
        if let Some(byte) = rest.by_ref().bytes().find(|byte| !matches!(byte, Ok(0))) {
            byte?;
            return Err(Error::Invalid("the tar has data after its end".to_owned()));
        }
        Ok(())
    }

    /// Adds one tar entry to `tree`, and appends its content to the scratch file. Resets the guard's read limit, which
    /// bounds the size of the next entry's headers.
    fn add(&mut self, entry: &mut tar::Entry<'_, impl Read>, guard: &ReadGuard) -> Result<()> {
        let entry_type = entry.header().entry_type();
        if entry_type == EntryType::XGlobalHeader {
            return Ok(());
        }

        let name = entry.path_bytes().into_owned();
        let path = relative(path_of(&name))?;
        let invalid = |reason: &str| Error::Invalid(format!("`{}` in the tar {reason}", path_of(&name).display()));
        let target = path_of(&entry.link_name_bytes().unwrap_or_default()).to_owned();
        let kind = match entry_type {
            EntryType::Directory => Kind::Directory,
            EntryType::Regular if name.ends_with(b"/") => Kind::Directory,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse | EntryType::Link => Kind::File,
            EntryType::Symlink => Kind::Link(target.clone()),
            EntryType::Char | EntryType::Block | EntryType::Fifo => return Err(invalid("is a device or a FIFO")),
            _ => return Err(invalid("is not a file, folder or link")),
        };
        // The top-level directory (`./`) is not an entry of a bundle.
        if kind == Kind::Directory && bytes(&path).is_empty() {
            return Ok(());
        }

        let meta = read_meta(entry, kind)
            .map_err(|error| invalid(&format!("cannot be read: {error}; try `tar --format=gnu`")))?;

        // A hard link shares the spooled content of an earlier entry.
        if entry_type == EntryType::Link {
            let original =
                self.tree.entries().get(&*relative(&target)?).filter(|(meta, _)| meta.kind != Kind::Directory);
            let (meta, offset) =
                original.cloned().ok_or_else(|| invalid("is a hard link whose target is not an earlier file"))?;
            guard.allowance.set(MAX_HEADERS_LEN);
            return self.tree.insert(&path, meta, offset);
        }

        let size = meta.size;
        let offset = self.len;
        self.tree.insert(&path, meta, offset)?;
        self.len = self.len.saturating_add(size);
        if self.len > MAX_WHOLE_UNPACKED {
            return Err(self.tree.too_large(self.len, MAX_WHOLE_UNPACKED));
        }

        // Raise the read limit only while the content is copied.
        guard.allowance.set(size + MAX_HEADERS_LEN);
        self.spool_content(entry.take(size), guard)?;
        guard.allowance.set(MAX_HEADERS_LEN);
        Ok(())
    }

    fn spool_content(&mut self, mut content: impl Read, guard: &ReadGuard) -> Result<()> {
        loop {
            let len = content.read(&mut self.buffer).map_err(|error| guard.explain(&error))?;
            if len == 0 {
                return Ok(());
            }

            (self.reserve)(len)?;
            self.file
                .write_all(&self.buffer[..len])
                .map_err(|error| Error::file("write a file in", self.dir, error))?;
        }
    }
}

fn read_meta(entry: &mut tar::Entry<'_, impl Read>, kind: Kind) -> io::Result<Meta> {
    let mut modified = None;
    for extension in entry.pax_extensions()?.into_iter().flatten() {
        let extension = extension?;
        match extension.key_bytes() {
            b"mtime" => modified = extension.value().ok().and_then(parse_time),
            // The `tar` crate would mistake the sparse map for file content.
            key if key.starts_with(b"GNU.sparse.") => {
                return Err(io::Error::other("it is a sparse file in pax format"));
            }
            _ => {}
        }
    }

    let (seconds, nanos) = match modified {
        Some(time) => time,
        None => (entry.header().mtime()? as i64, 0),
    };
    Ok(Meta::new(kind, entry.size(), entry.header().mode()?, seconds, nanos))
}

fn parse_time(text: &str) -> Option<(i64, u32)> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    Some((seconds.parse().ok()?, format!("{fraction:0<9.9}").parse().ok()?))
}

/// Adds the parent directories that the tar does not list. Each gets the modification time of its first entry by path,
/// so the result does not depend on the tar's order.
fn add_missing_dirs(tree: &mut Tree<u64>) -> Result<()> {
    let mut last = PathBuf::new();
    while let Some((path, modified)) = tree.after(&last).map(|(path, meta)| (path.to_owned(), meta.modified)) {
        for dir in parent(&path).ancestors().take_while(|dir| !bytes(dir).is_empty()) {
            match tree.entries().get(dir) {
                None => tree.insert(dir, Meta { kind: Kind::Directory, size: 0, mode: 0o755, modified }, 0)?,
                Some((meta, _)) if meta.kind == Kind::Directory => break,
                Some(_) => {
                    return Err(Error::Invalid(format!(
                        "`{}` in the tar is below `{}`, which is not a folder",
                        path.display(),
                        dir.display()
                    )));
                }
            }
        }
        last = path;
    }
    Ok(())
}

fn not_a_tar(start: &[u8]) -> Error {
    Error::Invalid(match OTHER_FORMATS.iter().find(|(magic, _)| start.starts_with(magic)) {
        Some((_, format)) => format!("this is {format}, and not a plain tar: send a tar that is not compressed"),
        None if start.is_empty() => "the tar is empty: it has no bytes".to_owned(),
        None => "this is not a tar".to_owned(),
    })
}

/// State that is shared with the [`GuardedReader`], which the `tar` crate owns.
struct ReadGuard {
    /// How many more bytes may be read.
    allowance: Cell<u64>,
    /// Why the last read failed. If this is `None`, an error comes from the `tar` crate's parser and not from reading.
    failure: Cell<Option<Error>>,
}

impl ReadGuard {
    fn explain(&self, error: &io::Error) -> Error {
        self.failure
            .take()
            .unwrap_or_else(|| Error::Invalid(format!("the tar is damaged: {}", error.to_string().escape_debug())))
    }
}

/// Enforces the read limit. Treats EOF as an error, because a complete tar stops at its end marker.
struct GuardedReader<'a, R> {
    source: BufReader<io::Take<R>>,
    guard: &'a ReadGuard,
}

impl<R: Read> Read for GuardedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = loop {
            match self.source.read(buffer) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => break result,
            }
        };

        // A successful read returns early. Any failure is stored in the guard, and the `tar` crate gets a placeholder.
        let failure = match result {
            Err(error) => Error::Stream(error),
            Ok(0) if buffer.is_empty() => return Ok(0),
            Ok(0) if self.source.get_ref().limit() == 0 => {
                Error::TooLarge(format!("the tar has more than {} GiB", MAX_WHOLE_SIZE >> 30))
            }
            Ok(0) => Error::Invalid("the tar is truncated: it stops before its end".to_owned()),
            Ok(len) => match self.guard.allowance.get().checked_sub(len as u64) {
                Some(remaining) => {
                    self.guard.allowance.set(remaining);
                    return Ok(len);
                }
                None => Error::Invalid(format!("a header in the tar has more than {} MiB", MAX_HEADERS_LEN >> 20)),
            },
        };

        self.guard.failure.set(Some(failure));
        Err(ErrorKind::Other.into())
    }
}
