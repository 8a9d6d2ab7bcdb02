//! The directories that give a [generated account](super::owners) its name in a [sandbox](super::sandbox).
//!
//! A mount on `/etc/passwd` would vanish when `useradd` replaces that file. So a sandbox covers all of `/etc` with a
//! mirror:
//!
//! ```text
//! passwd, group                    copies whose first line is the account's
//! hosts -> .machine/etc/hosts      every other file or directory, so a replacement shows at once
//! mtab -> ../proc/self/mounts      a link, as the machine has it
//! .machine/etc/                    here the sandbox mounts the machine's directory
//! .machine/usr -> /usr             for relative links that leave that directory
//! ```
//!
//! If nscd is running, glibc asks it instead of reading `/etc/passwd`. A mount over nscd's socket or its directory
//! would vanish when nscd restarts. So on a machine with nscd, `/run` has a mirror too, which omits that directory.
//!
//! All sandboxes of an account share its mirrors, which outlive the agent's process. [`Mirrors::refresh`] makes the
//! machine's new accounts and files visible to running jobs. All functions are blocking.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use parking_lot::Mutex;

use super::account::Account;
use crate::host::disk;

pub const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The directory in a mirror that stands for the machine's `/`.
pub const MACHINE_DIR: &str = ".machine";
const COPIED_FILES: [&str; 2] = ["/etc/passwd", "/etc/group"];
const NSCD_DIRECTORY: &str = "/run/nscd";
const NSCD_CONFIG: &str = "/etc/nscd.conf";

/// The first line of each file in [`COPIED_FILES`].
type Entries = [String; 2];
/// The inode number and ctime of each file and directory that mirrors are built from.
type Version = Vec<(u64, i64, i64)>;

pub struct Mirrors {
    /// Contains a subdirectory for each uid.
    dir: PathBuf,
    /// The inputs from which each subdirectory was last built. The lock is held during an update.
    known: Mutex<BTreeMap<PathBuf, (Entries, Version)>>,
}

/// The names of the top-level directories that a new sandbox replaces with mirrors, so that a generated account can be
/// looked up by name.
pub fn mirrored_dirs() -> &'static [&'static str] {
    let has_nscd = [NSCD_DIRECTORY, NSCD_CONFIG].iter().any(|path| Path::new(path).exists());
    if has_nscd { &["etc", "run"] } else { &["etc"] }
}

impl Mirrors {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, known: Mutex::default() }
    }

    /// Creates or updates the account's mirrors of the directories `names`. Returns the parent of the mirrors.
    pub fn ensure(&self, account: &Account, names: &[&str]) -> io::Result<PathBuf> {
        let Account { login, home, ids, .. } = account;
        let entries = [
            format!("{}:x:{}:{}::{home}:{}", login.name, ids.uid, ids.gid, login.shell),
            format!("{}:x:{}:", login.name, ids.gid),
        ];
        let root = self.dir.join(ids.uid.to_string());

        let mut known = self.known.lock();
        let version = version();
        let is_current = known
            .get(&root)
            .is_some_and(|(old_entries, old_version)| *old_entries == entries && Some(old_version) == version.as_ref());
        if !is_current || !names.iter().all(|name| root.join(name).exists()) {
            known.remove(&root);
            disk::ensure_dir(&self.dir, 0o700)?;
            update(&root, names, &entries)?;
            if let Some(version) = version {
                known.insert(root.clone(), (entries, version));
            }
        }
        Ok(root)
    }

    /// Removes the mirrors of an account that has no sandbox.
    pub fn remove(&self, account: &Account) -> io::Result<()> {
        let root = self.dir.join(account.ids.uid.to_string());
        let mut known = self.known.lock();
        known.remove(&root);
        fs::remove_dir_all(root)
    }

    /// Updates all mirrors whose sources have changed, including those that an earlier agent process has created.
    pub fn refresh(&self) {
        let version = version();
        for root in fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let mut known = self.known.lock();
            if known.get(&root).is_some_and(|(_, old_version)| Some(old_version) == version.as_ref()) {
                continue;
            }

            // Recover the account's passwd and group entries from the first lines of the existing copies.
            let [Some(user), Some(group)] = COPIED_FILES.map(|file| first_line(&copy_of(file, &root))) else {
                continue;
            };
            let entries = [user, group];
            if let Err(error) = update(&root, mirrored_dirs(), &entries) {
                tracing::debug!(dir = %root.display(), %error, "cannot update a mirror");
            } else if let Some(version) = &version {
                known.insert(root, (entries, version.clone()));
            }
        }
    }
}

/// The current version of the mirrors' sources. Returns `None` if a source has just changed: a second change could
/// then get the same ctime, and so would not change the version.
fn version() -> Option<Version> {
    let now = UNIX_EPOCH.elapsed().ok()?.as_secs().cast_signed();
    let version_of = |name: &&str| {
        let meta = fs::metadata(Path::new("/").join(name)).ok()?;
        (meta.ctime().abs_diff(now) > 1).then(|| (meta.ino(), meta.ctime(), meta.ctime_nsec()))
    };
    mirrored_dirs().iter().chain(&COPIED_FILES).chain(&["/"]).map(version_of).collect()
}

fn copy_of(file: &str, root: &Path) -> PathBuf {
    root.join(file.trim_start_matches('/'))
}

fn first_line(file: &Path) -> Option<String> {
    String::from_utf8_lossy(&fs::read(file).ok()?).lines().next().map(str::to_owned)
}

/// Updates the mirrors in `root`. Running jobs read them, so only entries that differ are replaced, each atomically.
fn update(root: &Path, names: &[&str], entries: &Entries) -> io::Result<()> {
    let staged = root.join("new");
    let _ = fs::remove_file(&staged);

    for name in names {
        let mirror = root.join(name);
        let mounted = Path::new(MACHINE_DIR).join(name);
        for dir in [&mirror, &mirror.join(MACHINE_DIR), &mirror.join(&mounted)] {
            disk::ensure_dir(dir, 0o755)?;
        }

        // Fill `.machine` with links to the other top-level directories, so that relative links such as `../usr`
        // resolve. The sandbox shows those directories at their usual paths.
        let host_root = Path::new("/");
        let mut siblings = links_to(host_root, host_root)?;
        siblings.retain(|other, _| other != name);
        set_links(&mirror.join(MACHINE_DIR), &siblings, &staged)?;

        // Fill the mirror with a link to each entry of the host's directory, which the sandbox shows at `mounted`.
        let links = links_to(&host_root.join(name), &mounted)?;
        set_links(&mirror, &links, &staged)?;
    }

    for (file, entry) in COPIED_FILES.iter().zip(entries) {
        // Put the account's line first, because lookups use the first match.
        let content = [format!("{entry}\n").into_bytes(), fs::read(file)?].concat();
        let copy = copy_of(file, root);
        let is_up_to_date = fs::read(&copy).is_ok_and(|existing| existing == content);
        if !is_up_to_date {
            fs::write(&staged, content)?;
            fs::set_permissions(&staged, Permissions::from_mode(fs::metadata(file)?.mode()))?;
            fs::rename(&staged, copy)?;
        }
    }
    Ok(())
}

/// The name and target of a symlink for each entry of `source`. In the sandbox, `source` is visible at `through`.
fn links_to(source: &Path, through: &Path) -> io::Result<BTreeMap<OsString, PathBuf>> {
    let mut links = BTreeMap::new();
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let path = entry.path();
        if path.ends_with(MACHINE_DIR) || COPIED_FILES.iter().chain([&NSCD_DIRECTORY]).any(|own| path == Path::new(own))
        {
            continue;
        }

        // Copy symlinks as they are: programs read the time zone from the target of `/etc/localtime`. Do not access
        // other entries, because a mount may hang.
        let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
        let target = if is_link { fs::read_link(&path).ok() } else { None };
        links.insert(entry.file_name(), target.unwrap_or_else(|| through.join(entry.file_name())));
    }
    Ok(links)
}

/// Makes `links` the only links in `dir`.
fn set_links(dir: &Path, links: &BTreeMap<OsString, PathBuf>, staged: &Path) -> io::Result<()> {
    for (name, target) in links {
        let link = dir.join(name);
        if !fs::read_link(&link).is_ok_and(|found| found == *target) {
            symlink(target, staged)?;
            fs::rename(staged, link)?;
        }
    }

    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_symlink() && !links.contains_key(&entry.file_name()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
