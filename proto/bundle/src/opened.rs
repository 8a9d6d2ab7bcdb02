//! Packs a directory that a running program keeps changing, such as a job's checkpoint.
//!
//! All files are opened before the first one is read. So the bundle has the content of that moment, even if the program
//! then deletes files or renames others over them. Only a write to an opened file spoils it. The caller can supply
//! copies of the files for which it expects writes.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};

use rustix::fs::FileType;

use crate::entry::Meta;
use crate::outputs::kind_on_disk;
use crate::pack::OpenDirs;
use crate::selection::{Filter, meta};
use crate::writer::Writer;
use crate::{Digest, Error, Hasher, Kind, Result, Selection, Summary};

/// The content of a directory. It holds a file descriptor for each file.
pub struct OpenedDir {
    dir: PathBuf,
    subdirs: Vec<PathBuf>,
    selection: Selection,
    /// For each entry of the selection: its file, unless it is a link or a directory.
    files: Vec<Option<OpenedFile>>,
    fingerprint: Digest,
}

struct OpenedFile {
    file: File,
    inode: u64,
    changed_at: (i64, i64),
}

/// A file, link or directory, as it was when it was opened.
#[derive(Clone, Copy)]
pub struct OpenedEntry<'a> {
    /// The path in the bundle.
    pub path: &'a Path,
    meta: &'a Meta,
    opened: Option<&'a OpenedFile>,
}

impl OpenedDir {
    /// Opens `subdirs` of `dir`, or all of `dir` if there are none. An entry that is removed meanwhile is left out.
    ///
    /// Fails if any file is unreadable, or if the content exceeds the limits of a bundle.
    pub fn open(dir: &Path, subdirs: &[PathBuf]) -> Result<Self> {
        let mut selection = select(dir, subdirs)?;
        let mut parents = OpenDirs::default();
        let mut files = Vec::new();
        let mut hasher = Hasher::new();
        // The files that have changed since the walk, with their new metadata unless they are gone.
        let mut outdated = Vec::new();

        for (path, (selected, root)) in selection.tree.entries() {
            if selected.kind != Kind::File {
                write!(hasher, "{path:?} {:?};", selected.kind)?;
                files.push(None);
                continue;
            }

            let file = match parents.open_file(&selection.roots[*root], path) {
                Err(Error::Changed(_)) => {
                    outdated.push((path.clone(), None));
                    continue;
                }
                file => file?,
            };
            let stat = rustix::fs::fstat(&file).map_err(|error| Error::file("read", &dir.join(path), error))?;
            if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
                return Err(Error::Changed(dir.join(path)));
            }
            let current = meta(Kind::File, &stat);
            if current != *selected {
                outdated.push((path.clone(), Some((current, *root))));
            }

            write!(hasher, "{path:?} {:?};", selected.kind)?;
            write!(hasher, "{} {} {} {};", stat.st_ino, stat.st_size, stat.st_ctime, stat.st_ctime_nsec)?;
            let changed_at = (stat.st_ctime, stat.st_ctime_nsec as i64);
            files.push(Some(OpenedFile { file, inode: stat.st_ino, changed_at }));
        }
        drop(parents);

        for (path, current) in outdated {
            match current {
                Some((meta, root)) => selection.tree.insert(&path, meta, root)?,
                None => selection.tree.remove(&path),
            }
        }
        selection.tree.check()?;
        Ok(Self { dir: dir.to_owned(), subdirs: subdirs.to_vec(), selection, files, fingerprint: hasher.finish() })
    }

    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// A hash of names, inodes and change times. It differs after any change, and means nothing on another machine.
    pub fn fingerprint(&self) -> Digest {
        self.fingerprint
    }

    pub fn entries(&self) -> impl Iterator<Item = OpenedEntry<'_>> {
        let entries = self.selection.tree.entries().iter().zip(&self.files);
        entries.map(|((path, (meta, _)), opened)| OpenedEntry { path, meta, opened: opened.as_ref() })
    }

    /// Fails with [`Error::Changed`] if the directory no longer has exactly this content.
    pub fn check_current(&self) -> Result<()> {
        let is_current = select(&self.dir, &self.subdirs)?.tree.entries() == self.selection.tree.entries();
        if is_current { Ok(()) } else { Err(Error::Changed(self.dir.clone())) }
    }

    /// Writes the content as a bundle. `copy_of` may return the content that a file had when it was opened. Fails with
    /// [`Error::Changed`] if any other file is modified before the last is read.
    pub fn pack<'a>(
        &self,
        out: &mut dyn Write,
        copy_of: &dyn Fn(OpenedEntry<'_>) -> Option<Box<dyn Read + 'a>>,
    ) -> Result<Summary> {
        let mut progress = |_| {};
        let mut writer = Writer::new(out, &mut progress)?;
        let mut originals = Vec::new();

        for entry in self.entries() {
            let OpenedEntry { path, meta, .. } = entry;
            let unreadable = |error: io::Error| match error.kind() {
                ErrorKind::UnexpectedEof => Error::Changed(self.dir.join(path)),
                _ => Error::file("read", &self.dir.join(path), error),
            };

            let Some(mut file) = entry.file() else {
                writer.add(path, meta, io::empty(), Error::Stream)?;
                continue;
            };
            if let Some(copy) = copy_of(entry) {
                writer.add(path, meta, copy, unreadable)?;
            } else {
                file.rewind()?;
                writer.add(path, meta, file, unreadable)?;
                originals.push(entry);
            }
        }

        match originals.into_iter().find(|entry| entry.is_modified()) {
            Some(modified) => Err(Error::Changed(self.dir.join(modified.path))),
            None => writer.finish(),
        }
    }
}

impl<'a> OpenedEntry<'a> {
    /// `None` for a link or a directory.
    pub fn file(self) -> Option<&'a File> {
        self.opened.map(|opened| &opened.file)
    }

    pub fn size(self) -> u64 {
        self.meta.size
    }

    /// Zero for a link or a directory.
    pub fn inode(self) -> u64 {
        self.opened.map_or(0, |opened| opened.inode)
    }

    /// A file's change time in seconds and nanoseconds. Zero for a link or a directory.
    pub fn changed_at(self) -> (i64, i64) {
        self.opened.map(|opened| opened.changed_at).unwrap_or_default()
    }

    /// Whether a file was written since it was opened. Ignores the change time, which also moves when it is deleted.
    pub fn is_modified(self) -> bool {
        let is_current = |file| rustix::fs::fstat(file).is_ok_and(|stat| meta(Kind::File, &stat) == *self.meta);
        self.file().is_some_and(|file| !is_current(file))
    }
}

/// Selects some directories with their content. Holds their paths relative to the walk's position, and is empty once
/// the walk is inside one of them.
struct Subdirs<'a>(Vec<&'a Path>);

impl Filter for Subdirs<'_> {
    const SKIPS_REMOVED: bool = true;

    fn child(&self, name: &OsStr, _: bool) -> Result<Option<Self>> {
        let below: Vec<_> = self.0.iter().filter_map(|path| path.strip_prefix(name).ok()).collect();
        if self.0.is_empty() || below.iter().any(|path| path.as_os_str().is_empty()) {
            return Ok(Some(Self(Vec::new())));
        }
        Ok((!below.is_empty()).then_some(Self(below)))
    }

    fn select(&self) -> bool {
        self.0.is_empty()
    }
}

fn select(dir: &Path, subdirs: &[PathBuf]) -> Result<Selection> {
    let mut selection = Selection::default();
    selection.add_below(dir, &Subdirs(subdirs.iter().map(PathBuf::as_path).collect()))?;

    // Store an absolute link into the directory as a relative one, or it would dangle after unpacking.
    let links: Vec<_> = selection.tree.links().map(Path::to_path_buf).collect();
    for link in links {
        if let Some(kind @ Kind::Link(_)) = kind_on_disk(dir, &link) {
            selection.tree.relink(&link, kind);
        }
    }
    Ok(selection)
}
