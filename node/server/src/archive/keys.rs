//! The keys of objects. Each kind is spread over 256 directories, so that no listing is huge.

use std::fmt;

use hodei_state::{
    array::task_id,
    ids::{ClusterId, JobId},
};

pub const JOBS: &str = "jobs";
pub const TASKS: &str = "tasks";
pub const BUNDLES: &str = "bundles";
/// The suffix that turns an object's key into the key of its marker.
pub const MARKER_SUFFIX: &str = ".used";
const RECORD_SUFFIX: &str = ".jsonl.zst";

#[derive(Clone, Copy)]
pub struct Keys(pub ClusterId);

impl Keys {
    pub fn ledger(self) -> String {
        format!("{}/archive.toml", self.0)
    }

    pub fn shard(self, kind: &str, shard: u8) -> String {
        format!("{}/{kind}/{shard:02x}", self.0)
    }

    pub fn job(self, job: JobId) -> String {
        format!("{}/{job}{RECORD_SUFFIX}", self.shard(JOBS, job.0 as u8))
    }

    /// The key of the bundle with this hex digest.
    pub fn bundle(self, digest: &str) -> String {
        format!("{}/{BUNDLES}/{}/{digest}.tar.zst", self.0, digest.get(..2).unwrap_or_default())
    }

    /// The directory of an array's packs. It is named after the timestamp that the ids of an array and its tasks share.
    pub fn packs(self, array_or_task: JobId) -> String {
        let time = array_or_task.0 >> 80;
        format!("{}/{time:012x}", self.shard(TASKS, time as u8))
    }

    pub fn pack(self, name: &PackName) -> String {
        format!("{}/{name}", self.packs(name.array))
    }
}

/// The id or the digest in the key of a job, a bundle or a marker.
pub fn stem(key: &str) -> &str {
    key.rsplit('/').next().and_then(|name| name.split('.').next()).unwrap_or_default()
}

/// `ARRAY_FIRST_LAST_INDEX_HASH.jsonl.zst`. The name includes a hash of the content, so packs are immutable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackName {
    pub array: JobId,
    /// The lowest and highest task numbers in the pack. Tasks in between may be in other packs.
    pub first: u32,
    pub last: u32,
    /// The size of the index at the start of the pack.
    pub index_bytes: u64,
    pub hash: u64,
}

impl PackName {
    pub fn parse(key: &str) -> Option<Self> {
        let parts: Vec<_> = stem(key).split('_').collect();
        let [array, first, last, index_bytes, hash] = parts[..] else { return None };
        key.ends_with(RECORD_SUFFIX).then_some(Self {
            array: array.parse().ok()?,
            first: first.parse().ok()?,
            last: last.parse().ok()?,
            index_bytes: index_bytes.parse().ok()?,
            hash: u64::from_str_radix(hash, 16).ok()?,
        })
    }

    /// The number of the task with this id, if it lies within the pack's numbers. See [`task_id`] for the bits.
    pub fn number_of(&self, task: JobId) -> Option<u32> {
        // The id contains bits 8 to 19 of the task number. Try each number in the pack's range that has those bits.
        let block = ((task.0 >> 64) as u32 & 0xfff) << 8;
        let blocks = (block..=self.last).step_by(1 << 20);
        let mut numbers = blocks.flat_map(|start| start.max(self.first)..=self.last.min(start | 0xff));
        numbers.find(|number| task_id(self.array, *number) == task)
    }
}

impl fmt::Display for PackName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { array, first, last, index_bytes, hash } = self;
        write!(f, "{array}_{first}_{last}_{index_bytes}_{hash:016x}{RECORD_SUFFIX}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_follow_from_ids_and_never_change() {
        let array: JobId = "0199aabb-ccdd-7123-8456-0123456789ef".parse().unwrap();
        let keys = Keys(ClusterId(1));
        let below = |key: String| key.strip_prefix(&format!("{}/", keys.0)).unwrap().to_owned();
        assert_eq!(below(keys.job(array)), format!("jobs/ef/{array}.jsonl.zst"));
        assert_eq!(below(keys.bundle("9a0b")), "bundles/9a/9a0b.tar.zst");
        let name = PackName { array, first: 300, last: 3_000_000, index_bytes: 40, hash: 0xf };
        let expected = format!("tasks/dd/0199aabbccdd/{array}_300_3000000_40_000000000000000f.jsonl.zst");
        assert_eq!(below(keys.pack(&name)), expected);
        assert_eq!((PackName::parse(&expected), PackName::parse(&keys.job(array))), (Some(name), None));
        for (number, is_within) in [(299, false), (300, true), (2_500_001, true), (3_000_001, false)] {
            let task = task_id(array, number);
            assert_eq!((name.number_of(task), keys.packs(task)), (is_within.then_some(number), keys.packs(array)));
        }
    }
}
