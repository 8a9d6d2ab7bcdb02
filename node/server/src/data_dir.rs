//! A node's data directory. Only one process at a time uses it, and it belongs to one cluster for ever.
//!
//! ```text
//! lock             held while a process uses the directory
//! identity.toml    the node's identity; written last, so a directory without it is not prepared
//! upgrade.toml     when the node was upgraded, until the upgrade is finalized
//! settings.toml    the settings that the node was created with
//! address.toml     where the node ran last
//! peers.toml       the last known addresses of the other members
//! backup.toml      the directory in which the node has seen backups
//! alerts           the findings that were sent to the alert command
//! log-owner.toml   says that wal/owner.toml exists and names this node
//! pki/             ca.pem ca.key node.pem node.key secrets.key http.pem; enrolment.toml while joining
//! admin/           the first administrator: ca.pem cert.pem key.pem (after `init` or `restore`)
//! wal/ db/ snapshots/ payloads/ logs/ audit/
//! recovering/      a new replica, while a node is recovered or restored
//! backup/          a backup in progress
//! ```

use std::{
    ffi::OsString,
    fs::{self, OpenOptions, TryLockError},
    io,
    ops::Deref,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

pub use hodei_client::pki::node_identity::{FirstToken, Founder, Identity, text};
use hodei_client::{failure::Failure, files::Files};
use hodei_common::{durable, file_lock::FileLock};
use hodei_state::FEATURE_LEVEL;
use parking_lot::Mutex;

/// What error messages call the directory.
const DESCRIPTION: &str = "data directory";

/// The files that a refused initialization or join may have left. [`DataDir::discard`] removes them.
const INITIAL_FILES: [&str; 11] = [
    "settings.toml",
    "address.toml",
    "pki/ca.pem",
    "pki/ca.key",
    "pki/node.pem",
    "pki/node.key",
    "pki/secrets.key",
    "pki/enrolment.toml",
    "admin/ca.pem",
    "admin/cert.pem",
    "admin/key.pem",
];

/// The entries allowed in an unprepared directory: leftovers of an earlier initialization, and `lost+found`.
const ALLOWED_BEFORE_INIT: [&str; 12] = [
    "lock",
    "pki",
    "admin",
    "settings.toml",
    ".settings.toml.new",
    "address.toml",
    ".address.toml.new",
    "peers.toml",
    ".peers.toml.new",
    ".identity.toml.new",
    "recovering",
    "lost+found",
];

/// The directory in which a backup is assembled.
pub const BACKUP_STAGING_DIR: &str = "backup";

/// Subdirectories that may be mount points, and so may already exist, empty, before the first start.
const MOUNTS: [&str; 5] = ["wal", "db", "snapshots", "payloads", "logs"];

/// A data directory that only this process uses. Dereferences to its files.
#[derive(Debug)]
pub struct DataDir {
    files: Files,
    /// The directories that [`DataDir::open`] had to create, innermost first.
    created_directories: Vec<PathBuf>,
    /// Held while `identity.toml` is changed.
    identity_lock: Mutex<()>,
    _lock: FileLock,
}

impl Deref for DataDir {
    type Target = Files;

    fn deref(&self) -> &Files {
        &self.files
    }
}

impl DataDir {
    /// Creates the directory if it is missing, locks it, and makes it private.
    ///
    /// # Errors
    /// Bad input: not writable, not a node's directory, or in use by another process.
    pub fn open(path: &Path) -> Result<Self, Failure> {
        let fail = |error: io::Error| Files::new(DESCRIPTION, path).not_writable(&error);
        check_ours(path)?;
        let created_directories = durable::create_directory(path).map_err(fail)?;

        loop {
            let lock = OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(durable::SECRET)
                .open(path.join("lock"))
                .map_err(fail)?;
            let locked_inode = lock.metadata().map_err(fail)?.ino();

            let lock = match FileLock::exclusive(lock) {
                Ok(lock) => lock,
                Err(TryLockError::WouldBlock) => {
                    return Err(Failure::bad_input(format!(
                        "the data directory {} is in use by another process",
                        path.display()
                    )));
                }
                Err(TryLockError::Error(error)) => return Err(fail(error)),
            };

            // Another process's `discard` may have deleted the lock file since it was opened. A lock on a deleted file
            // excludes no other process, so retry unless the path still names the locked file.
            if fs::metadata(path.join("lock")).is_ok_and(|named| named.ino() == locked_inode) {
                make_private(path)?;
                return Ok(Self {
                    files: Files::new(DESCRIPTION, path),
                    created_directories,
                    identity_lock: Mutex::new(()),
                    _lock: lock,
                });
            }
        }
    }

    /// Reads the node's identity; `None` if the directory is not prepared.
    ///
    /// # Errors
    /// The file cannot be read or understood, or a newer release wrote it.
    pub fn identity(&self) -> Result<Option<Identity>, Failure> {
        let identity: Option<Identity> = self.read_toml("identity.toml")?;
        match &identity {
            Some(Identity { level, .. }) if *level > FEATURE_LEVEL => Err(Failure::bad_input(format!(
                "{} has feature level {level}, and this release reads up to level {FEATURE_LEVEL}: start a newer release",
                self.join("identity.toml").display()
            ))),
            _ => Ok(identity),
        }
    }

    /// Writes the node's identity, which marks the directory as prepared.
    pub fn write_identity(&self, identity: &Identity) -> Result<(), Failure> {
        self.write_toml("identity.toml", identity)
    }

    /// Changes `identity.toml` and returns the new identity. Concurrent updates are serialized.
    pub fn update_identity(&self, change: impl FnOnce(&mut Identity)) -> Result<Identity, Failure> {
        let _guard = self.identity_lock.lock();
        let missing = || Failure::other(format!("{} is missing", self.join("identity.toml").display()));
        let mut identity = self.identity()?.ok_or_else(missing)?;

        change(&mut identity);
        self.write_identity(&identity)?;
        Ok(identity)
    }

    /// Cleans up after a refused initialization or join. Call it only after a definite refusal: if the cluster may have
    /// admitted the node, the retry needs these files. Only files that this program writes are removed, because the
    /// directory may contain others.
    pub fn discard(self) {
        // Best effort: the caller has an error to report already, and leftovers do no harm.
        for name in INITIAL_FILES {
            let _ = durable::remove(&self.join(name));
        }
        let _ = fs::remove_dir_all(self.join("recovering"));

        // These succeed only for empty directories.
        let _ = fs::remove_dir(self.join("pki"));
        let _ = fs::remove_dir(self.join("admin"));
        let _ = durable::remove(&self.join("lock"));
        durable::remove_created_directories(&self.created_directories);
    }
}

/// Refuses a directory that has a Raft log but no `identity.toml`, the directory of an agent, and one with files that
/// this program does not write. Must run before anything is written or removed there.
fn check_ours(path: &Path) -> Result<(), Failure> {
    let refuse = |reason: &str| Err(Failure::bad_input(format!("the data directory {} {reason}", path.display())));
    // A missing directory is fine. One that cannot be read is refused when it is written to.
    let Ok(entries) = fs::read_dir(path) else { return Ok(()) };
    if path.join("identity.toml").exists() {
        return Ok(());
    }

    if path.join("wal").exists() && !is_empty(&path.join("wal")) {
        return refuse("holds a log but no identity.toml: it is damaged");
    }
    if path.join("attempts").exists() {
        return refuse("is the directory of an agent");
    }

    let mut names = entries.flatten().map(|entry| entry.file_name());
    let mount_point = |name: &OsString| MOUNTS.iter().any(|known| name == *known) && is_empty(&path.join(name));
    let foreign = names.find(|name| !ALLOWED_BEFORE_INIT.iter().any(|known| name == *known) && !mount_point(name));
    foreign.map_or(Ok(()), |name| refuse(&format!("is not empty, it holds {}", name.display())))
}

/// Whether a directory is empty, apart from the `lost+found` of a new file system.
fn is_empty(path: &Path) -> bool {
    let is_lost_and_found =
        |entry: io::Result<fs::DirEntry>| entry.is_ok_and(|entry| entry.file_name() == "lost+found");
    fs::read_dir(path).is_ok_and(|mut entries| entries.all(is_lost_and_found))
}

/// Restricts the directory to its owner. The permissions of the files in it do not change.
fn make_private(path: &Path) -> Result<(), Failure> {
    let result = fs::metadata(path).and_then(|metadata| {
        let mut permissions = metadata.permissions();
        if permissions.mode() & 0o077 == 0 {
            return Ok(());
        }
        permissions.set_mode(0o700);
        fs::set_permissions(path, permissions)
    });
    result.map_err(|error| {
        Failure::bad_input(format!("the data directory {} cannot be made private: {error}", path.display()))
    })
}

#[cfg(test)]
mod tests {
    use hodei_state::ids::{ClusterId, NodeId, UserId};
    use serde::Deserialize;

    use super::*;

    fn identity() -> Identity {
        let founder = Founder { admin: UserId(7), admin_key: "abc".into(), tokens: Vec::new() };
        Identity {
            cluster_id: ClusterId(5),
            node_id: 1,
            start_counter: 3,
            log_begun: true,
            level: 2,
            founder: Some(founder),
        }
    }

    #[test]
    fn a_directory_is_used_by_one() {
        let base = tempfile::tempdir().unwrap();
        let path = base.path().join("n1");
        let first = DataDir::open(&path).unwrap();
        let second = DataDir::open(&path).unwrap_err();
        assert_eq!(second.exit, 2);
        assert!(second.message.ends_with("is in use by another process"), "{second}");
        drop(first);
        DataDir::open(&path).unwrap();
    }

    #[test]
    fn somebody_elses_directory_is_refused_and_left_alone() {
        for (name, reason) in [("attempts", "of an agent"), ("important", "it holds important"), ("wal", "is damaged")]
        {
            let base = tempfile::tempdir().unwrap();
            let path = base.path();
            fs::create_dir(path.join("pki")).unwrap();
            fs::write(path.join("pki/ca.pem"), "theirs").unwrap();
            drop(DataDir::open(path).unwrap());
            fs::remove_file(path.join("lock")).unwrap();
            fs::create_dir_all(path.join(name).join("something")).unwrap();
            let failure = DataDir::open(path).unwrap_err();
            assert_eq!(failure.exit, 2);
            assert!(failure.message.contains(reason), "{failure}");
            assert!(!path.join("lock").exists());
            assert_eq!(fs::read_to_string(path.join("pki/ca.pem")).unwrap(), "theirs");
        }
    }

    #[test]
    fn a_new_directory_may_hold_mount_points() {
        let base = tempfile::tempdir().unwrap();
        for name in MOUNTS {
            fs::create_dir_all(base.path().join(name).join("lost+found")).unwrap();
        }
        drop(DataDir::open(base.path()).unwrap());
        fs::write(base.path().join("db/db"), "").unwrap();
        assert!(DataDir::open(base.path()).unwrap_err().message.contains("it holds db"));
    }

    #[test]
    fn an_identity_can_be_read_back() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::open(base.path()).unwrap();
        assert_eq!(dir.identity().unwrap(), None);
        dir.write_identity(&identity()).unwrap();
        assert_eq!(dir.identity().unwrap(), Some(identity()));
        dir.write("identity.toml", b"cluster_id = 7", durable::PUBLIC).unwrap();
        assert!(dir.identity().unwrap_err().message.contains("is damaged"));
    }

    /// `identity.toml` as the release of level 1 reads it.
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    #[allow(dead_code, reason = "only whether it can be read matters")]
    struct Released {
        cluster_id: String,
        node_id: NodeId,
        start_counter: u64,
        log_begun: bool,
        founder: Option<Founder>,
    }

    #[test]
    fn the_previous_release_starts_until_the_upgrade_is_finalized() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::open(base.path()).unwrap();
        dir.write_identity(&Identity { level: 1, ..identity() }).unwrap();
        assert!(dir.read_toml::<Released>("identity.toml").unwrap().is_some());
        assert_eq!(dir.identity().unwrap().unwrap().level, 1);
        dir.write_identity(&identity()).unwrap();
        let refused = dir.read_toml::<Released>("identity.toml").map(|_| ()).unwrap_err();
        assert!(refused.message.contains("unknown field `level`"), "{refused}");
    }

    #[test]
    fn a_directory_of_a_later_release_is_refused() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::open(base.path()).unwrap();
        dir.write_identity(&Identity { level: FEATURE_LEVEL + 1, ..identity() }).unwrap();
        let refused = dir.identity().unwrap_err();
        assert_eq!(refused.exit, 2);
        assert!(refused.message.contains("start a newer release"), "{refused}");
    }

    #[test]
    fn a_directory_that_cannot_be_made_is_bad_input() {
        let base = tempfile::tempdir().unwrap();
        fs::write(base.path().join("file"), "").unwrap();
        let failure = DataDir::open(&base.path().join("file/n1")).unwrap_err();
        assert_eq!(failure.exit, 2);
        assert!(failure.message.contains("is not writable"), "{failure}");
    }

    #[test]
    fn a_directory_that_others_could_read_is_made_private() {
        let base = tempfile::tempdir().unwrap();
        let path = base.path().join("n1");
        fs::create_dir(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        let _dir = DataDir::open(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o700);
    }

    #[test]
    fn what_is_discarded_leaves_nothing() {
        let base = tempfile::tempdir().unwrap();
        let path = base.path().join("a/b/n1");
        let dir = DataDir::open(&path).unwrap();
        dir.write("pki/node.key", b"secret", durable::SECRET).unwrap();
        dir.discard();
        assert_eq!(fs::read_dir(base.path()).unwrap().count(), 0);
    }
}
