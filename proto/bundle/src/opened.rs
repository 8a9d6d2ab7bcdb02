//! Packs a directory that a running program keeps changing, such as a job's checkpoint.
//!
//! All files are opened before the first one is read. So the bundle has the content of that moment, even if the program
//! then deletes files or renames others over them. Only a write to an opened file spoils it. The caller can supply
//! copies of the files for which it expects writes.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::FileType;

use crate::changes::{Baseline, INPUT_LIST};
use crate::entry::Meta;
use crate::outputs::kind_on_disk;
use crate::pack::OpenDirs;
use crate::parts::{Contents, FileReader, Identity, PartCache, PartSink, PartWriter, PartedBundle, is_cacheable};
use crate::selection::{Filter, meta};
use crate::writer::Writer;
use crate::{Digest, Error, Hasher, Kind, MAX_WHOLE_UNPACKED, Result, Selection, Summary};

/// The content that a file had when it was opened.
#[derive(Clone, Copy)]
pub enum Snapshot<'a> {
    Memory(&'a [u8]),
    File(&'a File),
}

/// Returns the caller's copy of a file, if it has one.
type SnapshotOf<'a> = &'a dyn Fn(OpenedEntry<'_>) -> Option<Snapshot<'a>>;

/// The content of a directory. It holds a file descriptor for each file.
pub struct OpenedDir {
    dir: PathBuf,
    subdirs: Vec<PathBuf>,
    baseline: Option<Arc<Baseline>>,
    /// The content of the [`INPUT_LIST`], which is in the selection but not on disk.
    input_list: Option<Vec<u8>>,
    selection: Selection,
    /// For each entry of the selection: its file, unless it is a link or a directory.
    files: Vec<Option<OpenedFile>>,
    fingerprint: Digest,
}

struct OpenedFile {
    file: File,
    inode: u64,
    changed_at: (i64, i64),
    identity: Option<Identity>,
}

/// A file, link or directory, as it was when it was opened.
#[derive(Clone, Copy)]
pub struct OpenedEntry<'a> {
    /// The path in the bundle.
    pub path: &'a Path,
    meta: &'a Meta,
    opened: Option<&'a OpenedFile>,
    /// The content of an entry that has no file.
    content: &'a [u8],
}

impl OpenedDir {
    /// Opens `subdirs` of `dir`, or all of `dir` if there are none. An entry that is removed meanwhile is left out.
    ///
    /// Fails if any file is unreadable, or if the content exceeds the limits of a bundle.
    pub fn open(dir: &Path, subdirs: &[PathBuf]) -> Result<Self> {
        Self::open_with(dir, subdirs, None)
    }

    /// Like [`Self::open`], for the [changes](crate::changes) of all of `dir`.
    pub fn open_changes(dir: &Path, baseline: Arc<Baseline>) -> Result<Self> {
        Self::open_with(dir, &[], Some(baseline))
    }

    fn open_with(dir: &Path, subdirs: &[PathBuf], baseline: Option<Arc<Baseline>>) -> Result<Self> {
        let (mut selection, input_list) = select_changes(dir, subdirs, baseline.as_deref())?;
        let mut parents = OpenDirs::default();
        let mut files = Vec::new();
        let mut hasher = Hasher::new();
        // The files that have changed since the walk, with their new metadata unless they are gone.
        let mut outdated = Vec::new();

        for (path, (selected, root)) in selection.tree.entries() {
            if selected.kind != Kind::File || (input_list.is_some() && **path == *INPUT_LIST) {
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
            files.push(Some(OpenedFile { file, inode: stat.st_ino, changed_at, identity: Identity::of(&stat) }));
        }
        drop(parents);

        for (path, current) in outdated {
            match current {
                Some((meta, root)) => selection.tree.insert(&path, meta, root)?,
                None => selection.tree.remove(&path),
            }
        }
        selection.tree.check()?;

        hasher.write_all(input_list.as_deref().unwrap_or_default())?;
        let fingerprint = hasher.finish();
        Ok(Self { dir: dir.to_owned(), subdirs: subdirs.to_vec(), baseline, input_list, selection, files, fingerprint })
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
        entries.map(|((path, (meta, _)), opened)| {
            let content = self.input_list.as_deref().filter(|_| **path == *INPUT_LIST).unwrap_or_default();
            OpenedEntry { path, meta, opened: opened.as_ref(), content }
        })
    }

    /// Fails with [`Error::Changed`] if the directory no longer has exactly this content.
    pub fn check_current(&self) -> Result<()> {
        let (current, input_list) = select_changes(&self.dir, &self.subdirs, self.baseline.as_deref())?;
        let is_current = current.tree.entries() == self.selection.tree.entries() && input_list == self.input_list;
        if is_current { Ok(()) } else { Err(Error::Changed(self.dir.clone())) }
    }

    /// Writes the content as a bundle of format 1. Fails with [`Error::Changed`] if a file without a snapshot is
    /// modified before the last is read.
    pub fn pack(&self, out: &mut dyn Write, snapshot_of: SnapshotOf<'_>) -> Result<Summary> {
        self.selection.tree.check_within(MAX_WHOLE_UNPACKED)?;
        let mut progress = |_| {};
        let mut writer = Writer::new(out, &mut progress)?;

        for entry in self.entries() {
            let content = read_from(entry, snapshot_of(entry), 0)?;
            writer.add(entry.path, entry.meta, content, |error| self.unreadable(entry, error))?;
        }

        self.check_unmodified(snapshot_of)?;
        writer.finish()
    }

    /// Like [`Self::pack`], in [parts](crate::parts). The files must have more than [`crate::parts::MAX_WHOLE_BYTES`].
    pub fn pack_parts(
        &self,
        cache: &mut PartCache,
        sink: &mut dyn PartSink,
        snapshot_of: SnapshotOf<'_>,
    ) -> Result<PartedBundle> {
        let mut progress = |_| {};
        let mut files = OpenedFiles { dir: self, snapshot_of };
        let mut writer = PartWriter::new(&self.selection.tree, &mut files, cache, sink, &mut progress)?;

        for entry in self.entries() {
            // A writer may have closed the file since its snapshot, without a new timestamp.
            let identity = entry.opened.and_then(|opened| opened.identity).filter(|_| snapshot_of(entry).is_none());
            writer.add(entry.path, entry.meta, entry, identity)?;
        }

        let bundle = writer.finish()?.ok_or_else(|| Error::Changed(self.dir.clone()))?;
        self.check_unmodified(snapshot_of).map(|()| bundle)
    }

    fn check_unmodified(&self, snapshot_of: SnapshotOf<'_>) -> Result<()> {
        match self.entries().find(|entry| snapshot_of(*entry).is_none() && entry.is_modified()) {
            Some(modified) => Err(Error::Changed(self.dir.join(modified.path))),
            None => Ok(()),
        }
    }

    fn unreadable(&self, entry: OpenedEntry<'_>, error: io::Error) -> Error {
        match error.kind() {
            ErrorKind::UnexpectedEof => Error::Changed(self.dir.join(entry.path)),
            _ => Error::file("read", &self.dir.join(entry.path), error),
        }
    }
}

/// An entry's content from an offset on. It is empty for a link or a directory.
fn read_from<'a>(entry: OpenedEntry<'a>, snapshot: Option<Snapshot<'a>>, offset: u64) -> Result<Box<dyn Read + 'a>> {
    Ok(match entry.file().map(|file| snapshot.unwrap_or(Snapshot::File(file))) {
        None => Box::new(entry.content.get(offset as usize..).unwrap_or_default()),
        Some(Snapshot::Memory(bytes)) => Box::new(bytes.get(offset as usize..).unwrap_or_default()),
        Some(Snapshot::File(mut file)) => {
            file.seek(SeekFrom::Start(offset))?;
            Box::new(file)
        }
    })
}

struct OpenedFiles<'a, 'b> {
    dir: &'a OpenedDir,
    snapshot_of: SnapshotOf<'b>,
}

impl<'a> Contents<OpenedEntry<'a>> for OpenedFiles<'a, '_> {
    fn open(&mut self, &entry: &OpenedEntry<'a>, offset: u64) -> Result<FileReader<'_>> {
        let is_cacheable = entry.file().is_some_and(is_cacheable);
        let content = read_from(entry, (self.snapshot_of)(entry), offset)?;
        let dir = self.dir;
        Ok(FileReader { content, unreadable: Box::new(move |error| dir.unreadable(entry, error)), is_cacheable })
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
        self.opened.map_or_default(|opened| opened.changed_at)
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

/// Also returns the content of the [`INPUT_LIST`], if the selection has that.
fn select_changes(
    dir: &Path,
    subdirs: &[PathBuf],
    baseline: Option<&Baseline>,
) -> Result<(Selection, Option<Vec<u8>>)> {
    let mut selection = select(dir, subdirs)?;
    let input_list = baseline.and_then(|baseline| baseline.subtract_from(&mut selection));
    if let Some(list) = &input_list {
        selection.tree.insert(INPUT_LIST.as_ref(), Meta::new(Kind::File, list.len() as u64, 0o644, 0, 0), 0)?;
    }
    Ok((selection, input_list))
}

impl Baseline {
    /// The present content of `dir`.
    pub fn of(dir: &Path) -> Result<Self> {
        select(dir, &[]).map(|selection| Self::of_selection(dir, &selection))
    }
}

/// When the newest file below `dir` was modified.
pub fn last_modified(dir: &Path) -> Result<Option<SystemTime>> {
    let selection = select(dir, &[])?;
    let files = selection.tree.entries().values().filter(|(meta, _)| meta.kind == Kind::File);
    Ok(files.map(|(meta, _)| meta.modified).max())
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
