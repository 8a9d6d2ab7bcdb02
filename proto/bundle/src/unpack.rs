//! Writes the entries of a bundle into a folder.
//!
//! Below that folder no path is resolved: each call takes an open folder and one name, and follows no link. So nothing is
//! written elsewhere, whatever links are there or appear meanwhile.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;

use crate::entry::{parent, relative, since_epoch};
use crate::selection::{open_folder, open_root};
use crate::{Entry, Error, Index, Kind, Pattern, Reader, Result};

/// A larger file gets its name only when it is whole, so a process that is killed leaves no part of it under that name.
const MAX_IN_PLACE_BYTES: u64 = 1 << 20;

/// Which entries of a bundle are wanted, and under which folder.
#[derive(Clone, Copy, Debug)]
pub struct Unpack<'a> {
    /// Relative; may be empty.
    pub prefix: &'a Path,
    /// For paths without the prefix. None means all entries.
    pub patterns: &'a [Pattern],
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unpacked {
    /// Entries that are not folders.
    pub files: u64,
    /// Bytes of file contents.
    pub bytes: u64,
    /// For each pattern, whether it matched an entry.
    pub matched: Vec<bool>,
}

impl Default for Unpack<'_> {
    fn default() -> Self {
        Self { prefix: Path::new(""), patterns: &[] }
    }
}

impl Unpack<'_> {
    /// Notes in `matched` which patterns match.
    fn matches(&self, path: &Path, matched: &mut [bool]) -> bool {
        let mut wanted = self.patterns.is_empty();
        for (pattern, matched) in self.patterns.iter().zip(matched) {
            if !(wanted && *matched) && pattern.matches(path) {
                (wanted, *matched) = (true, true);
            }
        }
        wanted
    }
}

/// The entries whose path `wanted` accepts and the folders that they lie in, in order, and what they amount to. It is asked
/// about every entry.
pub fn choose_if<'i>(index: &'i Index, wanted: &mut dyn FnMut(&Path) -> bool) -> (Vec<&'i Entry>, Unpacked) {
    let (mut chosen, mut total): (Vec<&Entry>, _) = (Vec::new(), Unpacked::default());
    // Backwards, a folder comes right after all that is below it.
    for entry in index.entries().iter().rev() {
        if wanted(&entry.path) || chosen.last().is_some_and(|last| parent(&last.path) == entry.path) {
            total.files += u64::from(entry.kind != Kind::Directory);
            total.bytes += entry.size;
            chosen.push(entry);
        }
    }
    chosen.reverse();
    (chosen, total)
}

/// Creates `to`, and the prefix if an entry is chosen. `progress` gets the bytes of file contents that are done, in all.
///
/// A file or link that is in the way is replaced, in one step if by a file or link; a folder never is. After an error,
/// the files that were complete stay, and the incomplete one is gone. Nothing is synced.
pub fn unpack(
    source: impl Read + Seek,
    to: &Path,
    options: &Unpack<'_>,
    progress: &mut dyn FnMut(u64),
) -> Result<Unpacked> {
    let mut matched = vec![false; options.patterns.len()];
    let total = unpack_if(source, to, options.prefix, &mut |path| options.matches(path, &mut matched), progress)?;
    Ok(Unpacked { matched, ..total })
}

/// As [`unpack`], for the entries that [`choose_if`] chooses. `wanted` gets paths without the prefix.
pub fn unpack_if(
    source: impl Read + Seek,
    to: &Path,
    prefix: &Path,
    wanted: &mut dyn FnMut(&Path) -> bool,
    progress: &mut dyn FnMut(u64),
) -> Result<Unpacked> {
    let prefix = relative(prefix)?;
    let mut reader = Reader::new(source)?;
    let index = Arc::clone(reader.index());
    let (chosen, total) = choose_if(&index, wanted);
    let mut target = Target::open(to, &index)?;
    if chosen.is_empty() {
        return Ok(total);
    }
    target.enter_prefix(&prefix)?;
    let mut done = 0;
    for entry in &chosen {
        match entry.kind {
            Kind::Directory => target.enter(&entry.path)?,
            Kind::File => target.write_file(entry, &mut |write| {
                reader.read(entry, 0..entry.size, &mut |bytes| {
                    write(bytes)?;
                    done += bytes.len() as u64;
                    progress(done);
                    Ok(())
                })
            })?,
            Kind::Link(_) => {}
        }
    }
    for entry in &chosen {
        if let Kind::Link(to) = &entry.kind {
            target.write_link(entry, to)?;
        }
    }
    target.leave_to(0)?;
    Ok(total)
}

type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<()>;

/// The folder that is written into, and the open folders below it.
struct Target<'a> {
    index: &'a Index,
    root: OwnedFd,
    /// Of the innermost open folder, for messages.
    path: PathBuf,
    folders: Vec<Folder<'a>>,
    /// How many of the folders are the prefix.
    prefix_len: usize,
}

/// The owner may write to an open folder. It gets its mode and time when it is left.
struct Folder<'a> {
    name: &'a OsStr,
    fd: OwnedFd,
    /// `None` in the prefix.
    entry: Option<&'a Entry>,
    /// The mode that it had, if that kept its owner out.
    locked: Option<Mode>,
}

impl<'a> Target<'a> {
    fn open(to: &Path, index: &'a Index) -> Result<Self> {
        let root = open_root(to).or_else(|_| {
            fs::create_dir_all(to).map_err(|error| Error::file("create the folder", to, error))?;
            open_root(to)
        })?;
        Ok(Self { index, root, path: to.to_owned(), folders: Vec::new(), prefix_len: 0 })
    }

    fn current(&self) -> BorrowedFd<'_> {
        self.folders.last().map_or(&self.root, |folder| &folder.fd).as_fd()
    }

    fn enter_prefix(&mut self, prefix: &'a Path) -> Result<()> {
        prefix.iter().try_for_each(|name| self.push(name, None))?;
        self.prefix_len = self.folders.len();
        Ok(())
    }

    /// Makes a folder of the bundle the current one.
    fn enter(&mut self, folder: &'a Path) -> Result<()> {
        let shared =
            self.folders[self.prefix_len..].iter().zip(folder).take_while(|(open, name)| open.name == *name).count();
        self.leave_to(self.prefix_len + shared)?;
        for (depth, name) in folder.iter().enumerate().skip(shared) {
            self.push(name, self.index.find(folder.iter().take(depth + 1).collect::<PathBuf>()))?;
        }
        Ok(())
    }

    fn push(&mut self, name: &'a OsStr, entry: Option<&'a Entry>) -> Result<()> {
        let mode = Mode::from_raw_mode(entry.map_or(0o777, |entry| entry.mode)) | Mode::RWXU;
        let opened = make_folder(self.current(), name, mode);
        let (fd, locked) = opened.map_err(|error| Error::file("create the folder", &self.path.join(name), error))?;
        self.path.push(name);
        self.folders.push(Folder { name, fd, entry, locked });
        Ok(())
    }

    fn leave_to(&mut self, depth: usize) -> Result<()> {
        while self.folders.len() > depth
            && let Some(folder) = self.folders.pop()
        {
            let left = match (folder.entry, folder.locked) {
                (Some(entry), _) => set_mode_and_time(folder.fd.as_fd(), entry),
                (None, Some(mode)) => rustix::fs::fchmod(&folder.fd, mode),
                (None, None) => Ok(()),
            };
            if_permitted(left).map_err(|error| Error::file("set the mode and time of", &self.path, error))?;
            self.path.pop();
        }
        Ok(())
    }

    fn write_file(&mut self, entry: &'a Entry, content: &mut dyn FnMut(Sink<'_>) -> Result<()>) -> Result<()> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let create =
            |folder: BorrowedFd<'_>, name: &OsStr| rustix::fs::openat(folder, name, flags, Mode::RUSR | Mode::WUSR);
        self.place(entry, create, |fd, path| {
            let mut file = File::from(fd);
            content(&mut |bytes| file.write_all(bytes).map_err(|error| Error::file("write", path, error)))?;
            if_permitted(set_mode_and_time(file.as_fd(), entry))
                .map_err(|error| Error::file("set the mode and time of", path, error))
        })
    }

    fn write_link(&mut self, entry: &'a Entry, to: &Path) -> Result<()> {
        let create = |folder: BorrowedFd<'_>, name: &OsStr| {
            rustix::fs::symlinkat(to, folder, name)?;
            if_permitted(rustix::fs::utimensat(folder, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW))
        };
        self.place(entry, create, |(), _| Ok(()))
    }

    /// Creates and fills an entry: under its name if it is small and that is free, else under another, and then renames it.
    fn place<T>(
        &mut self,
        entry: &'a Entry,
        create: impl Fn(BorrowedFd<'_>, &OsStr) -> Result<T, Errno>,
        fill: impl FnOnce(T, &Path) -> Result<()>,
    ) -> Result<()> {
        static NEXT_TEMPORARY: AtomicU64 = AtomicU64::new(0);
        self.enter(parent(&entry.path))?;
        let (folder, name) = (self.current(), entry.path.file_name().expect("the index has only plain names"));
        let path = self.path.join(name);
        let (mut used, mut needs_other_name) = (name.to_owned(), entry.size > MAX_IN_PLACE_BYTES);
        let created = loop {
            if needs_other_name {
                if is_folder(folder, name) {
                    let path = path.display();
                    return Err(Error::Invalid(format!(
                        "{path} is a folder, and a file of that name cannot replace it"
                    )));
                }
                used =
                    format!(".hodei-{}-{}", std::process::id(), NEXT_TEMPORARY.fetch_add(1, Ordering::Relaxed)).into();
            }
            match create(folder, &used) {
                Err(Errno::EXIST) => needs_other_name = true,
                other => break other.map_err(|error| Error::file("create", &path, error))?,
            }
        };
        let mut placed = fill(created, &path);
        if placed.is_ok() && used != name {
            placed =
                rustix::fs::renameat(folder, &used, folder, name).map_err(|error| Error::file("replace", &path, error));
        }
        if placed.is_err() {
            let _ = rustix::fs::unlinkat(folder, &used, AtFlags::empty());
        }
        placed
    }
}

impl Drop for Target<'_> {
    /// After an error, read-only folders become so again.
    fn drop(&mut self) {
        let _ = self.leave_to(0);
    }
}

/// Opens a folder so that its owner can write to it, and returns the mode that it had if that was not so.
fn make_folder(parent: BorrowedFd<'_>, name: &OsStr, mode: Mode) -> Result<(OwnedFd, Option<Mode>), Errno> {
    let make = || match rustix::fs::mkdirat(parent, name, mode) {
        Err(Errno::EXIST) => Ok(()),
        other => other,
    };
    // A handle that needs no permission on the folder itself.
    let find = || {
        rustix::fs::openat(
            parent,
            name,
            OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )
    };
    let opened = match open_folder(parent, name) {
        Err(Errno::NOENT) => make().and_then(|()| open_folder(parent, name)),
        Err(Errno::NOTDIR | Errno::LOOP) => rustix::fs::unlinkat(parent, name, AtFlags::empty())
            .and_then(|()| make())
            .and_then(|()| open_folder(parent, name)),
        other => other,
    };
    let is_readable = !matches!(opened, Err(Errno::ACCESS));
    let fd = if is_readable { opened? } else { find().map_err(|_| Errno::ACCESS)? };
    let found = Mode::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode);
    let locked = (!found.contains(Mode::RWXU)).then_some(found);
    if is_readable {
        if locked.is_some() {
            if_permitted(rustix::fs::fchmod(&fd, found | Mode::RWXU))?;
        }
        return Ok((fd, locked));
    }
    // `fchmod` refuses such a handle, and `fchmodat` would follow a link.
    rustix::fs::chmod(format!("/proc/self/fd/{}", fd.as_raw_fd()), found | Mode::RWXU).map_err(|_| Errno::ACCESS)?;
    Ok((open_folder(parent, name)?, locked))
}

fn is_folder(parent: BorrowedFd<'_>, name: &OsStr) -> bool {
    rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_dir())
}

fn set_mode_and_time(fd: BorrowedFd<'_>, entry: &Entry) -> Result<(), Errno> {
    rustix::fs::futimens(fd, &times(entry)).and(rustix::fs::fchmod(fd, Mode::from_raw_mode(entry.mode)))
}

fn times(entry: &Entry) -> Timestamps {
    let modified = since_epoch(entry.modified);
    Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: modified.as_secs() as i64, tv_nsec: modified.subsec_nanos().into() },
    }
}

/// A shared folder may be somebody else's, and some file systems have no modes. The files still arrive.
fn if_permitted(result: Result<(), Errno>) -> Result<(), Errno> {
    if matches!(result, Err(Errno::PERM | Errno::NOTSUP)) { Ok(()) } else { result }
}
