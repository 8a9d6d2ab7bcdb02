//! A gate is a directory that the agent owns and that only one user can traverse. An isolating agent puts every
//! directory that it gives to a user inside that user's gate. So a job exposes nothing to other users if it widens the
//! modes of its own directories, as `tar -x` and `cp -a` do.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{PermissionsExt as _, chown},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{XattrFlags, setxattr},
    io::Errno,
};

use super::User;
use crate::host::disk;

const PREFIX: &str = "of-";
/// The name of a symlink beside a generated account's home directory. The link's target is the account's name.
pub const ACCOUNT: &str = "account";

/// The path of the directory in `parent` that only `user` can enter (the user's gate). `None` stands for root.
pub fn path(parent: &Path, user: Option<&User>) -> PathBuf {
    parent.join(format!("{PREFIX}{}", user.map_or(0, |user| user.uid)))
}

/// Whether an entry of `work` or `homes` is a gate: the parent of one user's directories.
pub fn is_gate(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(PREFIX.as_bytes()))
}

/// Creates the gate and its parent, or restores their permissions.
pub fn create(parent: &Path, user: Option<&User>) -> io::Result<()> {
    disk::ensure_dir(parent, 0o711)?;
    let gate = path(parent, user);
    let Some(user) = user else { return disk::ensure_dir(&gate, 0o700) };
    disk::create_dir(&gate, 0o700)?;

    // Set the group even if ACLs work, because some programs check only the mode bits.
    chown(&gate, None, Some(user.gid))?;
    match setxattr(&gate, "system.posix_acl_access", &acl(user.uid), XattrFlags::empty()) {
        // Without ACLs, admit the user's primary group, although it may have other members.
        Err(Errno::OPNOTSUPP) => fs::set_permissions(&gate, Permissions::from_mode(0o710)),
        result => Ok(result?),
    }
}

/// `user::rwx,user:UID:--x,group::---,mask::--x,other::---` in the format of `<linux/posix_acl_xattr.h>`.
fn acl(uid: u32) -> Vec<u8> {
    const VERSION: u32 = 2;
    const NO_ID: u32 = u32::MAX;
    let entries: [(u16, u16, u32); 5] =
        [(0x01, 0o7, NO_ID), (0x02, 0o1, uid), (0x04, 0, NO_ID), (0x10, 0o1, NO_ID), (0x20, 0, NO_ID)];

    let mut bytes = VERSION.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(permissions.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}
