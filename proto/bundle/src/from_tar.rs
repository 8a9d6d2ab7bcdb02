//! Makes a bundle of files in memory, or of a plain tar, whose contents wait in a scratch file until all names are known and sorted.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use tar::EntryType;

use crate::entry::{Meta, bytes, parent, path_of, relative};
use crate::tree::Tree;
use crate::writer::Writer;
use crate::{Error, Kind, MAX_SIZE, MAX_UNPACKED, Result, Summary};

/// Between two contents. The tar library keeps long names and extended headers in memory, however long they are.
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

/// Reads `tar` to its end before it writes anything. Of two entries with one name the last counts, hard links become
/// copies, and folders that are not listed are added. The scratch file has no name, so nothing is left behind.
pub fn from_tar(mut tar: impl Read, scratch_dir: &Path, mut out: impl Write) -> Result<Summary> {
    from_tar_within(&mut tar, scratch_dir, &mut out, &|_| Ok(()))
}

/// As [`from_tar`], but asks `reserve` before it writes that many bytes to the scratch file. The length of the tar is no
/// bound for these, because holes in sparse files are written out.
pub fn from_tar_within(
    tar: &mut dyn Read,
    scratch_dir: &Path,
    out: &mut dyn Write,
    reserve: &dyn Fn(usize) -> io::Result<()>,
) -> Result<Summary> {
    let file =
        tempfile::tempfile_in(scratch_dir).map_err(|error| Error::file("create a file in", scratch_dir, error))?;
    let mut spool =
        Spool { tree: Tree::default(), file, dir: scratch_dir, reserve, len: 0, buffer: vec![0; BUFFER_LEN] };
    spool.read(tar)?;
    let Spool { mut tree, mut file, .. } = spool;
    add_missing_folders(&mut tree)?;
    tree.check()?;

    let unreadable = |error| Error::file("read a file in", scratch_dir, error);
    let mut no_progress = |_| {};
    let mut writer = Writer::new(out, &mut no_progress)?;
    for (path, (meta, offset)) in tree.entries() {
        file.seek(SeekFrom::Start(*offset)).map_err(unreadable)?;
        writer.add(path, meta, &file, unreadable)?;
    }
    writer.finish()
}

/// The bundle of a tar with these paths and contents, the mode 644 and the time 0.
pub fn from_contents(files: &[(String, Vec<u8>)], out: &mut dyn Write) -> Result<Summary> {
    let mut tree = Tree::default();
    for (at, (path, content)) in (0..).zip(files) {
        tree.insert(&relative(Path::new(path))?, Meta::new(Kind::File, content.len() as u64, 0o644, 0, 0), at)?;
    }
    add_missing_folders(&mut tree)?;
    tree.check()?;
    let mut no_progress = |_| {};
    let mut writer = Writer::new(out, &mut no_progress)?;
    for (path, (meta, at)) in tree.entries() {
        writer.add(path, meta, files[*at as usize].1.as_slice(), Error::Stream)?;
    }
    writer.finish()
}

struct Spool<'a> {
    /// With the offset of each content in the file.
    tree: Tree<u64>,
    file: File,
    dir: &'a Path,
    reserve: &'a dyn Fn(usize) -> io::Result<()>,
    len: u64,
    buffer: Vec<u8>,
}

impl Spool<'_> {
    fn read(&mut self, tar: &mut dyn Read) -> Result<()> {
        let mut start = Vec::new();
        tar.take(512).read_to_end(&mut start)?;
        let watch = Watch { allowance: Cell::new(MAX_HEADERS_LEN), failure: Cell::new(None) };
        let source = BufReader::with_capacity(BUFFER_LEN, start.chain(tar).take(MAX_SIZE));
        let mut archive = tar::Archive::new(Watched { source, watch: &watch });
        for (number, entry) in archive.entries()?.enumerate() {
            let mut entry = entry.map_err(|error| match watch.explain(&error) {
                Error::Invalid(_)
                    if number == 0 && !start.get(USTAR_MAGIC_AT..).unwrap_or_default().starts_with(b"ustar") =>
                {
                    not_a_tar(&start)
                }
                other => other,
            })?;
            self.add(&mut entry, &watch)?;
        }
        // What follows the end would be lost, as with two tars in one file.
        let mut rest = archive.into_inner().source.take(MAX_HEADERS_LEN);
        if let Some(byte) = rest.by_ref().bytes().find(|byte| !matches!(byte, Ok(0))) {
            byte?;
            return Err(Error::Invalid("the tar has data after its end".to_owned()));
        }
        Ok(())
    }

    fn add(&mut self, entry: &mut tar::Entry<'_, impl Read>, watch: &Watch) -> Result<()> {
        let entry_type = entry.header().entry_type();
        if entry_type == EntryType::XGlobalHeader {
            return Ok(());
        }
        let name = entry.path_bytes().into_owned();
        let path = relative(path_of(&name))?;
        let refuse = |reason: &str| Error::Invalid(format!("`{}` in the tar {reason}", path_of(&name).display()));
        let target = path_of(&entry.link_name_bytes().unwrap_or_default()).to_owned();
        let kind = match entry_type {
            EntryType::Directory => Kind::Directory,
            EntryType::Regular if name.ends_with(b"/") => Kind::Directory,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse | EntryType::Link => Kind::File,
            EntryType::Symlink => Kind::Link(target.clone()),
            EntryType::Char | EntryType::Block | EntryType::Fifo => return Err(refuse("is a device or a FIFO")),
            _ => return Err(refuse("is no file, folder or link")),
        };
        if kind == Kind::Directory && bytes(&path).is_empty() {
            return Ok(());
        }
        let meta = read_meta(entry, kind)
            .map_err(|error| refuse(&format!("cannot be read: {error}; try `tar --format=gnu`")))?;
        if entry_type == EntryType::Link {
            let original =
                self.tree.entries().get(&*relative(&target)?).filter(|(meta, _)| meta.kind != Kind::Directory);
            let (meta, offset) = original.cloned().ok_or_else(|| refuse("is a hard link to no file before it"))?;
            watch.allowance.set(MAX_HEADERS_LEN);
            return self.tree.insert(&path, meta, offset);
        }
        let size = meta.size;
        let offset = self.len;
        self.tree.insert(&path, meta, offset)?;
        self.len = self.len.saturating_add(size);
        if self.len > MAX_UNPACKED {
            return Err(self.tree.too_large(self.len));
        }
        watch.allowance.set(size + MAX_HEADERS_LEN);
        self.keep(entry.take(size), watch)?;
        watch.allowance.set(MAX_HEADERS_LEN);
        Ok(())
    }

    fn keep(&mut self, mut content: impl Read, watch: &Watch) -> Result<()> {
        loop {
            let len = content.read(&mut self.buffer).map_err(|error| watch.explain(&error))?;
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
            // The library would take the map of the holes for content.
            key if key.starts_with(b"GNU.sparse.") => {
                return Err(io::Error::other("it is a sparse file in pax format"));
            }
            _ => {}
        }
    }
    let (seconds, nanos) = modified.map_or_else(|| entry.header().mtime().map(|seconds| (seconds as i64, 0)), Ok)?;
    Ok(Meta::new(kind, entry.size(), entry.header().mode()?, seconds, nanos))
}

fn parse_time(text: &str) -> Option<(i64, u32)> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    Some((seconds.parse().ok()?, format!("{fraction:0<9.9}").parse().ok()?))
}

/// A folder that is added has the time of its first entry, so the order of the tar does not matter.
fn add_missing_folders(tree: &mut Tree<u64>) -> Result<()> {
    let mut last = PathBuf::new();
    while let Some((path, modified)) = tree.after(&last).map(|(path, meta)| (path.to_owned(), meta.modified)) {
        for folder in parent(&path).ancestors().take_while(|folder| !bytes(folder).is_empty()) {
            match tree.entries().get(folder) {
                None => tree.insert(folder, Meta { kind: Kind::Directory, size: 0, mode: 0o755, modified }, 0)?,
                Some((meta, _)) if meta.kind == Kind::Directory => break,
                Some(_) => {
                    return Err(Error::Invalid(format!(
                        "`{}` in the tar lies in `{}`, which is no folder",
                        path.display(),
                        folder.display()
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

/// Tells the source's errors from the library's, and makes the source's end an error: a tar says itself where it ends.
struct Watch {
    allowance: Cell<u64>,
    failure: Cell<Option<Error>>,
}

impl Watch {
    fn explain(&self, error: &io::Error) -> Error {
        self.failure
            .take()
            .unwrap_or_else(|| Error::Invalid(format!("the tar is damaged: {}", error.to_string().escape_debug())))
    }
}

struct Watched<'a, R> {
    source: BufReader<io::Take<R>>,
    watch: &'a Watch,
}

impl<R: Read> Read for Watched<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let failure = loop {
            break match self.source.read(buffer) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => Error::Stream(error),
                Ok(0) if buffer.is_empty() => return Ok(0),
                Ok(0) if self.source.get_ref().limit() == 0 => {
                    Error::TooLarge(format!("the tar has more than {} GiB", MAX_SIZE >> 30))
                }
                Ok(0) => Error::Invalid("the tar is truncated: it stops before its end".to_owned()),
                Ok(len) => match self.watch.allowance.get().checked_sub(len as u64) {
                    Some(left) => {
                        self.watch.allowance.set(left);
                        return Ok(len);
                    }
                    None => Error::Invalid(format!("a header in the tar has more than {} MiB", MAX_HEADERS_LEN >> 20)),
                },
            };
        };
        self.watch.failure.set(Some(failure));
        Err(ErrorKind::Other.into())
    }
}
