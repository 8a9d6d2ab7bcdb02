//! Writes the entries of a bundle into a directory.
//!
//! No path below that directory is ever resolved: each system call takes an open directory and one name, and follows no
//! links. So nothing is written elsewhere, even if links exist there or appear concurrently.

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
use crate::selection::{open_dir, open_root};
use crate::{Entry, Error, Index, Kind, Pattern, Reader, Result, link};

/// Larger files are written under a temporary name and then renamed, so that a killed process leaves no partial file
/// under the real name.
const MAX_IN_PLACE_BYTES: u64 = 1 << 20;
/// Bounds the work of matching paths through links.
const MAX_PATHS_THROUGH_LINKS: usize = 1_000_000;

/// Which entries of a bundle to unpack, and into which subdirectory.
#[derive(Clone, Copy, Debug)]
pub struct UnpackOptions<'a> {
    /// A relative path that is prepended to each entry. It may be empty.
    pub prefix: &'a Path,
    /// Matched against paths without the prefix. If empty, all entries are unpacked.
    pub patterns: &'a [Pattern],
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unpacked {
    /// The number of files and links.
    pub files: u64,
    /// The total size of all files, in bytes.
    pub bytes: u64,
    /// For each pattern, whether it matched an entry.
    pub matched: Vec<bool>,
    /// The links that were written, without the prefix.
    pub links: Vec<PathBuf>,
}

impl Default for UnpackOptions<'_> {
    fn default() -> Self {
        Self { prefix: Path::new(""), patterns: &[] }
    }
}

impl UnpackOptions<'_> {
    /// Whether `path` is wanted. Also records in `matched` which patterns match it.
    fn matches(&self, path: &Path, matched: &mut [bool]) -> bool {
        let mut wanted = self.patterns.is_empty();
        for (pattern, matched) in self.patterns.iter().zip(matched) {
            let is_redundant = wanted && *matched;
            if !is_redundant && pattern.matches(path) {
                wanted = true;
                *matched = true;
            }
        }
        wanted
    }
}

/// Selects the entries whose path `wanted` accepts, plus their link targets and parent directories. Returns them in
/// index order, with their totals. `wanted` is called for every entry.
pub fn choose_if<'i>(index: &'i Index, wanted: &mut dyn FnMut(&Path) -> bool) -> (Vec<&'i Entry>, Unpacked) {
    let mut is_wanted: Vec<_> = index.entries().iter().map(|entry| wanted(&entry.path)).collect();
    if is_wanted.contains(&false) {
        let traversed = mark_through_links(index, &mut is_wanted, wanted);
        add_targets(index, &mut is_wanted);
        // Mark the traversed links only after `add_targets`, which would otherwise select their whole targets.
        for position in traversed {
            is_wanted[position] = true;
        }
    }

    // Collect the wanted entries and their parent directories. In reverse order, a directory directly follows its
    // content, so it is needed exactly if it is the parent of the entry that was chosen last.
    let mut chosen: Vec<&Entry> = Vec::new();
    let mut total = Unpacked::default();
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

fn link_chain(index: &Index, link: &Path) -> Vec<PathBuf> {
    link::resolve(link, &|path| Some(index.find(path)?.kind.clone())).unwrap_or_default()
}

/// The positions of the entry `top` and its descendants.
fn subtree(entries: &[Entry], top: &Path) -> Range<usize> {
    let first = entries.partition_point(|entry| entry.path.as_path() < top);
    first..first + entries[first..].partition_point(|entry| entry.path.starts_with(top))
}

/// Marks the entries that are wanted under another path: `run7/a.log`, if `wanted` accepts `latest/a.log` and `latest`
/// links to `run7`. Returns the positions of such links in the index.
fn mark_through_links(index: &Index, is_wanted: &mut [bool], wanted: &mut dyn FnMut(&Path) -> bool) -> Vec<usize> {
    let entries = index.entries();
    let mut traversed = Vec::new();
    let mut budget = MAX_PATHS_THROUGH_LINKS;

    let links: Vec<_> = (0..entries.len())
        .filter(|position| !is_wanted[*position] && matches!(entries[*position].kind, Kind::Link(_)))
        .collect();
    for link in links.into_iter().map(|position| &entries[position].path) {
        let mut chain = link_chain(index, link);
        let Some(target) = chain.pop().filter(|target| !link.starts_with(target)) else { continue };

        for position in subtree(entries, &target).skip(1).take(budget) {
            budget -= 1;
            let path_through_link = link.join(entries[position].path.strip_prefix(&target).unwrap_or(&target));
            if wanted(&path_through_link) {
                is_wanted[position] = true;
                traversed.extend(chain.drain(..).map(|link| subtree(entries, &link).start));
            }
        }
    }
    traversed
}

/// Marks everything that the wanted links resolve to, recursively.
fn add_targets(index: &Index, is_wanted: &mut [bool]) {
    let entries = index.entries();
    let is_link = |position: &usize| matches!(entries[*position].kind, Kind::Link(_));
    let mut links: Vec<_> = (0..entries.len()).filter(|position| is_wanted[*position]).filter(is_link).collect();
    let mut added = BTreeSet::new();

    while let Some(link) = links.pop().map(|position| &entries[position].path) {
        for target in link_chain(index, link) {
            if link.starts_with(&target) || !added.insert(target.clone()) {
                continue;
            }

            for position in subtree(entries, &target) {
                let is_new = !std::mem::replace(&mut is_wanted[position], true);
                if is_new && entries[position].path != target && is_link(&position) {
                    links.push(position);
                }
            }
        }
    }
}

/// Fails if unpacking the target of a link would overwrite a file that was edited locally.
pub fn check_edits(index: &Index, entries: &[&Entry], to: &Path, submitted: Option<SystemTime>) -> Result<()> {
    let mut checked = BTreeSet::new();
    for link in entries.iter().filter(|entry| matches!(entry.kind, Kind::Link(_))).map(|entry| &entry.path) {
        // Check each target once. Skip the root, and targets in the same top-level directory as their link.
        let Some(target) = link_chain(index, link).pop() else { continue };
        let is_elsewhere = target.iter().next().is_some_and(|top| !link.starts_with(top));
        if !is_elsewhere || !checked.insert(target.clone()) {
            continue;
        }

        for entry in &index.entries()[subtree(index.entries(), &target)] {
            let path = to.join(&entry.path);
            if entry.kind == Kind::File && was_edited(&path, entry, submitted) {
                let link = link.display();
                let message = format!(
                    "{} has changed here, and the target of the link {link} would overwrite it",
                    path.display()
                );
                return Err(Error::Invalid(message));
            }
        }
    }
    Ok(())
}

/// Whether the local file differs from `entry`, and is newer than either the entry or the job's submission.
fn was_edited(path: &Path, entry: &Entry, submitted: Option<SystemTime>) -> bool {
    let Ok(local) = fs::symlink_metadata(path) else { return false };
    let Ok(modified) = local.modified() else { return false };

    let same_second = entry.modified..entry.modified + Duration::from_secs(1);
    let is_same = local.len() == entry.size && same_second.contains(&modified);
    !is_same && (modified > entry.modified || submitted.is_some_and(|submitted| modified > submitted))
}

/// Fails if [`unpack`] would replace a file, link or directory with an entry of another kind.
pub fn check_kinds(entries: &[&Entry], to: &Path, prefix: &Path) -> Result<()> {
    let prefix = relative(prefix)?;
    if entries.is_empty() {
        return Ok(());
    }

    let mut dir = to.to_owned();
    for name in &prefix {
        dir.push(name);
        check_kind(&dir, &Kind::Directory)?;
    }
    entries.iter().try_for_each(|entry| check_kind(&dir.join(&entry.path), &entry.kind))
}

fn check_kind(path: &Path, kind: &Kind) -> Result<()> {
    let old = match fs::symlink_metadata(path) {
        Ok(existing) if existing.is_dir() => "directory",
        Ok(existing) if existing.is_symlink() => "link",
        Ok(_) => "file",
        Err(_) => return Ok(()),
    };
    let new = match kind {
        Kind::Directory => "directory",
        Kind::Link(_) => "link",
        Kind::File => "file",
    };

    if old == new {
        return Ok(());
    }
    Err(Error::Invalid(format!("{} is a {old}, and a {new} of that name would replace it", path.display())))
}

/// Unpacks a bundle into `to`, which is created if needed. The prefix is created only if an entry is selected.
/// `progress` gets the running total of content bytes.
///
/// An existing file or link is replaced, atomically unless the new entry is a directory. An existing directory is never
/// replaced, and keeps its mode. After an error, complete files remain and the incomplete one is removed. Nothing is
/// synced.
pub fn unpack(
    source: impl Read + Seek,
    to: &Path,
    options: &UnpackOptions<'_>,
    progress: &mut dyn FnMut(u64),
) -> Result<Unpacked> {
    let mut matched = vec![false; options.patterns.len()];
    let total = unpack_if(source, to, options.prefix, &mut |path| options.matches(path, &mut matched), progress)?;
    Ok(Unpacked { matched, ..total })
}

/// Like [`unpack`], for the entries that [`choose_if`] selects. `wanted` gets paths without the prefix.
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

    // Write directories and files first, and links in a second pass.
    let mut written = 0;
    for entry in &chosen {
        match entry.kind {
            Kind::Directory => target.enter(&entry.path)?,
            Kind::File => target.write_file(entry, &mut |write| {
                reader.read(entry, 0..entry.size, &mut |bytes| {
                    write(bytes)?;
                    written += bytes.len() as u64;
                    progress(written);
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

    // Closing the directories sets their final modes and times.
    target.close_to(0)?;
    Ok(total)
}

type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<()>;

/// The destination directory, and the stack of open directories below it.
struct Target<'a> {
    index: &'a Index,
    root: OwnedFd,
    /// The path of the innermost open directory, for error messages.
    path: PathBuf,
    dirs: Vec<OpenDir<'a>>,
    /// How many of the open directories belong to the prefix.
    prefix_len: usize,
}

/// An open directory. It is kept writable for its owner, and gets its final mode and time when it is closed.
struct OpenDir<'a> {
    name: &'a OsStr,
    fd: OwnedFd,
    /// `None` for the directories of the prefix.
    entry: Option<&'a Entry>,
    /// The mode to restore, if the directory had to be made writable.
    restore_mode: Option<Mode>,
    is_new: bool,
}

impl<'a> Target<'a> {
    fn open(to: &Path, index: &'a Index) -> Result<Self> {
        let root = open_root(to).or_else(|_| {
            fs::create_dir_all(to).map_err(|error| Error::file("create the folder", to, error))?;
            open_root(to)
        })?;
        Ok(Self { index, root, path: to.to_owned(), dirs: Vec::new(), prefix_len: 0 })
    }

    fn current(&self) -> BorrowedFd<'_> {
        self.dirs.last().map_or(&self.root, |dir| &dir.fd).as_fd()
    }

    fn enter_prefix(&mut self, prefix: &'a Path) -> Result<()> {
        prefix.iter().try_for_each(|name| self.push(name, None))?;
        self.prefix_len = self.dirs.len();
        Ok(())
    }

    /// Makes a directory of the bundle the current one.
    fn enter(&mut self, dir: &'a Path) -> Result<()> {
        let shared = self.dirs[self.prefix_len..].iter().zip(dir).take_while(|(open, name)| open.name == *name).count();
        self.close_to(self.prefix_len + shared)?;
        for (depth, name) in dir.iter().enumerate().skip(shared) {
            self.push(name, self.index.find(dir.iter().take(depth + 1).collect::<PathBuf>()))?;
        }
        Ok(())
    }

    fn push(&mut self, name: &'a OsStr, entry: Option<&'a Entry>) -> Result<()> {
        let mode = Mode::from_raw_mode(entry.map_or(0o777, |entry| entry.mode)) | Mode::RWXU;
        let opened = open_or_create_dir(self.current(), name, mode);
        let dir = opened.map_err(|error| Error::file("create the folder", &self.path.join(name), error))?;
        self.path.push(name);
        self.dirs.push(OpenDir { entry, ..dir });
        Ok(())
    }

    /// Closes directories until only `depth` remain open.
    fn close_to(&mut self, depth: usize) -> Result<()> {
        while self.dirs.len() > depth
            && let Some(dir) = self.dirs.pop()
        {
            let result = match (dir.entry, dir.restore_mode) {
                (Some(entry), _) if dir.is_new => set_mode_and_time(dir.fd.as_fd(), entry),
                (entry, restore_mode) => {
                    let timed = entry.map_or(Ok(()), |entry| rustix::fs::futimens(&dir.fd, &times(entry)));
                    timed.and(restore_mode.map_or(Ok(()), |mode| rustix::fs::fchmod(&dir.fd, mode)))
                }
            };
            if_permitted(result).map_err(|error| Error::file("set the mode and time of", &self.path, error))?;
            self.path.pop();
        }
        Ok(())
    }

    fn write_file(&mut self, entry: &'a Entry, content: &mut dyn FnMut(Sink<'_>) -> Result<()>) -> Result<()> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let create = |dir: BorrowedFd<'_>, name: &OsStr| rustix::fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR);
        self.create_entry(entry, create, |fd, path| {
            let mut file = File::from(fd);
            content(&mut |bytes| file.write_all(bytes).map_err(|error| Error::file("write", path, error)))?;
            if_permitted(set_mode_and_time(file.as_fd(), entry))
                .map_err(|error| Error::file("set the mode and time of", path, error))
        })
    }

    fn write_link(&mut self, entry: &'a Entry, to: &Path) -> Result<()> {
        let create = |dir: BorrowedFd<'_>, name: &OsStr| {
            rustix::fs::symlinkat(to, dir, name)?;
            if_permitted(rustix::fs::utimensat(dir, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW))
        };
        self.create_entry(entry, create, |(), _| Ok(()))
    }

    /// Creates and fills an entry. If the entry is large or its name exists, it is written under a temporary name and
    /// then renamed.
    fn create_entry<T>(
        &mut self,
        entry: &'a Entry,
        create: impl Fn(BorrowedFd<'_>, &OsStr) -> Result<T, Errno>,
        fill: impl FnOnce(T, &Path) -> Result<()>,
    ) -> Result<()> {
        static NEXT_TEMPORARY: AtomicU64 = AtomicU64::new(0);

        self.enter(parent(&entry.path))?;
        let dir = self.current();
        let name = entry.path.file_name().expect("the index has only plain names");
        let path = self.path.join(name);

        // Create the entry. As long as the name is taken, retry with a new temporary name.
        let mut actual_name = name.to_owned();
        let mut needs_temp_name = entry.size > MAX_IN_PLACE_BYTES;
        let created = loop {
            if needs_temp_name {
                if is_dir(dir, name) {
                    let path = path.display();
                    return Err(Error::Invalid(format!(
                        "{path} is a folder, and a file of that name cannot replace it"
                    )));
                }
                actual_name =
                    format!(".hodei-{}-{}", std::process::id(), NEXT_TEMPORARY.fetch_add(1, Ordering::Relaxed)).into();
            }
            match create(dir, &actual_name) {
                Err(Errno::EXIST) => needs_temp_name = true,
                other => break other.map_err(|error| Error::file("create", &path, error))?,
            }
        };

        // Write the content, and move the entry to its real name. Remove it if either step fails.
        let mut placed = fill(created, &path);
        if placed.is_ok() && actual_name != name {
            placed = rustix::fs::renameat(dir, &actual_name, dir, name)
                .map_err(|error| Error::file("replace", &path, error));
        }
        if placed.is_err() {
            let _ = rustix::fs::unlinkat(dir, &actual_name, AtFlags::empty());
        }
        placed
    }
}

impl Drop for Target<'_> {
    /// Restores the modes of read-only directories, even after an error.
    fn drop(&mut self) {
        let _ = self.close_to(0);
    }
}

/// Opens a directory, and makes it writable for its owner. A missing directory is created, replacing any file or link
/// of that name.
fn open_or_create_dir<'a>(parent: BorrowedFd<'_>, name: &'a OsStr, mode: Mode) -> Result<OpenDir<'a>, Errno> {
    let create = || match rustix::fs::mkdirat(parent, name, mode) {
        Ok(()) | Err(Errno::EXIST) => open_dir(parent, name),
        Err(error) => Err(error),
    };

    // `NOENT` means that the name is free. `NOTDIR` and `LOOP` mean that it belongs to a file or a link.
    let opened = open_dir(parent, name);
    let is_new = matches!(opened, Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP));
    let opened = match opened {
        Err(Errno::NOENT) => create(),
        Err(Errno::NOTDIR | Errno::LOOP) => {
            rustix::fs::unlinkat(parent, name, AtFlags::empty()).and_then(|()| create())
        }
        other => other,
    };

    // Give the owner full access, and remember the old mode so that it can be restored.
    let (fd, old_mode) = match opened {
        Ok(fd) => {
            let old_mode = Mode::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode);
            if !old_mode.contains(Mode::RWXU) {
                if_permitted(rustix::fs::fchmod(&fd, old_mode | Mode::RWXU))?;
            }
            (fd, old_mode)
        }
        Err(Errno::ACCESS) => {
            let old_mode = grant_owner_access(parent, name)?;
            (open_dir(parent, name)?, old_mode)
        }
        Err(error) => return Err(error),
    };

    let restore_mode = (!old_mode.contains(Mode::RWXU)).then_some(old_mode);
    Ok(OpenDir { name, fd, entry: None, restore_mode, is_new })
}

/// Does `chmod u+rwx` on a directory that cannot be opened for reading. Returns the previous mode.
fn grant_owner_access(parent: BorrowedFd<'_>, name: &OsStr) -> Result<Mode, Errno> {
    // `O_PATH` needs no permission on the directory itself.
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let fd = rustix::fs::openat(parent, name, flags, Mode::empty()).map_err(|_| Errno::ACCESS)?;
    let old_mode = Mode::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode);

    // Go through `/proc`, because `fchmod` rejects an `O_PATH` descriptor and `fchmodat` would follow a link.
    rustix::fs::chmod(format!("/proc/self/fd/{}", fd.as_raw_fd()), old_mode | Mode::RWXU).map_err(|_| Errno::ACCESS)?;
    Ok(old_mode)
}

fn is_dir(parent: BorrowedFd<'_>, name: &OsStr) -> bool {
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

/// Ignores a denied change of mode or time: a shared directory may belong to another user, and some file systems have
/// no modes.
fn if_permitted(result: Result<(), Errno>) -> Result<(), Errno> {
    if matches!(result, Err(Errno::PERM | Errno::NOTSUP)) { Ok(()) } else { result }
}
