//! The home directories of [generated accounts](super::owners). Each lies in a [gate]: a directory that only its user
//! can enter.
//!
//! Version 0.5.0 kept homes at `homes/UID`. That path remains as a symlink: running jobs, virtual environments and a
//! downgraded agent use it. Everything here is blocking.

use std::{
    fs, io,
    os::unix::fs::{lchown, symlink},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{CWD, RenameFlags, renameat_with},
    io::Errno,
};

use crate::host::{
    disk,
    job_dir::{User, gate},
};

pub fn path(homes: &Path, user: &User) -> PathBuf {
    gate::path(homes, Some(user)).join("home")
}

/// Returns the user's home, and creates what is missing: the operator may remove a home to free its space.
pub fn ensure(homes: &Path, user: &User) -> io::Result<PathBuf> {
    gate::create(homes, Some(user))?;
    let home = path(homes, user);
    let old = homes.join(user.uid.to_string());
    let target = path(Path::new(""), user);

    if !old.is_symlink() && !old.exists() {
        symlink(&target, &old)?;
    }

    let is_linked = fs::read_link(&old).is_ok_and(|found| found == target);
    // Move a home from its old path into the gate directory, unless the operator has made it a symlink or a mount.
    let is_gated = is_linked || (!old.is_symlink() && relocate(&old, &home, &target).is_ok());
    let home = if is_gated { home } else { old };

    disk::ensure_dir(&home, 0o700)?;
    lchown(&home, Some(user.uid), Some(user.gid))?;
    Ok(home)
}

/// Records the account name of a home, so that the agent can report which user has filled the disk.
pub fn label(homes: &Path, user: &User, name: &str) {
    let link = gate::path(homes, Some(user)).join(gate::ACCOUNT);
    if !name.is_empty() && !fs::read_link(&link).is_ok_and(|found| found.as_os_str() == name) {
        // Errors are harmless: without the label, the report shows only the path.
        let _ = fs::remove_file(&link);
        let _ = symlink(name, &link);
    }
}

/// Moves `old` to `home`, and leaves a symlink to `target` in its place. Atomic if the file system supports it.
fn relocate(old: &Path, home: &Path, target: &Path) -> io::Result<()> {
    // A crash may have left the link.
    if !home.is_symlink() {
        symlink(target, home)?;
    }
    let Err(error) = renameat_with(CWD, old, CWD, home, RenameFlags::EXCHANGE) else { return Ok(()) };

    // Fall back to two steps if the file system lacks `RENAME_EXCHANGE`.
    fs::remove_file(home)?;
    if error != Errno::INVAL {
        return Err(error.into());
    }
    fs::rename(old, home)?;
    symlink(target, old).inspect_err(|_| drop(fs::rename(home, old)))
}
