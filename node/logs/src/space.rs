//! The disk space that this node has for logs. Raft needs the rest of the disk.
//!
//! A node whose logs have reached their limit, or whose disk is almost full, takes no second copies. If the logs are what fills it,
//! it tells the others, and the leader removes the oldest jobs when too few members have room
//! (`leader::retention` in the server).

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use nix::sys::statvfs::statvfs;
use tokio::time::sleep;

use super::hub::{Hub, blocking};

const MEASURE_INTERVAL: Duration = Duration::from_secs(60);
/// The interval while the logs exceed their limit.
const FULL_MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// A disk with less free space, in percent, takes no copies.
pub const FREE: u64 = 5;

/// Bytes of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// What everybody may still fill.
    pub free: u64,
    /// All, without what only root may fill.
    pub size: u64,
}

impl Disk {
    pub fn of(dir: &Path) -> io::Result<Self> {
        let found = statvfs(dir)?;
        let (free, used) = (found.blocks_available(), found.blocks() - found.blocks_free());
        let unit = found.fragment_size();
        Ok(Self { free: free * unit, size: (free + used) * unit })
    }

    fn is_full(self) -> bool {
        self.free < self.size / 100 * FREE
    }

    /// Whether logs of so many bytes take too much of the disk. If something else fills it, removing logs would not help.
    fn is_filled_by(self, logs: u64, limit: Option<u64>) -> bool {
        logs >= limit.unwrap_or(self.size / 2) || (self.is_full() && logs >= self.size / 100 * FREE)
    }
}

/// Whether a directory's disk has too little room for further copies.
pub async fn is_little(dir: &Path) -> bool {
    let dir = dir.to_owned();
    blocking(move || Disk::of(&dir)).await.is_ok_and(Disk::is_full)
}

/// Measures the logs until the node stops, and tells whether they take too much. `limit`: in bytes; by default half of the disk.
#[boxed]
pub async fn run(hub: Hub, limit: Option<u64>, told: Arc<AtomicBool>) {
    let measuring = async {
        loop {
            let dir = hub.store().dir().to_owned();
            let measured = blocking(move || Ok((Disk::of(&dir)?, bytes_in(&dir)?))).await;
            match measured {
                Ok((disk, logs)) => told.store(disk.is_filled_by(logs, limit), Ordering::Relaxed),
                Err(error) => tracing::warn!(%error, "cannot measure the logs"),
            }
            hub.set_full(told.load(Ordering::Relaxed));
            sleep(if told.load(Ordering::Relaxed) { FULL_MEASURE_INTERVAL } else { MEASURE_INTERVAL }).await;
        }
    };
    tokio::select! {
        () = hub.stop().cancelled() => {}
        () = measuring => {}
    }
}

/// What the files below a directory take on the disk. Files that go meanwhile do not count.
fn bytes_in(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)?.flatten() {
        match entry.metadata() {
            Ok(found) if found.is_dir() => bytes += bytes_in(&entry.path()).unwrap_or_default(),
            Ok(found) => bytes += found.blocks() * 512,
            Err(_) => {}
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_logs_that_fill_the_disk_take_too_much() {
        let disk = |free| Disk { free, size: 10_000 };
        assert!(!disk(5_000).is_filled_by(4_999, None) && disk(5_000).is_filled_by(5_000, None));
        assert!(disk(9_000).is_filled_by(100, Some(100)) && !disk(9_000).is_filled_by(99, Some(100)));
        assert!(disk(400).is_filled_by(600, Some(9_000)));
        assert!(!disk(400).is_filled_by(300, Some(9_000)), "something else fills the disk");
    }

    #[test]
    fn files_in_directories_count() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("job")).unwrap();
        fs::write(dir.path().join("job/1.log"), vec![7; 100_000]).unwrap();
        assert!((100_000..200_000).contains(&bytes_in(dir.path()).unwrap()));
    }
}
