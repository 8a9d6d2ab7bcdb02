//! The disk space that this node has for logs and bundles. Raft needs the rest of the disk.
//!
//! A node whose logs have reached their limit, or whose disk is almost full, takes no second copies. If the logs are what fills it,
//! it tells the others, and the leader removes the oldest jobs when too few members have room
//! (`leader::retention` in the server). Bundles that are still needed cost no history: if they fill the space, uploads are refused.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

use super::file::blocking;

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
    pub(crate) fn is_filled_by(self, logs: u64, limit: Option<u64>) -> bool {
        logs >= self.limit(limit) || (self.is_full() && logs >= self.size / 100 * FREE)
    }

    /// Whether it helps to remove ended jobs from a filled disk, if `spared` of the `used` bytes stay even without them. If those
    /// exceed the limit by themselves, only the rest is judged.
    pub(crate) fn is_helped_by_removal(self, used: u64, spared: u64, limit: Option<u64>) -> bool {
        self.is_filled_by(used - spared, limit) || (spared < self.limit(limit) && used >= self.limit(limit))
    }

    fn limit(self, configured: Option<u64>) -> u64 {
        configured.unwrap_or(self.size / 2)
    }
}

/// Whether a directory's disk has too little room for further copies.
pub async fn is_little(dir: &Path) -> bool {
    let dir = dir.to_owned();
    blocking(move || Disk::of(&dir)).await.is_ok_and(Disk::is_full)
}

/// Decides whether a bundle fits, by the last measurement and what has come since.
pub(crate) struct Space {
    dir: PathBuf,
    budget: Mutex<Budget>,
}

#[derive(Default)]
struct Budget {
    /// In bytes; by default half of the disk.
    limit: Option<u64>,
    used: u64,
    /// Bytes that transfers under way will still write.
    claimed: u64,
    /// Whether a bundle was refused for the limit since the last measurement.
    is_used_up: bool,
    /// Whether bundles were removed since then.
    has_shrunk: bool,
}

impl Budget {
    /// Claims the rest of a bundle of which `present` bytes are here. As with logs, the last one may exceed the limit. Otherwise
    /// it would never be reached, no old job would go, and large bundles would be refused for good.
    fn claim(&mut self, disk: Disk, size: u64, present: u64) -> Result<(), String> {
        let limit = disk.limit(self.limit);
        if size > limit {
            return Err(format!("they have {} MiB, and log_space is {} MiB", size.div_ceil(1 << 20), limit >> 20));
        }
        if (self.used + self.claimed).saturating_sub(present) >= limit {
            self.is_used_up = true;
            return Err(format!("logs and files have used up its log_space of {} MiB", limit >> 20));
        }
        if (Disk { free: disk.free.saturating_sub(self.claimed + size - present), ..disk }).is_full() {
            return Err(format!("less than {FREE} % of its disk would stay free"));
        }
        self.claimed += size - present;
        Ok(())
    }
}

impl Space {
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), budget: Mutex::default() }
    }

    /// See [`Budget::claim`]. Blocks. A refusal is `StorageFull`.
    pub fn claim(self: &Arc<Self>, size: u64, present: u64) -> io::Result<Claim> {
        let disk = Disk::of(&self.dir)?;
        let claimed = self.budget.lock().claim(disk, size, present);
        claimed.map_err(|why| io::Error::new(io::ErrorKind::StorageFull, why))?;
        Ok(Claim { space: self.clone(), bytes: size - present })
    }

    pub fn is_used_up(&self) -> bool {
        self.budget.lock().is_used_up
    }

    pub fn set_limit(&self, limit: Option<u64>) {
        self.budget.lock().limit = limit;
    }

    pub fn measured(&self, disk: Disk, used: u64) {
        let mut budget = self.budget.lock();
        *budget = Budget { used, is_used_up: used >= disk.limit(budget.limit), has_shrunk: false, ..*budget };
    }

    pub fn is_stale(&self) -> bool {
        let budget = self.budget.lock();
        budget.is_used_up || budget.has_shrunk
    }

    /// Has the next measurement come soon.
    pub fn note_removal(&self) {
        self.budget.lock().has_shrunk = true;
    }
}

/// Disk space that is set aside, until it is spent or dropped.
pub(crate) struct Claim {
    space: Arc<Space>,
    bytes: u64,
}

impl Claim {
    /// So many of its bytes are written.
    pub fn spend(&mut self, bytes: u64) {
        let mut budget = self.space.budget.lock();
        (self.bytes, budget.claimed, budget.used) = (self.bytes - bytes, budget.claimed - bytes, budget.used + bytes);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.space.budget.lock().claimed -= self.bytes;
    }
}

/// What the files below a directory take on the disk. Files that go meanwhile do not count.
pub(crate) fn bytes_in(dir: &Path) -> io::Result<u64> {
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
    fn bundles_that_are_still_needed_cost_no_history() {
        let helps = |free, used, spared| Disk { free, size: 10_000 }.is_helped_by_removal(used, spared, Some(1_000));
        assert!(helps(5_000, 1_100, 0) && helps(5_000, 1_100, 900));
        assert!(!helps(5_000, 1_100, 1_000), "the limit stays exceeded without any job");
        assert!(helps(5_000, 2_000, 1_000), "the rest exceeds it by itself");
        assert!(!helps(400, 900, 800) && helps(400, 900, 300), "the disk is full below the limit");
    }

    #[test]
    fn a_bundle_may_cross_the_limit_but_leaves_the_reserve_of_the_disk() {
        let (disk, mut budget) =
            (Disk { free: 2_000, size: 10_000 }, Budget { limit: Some(1_000), ..Budget::default() });
        assert!(budget.claim(disk, 1_001, 0).is_err());
        assert!(budget.claim(disk, 900, 0).is_ok());
        assert!(budget.claim(disk, 700, 0).unwrap_err().contains("5 %"));
        assert!(budget.claim(disk, 500, 0).is_ok());
        assert!(budget.claim(disk, 1, 0).unwrap_err().contains("used up"));
        (budget.used, budget.claimed) = (1_300, 0);
        assert!(budget.claim(disk, 500, 400).is_ok(), "it resumes");
    }

    #[test]
    fn files_in_directories_count() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("job")).unwrap();
        fs::write(dir.path().join("job/1.log"), vec![7; 100_000]).unwrap();
        assert!((100_000..200_000).contains(&bytes_in(dir.path()).unwrap()));
    }
}
