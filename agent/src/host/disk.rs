//! Files that must be complete or absent after a crash. They are sealed ([`hodei_common::seal`]), so that corruption is
//! detected, and other users cannot read them. This module also creates in-memory files.

use std::{
    ffi::CStr,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

use hodei_common::{durable::SECRET, seal};
pub use hodei_common::{
    durable::sync_directory as sync_dir,
    seal::{damaged, read as read_if_there},
};
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Serialize, de::DeserializeOwned};

/// Seals `bytes` and writes them to `path` through a temporary file. The file is durable and never half written. Its
/// mode is 0600.
pub fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    seal::write(path, bytes, SECRET)
}

/// Writes `value` as JSON, with the guarantees of [`write_durably`].
pub fn write_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    write_durably(path, &serde_json::to_vec(value)?)
}

/// Creates or truncates a file that other users cannot read.
pub fn create(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Creates a directory with the given mode, and its parents. A directory that exists is left as it is.
pub fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)
}

/// Like [`create_dir`], but the directory gets this mode whatever the umask is, and also if it exists.
pub fn ensure_dir(path: &Path, mode: u32) -> io::Result<()> {
    create_dir(path, mode)?;
    if fs::metadata(path)?.permissions().mode() & 0o777 == mode {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Writes a sealed file without fsync, for data that is useless after a reboot.
pub fn write_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    fs::write(&temporary, seal::seal(bytes))?;
    fs::rename(temporary, path)
}

/// Reads a sealed file that holds JSON and may be absent.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let text = read_if_there(path)?;
    text.map(|text| serde_json::from_slice(&text).map_err(|error| damaged(path, &error.to_string()))).transpose()
}

/// Creates an in-memory file with `content`, to be passed to another process. The file offset is 0.
pub fn memory_file(name: &CStr, content: &[u8]) -> io::Result<File> {
    let file = File::from(memfd_create(name, MFdFlags::MFD_CLOEXEC)?);
    file.write_all_at(content, 0).map(|()| file)
}

/// Reads a whole file without moving its offset, which other processes may share.
pub fn read_all(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}
