//! Finds the files to pack. One walk serves all ways to choose them; a [`Filter`] says where it goes and what it takes.
//!
//! The walk opens each folder from its parent and follows no link, so it stays below its root whatever else happens
//! to the files meanwhile. It reads no contents: what is too large is refused at once.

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

/// What [`crate::pack()`] packs. Its size is that of the moments when the files were added.
#[derive(Debug, Default)]
pub struct Selection {
    /// With the number of each entry's root.
    pub(crate) tree: Tree<usize>,
    pub(crate) roots: Vec<Root>,
    #[cfg(feature = "ignore")]
    pub(crate) excluded: Vec<PathBuf>,
    #[cfg(feature = "ignore")]
    pub(crate) ignored: Vec<Ignored>,
    left_out: Vec<PathBuf>,
    /// The first file or folder that a lenient walk had no permission to read, by its path in the bundle.
    pub(crate) denied: Option<PathBuf>,
    has_overflowed: bool,
}

/// A file or folder that the caller named. Links in its path are followed.
#[derive(Debug)]
pub(crate) struct Root {
    pub path: PathBuf,
    /// Its name in the bundle. Empty if its content goes to the top.
    name: PathBuf,
}

/// The state of a choice at one path.
pub(crate) trait Filter: Sized {
    /// Whether the walk passes over what it may not read, has already, or has no room for. Otherwise these are errors.
    const IS_LENIENT: bool = false;

    /// `None` if nothing at or below this name is wanted.
    fn child(&self, name: &OsStr, is_folder: bool) -> Result<Option<Self>>;

    /// Asked for each file, link and folder. A folder that it does not take comes along if something in it does.
    fn take(&self) -> bool {
        true
    }
}

/// A file or folder that is left out.
#[derive(Debug)]
pub struct Ignored {
    /// As it would be in the bundle.
    pub path: PathBuf,
    /// The file that has the rule.
    pub by: PathBuf,
}

impl Selection {
    /// Adds a file or folder under its own name. If `path` is a link it is followed; links below it are not.
    pub fn add_path(&mut self, path: &Path) -> Result<()> {
        let stat = rustix::fs::stat(path).map_err(|error| Error::file("read", path, error))?;
        let named = match path.file_name() {
            Some(_) => path.to_owned(),
            None => fs::canonicalize(path).map_err(|error| Error::file("read", path, error))?,
        };
        let name = named
            .file_name()
            .ok_or_else(|| Error::Invalid(format!("{} has no name to be sent under", path.display())))?;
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

    /// Entries that are not folders.
    pub fn files(&self) -> u64 {
        self.tree.files()
    }

    /// Bytes of file contents.
    pub fn bytes(&self) -> u64 {
        self.tree.bytes()
    }

    /// It has not even a folder.
    pub fn is_empty(&self) -> bool {
        self.tree.entries().is_empty()
    }

    /// The sockets, FIFOs and devices that were met, by their paths on this machine.
    pub fn left_out(&self) -> &[PathBuf] {
        &self.left_out
    }

    /// The paths that the files get, in order.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.tree.entries().iter().filter(|(_, (meta, _))| meta.kind != Kind::Directory).map(|(path, _)| &**path)
    }

    /// The links that lead outside or nowhere if these selections are unpacked into one folder, one after the other.
    pub fn dangling_links(all: &[Self]) -> Vec<PathBuf> {
        let kind_of = |path: &Path| all.iter().rev().find_map(|one| Some(one.tree.entries().get(path)?.0.kind.clone()));
        let entries = all.iter().flat_map(|one| one.tree.entries());
        let links = entries.filter(|(_, (meta, _))| matches!(meta.kind, Kind::Link(_))).map(|(path, _)| path);
        links.filter(|path| link::way(path, &kind_of).is_none()).map(|path| path.to_path_buf()).collect()
    }

    /// With a lenient filter. Returns whether there was room for all entries. Their sizes are not checked.
    pub(crate) fn add_what_fits(&mut self, folder: &Path, filter: &impl Filter) -> Result<bool> {
        self.roots.push(Root { path: folder.to_owned(), name: PathBuf::new() });
        self.walk(open_root(folder)?, Path::new(""), filter)?;
        Ok(!std::mem::take(&mut self.has_overflowed))
    }

    #[cfg(feature = "ignore")]
    pub(crate) fn add_below(&mut self, folder: &Path, filter: &impl Filter) -> Result<()> {
        self.roots.push(Root { path: folder.to_owned(), name: PathBuf::new() });
        self.walk(open_root(folder)?, Path::new(""), filter)?;
        self.tree.check()
    }

    /// Adds from a folder of the last root, whose path in the bundle is `at`. Returns whether it took something.
    fn walk<F: Filter>(&mut self, folder: OwnedFd, at: &Path, filter: &F) -> Result<bool> {
        let mut listing = Dir::new(folder).map_err(|error| self.unreadable(at, error))?;
        let mut took = false;
        while let Some(item) = listing.read() {
            let item = item.map_err(|error| self.unreadable(at, error))?;
            let name = OsStr::from_bytes(item.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }
            let folder = listing.fd().map_err(|error| self.unreadable(at, error))?;
            let path = at.join(name);
            let stat = || {
                rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW)
                    .map_err(|error| self.unreadable(&path, error))
            };
            let file_type = match item.file_type() {
                FileType::Unknown => FileType::from_raw_mode(stat()?.st_mode),
                known => known,
            };
            let Some(filter) = filter.child(name, file_type == FileType::Directory)? else { continue };
            if F::IS_LENIENT && is_denied(folder, name, file_type) {
                self.denied.get_or_insert_with(|| path.clone());
                continue;
            }
            let is_known = F::IS_LENIENT && self.tree.entries().contains_key(&*path);
            if F::IS_LENIENT && !is_known && !self.tree.has_room_for(&path) {
                self.has_overflowed |= filter.take() || file_type == FileType::Directory;
                continue;
            }
            let stat = stat()?;
            let (kind, took_below) = match FileType::from_raw_mode(stat.st_mode) {
                FileType::RegularFile => (Kind::File, false),
                FileType::Symlink => {
                    let target = rustix::fs::readlinkat(folder, name, Vec::new())
                        .map_err(|error| self.unreadable(&path, error))?;
                    (Kind::Link(path_of(target.as_bytes()).to_owned()), false)
                }
                FileType::Directory => {
                    // Before going down: this bounds the recursion.
                    check_entry(&path, &meta(Kind::Directory, &stat))?;
                    let below = open_folder(folder, name).map_err(|error| self.unreadable(&path, error))?;
                    (Kind::Directory, self.walk(below, &path, &filter)?)
                }
                _ => {
                    self.left_out.push(self.last_root().source(&path));
                    continue;
                }
            };
            if filter.take() || took_below {
                if !is_known {
                    self.insert(&path, kind, &stat)?;
                }
                took = true;
            }
        }
        Ok(took)
    }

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
            // One file in two ways. If a link was also named, and so followed, its content is wanted.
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
    /// The way from this root to an entry. Empty for the root itself.
    pub fn way_to<'a>(&self, entry: &'a Path) -> &'a Path {
        entry.strip_prefix(&self.name).expect("an entry lies below its root")
    }

    /// The path of an entry on this machine.
    pub fn source(&self, entry: &Path) -> PathBuf {
        self.path.iter().chain(self.way_to(entry)).collect()
    }

    /// For an entry that was there a moment ago.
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

const FOLDER: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

pub(crate) fn open_root(path: &Path) -> Result<OwnedFd> {
    rustix::fs::open(path, FOLDER, Mode::empty()).map_err(|error| Error::file("open the folder", path, error))
}

/// Fails if `name` is a link.
pub(crate) fn open_folder(parent: impl AsFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    rustix::fs::openat(parent, name, FOLDER | OFlags::NOFOLLOW, Mode::empty())
}

fn is_denied(folder: impl AsFd, name: &OsStr, file_type: FileType) -> bool {
    let is_read = matches!(file_type, FileType::RegularFile | FileType::Directory);
    let flags = if is_read { OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY } else { OFlags::PATH };
    matches!(
        rustix::fs::openat(folder, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()),
        Err(Errno::ACCESS)
    )
}

struct Everything;

impl Filter for Everything {
    fn child(&self, _: &OsStr, _: bool) -> Result<Option<Self>> {
        Ok(Some(Self))
    }
}
