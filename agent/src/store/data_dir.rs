//! The agent's data directory. Only one process at a time can hold it.
//!
//! ```text
//! lock                     locked while an agent runs
//! place                    distinguishes the directory from a copy
//! pki/                     certificates and keys
//! state                    the addresses of the cluster's nodes
//! reserve/                 disk space for the agent's own records
//! journal                  the intent and the result of each attempt
//! attempts/<job>-<n>/      the stored output of an attempt, and the final report of its watchdog
//! work/<job>-<n>/          the job's private directory; `files` below it is the job directory
//! work/first/              the private directory of a container's first job
//! work/job-<hash>/         the private directory of a job with checkpoints, in all its attempts and retries
//! work/<id>-<n>/           a private directory that several short jobs use, one after the other
//! work/of-<uid>/           for isolation: the gate, a directory that holds one user's private directories
//! work/<id>.tmp/           for isolation: the temporary files of a slot's jobs
//! users/<uid>              for isolation: a link that names the owner to whom this uid is assigned
//! homes/of-<uid>/home/     the home of that owner; `homes/<uid>` is a link to it
//! homes/of-<uid>/account   a link whose target is the account's name, for messages
//! mirrors/<uid>/           what the jobs of that owner see as `/etc`
//! slots/<id>/              a watchdog and its guardian
//! ```

use std::{
    fs::{self, OpenOptions, TryLockError},
    io,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use hodei_common::file_lock::FileLock;
use serde::{Deserialize, Serialize};

use super::{journal::Journal, key::AttemptKey};
use crate::{
    host::{disk, error::FatalError, job_dir, reserve::DiskReserve},
    process::owners::Owners,
};

/// The entries that are allowed in a data directory before its first use.
const INITIAL_ENTRIES: [&str; 3] = ["lock", FINGERPRINT, "lost+found"];

/// The file name of the CA bundle in [`DataDir::pki`].
pub const CA: &str = "ca.pem";
/// The file name of the agent's certificate chain, leaf first.
pub const CERT: &str = "cert.pem";
/// The file name of the agent's private key.
pub const KEY: &str = "key.pem";
/// The file with the [`Fingerprint`] of the directory.
const FINGERPRINT: &str = "place";

/// A data directory that this process has locked.
pub struct DataDir {
    root: PathBuf,
    journal: Journal,
    /// The lock, which is held as long as this value exists.
    _lock: FileLock,
}

/// The two directories of an attempt.
#[derive(Clone, Debug)]
pub struct AttemptDirs {
    /// The record directory, with the attempt's spooled output and its watchdog's final report.
    pub record: PathBuf,
    /// The job's private directory.
    pub private: PathBuf,
}

/// Facts about the cluster that persist across restarts of the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownCluster {
    /// The addresses of all nodes, as the last gateway reported them.
    pub peers: Vec<String>,
    /// When the cluster was recovered or restored, in Unix milliseconds; 0: never.
    pub recovered_at_ms: i64,
}

impl DataDir {
    /// Creates missing directories, takes the lock, and removes the permissions of other users.
    pub fn open(root: &Path) -> Result<Self, FatalError> {
        let to_exit = |error: &io::Error| FatalError::bad_input(format!("data directory {}: {error}", root.display()));
        disk::create_dir(root, mode()).map_err(|error| to_exit(&error))?;
        let root = root.canonicalize().map_err(|error| to_exit(&error))?;
        check_is_agent_dir(&root)?;

        let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(root.join("lock"));
        let lock_file = opened.map_err(|error| to_exit(&error))?;
        let lock = match FileLock::exclusive(lock_file) {
            Ok(lock) => lock,
            Err(TryLockError::WouldBlock) => {
                return Err(FatalError::bad_input(format!(
                    "data directory {}: in use by another process",
                    root.display()
                )));
            }
            Err(TryLockError::Error(error)) => return Err(to_exit(&error)),
        };

        make_private(&root).map_err(|error| to_exit(&error))?;
        reject_copy(&root)?;

        let journal = Journal::open(&root).map_err(|error| to_exit(&error))?;
        let dir = Self { root, journal, _lock: lock };
        for (subdir, mode) in [(dir.attempts(), 0o700), (dir.work(), 0o711), (dir.slots(), 0o700)] {
            create_subdir(&subdir, mode).map_err(|error| to_exit(&error))?;
        }

        Ok(dir)
    }

    /// Lets other users pass through to the private directories, even if the agent is not root. Its own files and the
    /// other subdirectories stay closed.
    pub fn allow_traversal(&self) {
        if let Err(error) = fs::set_permissions(&self.root, fs::Permissions::from_mode(0o711)) {
            tracing::warn!(%error, "other users of the container cannot reach the job's directory");
        }
    }

    /// Finds a subdirectory or ancestor of the data directory in which another user could replace the agent's files.
    pub fn open_to_others(&self) -> Option<PathBuf> {
        let trusted_owners = [0, nix::unistd::geteuid().as_raw()];
        let is_open = |meta: fs::Metadata| is_writable_by_others(&meta) || !trusted_owners.contains(&meta.uid());

        let subdirs = [self.attempts(), self.work(), self.slots(), self.pki()];
        subdirs
            .into_iter()
            .chain(self.root.ancestors().map(Path::to_owned))
            .find(|dir| fs::metadata(dir).is_ok_and(is_open))
    }

    /// Certificates and keys.
    pub fn pki(&self) -> PathBuf {
        self.root.join("pki")
    }

    /// One directory for each attempt that has output.
    pub fn attempts(&self) -> PathBuf {
        self.root.join("attempts")
    }

    /// The jobs' private directories.
    pub fn work(&self) -> PathBuf {
        self.root.join("work")
    }

    /// The records of all attempts.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    pub fn slots(&self) -> PathBuf {
        self.root.join("slots")
    }

    /// Opens the store of the Unix accounts that an isolating agent generates for the owners of jobs.
    pub fn owners(&self) -> Owners {
        Owners::new(self.root.join("users"), self.homes(), self.root.join("mirrors"))
    }

    pub fn homes(&self) -> PathBuf {
        self.root.join("homes")
    }

    /// Disk space for the agent's own records.
    pub fn reserve(&self) -> DiskReserve {
        DiskReserve::of(&self.root)
    }

    /// The directories of one attempt.
    pub fn attempt_dirs(&self, key: AttemptKey) -> AttemptDirs {
        let name = key.dir_name();
        AttemptDirs { record: self.attempts().join(&name), private: self.work().join(name) }
    }

    /// Checks that the data directory belongs to `worker`. If another agent's `pki` were mounted by mistake, both
    /// agents would keep replacing each other's session.
    pub fn check_worker(&self, worker: &str) -> Result<(), FatalError> {
        let path = self.root.join(FINGERPRINT);
        let known = disk::read_json::<Fingerprint>(&path).map_err(|error| FatalError::bad_input(error.to_string()))?;
        match known.and_then(|known| known.worker) {
            Some(known) if known != worker => Err(FatalError::bad_input(format!(
                "{} is the identity of worker {worker}, and the data directory is that of worker {known}; mount the right \
                 one, or remove {} if this is to be worker {worker}",
                self.pki().display(),
                path.display()
            ))),
            Some(_) => Ok(()),
            None => self.set_worker(Some(worker)),
        }
    }

    /// Records which worker the directory belongs to. `None` frees it for the next enrollment.
    pub fn set_worker(&self, worker: Option<&str>) -> Result<(), FatalError> {
        let path = self.root.join(FINGERPRINT);
        let to_exit = |error: io::Error| FatalError::bad_input(format!("{}: {error}", path.display()));
        let Some(known) = disk::read_json::<Fingerprint>(&path).map_err(to_exit)? else { return Ok(()) };
        disk::write_json(&path, &Fingerprint { worker: worker.map(str::to_owned), ..known }).map_err(to_exit)
    }

    /// Loads the saved facts about the cluster, or the defaults if they cannot be read.
    pub fn known_cluster(&self) -> KnownCluster {
        let remembered = disk::read_json::<KnownCluster>(&self.root.join("state")).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the saved node addresses; using those of --server");
            None
        });
        remembered.unwrap_or_default()
    }

    /// Saves the facts about the cluster for the next agent process. Blocking.
    pub fn save_known_cluster(&self, cluster: &KnownCluster) -> io::Result<()> {
        disk::write_json(&self.root.join("state"), cluster)
    }
}

/// Creates a subdirectory of the data directory, unless it exists, and corrects its mode if necessary.
fn create_subdir(subdir: &Path, mode: u32) -> io::Result<()> {
    let is_new = !subdir.exists();
    disk::create_dir(subdir, mode)?;

    // The umask may have made a new directory too strict, and an existing mount may be world-writable. If the mode
    // cannot be changed, `DataDir::open_to_others` later reports a directory that others can still write to.
    if fs::metadata(subdir).is_ok_and(|meta| is_new || is_writable_by_others(&meta)) {
        let _ = fs::set_permissions(subdir, fs::Permissions::from_mode(mode));
    }
    Ok(())
}

/// Rejects the directory of a node, and a directory that no agent has used yet but that holds other files.
fn check_is_agent_dir(root: &Path) -> Result<(), FatalError> {
    let reject = |reason: String| Err(FatalError::bad_input(format!("data directory {}: {reason}", root.display())));
    if root.join("identity.toml").exists() || root.join("wal").exists() {
        return reject("it belongs to a node".to_owned());
    }

    // An agent has used the directory before. Its certificate proves this even if `attempts` is not mounted now.
    if root.join("attempts").exists() || root.join("pki").join(CERT).exists() {
        return Ok(());
    }

    let Ok(entries) = fs::read_dir(root) else { return reject("it cannot be read".to_owned()) };
    let foreign = entries
        .flatten()
        .map(|entry| entry.file_name())
        .find(|name| !INITIAL_ENTRIES.iter().any(|known| name == *known));
    foreign.map_or(Ok(()), |name| reject(format!("it is not empty, it holds {}", name.display())))
}

/// Identifies the directory, so that a copy of it can be recognized.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Fingerprint {
    /// `/etc/machine-id`; empty if there is none.
    machine: String,
    /// The directory's inode number. The device number is not stored, because it may change with each boot.
    inode: u64,
    /// The worker that the directory belongs to, once it is enrolled. Older versions neither write nor read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    worker: Option<String>,
}

/// Rejects a data directory that was copied. Two agents with one identity would keep replacing each other's session and
/// jobs, and neither they nor the cluster could tell which one is the original.
fn reject_copy(root: &Path) -> Result<(), FatalError> {
    let to_exit = |error: io::Error| FatalError::bad_input(format!("data directory {}: {error}", root.display()));
    let machine = fs::read_to_string("/etc/machine-id").unwrap_or_default().trim().to_owned();
    let here = Fingerprint { machine, inode: fs::metadata(root).map_err(to_exit)?.ino(), worker: None };

    let file = root.join(FINGERPRINT);
    match disk::read_json::<Fingerprint>(&file).map_err(to_exit)? {
        Some(known) if (&known.machine, known.inode) == (&here.machine, here.inode) => Ok(()),
        Some(known) => {
            let from = if known.machine == here.machine { "elsewhere on this machine" } else { "another machine" };
            Err(FatalError::bad_input(format!(
                "data directory {}: it was copied or moved from {from}, and an agent may still run there with the same \
                 identity; if the original will never be used again, remove {}",
                root.display(),
                file.display()
            )))
        }
        None => disk::write_json(&file, &here).map_err(to_exit),
    }
}

/// The mode of the data directory: other users cannot read it. If the agent is root, jobs may run as other users, who
/// must be able to pass through to their private directories.
fn mode() -> u32 {
    if nix::unistd::geteuid().is_root() { 0o711 } else { 0o700 }
}

/// Removes the permissions of other users from a directory that existed before, except what [`mode`] permits.
fn make_private(root: &Path) -> io::Result<()> {
    let mut permissions = fs::metadata(root)?.permissions();
    if permissions.mode() & 0o777 == mode() {
        return Ok(());
    }
    permissions.set_mode(mode());
    fs::set_permissions(root, permissions)
}

/// Whether the mode of a directory lets other users replace its entries.
fn is_writable_by_others(meta: &fs::Metadata) -> bool {
    meta.mode() & 0o022 != 0 && meta.mode() & nix::libc::S_ISVTX == 0
}

/// Removes a directory. The directory is renamed first, so that a crash in between leaves nothing that looks like an
/// attempt. Blocking.
pub fn discard(dir: &Path) {
    let Some(name) = dir.file_name() else { return };
    let trash = dir.with_file_name(format!(".gone-{}", name.to_string_lossy()));
    let removed = fs::remove_dir(dir).or_else(|_| fs::rename(dir, &trash).and_then(|()| job_dir::remove(&trash)));
    if let Err(error) = removed
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove a directory");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_fixtures::{assert_rewritten, assert_round_trip};

    #[test]
    fn one_process_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        let refused = DataDir::open(dir.path()).err().unwrap();
        assert!(refused.message.contains("in use"), "{refused}");
        let cluster = KnownCluster { peers: vec!["a:1".into()], recovered_at_ms: 7 };
        first.save_known_cluster(&cluster).unwrap();
        drop(first);
        assert_eq!(DataDir::open(dir.path()).unwrap().known_cluster(), cluster);
    }

    #[test]
    fn a_copy_is_refused_until_the_operator_removes_its_fingerprint() {
        let parent = tempfile::tempdir().unwrap();
        let original = parent.path().join("original");
        let copy = parent.path().join("copy");
        drop(DataDir::open(&original).unwrap());
        fs::create_dir_all(copy.join("attempts")).unwrap();
        fs::copy(original.join(FINGERPRINT), copy.join(FINGERPRINT)).unwrap();
        let refused = DataDir::open(&copy).err().unwrap();
        assert!(refused.message.contains("copied or moved from elsewhere on this machine"), "{refused}");
        fs::remove_file(copy.join(FINGERPRINT)).unwrap();
        drop(DataDir::open(&copy).unwrap());
        drop(DataDir::open(&original).unwrap());
        let away =
            Fingerprint { machine: "another".to_owned(), inode: fs::metadata(&copy).unwrap().ino(), worker: None };
        disk::write_durably(&copy.join(FINGERPRINT), &serde_json::to_vec(&away).unwrap()).unwrap();
        assert!(DataDir::open(&copy).err().unwrap().message.contains("from another machine"));
        // The directory may be renamed.
        fs::rename(&original, parent.path().join("renamed")).unwrap();
        DataDir::open(&parent.path().join("renamed")).unwrap();
    }

    #[test]
    fn somebody_elses_directory_is_refused() {
        for (name, reason) in [("identity.toml", "belongs to a node"), ("important", "it holds important")] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(name), "").unwrap();
            let refused = DataDir::open(dir.path()).err().unwrap();
            assert!(refused.message.contains(reason), "{refused}");
        }
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path()).unwrap());
        fs::write(dir.path().join("notes"), "").unwrap();
        DataDir::open(dir.path()).unwrap();
    }

    #[test]
    fn a_part_that_others_could_write_is_closed_and_such_a_parent_is_named() {
        let parent = tempfile::tempdir().unwrap();
        let open = || DataDir::open(&parent.path().join("agent")).unwrap();
        for subdir in ["agent/attempts", "agent/work", ""].map(|subdir| parent.path().join(subdir)) {
            fs::create_dir_all(&subdir).unwrap();
            fs::set_permissions(subdir, fs::Permissions::from_mode(0o777)).unwrap();
        }
        assert_eq!(open().open_to_others(), parent.path().canonicalize().ok());
    }

    #[test]
    fn a_directory_that_others_could_read_is_made_private() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let _held = DataDir::open(dir.path()).unwrap();
        assert_eq!(fs::metadata(dir.path()).unwrap().permissions().mode() & 0o7777, mode());
    }

    #[test]
    fn the_json_of_the_files_is_stable() {
        assert_round_trip::<KnownCluster>(r#"{"peers":["node-1:7000"], "recovered_at_ms":5}"#);
        assert_rewritten::<KnownCluster>(r#"{}"#, r#"{"peers":[], "recovered_at_ms":0}"#);

        assert_round_trip::<Fingerprint>(r#"{"machine":"m", "inode":7, "worker":"w"}"#);
        assert_round_trip::<Fingerprint>(r#"{"machine":"m", "inode":7}"#);
    }
}
