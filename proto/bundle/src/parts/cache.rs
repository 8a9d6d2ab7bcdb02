//! Remembers which part a set of unchanged files yields, so that they need not be read again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use rustix::fs::Stat;
use serde::{Deserialize, Serialize};

use super::{Owner, Part};
use crate::Digest;
use crate::entry::since_epoch;
use crate::frames::FrameLens;

/// Timestamps are coarse, so a file that has just changed could change again and keep them.
const SETTLING_TIME: Duration = Duration::from_secs(2);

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
