//! Reads the files of a [`Selection`] into a bundle.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags};

use crate::entry::parent;
use crate::selection::{Root, meta, open_dir, open_root};
use crate::writer::Writer;
use crate::{Error, Kind, MAX_UNPACKED, Result, Selection, Summary};

/// Writes the selected files as a bundle. `progress` gets the running total of content bytes, which ends at
/// [`Selection::bytes`].
///
/// A file may change between its selection and packing. If it has disappeared, or changes while it is read, the result
/// is [`Error::Changed`]. After any error the output has no footer, so it cannot be mistaken for a bundle.
pub fn pack(selection: &Selection, mut out: impl Write, progress: &mut dyn FnMut(u64)) -> Result<Summary> {
    write(selection, &mut out, progress)
}

fn write(selection: &Selection, out: &mut dyn Write, progress: &mut dyn FnMut(u64)) -> Result<Summary> {
    selection.tree.check()?;
    let mut writer = Writer::new(out, progress)?;
    let mut dirs = OpenDirs::default();
    let mut bytes = 0_u64;

    for (path, (selected, root)) in selection.tree.entries() {
        if selected.kind != Kind::File {
            writer.add(path, selected, io::empty(), Error::Stream)?;
            continue;
        }

        let root = &selection.roots[*root];
        let file = dirs.open_file(root, path)?;
        let changed = || Error::Changed(root.source(path));
        let read_meta = || {
            let stat = rustix::fs::fstat(&file).map_err(|error| root.unreadable(path, error))?;
            let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
            is_file.then(|| meta(Kind::File, &stat)).ok_or_else(changed)
        };

        // The file may have grown since it was selected, so check the size limit again.
        let before = read_meta()?;
        bytes = bytes.saturating_add(before.size);
        if bytes > MAX_UNPACKED {
            return Err(changed());
        }

        // Copy the content. If the metadata differs afterwards, the file was modified meanwhile.
        writer.add(path, &before, &file, |error| match error.kind() {
            ErrorKind::UnexpectedEof => changed(),
            _ => Error::file("read", &root.source(path), error),
        })?;
        if read_meta()? != before {
            return Err(changed());
        }
    }

    writer.finish()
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
