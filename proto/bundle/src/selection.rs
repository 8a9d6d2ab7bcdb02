//! Finds the files to pack. All kinds of selection share one directory walk, and a [`Filter`] decides what it enters
//! and selects.
//!
//! The walk opens each directory relative to its parent and follows no links, so it stays below its root even if files
//! change concurrently. It reads only metadata, so an oversized selection is rejected quickly.

use std::ffi::OsStr;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;

use crate::entry::{Meta, path_of};
use crate::tree::{Tree, check_entry};
use crate::{Error, Kind, Result, link};

/// The files that [`crate::pack()`] packs. Their sizes are as of the time when they were added.
#[derive(Debug, Default)]
pub struct Selection {
    /// The entries, each with the index of its root in `roots`.
    pub(crate) tree: Tree<usize>,
    pub(crate) roots: Vec<Root>,
    #[cfg(feature = "ignore")]
    pub(crate) excluded: Vec<PathBuf>,
    #[cfg(feature = "ignore")]
    pub(crate) ignored: Vec<Ignored>,
    left_out: Vec<PathBuf>,
    /// The first file or directory that was skipped for lack of read permission, by its path in the bundle.
    pub(crate) denied: Option<PathBuf>,
    has_overflowed: bool,
}

/// A file or directory that the caller named. Links in its path are followed.
#[derive(Debug)]
pub(crate) struct Root {
    pub path: PathBuf,
    /// The root's name in the bundle. Empty if its content goes to the top level.
    name: PathBuf,
}

/// Decides what a walk selects. A value is the filter's state at one path.
pub(crate) trait Filter: Sized {
    /// Whether the walk skips entries that are unreadable, already selected, or beyond the limits. Otherwise these are
    /// errors.
    const IS_LENIENT: bool = false;
    /// Whether the walk skips entries that are removed while it runs. Otherwise these are errors.
    const SKIPS_REMOVED: bool = false;

    /// The filter's state for a child, or `None` if nothing at or below the child is wanted.
    fn child(&self, name: &OsStr, is_dir: bool) -> Result<Option<Self>>;

    /// Whether to select this path. A directory is also selected if anything in it is.
    fn select(&self) -> bool {
        true
    }
}

/// A file or directory that an ignore rule has left out.
#[derive(Debug)]
pub struct Ignored {
    /// The path that it would have in the bundle.
    pub path: PathBuf,
    /// The ignore file that contains the rule.
    pub rule_file: PathBuf,
}

impl Selection {
    /// Adds a file or directory under its own name. If `path` is a link it is followed; links below it are not.
    pub fn add_path(&mut self, path: &Path) -> Result<()> {
        let stat = rustix::fs::stat(path).map_err(|error| Error::file("read", path, error))?;
        let named = match path.file_name() {
            Some(_) => path.to_owned(),
            None => fs::canonicalize(path).map_err(|error| Error::file("read", path, error))?,
        };
        let name = named
            .file_name()
            .ok_or_else(|| Error::Invalid(format!("{} cannot be sent, because it has no file name", path.display())))?;
        let name = Path::new(name);

        self.roots.push(Root { path: path.to_owned(), name: name.to_owned() });
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => self.insert(name, Kind::File, &stat)?,
            FileType::Directory => {
                self.insert(name, Kind::Directory, &stat)?;
                self.walk(open_root(path)?, name, &Everything)?;
            }
            _ => self.left_out.push(path.to_owned()),
        }
        self.tree.check()
    }

    /// The number of files and links.
    pub fn files(&self) -> u64 {
        self.tree.files()
    }

    /// The total size of all files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.tree.bytes()
    }

    /// Whether there are no entries, not even directories.
    pub fn is_empty(&self) -> bool {
        self.tree.entries().is_empty()
    }

    /// The local paths of the sockets, FIFOs and devices that were skipped.
    pub fn left_out(&self) -> &[PathBuf] {
        &self.left_out
    }

    /// The paths of all files and links in the bundle, sorted.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.tree.entries().iter().filter(|(_, (meta, _))| meta.kind != Kind::Directory).map(|(path, _)| &**path)
    }

    /// The links that would dangle or point outside if these selections were unpacked into one directory, in order.
    pub fn dangling_links(all: &[Self]) -> Vec<PathBuf> {
        let kind_of = |path: &Path| {
            let (meta, _) = all.iter().rev().find_map(|selection| selection.tree.entries().get(path))?;
            Some(meta.kind.clone())
        };
        let links = all.iter().flat_map(|selection| selection.tree.links());
        links.filter(|path| link::resolve(path, &kind_of).is_none()).map(Path::to_path_buf).collect()
    }

    /// Adds what `filter` selects below `dir`, and returns `false` if entries were skipped because of a bundle's
    /// limits. The filter must set [`Filter::IS_LENIENT`]. File sizes are not checked.
    pub(crate) fn add_what_fits(&mut self, dir: &Path, filter: &impl Filter) -> Result<bool> {
        self.roots.push(Root { path: dir.to_owned(), name: PathBuf::new() });
        self.walk(open_root(dir)?, Path::new(""), filter)?;
        Ok(!std::mem::take(&mut self.has_overflowed))
    }

    pub(crate) fn add_below(&mut self, dir: &Path, filter: &impl Filter) -> Result<()> {
        self.roots.push(Root { path: dir.to_owned(), name: PathBuf::new() });
        self.walk(open_root(dir)?, Path::new(""), filter)?;
        self.tree.check()
    }

    /// Recursively adds the entries of `dir` that `filter` selects. `dir` lies in the most recently added root, and
    /// `dir_path` is its path in the bundle. Returns whether anything was selected.
    fn walk<F: Filter>(&mut self, dir: OwnedFd, dir_path: &Path, filter: &F) -> Result<bool> {
        let mut listing = Dir::new(dir).map_err(|error| self.unreadable(dir_path, error))?;
        let mut selected_any = false;

        while let Some(item) = listing.read() {
            let item = item.map_err(|error| self.unreadable(dir_path, error))?;
            let name = OsStr::from_bytes(item.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }

            // Ask the filter first, which saves a `stat` if the listing has the file type.
            let dir = listing.fd().map_err(|error| self.unreadable(dir_path, error))?;
            let path = dir_path.join(name);
            let read_stat = || {
                rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(|error| self.unreadable(&path, error))
            };
            let file_type = match item.file_type() {
                FileType::Unknown => FileType::from_raw_mode(read_stat()?.st_mode),
                known => known,
            };
            let Some(child_filter) = filter.child(name, file_type == FileType::Directory)? else { continue };

            // A lenient walk records and skips entries that are unreadable or do not fit.
            if F::IS_LENIENT && is_denied(dir, name, file_type) {
                self.denied.get_or_insert_with(|| path.clone());
                continue;
            }
            let is_already_selected = F::IS_LENIENT && self.tree.entries().contains_key(&*path);
            if F::IS_LENIENT && !is_already_selected && !self.tree.has_capacity_for(&path) {
                // A skipped directory may contain wanted files, so it counts as an overflow too.
                self.has_overflowed |= child_filter.select() || file_type == FileType::Directory;
                continue;
            }

            // Determine the entry's kind, and descend into a directory. Sockets, FIFOs and devices are left out.
            let stat = match read_stat() {
                Err(Error::Changed(_)) if F::SKIPS_REMOVED => continue,
                stat => stat?,
            };
            let (kind, selected_below) = match FileType::from_raw_mode(stat.st_mode) {
                FileType::RegularFile => (Kind::File, false),
                FileType::Symlink => {
                    let target =
                        rustix::fs::readlinkat(dir, name, Vec::new()).map_err(|error| self.unreadable(&path, error))?;
                    (Kind::Link(path_of(target.as_bytes()).to_owned()), false)
                }
                FileType::Directory => {
                    // Check the path's depth before descending, to bound the recursion.
                    check_entry(&path, &meta(Kind::Directory, &stat))?;
                    let subdir = match open_dir(dir, name) {
                        Err(Errno::NOENT) if F::SKIPS_REMOVED => continue,
                        subdir => subdir.map_err(|error| self.unreadable(&path, error))?,
                    };
                    let selected_below = self.walk(subdir, &path, &child_filter)?;
                    (Kind::Directory, selected_below)
                }
                _ => {
                    self.left_out.push(self.last_root().source(&path));
                    continue;
                }
            };

            if child_filter.select() || selected_below {
                if !is_already_selected {
                    self.insert(&path, kind, &stat)?;
                }
                selected_any = true;
            }
        }
        Ok(selected_any)
    }

    /// Adds an entry of the most recently added root. Fails if a different file already has this path in the bundle.
    fn insert(&mut self, path: &Path, kind: Kind, stat: &Stat) -> Result<()> {
        if let Some((earlier, root)) = self.tree.entries().get(path) {
            if earlier.kind == kind && kind != Kind::File {
                return Ok(());
            }

            let first = self.roots[*root].source(path);
            let second = self.last_root().source(path);
            let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
            if identity(&first).is_none_or(|first| Some(first) != identity(&second)) {
                let first = first.display();
                let second = second.display();
                let path = path.display();
                return Err(Error::Invalid(format!("{first} and {second} would both arrive as {path}")));
            }

            // Both paths are the same file. If the user has also named a link directly, keep the content rather than
            // the link.
            if matches!(kind, Kind::Link(_)) {
                return Ok(());
            }
        }
        self.tree.insert(path, meta(kind, stat), self.roots.len() - 1)
    }

    fn last_root(&self) -> &Root {
        self.roots.last().expect("a walk starts at a root")
    }

    fn unreadable(&self, path: &Path, error: Errno) -> Error {
        self.last_root().unreadable(path, error)
    }
}

impl Root {
    /// An entry's path relative to this root. Empty for the root itself.
    pub fn relative_path<'a>(&self, entry: &'a Path) -> &'a Path {
        entry.strip_prefix(&self.name).expect("an entry lies below its root")
    }

    /// The path of an entry on this machine.
    pub fn source(&self, entry: &Path) -> PathBuf {
        self.path.iter().chain(self.relative_path(entry)).collect()
    }

    /// The error for an entry that was listed but cannot be read. Some errnos mean that it was removed or replaced
    /// since.
    pub fn unreadable(&self, entry: &Path, error: Errno) -> Error {
        match error {
            Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NXIO => Error::Changed(self.source(entry)),
            _ => Error::file("read", &self.source(entry), error),
        }
    }
}

pub(crate) fn meta(kind: Kind, stat: &Stat) -> Meta {
    Meta::new(kind, stat.st_size as u64, stat.st_mode, stat.st_mtime, stat.st_mtime_nsec as u32)
}

const DIR_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

pub(crate) fn open_root(path: &Path) -> Result<OwnedFd> {
    rustix::fs::open(path, DIR_FLAGS, Mode::empty()).map_err(|error| Error::file("open the folder", path, error))
}

/// Fails if `name` is a link.
pub(crate) fn open_dir(parent: impl AsFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    rustix::fs::openat(parent, name, DIR_FLAGS | OFlags::NOFOLLOW, Mode::empty())
}

fn is_denied(dir: impl AsFd, name: &OsStr, file_type: FileType) -> bool {
    let is_read = matches!(file_type, FileType::RegularFile | FileType::Directory);
    let flags = if is_read { OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY } else { OFlags::PATH };
    matches!(
        rustix::fs::openat(dir, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()),
        Err(Errno::ACCESS)
    )
}

pub(crate) struct Everything;

impl Filter for Everything {
    fn child(&self, _: &OsStr, _: bool) -> Result<Option<Self>> {
        Ok(Some(Self))
    }
}
