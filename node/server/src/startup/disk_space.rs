//! Waits for disk space at startup, as a running node does. If the node exited, its init system would soon give up.

use std::{
    fs::OpenOptions,
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use hodei_common::blocking::spawn_blocking;
use hodei_raft::StorageConfig;
use nix::fcntl::{FallocateFlags, OFlag, fallocate};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The space that a start needs besides a copy of the newest segment of the write-ahead log.
const OTHER_BYTES: u64 = 4 << 20;

/// Returns when the data directory has the space that a start needs.
pub async fn wait(dir: &Path) {
    let mut has_waited = false;
    loop {
        let dir = dir.to_owned();
        let Ok(Some((full, bytes))) = spawn_blocking(move || find_full_directory(&dir)).await else { break };
        if !has_waited {
            has_waited = true;
            tracing::error!(
                "the disk is full: the node starts as soon as {} has {} MiB free",
                full.display(),
                bytes >> 20
            );
        }
        sleep(POLL_INTERVAL).await;
    }

    if has_waited {
        tracing::info!("the disk has space again");
    }
}

/// The first directory that lacks space, and the bytes that it needs. Each directory is tested, because it may be a
/// separate mount. Other errors are ignored here; the start reports them.
fn find_full_directory(dir: &Path) -> Option<(PathBuf, u64)> {
    let for_wal = StorageConfig::default().log.wal.segment_bytes + OTHER_BYTES;
    let required = [(dir.join("wal"), for_wal), (dir.join("db"), OTHER_BYTES), (dir.to_owned(), OTHER_BYTES)];
    let is_full = |error: io::Error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    required.into_iter().find(|(dir, bytes)| try_to_allocate(dir, *bytes).is_err_and(is_full))
}

/// Allocates an unnamed temporary file. Unlike `statvfs`, this accounts for quotas and for blocks reserved for root.
fn try_to_allocate(dir: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).custom_flags(OFlag::O_TMPFILE.bits()).open(dir)?;
    Ok(fallocate(&file, FallocateFlags::empty(), 0, bytes.cast_signed())?)
}
