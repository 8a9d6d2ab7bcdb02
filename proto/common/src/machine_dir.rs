//! The default data directory of this machine, in a home directory that several machines may share.
//!
//! The first machine gets the default name, and records its claim in a symbolic link beside the directory. Every other
//! machine appends its host name:
//!
//! ```text
//! ~/.local/share/hodei            the data of machine a
//! ~/.local/share/hodei.machine    -> "MACHINE-ID a"; creating a link is atomic, also on NFS
//! ~/.local/share/hodei-b          the data of machine b
//! ```
//!
//! A directory without a link was created by an earlier release, and any machine may use it.

use std::{
    fs::{self, File, TryLockError},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use crate::{durable, file_lock::FileLock};

/// This machine's directory: `default_dir`, or one beside it.
pub fn find(default_dir: &Path) -> PathBuf {
    Machine::this().find(default_dir)
}

/// Like [`find`], but first reserves `default_dir` for this machine if no machine has it.
pub fn claim(default_dir: &Path) -> PathBuf {
    Machine::this().claim(default_dir)
}

struct Machine {
    /// `/etc/machine-id`; empty if there is none.
    id: String,
    host: String,
}

impl Machine {
    fn this() -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default().trim().replace(['/', ' '], "-");
        Self { id: read("/etc/machine-id"), host: read("/proc/sys/kernel/hostname") }
    }

    fn claim(&self, default_dir: &Path) -> PathBuf {
        if !default_dir.exists() {
            // Ignore errors: either another machine has claimed the name first, or the caller will fail to create the
            // directory and report that.
            if let Some(parent) = default_dir.parent() {
                let _ = durable::create_directory(parent);
            }
            let _ = symlink(format!("{} {}", self.id, self.host), owner_link(default_dir));
        }
        self.find(default_dir)
    }

    fn find(&self, default_dir: &Path) -> PathBuf {
        let own = with_suffix(default_dir, &format!("-{}", self.host));
        if own.exists() || self.is_foreign(default_dir) { own } else { default_dir.to_owned() }
    }

    fn is_foreign(&self, default_dir: &Path) -> bool {
        let owner = fs::read_link(owner_link(default_dir)).unwrap_or_default();
        let Some((id, host)) = owner.to_str().and_then(|owner| owner.split_once(' ')) else { return false };
        // The same machine id with another host name means that this machine was renamed or cloned. Assume a clone if
        // the directory is locked or does not exist yet.
        host != self.host && (id != self.id || !default_dir.exists() || is_locked(default_dir))
    }
}

fn owner_link(default_dir: &Path) -> PathBuf {
    with_suffix(default_dir, ".machine")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn is_locked(dir: &Path) -> bool {
    File::open(dir.join("lock")).is_ok_and(|lock| matches!(FileLock::shared(lock), Err(TryLockError::WouldBlock)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(id: &str, host: &str) -> Machine {
        Machine { id: id.to_owned(), host: host.to_owned() }
    }

    #[test]
    fn each_machine_has_a_directory_of_its_own() {
        let home = tempfile::tempdir().unwrap();
        let [default_dir, of_b] = ["share/hodei", "share/hodei-b"].map(|name| home.path().join(name));
        assert_eq!(machine("2", "b").find(&default_dir), default_dir, "and it reserves nothing");
        assert_eq!(machine("1", "a").claim(&default_dir), default_dir);
        assert_eq!(machine("2", "b").claim(&default_dir), of_b, "also before a has created its directory");
        fs::create_dir(&default_dir).unwrap();
        assert_eq!(machine("2", "b").claim(&default_dir), of_b);
        assert_eq!(machine("1", "renamed").claim(&default_dir), default_dir);
        assert_eq!(machine("3", "a").claim(&default_dir), default_dir, "a new id at each boot");

        let lock = File::create(default_dir.join("lock")).unwrap();
        lock.lock().unwrap();
        assert_eq!(machine("1", "a").claim(&default_dir), default_dir, "a second process is refused there");
        assert_eq!(machine("1", "b").claim(&default_dir), of_b, "a clone");
        fs::create_dir(&of_b).unwrap();
        drop(lock);
        assert_eq!(machine("1", "b").claim(&default_dir), of_b);
    }

    #[test]
    fn the_directory_of_an_earlier_release_is_not_claimed() {
        let default_dir = tempfile::tempdir().unwrap();
        for machine in [machine("1", "a"), machine("2", "b")] {
            assert_eq!(machine.claim(default_dir.path()), default_dir.path());
        }
    }
}
