//! Reads the files of a [`Selection`] into a bundle.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags, Stat};

use crate::entry::{Meta, parent};
use crate::parts::{Contents, FileReader, Identity, PartCache, PartSink, PartWriter, PartedBundle, is_cacheable};
use crate::selection::{Root, meta, open_dir, open_root};
use crate::writer::Writer;
use crate::{Error, Kind, MAX_WHOLE_UNPACKED, Result, Selection, Summary};

/// Writes the selected files as a bundle of format 1. `progress` gets the running total of content bytes, which ends at
/// [`Selection::bytes`].
///
/// A file may change between its selection and packing. If it has disappeared, or changes while it is read, the result
/// is [`Error::Changed`]. After any error the output has no footer, so it cannot be mistaken for a bundle.
pub fn pack(selection: &Selection, mut out: impl Write, progress: &mut dyn FnMut(u64)) -> Result<Summary> {
    write(selection, &mut out, progress)
}

fn write(selection: &Selection, out: &mut dyn Write, progress: &mut dyn FnMut(u64)) -> Result<Summary> {
    selection.tree.check_within(MAX_WHOLE_UNPACKED)?;
    let mut writer = Writer::new(out, progress)?;
    let mut dirs = OpenDirs::default();
    let mut bytes = 0_u64;

    for (path, (selected, root)) in selection.tree.entries() {
        if selected.kind != Kind::File {
            writer.add(path, selected, io::empty(), Error::Stream)?;
            continue;
        }

        // The file may have grown since it was selected, so check the size limit again.
        let source = Source { root: &selection.roots[*root], path };
        let file = dirs.open_file(source.root, path)?;
        let before = meta(Kind::File, &source.stat(&file)?);
        bytes = bytes.saturating_add(before.size);
        if bytes > MAX_WHOLE_UNPACKED {
            return Err(source.changed());
        }

        // Copy the content. If the metadata differs afterwards, the file was modified meanwhile.
        writer.add(path, &before, &file, |error| source.unreadable(error))?;
        if meta(Kind::File, &source.stat(&file)?) != before {
            return Err(source.changed());
        }
    }

    writer.finish()
}

/// Like [`pack`], in [parts](crate::parts). The files must have more than [`crate::parts::MAX_WHOLE_BYTES`].
pub fn pack_parts(
    selection: &Selection,
    cache: &mut PartCache,
    sink: &mut dyn PartSink,
    progress: &mut dyn FnMut(u64),
) -> Result<PartedBundle> {
    let mut files = SelectedFiles::default();
    let mut writer = PartWriter::new(&selection.tree, &mut files, cache, sink, progress)?;
    let mut dirs = OpenDirs::default();
    let mut resized = None;

    for (path, (selected, root)) in selection.tree.entries() {
        let source = Source { root: &selection.roots[*root], path };
        if selected.kind != Kind::File {
            writer.add(path, selected, SelectedFile { source, meta: selected.clone(), inode: 0 }, None)?;
            continue;
        }

        let stat = source.stat(&dirs.open_file(source.root, path)?)?;
        let current = meta(Kind::File, &stat);
        if current.size != selected.size {
            resized = Some(source);
        }
        let file = SelectedFile { source, meta: current.clone(), inode: stat.st_ino };
        writer.add(path, &current, file, Identity::of(&stat))?;
    }

    let too_small = || Error::Invalid("files of at most 8 MiB have no parts".to_owned());
    writer.finish()?.ok_or_else(|| resized.map_or_else(too_small, Source::changed))
}

/// Where an entry comes from.
#[derive(Clone, Copy)]
struct Source<'a> {
    root: &'a Root,
    path: &'a Path,
}

impl Source<'_> {
    fn stat(self, file: &File) -> Result<Stat> {
        let stat = rustix::fs::fstat(file).map_err(|error| self.root.unreadable(self.path, error))?;
        let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        if is_file { Ok(stat) } else { Err(self.changed()) }
    }

    fn changed(self) -> Error {
        Error::Changed(self.root.source(self.path))
    }

    fn unreadable(self, error: io::Error) -> Error {
        match error.kind() {
            ErrorKind::UnexpectedEof => self.changed(),
            _ => Error::file("read", &self.root.source(self.path), error),
        }
    }
}

/// An entry as it was when its header was written.
#[derive(Clone)]
struct SelectedFile<'a> {
    source: Source<'a>,
    meta: Meta,
    inode: u64,
}

/// Opens files again for reading, because a part may have more of them than a process can keep open.
#[derive(Default)]
struct SelectedFiles<'a> {
    dirs: OpenDirs<'a>,
    /// The file that was read last. It stays open, so that a large file can be replaced while it is packed.
    current: Option<(&'a Path, File)>,
}

impl<'a> Contents<SelectedFile<'a>> for SelectedFiles<'a> {
    fn open(&mut self, selected: &SelectedFile<'a>, offset: u64) -> Result<FileReader<'_>> {
        let source = selected.source;
        let file = match self.current.take() {
            Some((path, file)) if path == source.path => file,
            _ => self.dirs.open_file(source.root, source.path)?,
        };
        let (_, file) = self.current.insert((source.path, file));

        file.seek(SeekFrom::Start(offset)).map_err(|error| source.unreadable(error))?;
        let is_cacheable = is_cacheable(file);
        let unreadable = Box::new(move |error| source.unreadable(error));
        Ok(FileReader { content: Box::new(file), unreadable, is_cacheable })
    }

    fn check_unchanged(&mut self, selected: &SelectedFile<'a>) -> Result<()> {
        let (_, file) = self.current.as_ref().expect("the file was just read");
        let stat = selected.source.stat(file)?;
        let is_unchanged = stat.st_ino == selected.inode && meta(Kind::File, &stat) == selected.meta;
        if is_unchanged { Ok(()) } else { Err(selected.source.changed()) }
    }
}

/// The open directories on the path of the last opened file, outermost first. The next file usually shares most.
#[derive(Default)]
pub(crate) struct OpenDirs<'a>(Vec<(&'a OsStr, OwnedFd)>);

impl<'a> OpenDirs<'a> {
    /// Opens an entry's file without following any link below the root.
    pub fn open_file(&mut self, root: &'a Root, entry: &'a Path) -> Result<File> {
        // The file may have been replaced by a FIFO or a terminal since it was selected.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let unreadable = |error| root.unreadable(entry, error);
        let relative = root.relative_path(entry);
        let Some(file_name) = relative.file_name() else {
            // The root itself is the file.
            return rustix::fs::open(&root.path, flags, Mode::empty()).map(File::from).map_err(unreadable);
        };

        // Keep the directories that the previous file shares with this one, and open the rest.
        let names = || std::iter::once(root.path.as_os_str()).chain(parent(relative));
        let shared = self.0.iter().zip(names()).take_while(|((open, _), name)| open == name).count();
        self.0.truncate(shared);
        for name in names().skip(shared) {
            let dir = match self.0.last() {
                Some((_, outer)) => open_dir(outer, name).map_err(unreadable)?,
                None => open_root(&root.path)?,
            };
            self.0.push((name, dir));
        }

        let (_, dir) = self.0.last().expect("the root is open");
        rustix::fs::openat(dir, file_name, flags | OFlags::NOFOLLOW, Mode::empty()).map(File::from).map_err(unreadable)
    }
}
