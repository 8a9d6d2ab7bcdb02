//! Packs a directory that a running program keeps changing, such as a job's checkpoint.
//!
//! All files are opened before the first one is read. So the bundle has the content of that moment, even if the program
//! then deletes files or renames others over them. Only a write to an opened file spoils it.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Stat};

use crate::entry::Meta;
use crate::outputs::kind_on_disk;
use crate::pack::OpenDirs;
use crate::selection::{Everything, meta};
use crate::writer::Writer;
use crate::{Digest, Error, Hasher, Kind, Result, Selection, Summary};

/// The whole content of a directory. It holds a file descriptor for each file.
pub struct OpenedDir {
    dir: PathBuf,
    selection: Selection,
    /// For each entry of the selection: its file, unless it is a link or a directory.
    files: Vec<Option<File>>,
    fingerprint: Digest,
}

impl OpenedDir {
    /// Fails if any file is unreadable, or if the content exceeds the limits of a bundle.
    pub fn open(dir: &Path) -> Result<Self> {
        let selection = select_all(dir)?;
        let mut parents = OpenDirs::default();
        let mut files = Vec::new();
        let mut hasher = Hasher::new();

        for (path, (selected, root)) in selection.tree.entries() {
            write!(hasher, "{path:?} {:?};", selected.kind)?;
            if selected.kind != Kind::File {
                files.push(None);
                continue;
            }

            let file = parents.open_file(&selection.roots[*root], path)?;
            let stat = stat_if_unchanged(&file, selected, &dir.join(path))?;
            write!(hasher, "{} {} {} {};", stat.st_ino, stat.st_size, stat.st_ctime, stat.st_ctime_nsec)?;
            files.push(Some(file));
        }

        drop(parents);
        Ok(Self { dir: dir.to_owned(), selection, files, fingerprint: hasher.finish() })
    }

    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// A hash of names, inodes and change times. It differs after any change, and means nothing on another machine.
    pub fn fingerprint(&self) -> Digest {
        self.fingerprint
    }

    /// The files, with their paths in the bundle.
    pub fn files(&self) -> impl Iterator<Item = (&Path, &File)> {
        self.entries().filter_map(|(path, _, file)| Some((path, file?)))
    }

    /// Fails with [`Error::Changed`] if the directory no longer has exactly this content.
    pub fn check_current(&self) -> Result<()> {
        let is_current = select_all(&self.dir)?.tree.entries() == self.selection.tree.entries();
        if is_current { Ok(()) } else { Err(Error::Changed(self.dir.clone())) }
    }

    /// Writes the content as a bundle. Fails with [`Error::Changed`] if any file is modified before the last is read.
    pub fn pack(&self, out: &mut dyn Write) -> Result<Summary> {
        let mut progress = |_| {};
        let mut writer = Writer::new(out, &mut progress)?;

        for (path, selected, file) in self.entries() {
            let Some(mut file) = file else {
                writer.add(path, selected, io::empty(), Error::Stream)?;
                continue;
            };
            file.rewind()?;
            writer.add(path, selected, file, |error| match error.kind() {
                ErrorKind::UnexpectedEof => Error::Changed(self.dir.join(path)),
                _ => Error::file("read", &self.dir.join(path), error),
            })?;
        }

        for (path, selected, file) in self.entries() {
            if let Some(file) = file {
                stat_if_unchanged(file, selected, &self.dir.join(path))?;
            }
        }
        writer.finish()
    }

    fn entries(&self) -> impl Iterator<Item = (&Path, &Meta, Option<&File>)> {
        let entries = self.selection.tree.entries().iter().zip(&self.files);
        entries.map(|((path, (selected, _)), file)| (&**path, selected, file.as_ref()))
    }
}

fn select_all(dir: &Path) -> Result<Selection> {
    let mut selection = Selection::default();
    selection.add_below(dir, &Everything)?;

    // Store an absolute link into the directory as a relative one, or it would dangle after unpacking.
    let links: Vec<_> = selection.tree.links().map(Path::to_path_buf).collect();
    for link in links {
        if let Some(kind @ Kind::Link(_)) = kind_on_disk(dir, &link) {
            selection.tree.relink(&link, kind);
        }
    }
    Ok(selection)
}

/// Ignores the change time, which also moves when the file is deleted.
fn stat_if_unchanged(file: &File, selected: &Meta, path: &Path) -> Result<Stat> {
    let stat = rustix::fs::fstat(file).map_err(|error| Error::file("read", path, error))?;
    let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
    if is_file && meta(Kind::File, &stat) == *selected { Ok(stat) } else { Err(Error::Changed(path.to_owned())) }
}
