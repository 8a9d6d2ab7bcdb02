//! Writes the entries of a bundle into a folder.
//!
//! Below that folder no path is resolved: each call takes an open folder and one name, and follows no link. So nothing is
//! written elsewhere, whatever links are there or appear meanwhile.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;

use crate::entry::{parent, relative, since_epoch};
use crate::selection::{open_folder, open_root};
use crate::{Entry, Error, Index, Kind, Pattern, Reader, Result, link};

/// A larger file gets its name only when it is whole, so a process that is killed leaves no part of it under that name.
const MAX_IN_PLACE_BYTES: u64 = 1 << 20;
const MAX_ASKED_BEHIND_LINKS: usize = 1_000_000;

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
    /// The links that were written, without the prefix.
    pub links: Vec<PathBuf>,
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

/// The entries whose path `wanted` accepts, what their links lead to in the bundle, and the folders that all these lie in: in order,
/// and what they amount to. It is asked about every entry.
pub fn choose_if<'i>(index: &'i Index, wanted: &mut dyn FnMut(&Path) -> bool) -> (Vec<&'i Entry>, Unpacked) {
    let (mut chosen, mut total): (Vec<&Entry>, _) = (Vec::new(), Unpacked::default());
    let mut is_wanted: Vec<_> = index.entries().iter().map(|entry| wanted(&entry.path)).collect();
    if is_wanted.contains(&false) {
        let passed = add_behind_links(index, &mut is_wanted, wanted);
        add_targets(index, &mut is_wanted);
        for at in passed {
            is_wanted[at] = true;
        }
    }
    // Backwards, a folder comes right after all that is below it.
    for (entry, is_wanted) in index.entries().iter().zip(is_wanted).rev() {
        if is_wanted || chosen.last().is_some_and(|last| parent(&last.path) == entry.path) {
            total.files += u64::from(entry.kind != Kind::Directory);
            total.bytes += entry.size;
            chosen.push(entry);
        }
    }
    chosen.reverse();
    (chosen, total)
}

fn way_of(index: &Index, link: &Path) -> Vec<PathBuf> {
    link::way(link, &|path| Some(index.find(path)?.kind.clone())).unwrap_or_default()
}

/// The positions of an entry and of all below it.
fn below(entries: &[Entry], top: &Path) -> Range<usize> {
    let first = entries.partition_point(|entry| entry.path.as_path() < top);
    first..first + entries[first..].partition_point(|entry| entry.path.starts_with(top))
}

/// Adds what is wanted under its path through a link to a folder. Returns the links on these ways.
fn add_behind_links(index: &Index, is_wanted: &mut [bool], wanted: &mut dyn FnMut(&Path) -> bool) -> Vec<usize> {
    let entries = index.entries();
    let mut passed = Vec::new();
    let mut budget = MAX_ASKED_BEHIND_LINKS;
    let links: Vec<_> =
        (0..entries.len()).filter(|at| !is_wanted[*at] && matches!(entries[*at].kind, Kind::Link(_))).collect();
    for link in links.into_iter().map(|at| &entries[at].path) {
        let mut way = way_of(index, link);
        let Some(target) = way.pop().filter(|target| !link.starts_with(target)) else { continue };
        for at in below(entries, &target).skip(1).take(budget) {
            budget -= 1;
            if wanted(&link.join(entries[at].path.strip_prefix(&target).unwrap_or(&target))) {
                is_wanted[at] = true;
                passed.extend(way.drain(..).map(|link| below(entries, &link).start));
            }
        }
    }
    passed
}

fn add_targets(index: &Index, is_wanted: &mut [bool]) {
    let entries = index.entries();
    let is_link = |at: &usize| matches!(entries[*at].kind, Kind::Link(_));
    let mut links: Vec<_> = (0..entries.len()).filter(|at| is_wanted[*at]).filter(is_link).collect();
    let mut added = BTreeSet::new();
    while let Some(link) = links.pop().map(|at| &entries[at].path) {
        for target in way_of(index, link).into_iter().filter(|it| !link.starts_with(it) && added.insert(it.clone())) {
            for at in below(entries, &target) {
                let is_new = !std::mem::replace(&mut is_wanted[at], true);
                links.extend((is_new && entries[at].path != target).then_some(at).filter(is_link));
            }
        }
    }
}

/// Checks that no link brings a file over one that was edited here: after the job was `submitted`, or after the job's own.
pub fn check_edits(index: &Index, entries: &[&Entry], to: &Path, submitted: Option<SystemTime>) -> Result<()> {
    let mut checked = BTreeSet::new();
    for link in entries.iter().filter(|entry| matches!(entry.kind, Kind::Link(_))).map(|entry| &entry.path) {
        let target = way_of(index, link).pop().filter(|it| it.iter().next().is_some_and(|top| !link.starts_with(top)));
        let Some(target) = target.filter(|it| checked.insert(it.clone())) else { continue };
        for entry in index.entries()[below(index.entries(), &target)].iter().filter(|it| it.kind == Kind::File) {
            let Ok(found) = fs::symlink_metadata(to.join(&entry.path)) else { continue };
            let (Ok(time), next_second) = (found.modified(), entry.modified + Duration::from_secs(1)) else { continue };
            let is_same = found.len() == entry.size && (entry.modified..next_second).contains(&time);
            if !is_same && (time > entry.modified || submitted.is_some_and(|submitted| time > submitted)) {
                let path = to.join(&entry.path);
                let link = link.display();
                let why = format!("{} has changed here, and the link {link} brings another", path.display());
                return Err(Error::Invalid(why));
            }
        }
    }
    Ok(())
}

/// Checks that [`unpack`] would replace no file, link or folder by another kind of these.
pub fn check_kinds(entries: &[&Entry], to: &Path, prefix: &Path) -> Result<()> {
    let prefix = relative(prefix)?;
    let mut folders: Vec<_> =
        prefix.ancestors().filter(|it| !it.as_os_str().is_empty() && !entries.is_empty()).collect();
    folders.reverse();
    let name = |is_folder, is_link| {
        if is_folder {
            "directory"
        } else if is_link {
            "link"
        } else {
            "file"
        }
    };
    let check = |path: PathBuf, kind: &Kind| {
        let found = fs::symlink_metadata(&path).map(|found| name(found.is_dir(), found.is_symlink()));
        let new = name(*kind == Kind::Directory, matches!(kind, Kind::Link(_)));
        match found {
            Ok(old) if old != new => {
                Err(Error::Invalid(format!("{} is a {old}, and a {new} of that name would replace it", path.display())))
            }
            _ => Ok(()),
        }
    };
    folders.into_iter().try_for_each(|folder| check(to.join(folder), &Kind::Directory))?;
    entries.iter().try_for_each(|entry| check(to.join(&prefix).join(&entry.path), &entry.kind))
}

/// Creates `to`, and the prefix if an entry is chosen. `progress` gets the bytes of file contents that are done, in all.
///
/// A file or link that is in the way is replaced, in one step if by a file or link; a folder never is, and keeps its mode.
/// After an error, the files that were complete stay, and the incomplete one is gone. Nothing is synced.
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
    let (chosen, mut total) = choose_if(&index, wanted);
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
            total.links.push(entry.path.clone());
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
    is_new: bool,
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
        let (fd, locked, is_new) =
            opened.map_err(|error| Error::file("create the folder", &self.path.join(name), error))?;
        self.path.push(name);
        self.folders.push(Folder { name, fd, entry, locked, is_new });
        Ok(())
    }

    fn leave_to(&mut self, depth: usize) -> Result<()> {
        while self.folders.len() > depth
            && let Some(folder) = self.folders.pop()
        {
            let left = match (folder.entry, folder.locked) {
                (Some(entry), _) if folder.is_new => set_mode_and_time(folder.fd.as_fd(), entry),
                (entry, locked) => {
                    let timed = entry.map_or(Ok(()), |entry| rustix::fs::futimens(&folder.fd, &times(entry)));
                    timed.and(locked.map_or(Ok(()), |mode| rustix::fs::fchmod(&folder.fd, mode)))
                }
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
        let folder = self.current();
        let name = entry.path.file_name().expect("the index has only plain names");
        let path = self.path.join(name);
        let mut used = name.to_owned();
        let mut needs_other_name = entry.size > MAX_IN_PLACE_BYTES;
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

/// Opens a folder so that its owner can write to it, and returns the mode that it had if that was not so, and whether it is new.
fn make_folder(parent: BorrowedFd<'_>, name: &OsStr, mode: Mode) -> Result<(OwnedFd, Option<Mode>, bool), Errno> {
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
    let opened = open_folder(parent, name);
    let is_new = matches!(opened, Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP));
    let opened = match opened {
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
        return Ok((fd, locked, is_new));
    }
    // `fchmod` refuses such a handle, and `fchmodat` would follow a link.
    rustix::fs::chmod(format!("/proc/self/fd/{}", fd.as_raw_fd()), found | Mode::RWXU).map_err(|_| Errno::ACCESS)?;
    Ok((open_folder(parent, name)?, locked, is_new))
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
