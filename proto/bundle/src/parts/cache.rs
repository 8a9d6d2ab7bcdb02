//! Remembers which part a set of unchanged files yields, so that they need not be read again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::time::{Duration, SystemTime};

use rustix::fs::Stat;
use serde::{Deserialize, Serialize};

use super::{Owner, Part};
use crate::entry::since_epoch;
use crate::frames::FrameLens;
use crate::{Digest, is_open_for_writing};

/// Timestamps are coarse, so a file that has just changed could change again and keep them.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// The magic numbers of the file systems that keep inodes, and move the change time with every write. tmpfs does not for
/// a write to mapped memory. OverlayFS hides both its upper file system and who has mapped a file. FUSE and FAT may have
/// no real change time.
const RELIABLE_FILE_SYSTEMS: [u32; 8] = [
    0x0000_EF53, // ext4
    0x5846_5342, // XFS
    0x9123_683E, // Btrfs
    0xF2F5_2010, // F2FS
    0x0000_6969, // NFS
    0x0BD0_0BD0, // Lustre
    0x4750_4653, // GPFS
    0x00C3_6400, // CephFS
];

/// The parts of the last packing. Before the next, the sender must [forget](Self::forget) those that the nodes lack.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartCache {
    pub(super) owner: Owner,
    /// The part size of the last packing. Another size would change all parts, so the next one does not go below it.
    pub(super) part_size: u64,
    /// By a hash of the part's headers, and of the [`Identity`] and the range of each of its files.
    pub(super) parts: BTreeMap<Digest, CachedPart>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct CachedPart {
    pub part: Part,
    pub frames: Vec<FrameLens>,
}

impl PartCache {
    pub fn new(owner: Owner) -> Self {
        Self { owner, part_size: 0, parts: BTreeMap::new() }
    }

    pub fn owner(&self) -> Owner {
        self.owner
    }

    pub fn digests(&self) -> BTreeSet<Digest> {
        self.parts.values().map(|cached| cached.part.digest).collect()
    }

    pub fn forget(&mut self, missing: &BTreeSet<Digest>) {
        self.parts.retain(|_, cached| !missing.contains(&cached.part.digest));
    }

    #[cfg(test)]
    pub(crate) fn part_size(&self) -> u64 {
        self.part_size
    }

    /// Lets the next packing choose smaller parts.
    pub fn forget_part_size(&mut self) {
        self.part_size = 0;
    }
}

/// What tells one content of a file from another without reading it. No program can set the change time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    device: u64,
    inode: u64,
    size: u64,
    modified: [i64; 2],
    changed: [i64; 2],
}

impl Identity {
    /// `None` if the file has changed too recently.
    pub fn of(stat: &Stat) -> Option<Self> {
        let changed_at = Duration::new(stat.st_ctime.try_into().ok()?, stat.st_ctime_nsec as u32);
        let has_settled = changed_at + SETTLING_TIME <= since_epoch(SystemTime::now());
        has_settled.then_some(Self {
            device: stat.st_dev,
            inode: stat.st_ino,
            size: stat.st_size as u64,
            modified: [stat.st_mtime, stat.st_mtime_nsec as i64],
            changed: [stat.st_ctime, stat.st_ctime_nsec as i64],
        })
    }

    pub(super) fn hash_into(&self, hasher: &mut blake3::Hasher) {
        let times = self.modified.into_iter().chain(self.changed).map(i64::cast_unsigned);
        for number in [self.device, self.inode, self.size].into_iter().chain(times) {
            hasher.update(&number.to_le_bytes());
        }
    }
}

/// Whether every later change of a file will change its [`Identity`]. Call this before reading the file.
pub(crate) fn is_cacheable(file: &File) -> bool {
    let is_reliable =
        rustix::fs::fstatfs(file).is_ok_and(|found| RELIABLE_FILE_SYSTEMS.contains(&(found.f_type as u32)));
    // A writer can change memory that it has mapped without a new timestamp. Nobody can tell for another user's file,
    // but a shared data set must still be cached.
    is_reliable && !is_open_for_writing(file).unwrap_or(false)
}
