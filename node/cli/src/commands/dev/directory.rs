//! The directory of a `dev` cluster, and the client configuration that points to it. `dev` removes both on exit.
//!
//! If `dev` is killed, its directory stays, and the next `dev` removes it. A lock file shows whether a cluster still
//! runs: `dev` locks it, and each process of the cluster inherits the lock. So the lock is free only once all of them
//! have exited.

use std::{
    env,
    fs::{self, File, OpenOptions, Permissions},
    io,
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    },
    path::{Path, PathBuf},
};

use hodei_common::durable;
use uuid::Uuid;

use crate::{
    client_file::{self, SetDefaultOutcome},
    exit::Failure,
    output,
};

const PREFIX: &str = "hodei-dev-";
/// This file is locked as long as any process of the cluster runs.
const LOCK: &str = "dev.lock";

/// A directory that is removed when dropped.
pub struct ClusterDirectory {
    path: PathBuf,
    /// The directories that `dev` had to create for `path`, innermost first.
    created: Vec<PathBuf>,
    lock: File,
}

impl ClusterDirectory {
    /// Uses the given directory, which must be empty or missing, or creates a temporary one. First removes the
    /// leftovers of a killed `dev`.
    pub fn create(given: Option<&Path>) -> Result<Self, Failure> {
        let path = match given {
            Some(path) => std::path::absolute(path).map_err(|error| Failure::bad_input(error.to_string()))?,
            None => {
                reclaim_below(&env::temp_dir());
                env::temp_dir().join(format!("{PREFIX}{}", Uuid::new_v4().simple()))
            }
        };

        let fail = |error: io::Error| Failure::bad_input(format!("cannot use {}: {error}", path.display()));
        let created = durable::create_directory(&path).map_err(fail)?;
        for dir in &created {
            allow_traversal(dir).map_err(fail)?;
        }

        reclaim(&path);
        if fs::read_dir(&path).map_err(fail)?.next().is_some() {
            return Err(Failure::bad_input(format!("{} is not empty", path.display())));
        }

        let lock = lock(&path).map_err(fail)?;
        Ok(Self { path, created, lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The lock that every process of the cluster inherits.
    pub fn lock(&self) -> BorrowedFd<'_> {
        self.lock.as_fd()
    }
}

impl Drop for ClusterDirectory {
    fn drop(&mut self) {
        let removed = remove_contents(&self.path);
        durable::remove_created_directories(&self.created);
        if let Err(error) = removed {
            output::note(format_args!("warning: {} is left behind: {error}", self.path.display()));
        }
    }
}

/// If `dev` runs as root, lets other users traverse `dir`, but not list it. Jobs may then run as other users, and
/// their working directories are below `dir`.
fn allow_traversal(dir: &Path) -> io::Result<()> {
    if nix::unistd::geteuid().is_root() { fs::set_permissions(dir, Permissions::from_mode(0o711)) } else { Ok(()) }
}

/// Creates the lock file. It is locked before it gets its final name, so another `dev` never finds it unlocked.
fn lock(dir: &Path) -> io::Result<File> {
    let temporary = dir.join("dev.lock.new");
    let file = OpenOptions::new().write(true).create_new(true).mode(durable::SECRET).open(&temporary)?;
    file.try_lock().map_err(io::Error::from)?;
    fs::rename(temporary, dir.join(LOCK))?;
    Ok(file)
}

/// Removes this user's temporary directories whose clusters do not run any more.
fn reclaim_below(base: &Path) {
    let entries = fs::read_dir(base).into_iter().flatten().flatten();
    for path in entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX)).map(|e| e.path()) {
        // The temporary directory is world-writable, so skip symlinks and the directories of other users.
        let own = fs::symlink_metadata(&path)
            .is_ok_and(|meta| meta.is_dir() && meta.uid() == nix::unistd::geteuid().as_raw());
        if own && reclaim(&path) && fs::remove_dir(&path).is_ok() {
            output::note(format_args!("removed {}, left by a `dev` that was killed", path.display()));
        }
    }
}

/// Removes the files of a dead cluster from a directory, and no other files. Returns whether there was such a cluster.
fn reclaim(dir: &Path) -> bool {
    let Ok(lock) = File::open(dir.join(LOCK)) else { return false };
    if lock.try_lock().is_err() {
        return false;
    }

    let is_numbered =
        |name: &str, prefix: &str| name.strip_prefix(prefix).is_some_and(|number| number.parse::<u16>().is_ok());
    let is_process = |name: &str| is_numbered(name, "node") || is_numbered(name, "agent");
    let is_leftover =
        |name: &str| is_process(name) || name.strip_suffix(".log").is_some_and(is_process) || name == "config";
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if is_leftover(&entry.file_name().to_string_lossy()) {
            let _ = remove(&entry);
        }
    }

    // Remove the lock file last, so that the next `dev` can finish an interrupted cleanup.
    fs::remove_file(dir.join(LOCK)).is_ok()
}

fn remove(entry: &fs::DirEntry) -> io::Result<()> {
    if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) }
}

fn remove_contents(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        remove(&entry?)?;
    }
    Ok(())
}

/// The `client.toml` that `dev` has written. It is removed on drop.
pub struct ClientDefault {
    path: PathBuf,
    text: String,
}

impl ClientDefault {
    /// Sets the user's default cluster if there is none. Otherwise, prints how to use the cluster.
    pub async fn set(servers: &[String], identity: &Path) -> Option<Self> {
        match client_file::set_default(client_file::DEV_HEADER, servers, identity).await {
            SetDefaultOutcome::Set { path, text } => return Some(Self { path, text }),
            SetDefaultOutcome::AlreadySet => {}
            SetDefaultOutcome::Failed(reason) => output::note(format_args!("warning: {reason}")),
        }
        output::note(format_args!("use it with: {}", client_file::exports(servers, identity)));
        None
    }
}

impl Drop for ClientDefault {
    fn drop(&mut self) {
        // Keep a file that has changed since `dev` wrote it.
        if !fs::read_to_string(&self.path).is_ok_and(|current| current == self.text) {
            return;
        }

        client_file::unlink_identity(&self.path, &self.text);
        let forgotten = hodei_client::known_servers::forget(&self.path);
        if let Err(error) = forgotten.and_then(|()| durable::remove(&self.path)) {
            output::note(format_args!("warning: {} is left behind: {error}", self.path.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_empty_and_goes() {
        let base = tempfile::tempdir().unwrap();
        let path = base.path().join("a/b");
        let directory = ClusterDirectory::create(Some(&path)).unwrap();
        fs::write(directory.path().join("file"), "").unwrap();
        assert_eq!(ClusterDirectory::create(Some(&path)).err().unwrap().exit, 2);
        drop(directory);
        assert_eq!(fs::read_dir(base.path()).unwrap().count(), 0);

        fs::write(base.path().join("file"), "").unwrap();
        let directory = ClusterDirectory::create(Some(base.path())).err().unwrap();
        assert!(directory.message.contains("is not empty"), "{directory}");
    }

    #[test]
    fn what_the_dead_have_left_goes_and_nothing_else() {
        let base = tempfile::tempdir().unwrap();
        let create = |name: &str| {
            let directory = ClusterDirectory::create(Some(&base.path().join(name))).unwrap();
            fs::create_dir(directory.path().join("node1")).unwrap();
            fs::write(directory.path().join("node1.log"), "").unwrap();
            directory
        };
        let killed = |directory: ClusterDirectory| {
            let path = directory.path().to_owned();
            // Only the lock goes with a process that is killed.
            let directory = std::mem::ManuallyDrop::new(directory);
            directory.lock.unlock().unwrap();
            path
        };
        let living = create("hodei-dev-living");
        let dead = killed(create("hodei-dev-dead"));
        let kept = killed(create("hodei-dev-kept"));
        fs::write(kept.join("notes"), "mine").unwrap();
        fs::create_dir(base.path().join("hodei-dev-strange")).unwrap();
        reclaim_below(base.path());
        assert!(living.path().join("node1").exists() && !dead.exists());
        assert_eq!(fs::read_dir(&kept).unwrap().count(), 1, "what is not dev's own stays");
        assert!(base.path().join("hodei-dev-strange").exists());
        // The same directory again.
        let again = killed(create("given"));
        drop(ClusterDirectory::create(Some(&again)).unwrap());
    }
}
