//! The disk space that this node has for logs and bundles. The last free bytes of the disk are reserved for Raft. When
//! only they remain, no long log grows and the cluster accepts no new work.
//!
//! A node whose logs have reached their limit, or whose disk is almost full, rejects second copies. If logs fill the
//! disk, the node reports how many bytes must be freed, and the leader frees them when too few members have space
//! (`leader::retention` in the server). If bytes that no removal frees fill the limit, [`Shares`] decides.
//!
//! A shortage should affect the job that causes it. So the logs of running jobs do not count towards the limit: they
//! neither displace finished jobs nor block uploads. Only the disk bounds them. From left to right, as it fills:
//!
//! ```text
//! │ anything grows │ short: the largest logs are held back │ reserve: no bundles or copies │ Raft's reserve │
//! ```
//!
//! A log that is held back waits on its worker, as does a result for which there is no space.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hodei_state::{
    files::Digest,
    ids::{JobId, UserId},
};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    file::blocking,
    shares::{Sender, Shares},
};

/// The percentage of the disk that must be free for a node to accept copies.
pub const MIN_FREE_PERCENT: u64 = 5;
/// The upper bound of the disk space that is reserved for Raft. Below this bound, the reserve is a fifth of the disk.
const MAX_RAFT_RESERVE_BYTES: u64 = 256 << 20;
/// A smaller disk has no reserve for Raft, because the reserve could not hold one WAL segment.
const SMALL_DISK_BYTES: u64 = 100 << 20;
/// A disk with fewer free inodes counts as full.
const MIN_INODES: u64 = 16;
/// How long a rejected upload is remembered, in expectation of a retry.
const REFUSAL_TTL: Duration = Duration::from_secs(15);
/// How long a log is reported as waiting for disk space after a rejected write. This exceeds the gateway's retry
/// interval, so the report lasts from one retry to the next.
const HELD_TTL: Duration = Duration::from_secs(10);
/// The maximum number of jobs whose logs a node reports as waiting for disk space.
const MAX_HELD: usize = 100;

/// The size and free space of a file system, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// The space available to unprivileged users.
    pub free: u64,
    /// The total size, without the blocks reserved for root.
    pub size: u64,
}

impl Disk {
    pub fn of(dir: &Path) -> io::Result<Self> {
        let stats = statvfs(dir)?;
        let free = stats.blocks_available();
        let used = stats.blocks() - stats.blocks_free();
        let unit = stats.fragment_size();
        let lacks_inodes = stats.files() > 0 && stats.files_available() < MIN_INODES;
        Ok(Self { free: if lacks_inodes { 0 } else { free * unit }, size: (free + used) * unit })
    }

    fn is_full(self) -> bool {
        self.free < self.reserve()
    }

    fn reserve(self) -> u64 {
        (self.size / 100 * MIN_FREE_PERCENT).max(self.raft_reserve())
    }

    /// The space above the reserve that the largest logs must leave for results and smaller logs.
    pub(crate) fn headroom(self) -> u64 {
        (self.size / 100 * MIN_FREE_PERCENT).max(self.raft_reserve() / 2)
    }

    pub fn is_nearly_full(self) -> bool {
        self.free < self.reserve() + self.headroom()
    }

    /// Whether a log of this length has to wait for space. The threshold falls as the disk fills.
    fn holds_back(self, len: u64) -> bool {
        self.is_nearly_full() && len > self.free.saturating_sub(self.raft_reserve()) / 2
    }

    fn raft_reserve(self) -> u64 {
        if self.size < SMALL_DISK_BYTES { 0 } else { MAX_RAFT_RESERVE_BYTES.min(self.size / 5) }
    }

    /// How many bytes to free by removing finished jobs, including a margin. 0 if no removal would help.
    ///
    /// `used` excludes running logs, `unremovable` is the part of `used` that no removal frees, and `wanted` is the
    /// size of a rejected upload.
    pub(crate) fn excess(self, used: u64, unremovable: u64, wanted: u64, limit: Option<u64>) -> u64 {
        let limit = self.limit(limit);
        let removable = used - unremovable;

        // The removable bytes may always take a tenth of the limit, or results would displace all other history.
        let allowance = limit.saturating_sub(unremovable).max(limit / 10);
        let over_limit = if removable >= allowance { removable - allowance / 10 * 9 } else { 0 };

        let lacking = (self.reserve() + wanted).saturating_sub(self.free);
        let admits_upload = wanted > 0 && lacking <= removable;
        let helps = admits_upload || (self.is_full() && removable >= self.reserve());
        let over_disk = if lacking > 0 && helps { lacking + self.size / 200 } else { 0 };

        over_limit.max(over_disk).min(removable)
    }

    /// The most that logs and bundles could take without a limit, if they have `used` bytes now.
    pub(crate) fn capacity(self, used: u64) -> u64 {
        (used + self.free).saturating_sub(self.reserve())
    }

    pub(crate) fn limit(self, configured: Option<u64>) -> u64 {
        configured.unwrap_or(self.size / 2)
    }
}

/// Whether a directory's disk has too little space for further copies.
pub async fn is_low(dir: &Path) -> bool {
    let dir = dir.to_owned();
    blocking(move || Disk::of(&dir)).await.is_ok_and(Disk::is_full)
}

/// This node's disk usage at the last measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The bytes of all logs and bundles.
    pub used: u64,
    /// The part of `used` that belongs to logs of unfinished jobs and to caches.
    pub running: u64,
    /// The configured space for logs and bundles (`log_space`), in bytes.
    pub limit: u64,
    /// The job or array that uses the most bytes. Only computed if the limit is exceeded or the disk is nearly full.
    pub largest: Option<(JobId, u64)>,
}

/// Decides whether a bundle fits and whether a log may grow, from the last measurement and the writes since.
pub(crate) struct Space {
    dir: PathBuf,
    budget: Mutex<Budget>,
    usage: Mutex<Usage>,
    /// The jobs whose output this node, as their gateway, could not store for lack of space, and when that happened.
    held: Mutex<BTreeMap<JobId, Instant>>,
}

#[derive(Default)]
struct Budget {
    /// In bytes; by default half of the disk.
    limit: Option<u64>,
    /// The bytes of logs and bundles, without running logs.
    used: u64,
    running: u64,
    /// Bytes that transfers in progress will still write.
    claimed: u64,
    /// Whether a bundle was refused for the limit since the last measurement.
    is_used_up: bool,
    /// The size and time of the last rejected upload that would fit after removals.
    refused: Option<(u64, Instant)>,
    /// When the limit last stopped an upload that had already begun.
    interrupted_at: Option<Instant>,
    /// Whether the space has run out, or an upload was refused, since the last measurement.
    has_run_out: bool,
    /// Whether only Raft's reserve was free at the last disk check.
    is_at_raft_reserve: bool,
    /// The result of the last disk check.
    disk: Disk,
    shares: Shares,
}

impl Budget {
    fn check_fit(&self, disk: Disk, size: u64) -> io::Result<()> {
        let limit = disk.limit(self.limit);
        if size <= limit {
            return Ok(());
        }
        let reason = format!("they have {} MiB, and log_space is {} MiB", size.div_ceil(1 << 20), limit >> 20);
        Err(io::Error::new(io::ErrorKind::FileTooLarge, reason))
    }

    /// Reserves space for the rest of a bundle or a part of which `offset` bytes are already stored.
    ///
    /// The last bundle may overshoot the limit, as a log may. Otherwise usage would stay just below the limit, no old
    /// job would be removed, and large bundles would be rejected forever.
    fn claim(&mut self, disk: Disk, sender: &Sender, size: u64, offset: u64) -> io::Result<()> {
        let limit = disk.limit(self.limit);
        let full = |reason: String| Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        let present = sender.part.earlier_bytes.saturating_add(offset);
        let missing = size - offset;
        self.check_fit(disk, present.saturating_add(missing))?;

        // Once results fill the space, no removal can free it. The shares then take the place of the limit.
        let is_admitted = self.shares.has_reservation(sender);
        if !is_admitted && let Some((held, share)) = self.shares.refusal(sender, size) {
            self.has_run_out = true;
            return full(format!(
                "it is nearly full, and you hold {} MiB of it, where an equal share is {} MiB; \
                 `hodei-node cluster space` shows which jobs to download and remove",
                held >> 20,
                share >> 20
            ));
        }
        if !is_admitted && !self.shares.is_tight() && (self.used + self.claimed).saturating_sub(present) >= limit {
            self.is_used_up = true;
            self.has_run_out = true;
            self.refused = Some((missing, Instant::now()));
            if present > 0 {
                self.interrupted_at = Some(Instant::now());
            }
            return full(format!("logs and files have used up its log_space of {} MiB", limit >> 20));
        }

        // Only an agent knows how much will follow. A user's figure is the size before compression and deduplication.
        let later = if sender.is_job && !is_admitted { sender.later_bytes(size) } else { 0 };
        let needed = (self.claimed + missing).saturating_add(later);
        let reserved = if sender.owner.is_some() { self.shares.reserved_before(sender) } else { 0 };
        let is_full_after = |bytes: u64| Disk { free: disk.free.saturating_sub(bytes), ..disk }.is_full();
        if is_full_after(needed) {
            self.has_run_out = true;
            self.refused = Some((needed, Instant::now()));
            return full(format!("its disk must keep {} MiB free", disk.reserve() >> 20));
        }
        if is_full_after(needed.saturating_add(reserved)) {
            return full("the rest of its disk is reserved for uploads that began earlier".to_owned());
        }

        self.claimed += missing;
        self.shares.add_incoming(sender.owner, missing);
        Ok(())
    }

    /// Accounts for `bytes` appended to a log of length `len`. Returns false if the log must wait for disk space.
    fn grow(&mut self, disk: Disk, len: u64, bytes: u64) -> bool {
        self.has_run_out |= disk.is_nearly_full() && !self.disk.is_nearly_full();
        self.disk = disk;

        let was_at_raft_reserve = std::mem::replace(&mut self.is_at_raft_reserve, disk.free < disk.raft_reserve());
        if self.is_at_raft_reserve {
            self.has_run_out |= !was_at_raft_reserve;
            // Record a rejected upload of one byte, which triggers the removal of old jobs.
            self.refused = self.refused.filter(|(_, at)| at.elapsed() < REFUSAL_TTL).or(Some((1, Instant::now())));
            return false;
        }
        if disk.holds_back(len) {
            return false;
        }

        // Request a measurement when the total crosses the limit. Running logs are exempt from the limit, but some of
        // their jobs may have finished since the last measurement.
        let limit = disk.limit(self.limit);
        let all = self.used + self.running;
        self.has_run_out |= all < limit && all + bytes >= limit;
        self.running += bytes;
        true
    }
}

impl Space {
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), budget: Mutex::default(), usage: Mutex::default(), held: Mutex::default() }
    }

    /// See [`Budget::claim`]. Blocks. A refusal is `StorageFull`, or `FileTooLarge` if no removal would help.
    pub fn claim(self: &Arc<Self>, sender: &Sender, digest: Digest, size: u64, offset: u64) -> io::Result<Claim> {
        let disk = Disk::of(&self.dir)?;
        let mut budget = self.budget.lock();
        budget.claim(disk, sender, size, offset)?;
        budget.shares.reserve(sender, digest, size);
        Ok(Claim { space: self.clone(), owner: sender.owner, bytes: size - offset })
    }

    /// Like [`Self::claim`], for bytes without an owner that follow `earlier_bytes` of the same upload.
    pub fn claim_after(self: &Arc<Self>, earlier_bytes: u64, bytes: u64) -> io::Result<Claim> {
        self.claim(&Sender::after(earlier_bytes), Digest::default(), bytes, 0)
    }

    pub fn with_shares<T>(&self, access: impl FnOnce(&mut Shares) -> T) -> T {
        access(&mut self.budget.lock().shares)
    }

    /// Fails with `FileTooLarge` if files of this size can never fit. Blocking.
    pub fn check_fit(&self, size: u64) -> io::Result<()> {
        let disk = Disk::of(&self.dir)?;
        self.budget.lock().check_fit(disk, size)
    }

    /// See [`Budget::grow`]. With 0 bytes, it only refreshes the disk check. Blocking.
    pub fn grow(&self, len: u64, bytes: u64) -> bool {
        Disk::of(&self.dir).map_or(true, |disk| self.budget.lock().grow(disk, len, bytes))
    }

    /// Whether a log of this length must wait for disk space, although smaller logs may still grow.
    pub fn is_too_long(&self, len: u64) -> bool {
        let budget = self.budget.lock();
        !budget.is_at_raft_reserve && budget.disk.holds_back(len)
    }

    pub fn is_disk_short(&self) -> bool {
        self.budget.lock().disk.is_nearly_full()
    }

    /// Records that the log which a job's agent delivers to this node could not grow.
    pub fn hold(&self, job: JobId) {
        let mut held = self.held.lock();
        if held.len() < MAX_HELD || held.contains_key(&job) {
            held.insert(job, Instant::now());
        }
    }

    /// Records that a job's log has grown.
    pub fn release(&self, job: JobId) {
        self.held.lock().remove(&job);
    }

    pub fn held(&self) -> Vec<JobId> {
        let mut held = self.held.lock();
        held.retain(|_, at| at.elapsed() < HELD_TTL);
        held.keys().copied().collect()
    }

    pub fn usage(&self) -> Usage {
        *self.usage.lock()
    }

    pub fn is_at_raft_reserve(&self) -> bool {
        self.budget.lock().is_at_raft_reserve
    }

    pub fn is_used_up(&self) -> bool {
        let budget = self.budget.lock();
        budget.is_used_up && !budget.shares.is_tight()
    }

    pub fn set_limit(&self, limit: Option<u64>) {
        self.budget.lock().limit = limit;
    }

    /// Records a measurement. Returns the bytes claimed by transfers in progress, which also count towards the limit.
    pub fn record_usage(&self, usage: Usage) -> u64 {
        *self.usage.lock() = usage;

        let mut budget = self.budget.lock();
        budget.used = usage.used - usage.running;
        budget.running = usage.running;
        budget.is_used_up = budget.used >= usage.limit;
        budget.has_run_out = false;
        budget.claimed
    }

    pub fn has_run_out(&self) -> bool {
        self.budget.lock().has_run_out
    }

    /// Whether the limit has stopped an upload halfway a moment ago.
    pub fn has_interrupted_upload(&self) -> bool {
        self.budget.lock().interrupted_at.is_some_and(|at| at.elapsed() < REFUSAL_TTL)
    }

    /// The size of an upload that was refused a moment ago.
    pub fn rejected_bytes(&self) -> Option<u64> {
        self.budget.lock().refused.filter(|(_, at)| at.elapsed() < REFUSAL_TTL).map(|(size, _)| size)
    }
}

/// Disk space that is set aside, until it is spent or dropped.
pub(crate) struct Claim {
    space: Arc<Space>,
    owner: Option<UserId>,
    bytes: u64,
}

impl Claim {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Converts `bytes` of the claim into used space, after they were written.
    pub fn spend(&mut self, bytes: u64) {
        let mut budget = self.space.budget.lock();
        self.bytes -= bytes;
        budget.claimed -= bytes;
        budget.used += bytes;

        // New bytes count as kept until a measurement shows otherwise.
        let before = (budget.shares.is_tight(), budget.shares.over_share());
        budget.shares.remove_incoming(self.owner, bytes);
        budget.shares.add_kept(self.owner, bytes);
        budget.has_run_out |= before != (budget.shares.is_tight(), budget.shares.over_share());
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut budget = self.space.budget.lock();
        budget.claimed -= self.bytes;
        budget.shares.remove_incoming(self.owner, self.bytes);
    }
}

/// The disk usage of the files below a directory. Skips files that are deleted during the scan.
pub(crate) fn bytes_in(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)?.flatten() {
        match entry.metadata() {
            Ok(stats) if stats.is_dir() => bytes += bytes_in(&entry.path()).unwrap_or_default(),
            Ok(stats) => bytes += stats.blocks() * 512,
            Err(_) => {}
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::PartUpload;

    use super::*;

    #[test]
    fn only_logs_that_fill_the_disk_take_too_much() {
        let excess = |free, used, limit| Disk { free, size: 10_000 }.excess(used, 0, 0, limit);
        assert_eq!([excess(5_000, 4_999, None), excess(5_000, 5_000, None)], [0, 500]);
        assert_eq!([excess(9_000, 99, Some(100)), excess(9_000, 100, Some(100))], [0, 10]);
        assert_eq!(excess(400, 600, Some(9_000)), 150);
        assert_eq!(excess(400, 300, Some(9_000)), 0, "something else fills the disk");
    }

    #[test]
    fn bundles_that_are_still_needed_cost_no_history() {
        let excess = |free, used, unremovable| Disk { free, size: 10_000 }.excess(used, unremovable, 0, Some(1_000));
        assert_eq!([excess(5_000, 1_100, 0), excess(5_000, 1_100, 900)], [200, 110]);
        assert_eq!([excess(5_000, 1_099, 1_000), excess(5_000, 2_000, 1_000)], [0, 910], "a tenth remains");
        assert_eq!([excess(400, 900, 800), excess(400, 900, 300)], [0, 150], "the disk is full below the limit");
    }

    #[test]
    fn room_is_made_only_for_an_upload_that_can_fit() {
        let excess = |wanted| Disk { free: 600, size: 10_000 }.excess(400, 100, wanted, None);
        assert_eq!([100, 300, 400, 401].map(excess), [0, 250, 300, 0]);
    }

    #[test]
    fn a_bundle_may_cross_the_limit_but_leaves_the_reserve_of_the_disk() {
        let disk = Disk { free: 2_000, size: 10_000 };
        let mut budget = Budget { limit: Some(1_000), ..Budget::default() };
        assert_eq!(budget.claim(disk, &Sender::default(), 1_001, 0).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        assert!(budget.claim(disk, &Sender::default(), 900, 0).is_ok());
        assert!(budget.claim(disk, &Sender::default(), 700, 0).unwrap_err().to_string().contains("its disk must keep"));
        assert!(budget.claim(disk, &Sender::default(), 500, 0).is_ok());
        assert!(budget.claim(disk, &Sender::default(), 1, 0).unwrap_err().to_string().contains("used up"));
        (budget.used, budget.claimed) = (1_300, 0);
        assert!(budget.claim(disk, &Sender::default(), 500, 400).is_ok(), "it resumes");
    }

    fn sender(user: u128, is_job: bool, part: PartUpload) -> Sender {
        Sender { owner: Some(UserId(user)), is_job, part }
    }

    #[test]
    fn only_a_user_above_an_equal_share_is_refused_and_running_jobs_have_a_reserve() {
        let disk = Disk { free: 5_000, size: 10_000 };
        let accepted = |kept_by_first| {
            let mut budget = Budget { limit: Some(1_000), used: kept_by_first + 50, ..Budget::default() };
            budget.shares.record_measurement(
                1_000,
                2_000,
                [(Some(UserId(1)), kept_by_first), (Some(UserId(2)), 50)].into(),
            );
            let senders = [(1, false), (1, true), (2, false), (3, false)];
            senders.map(|(user, is_job)| budget.claim(disk, &sender(user, is_job, PartUpload::default()), 1, 0).is_ok())
        };

        assert_eq!(accepted(700), [true; 4]);
        assert_eq!(accepted(750), [false, true, true, true]);
        assert_eq!(accepted(1_700), [false, true, true, true], "beyond the limit");
        assert_eq!(accepted(1_750), [false, false, true, true]);
        assert_eq!(accepted(1_910), [false, false, false, true], "the rest of the disk is for a new user");
    }

    #[test]
    fn a_disk_that_other_files_have_filled_lifts_no_refusal() {
        let mut shares = Shares::default();
        shares.record_measurement(1_000, 0, [(Some(UserId(1)), 900)].into());
        assert_eq!(shares.over_share(), [UserId(1)]);
    }

    #[test]
    fn an_upload_in_parts_leaves_the_disk_to_those_that_began_earlier() {
        let mut budget = Budget::default();
        budget.shares.record_measurement(5_000, 5_000, BTreeMap::new());
        let send = |budget: &mut Budget, free, upload_id, earlier_bytes| {
            let sender = sender(1, true, PartUpload { bundle_bytes: 0, earlier_bytes, upload_id, total_bytes: 1_000 });
            let is_accepted = budget.claim(Disk { free, size: 10_000 }, &sender, 100, 0).is_ok();
            if is_accepted {
                budget.shares.reserve(&sender, [0; 32], 100);
                budget.shares.remove_incoming(sender.owner, std::mem::take(&mut budget.claimed));
            }
            is_accepted
        };

        assert!(!send(&mut budget, 1_499, 1, 0), "only some of its parts fit");
        assert!(send(&mut budget, 2_000, 1, 0));
        assert!(!send(&mut budget, 1_900, 2, 0));
        assert!(send(&mut budget, 1_900, 1, 100));

        budget.shares.end_reservations(|_| true);
        assert!(send(&mut budget, 1_800, 2, 0));
    }

    #[test]
    fn logs_count_as_they_grow_and_leave_the_last_part_of_the_disk() {
        let disk = |free_mib: u64| Disk { free: free_mib << 20, size: 10 << 30 };
        let mut budget = Budget { limit: Some(1_000), ..Budget::default() };
        assert!(budget.grow(disk(2_000), 0, 999) && !budget.has_run_out);
        assert!(budget.grow(disk(2_000), 0, 1) && budget.has_run_out);
        assert!(budget.grow(disk(256), 0, 1) && budget.refused.is_none());
        assert!(!budget.grow(disk(255), 0, 1) && budget.is_at_raft_reserve && budget.refused.is_some());
    }

    #[test]
    fn a_log_that_grows_without_end_is_held_back_only_by_the_disk_and_keeps_nothing_out() {
        const MIB: u64 = 1 << 20;
        for size in [64 * MIB, 300 * MIB, 10_000 * MIB] {
            let mut budget = Budget { limit: Some(10 * MIB), ..Budget::default() };
            let disk = |len| Disk { free: size - len, size };
            let len = (0..size).step_by(1 << 20).find(|len| !budget.grow(disk(*len), *len, MIB)).unwrap();
            assert!(len > size / 3 * 2 && disk(len).is_nearly_full(), "{len} of {size}");
            assert!(budget.grow(disk(len), MIB, 1_000), "a smaller log grows");
            assert!(budget.refused.is_none(), "no history goes");
            budget.claim(disk(len), &Sender::default(), size.min(100 * MIB) / 50, 0).unwrap();
        }
    }

    #[test]
    fn files_in_directories_count() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("job")).unwrap();
        fs::write(dir.path().join("job/1.log"), vec![7; 100_000]).unwrap();
        assert!((100_000..200_000).contains(&bytes_in(dir.path()).unwrap()));
    }
}
