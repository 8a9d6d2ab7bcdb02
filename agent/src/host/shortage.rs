//! Watches what jobs need from the machine: disk space, inodes, file descriptors, process ids, memory, and a writable
//! disk. A failed health check, and a process that survives SIGKILL, also count as shortages.
//!
//! While one of these resources is short, the agent accepts no jobs, and each heartbeat names the resource
//! ([`ShortageMonitor::current`]). A resource becomes short when less than its floor is free, and stays short until
//! twice the floor is free (`Gauge::is_short`). This hysteresis keeps the worker from flapping.
//!
//! A blocking task measures the resources, at most once a second. Heartbeats never wait for it. The agent tests whether
//! the disk is writable only if it has reason to doubt it, because each test costs a write.
//!
//! A shortage never fails a job. Before the job's start, the agent declines the attempt. After the job's exit, it
//! repeats the failed step ([`ShortageRetry`]), and reports the attempt as lost if the shortage lasts.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    sys::{
        resource::{Resource, getrlimit},
        statvfs::{FsFlags, statvfs},
    },
};
use parking_lot::Mutex;
use uuid::Uuid;

use super::{
    gpu_isolation::GpuIsolation,
    job_dir::{gate, size},
    metrics,
    procfs::read_number,
    reserve::{DiskReserve, is_full},
};

/// The minimum time between two measurements.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the agent accepts no jobs after a start has failed for lack of a resource, even if it measures no shortage.
const START_FAILURE_BACKOFF: Duration = Duration::from_secs(10);
/// How often the agent searches for the largest directory while the disk is nearly full.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// How long a step after a job's exit is repeated while the agent is short of a resource.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Paces the tries of a step that has failed with an error for which [`is_exhausted`] holds.
pub struct ShortageRetry {
    deadline: tokio::time::Instant,
}

impl ShortageRetry {
    pub fn start() -> Self {
        Self { deadline: tokio::time::Instant::now() + RETRY_TIMEOUT }
    }

    /// Waits before the next try. Returns false if the shortage has lasted too long.
    pub async fn back_off(&self) -> bool {
        tokio::time::sleep(RETRY_DELAY).await;
        tokio::time::Instant::now() < self.deadline
    }
}

/// Whether a call has failed for lack of file descriptors, memory or process ids, which other jobs free when they end.
pub fn is_exhausted(error: &io::Error) -> bool {
    let errors = [Errno::EMFILE, Errno::ENFILE, Errno::ENOMEM, Errno::ENOBUFS, Errno::EAGAIN];
    error.raw_os_error().is_some_and(|code| errors.contains(&Errno::from_raw(code)))
}

/// How much of one resource is free.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Gauge {
    resource: &'static str,
    free: u64,
    total: u64,
    /// The minimum that must be free. On a small machine, it is lowered to the total divided by `floor_divisor`.
    floor: u64,
    floor_divisor: u64,
    in_mib: bool,
}

impl Gauge {
    fn is_short(&self, was_short: bool) -> bool {
        self.free < self.threshold(was_short)
    }

    fn threshold(&self, was_short: bool) -> u64 {
        let floor = self.floor.min(self.total / self.floor_divisor);
        if was_short { 2 * floor } else { floor }
    }

    fn text(&self, dir: &Path) -> String {
        let Self { resource, free, .. } = self;
        let free = if self.in_mib { format!("{} MiB", free >> 20) } else { free.to_string() };
        match *resource {
            DISK | INODES => format!("{resource}: {free} free in {}", dir.display()),
            _ => format!("{resource}: {free} free"),
        }
    }
}

const DISK: &str = "disk space";
const INODES: &str = "inodes";
/// The name of the shortage if the disk is not writable. It has no [`Gauge`].
const WRITABLE: &str = "a writable disk";
/// The hidden directory that is created and removed to test the disk. The agent removes a leftover one at startup.
const PROBE_DIR: &str = ".writable";

#[derive(Default)]
struct ShortageState {
    /// The names of the resources that are short.
    short: BTreeSet<&'static str>,
    /// Describes the shortage; empty if there is none.
    text: String,
    /// A suffix for the message that names the largest directory on a full disk, and the time of that scan.
    largest: Option<(String, Instant)>,
    measured_at: Option<Instant>,
    is_measuring: bool,
    /// Why a start failed, and when.
    failed: Option<(String, Instant)>,
    /// Why the operator's health check has not passed.
    health_error: Option<String>,
    /// The jobs with a process that survives SIGKILL.
    stuck_jobs: Vec<Uuid>,
}

/// Ends the shortage of [`ShortageMonitor::record_stuck`] when it is dropped.
pub struct StuckJob {
    monitor: ShortageMonitor,
    job: Uuid,
}

impl Drop for StuckJob {
    fn drop(&mut self) {
        self.monitor.state.lock().stuck_jobs.retain(|job| *job != self.job);
        (self.monitor.on_change)();
    }
}

type Callback<T> = Arc<dyn Fn() -> T + Send + Sync>;

/// Tracks which resources the machine is short of. Cheap to clone.
#[derive(Clone)]
pub struct ShortageMonitor {
    state: Arc<Mutex<ShortageState>>,
    /// The parent of the jobs' directories.
    dir: PathBuf,
    homes: PathBuf,
    reserve: DiskReserve,
    gpu_isolation: Option<GpuIsolation>,
    /// Called to free disk space before a shortage is reported. Returns whether it has freed anything.
    clear_cache: Callback<bool>,
    /// Called when the agent stops or resumes accepting jobs.
    on_change: Callback<()>,
}

impl ShortageMonitor {
    /// Takes the first measurement. `dir` is the parent of the jobs' directories.
    pub fn new(
        dir: PathBuf,
        homes: PathBuf,
        reserve: DiskReserve,
        clear_cache: Callback<bool>,
        on_change: Callback<()>,
    ) -> Self {
        let this = Self { state: Arc::default(), dir, homes, reserve, gpu_isolation: None, clear_cache, on_change };
        this.measure();
        this
    }

    /// Also reports a shortage while `gpu_isolation` does not know all device files.
    #[must_use]
    pub fn with_gpu_isolation(self, gpu_isolation: Option<GpuIsolation>) -> Self {
        Self { gpu_isolation, ..self }
    }

    /// Describes the current shortage; empty if there is none. Starts a new measurement if the last one is stale.
    pub fn current(&self) -> String {
        if let Some(shortage) = self.gpu_isolation.as_ref().and_then(GpuIsolation::shortage) {
            return shortage;
        }

        let mut state = self.state.lock();
        if !state.is_measuring
            && state.measured_at.is_none_or(|measured_at| measured_at.elapsed() >= MIN_CHECK_INTERVAL)
        {
            state.is_measuring = true;
            let this = self.clone();
            drop(tokio::task::spawn_blocking(move || {
                this.measure();
                this.find_largest();
            }));
        }

        if let Some(job) = state.stuck_jobs.first() {
            return format!("{}{job}", hodei_common::LACKS_EXIT);
        }
        if let Some(error) = &state.health_error {
            return format!("{}{error}", hodei_common::LACKS_HEALTH);
        }

        let failed = state.failed.as_ref().filter(|(_, at)| at.elapsed() < START_FAILURE_BACKOFF);
        if state.text.is_empty() {
            return failed.map_or_default(|(reason, _)| reason.clone());
        }
        state.text.clone() + state.largest.as_ref().map_or("", |(text, _)| text)
    }

    /// Records that a job could not be started because the machine lacks a resource.
    pub fn record_start_failure(&self, reason: &str) {
        self.state.lock().failed = Some((reason.to_owned(), Instant::now()));
        (self.on_change)();
    }

    /// Records that a process of this job survives SIGKILL. The cluster soon counts the job's capacity as free, but the
    /// process still holds it.
    pub fn record_stuck(&self, job: Uuid) -> StuckJob {
        tracing::warn!("a process survives SIGKILL: not accepting jobs until it has exited");
        self.state.lock().stuck_jobs.push(job);
        (self.on_change)();
        StuckJob { monitor: self.clone(), job }
    }

    /// Records the result of the operator's health check. An error is a shortage until the next result.
    pub fn record_health(&self, result: Result<(), String>) {
        let error = result.err();
        let before = std::mem::replace(&mut self.state.lock().health_error, error.clone());
        if before != error {
            (self.on_change)();
        }
    }

    /// Whether an error was caused by a shortage of the machine.
    pub fn is_shortage_error(error: &io::Error) -> bool {
        let shortage_errors = [Errno::ENOSPC, Errno::EDQUOT, Errno::EMFILE, Errno::ENFILE, Errno::EAGAIN];
        error.raw_os_error().is_some_and(|code| shortage_errors.contains(&Errno::from_raw(code)))
    }

    /// Whether the disk may not be writable: it is mounted read-only, or a start has failed recently. Not every file
    /// system that has become read-only reports it.
    fn may_be_read_only(&self) -> bool {
        let state = self.state.lock();
        let failed = state.failed.is_some() || state.short.contains(WRITABLE);
        drop(state);
        failed || statvfs(&self.dir).is_ok_and(|disk| disk.flags().contains(FsFlags::ST_RDONLY))
    }

    /// Measures all resources and updates the state. Calls `on_change` if a shortage begins or ends. Blocking.
    fn measure(&self) {
        // Clear the input cache before disk space runs short. `is_short(true)` gives this early warning, because it
        // compares the free space with twice the floor.
        let mut gauges = gauges(&self.dir);
        let is_disk_low = gauges.iter().any(|gauge| gauge.resource == DISK && gauge.is_short(true));
        if is_disk_low && (self.clear_cache)() {
            gauges = self::gauges(&self.dir);
        }
        let write_error = if self.may_be_read_only() { try_to_write(&self.dir).err() } else { None };

        // Find the resources that are short, and describe each.
        let mut state = self.state.lock();
        let mut short = BTreeSet::new();
        let mut descriptions = Vec::new();
        for gauge in &gauges {
            let was_short = state.short.contains(gauge.resource);
            if gauge.is_short(was_short) {
                short.insert(gauge.resource);
                descriptions.push(gauge.text(&self.dir));
            }
        }
        if let Some(error) = write_error {
            short.insert(WRITABLE);
            descriptions.push(format!("{WRITABLE}: {}: {error}", self.dir.display()));
        }

        let text = descriptions.join("; ");
        let has_changed = state.text.is_empty() != text.is_empty();
        let is_disk_usable = ![DISK, INODES, WRITABLE].iter().any(|resource| short.contains(resource));

        state.failed.take_if(|(_, at)| at.elapsed() >= START_FAILURE_BACKOFF);
        state.short = short;
        state.text.clone_from(&text);
        state.measured_at = Some(Instant::now());
        state.is_measuring = false;
        drop(state);

        if is_disk_usable && let Err(error) = self.reserve.allocate() {
            tracing::debug!(%error, "cannot reserve disk space");
        }

        if has_changed {
            if text.is_empty() {
                tracing::info!("resources are available again: accepting jobs");
            } else {
                tracing::warn!(lacks = text, "resource shortage: not accepting jobs");
            }
            (self.on_change)();
        }
    }

    /// Finds the home or job directory that fills the disk. The scan may take seconds, so it runs only after the
    /// shortage has been published.
    fn find_largest(&self) {
        let mut state = self.state.lock();
        let lacks_bytes = state.short.contains(DISK);
        if !lacks_bytes && !state.short.contains(INODES) {
            state.largest = None;
            return;
        }

        // Record the time before scanning, so that no second scan starts meanwhile.
        let (_, scanned) = match &mut state.largest {
            Some((_, scanned)) if scanned.elapsed() < SCAN_INTERVAL => return,
            largest => largest.get_or_insert_with(|| (String::new(), Instant::now())),
        };
        *scanned = Instant::now();
        drop(state);

        let text = describe_largest(&self.dir, &self.homes, lacks_bytes).unwrap_or_default();
        self.state.lock().largest = Some((text, Instant::now()));
    }
}

/// Describes the directory that uses the most bytes, or the most inodes if `by_bytes` is false. Blocking.
fn describe_largest(work: &Path, homes: &Path, by_bytes: bool) -> Option<String> {
    let (dir, size) =
        size::largest(&[work, homes], if by_bytes { |size| size.bytes >> 20 } else { |size| size.entries })?;
    let size = if by_bytes { format!("{} MiB", size.bytes >> 20) } else { format!("{} files", size.entries) };
    let kind = match fs::read_link(dir.with_file_name(gate::ACCOUNT)) {
        Ok(account) => format!("the home of {}", account.display()),
        Err(_) if dir.starts_with(homes) => "a home".to_owned(),
        Err(_) => "a job's directory".to_owned(),
    };
    Some(format!("; the largest is {kind}, with {size} in {}", dir.display()))
}

/// Tests whether the disk is writable, by creating and removing a directory. A full disk counts as writable, because
/// disk space is checked separately.
fn try_to_write(dir: &Path) -> io::Result<()> {
    let probe = dir.join(PROBE_DIR);
    match fs::create_dir(&probe) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists && !is_full(&error) => Err(error),
        _ => fs::remove_dir(&probe).or_else(|error| if probe.exists() { Err(error) } else { Ok(()) }),
    }
}

/// Measures the resources of this machine. Omits those that cannot be read.
fn gauges(dir: &Path) -> Vec<Gauge> {
    let disk = statvfs(dir).ok();
    let space = disk.map(|disk| (disk.blocks_available() * disk.fragment_size(), disk.blocks() * disk.fragment_size()));
    // Some file systems do not count inodes.
    let inodes = disk.map(|disk| (disk.files_available(), disk.files())).filter(|(_, total)| *total > 0);

    let gauges = [
        space.map(|(free, total)| Gauge {
            resource: DISK,
            free,
            total,
            floor: 100 << 20,
            floor_divisor: 20,
            in_mib: true,
        }),
        inodes.map(|(free, total)| Gauge {
            resource: INODES,
            free,
            total,
            floor: 1_000,
            floor_divisor: 20,
            in_mib: false,
        }),
        descriptors().map(|(free, total)| Gauge {
            resource: "file descriptors",
            free,
            total,
            floor: 200,
            floor_divisor: 5,
            in_mib: false,
        }),
        process_ids().map(|(free, total)| Gauge {
            resource: "process ids",
            free,
            total,
            floor: 200,
            floor_divisor: 20,
            in_mib: false,
        }),
        metrics::free_memory().map(|(free, total)| Gauge {
            resource: "memory",
            free,
            total,
            floor: 64 << 20,
            floor_divisor: 20,
            in_mib: true,
        }),
    ];
    gauges.into_iter().flatten().collect()
}

/// How many bytes the agent may write to the disk of `dir` without causing a shortage. Blocking.
pub fn spare_disk_space(dir: &Path) -> u64 {
    let disk = gauges(dir).into_iter().find(|gauge| gauge.resource == DISK);
    disk.map_or(u64::MAX, |disk| disk.free.saturating_sub(disk.threshold(true)))
}

/// The file descriptors of this process: how many are left, and the limit.
fn descriptors() -> Option<(u64, u64)> {
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    let open = fs::read_dir("/proc/self/fd").map_or(limit, |open| open.count() as u64);
    Some((limit.saturating_sub(open), limit))
}

/// The process ids of the container, or of the machine: how many are left, and the limit.
fn process_ids() -> Option<(u64, u64)> {
    let group =
        |dir: &str| Some((read_number(format!("{dir}/pids.max"))?, read_number(format!("{dir}/pids.current"))?));
    let machine = || {
        let limit = read_number("/proc/sys/kernel/pid_max")?.min(read_number("/proc/sys/kernel/threads-max")?);
        let load = fs::read_to_string("/proc/loadavg").ok()?;
        // The fourth field is `runnable/all` threads.
        Some((limit, load.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()?))
    };

    let (limit, used) = group("/sys/fs/cgroup").or_else(|| group("/sys/fs/cgroup/pids")).or_else(machine)?;
    Some((limit.saturating_sub(used), limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stock_below_its_minimum_is_short_until_it_has_twice_the_minimum() {
        const MIB: u64 = 1 << 20;
        let cases = [
            // free, total, short before, short now
            (99 * MIB, 100_000 * MIB, false, true),
            (100 * MIB, 100_000 * MIB, false, false),
            (199 * MIB, 100_000 * MIB, true, true),
            (200 * MIB, 100_000 * MIB, true, false),
            // On a small disk the floor is a twentieth.
            (MIB, 24 * MIB, false, true),
            (2 * MIB, 24 * MIB, false, false),
            (2 * MIB, 24 * MIB, true, true),
            (3 * MIB, 24 * MIB, true, false),
            (0, 0, false, false),
        ];
        for (free, total, before, now) in cases {
            let gauge = Gauge { resource: DISK, free, total, floor: 100 * MIB, floor_divisor: 20, in_mib: true };
            assert_eq!(gauge.is_short(before), now, "{} of {} MiB, short before: {before}", free / MIB, total / MIB);
        }
    }

    #[test]
    fn the_message_names_the_stock_and_the_directory() {
        let disk = Gauge { resource: DISK, free: 3 << 20, total: 1 << 40, floor: 1, floor_divisor: 1, in_mib: true };
        let ids = Gauge { resource: "process ids", free: 7, in_mib: false, ..disk.clone() };
        let dir = Path::new("/var/lib/hodei-agent/work");
        assert_eq!(disk.text(dir), "disk space: 3 MiB free in /var/lib/hodei-agent/work");
        assert_eq!(ids.text(dir), "process ids: 7 free");
    }

    #[test]
    fn the_largest_home_or_job_is_named_and_no_link_is_followed() {
        let root = tempfile::tempdir().unwrap();
        let work = root.path().join("work");
        let homes = root.path().join("homes");
        for (file, mib) in
            [("work/job/a", 2), ("work/job/b", 0), ("work/job/c", 0), ("homes/of-7/home/.cache/a", 3), ("other/a", 5)]
        {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, vec![1; mib << 20]).unwrap();
        }
        std::os::unix::fs::symlink(root.path().join("other"), work.join("job/link")).unwrap();
        std::os::unix::fs::symlink("hodei-ana", homes.join("of-7/account")).unwrap();
        let named =
            |by_bytes| describe_largest(&work, &homes, by_bytes).unwrap().replace(root.path().to_str().unwrap(), "");
        assert_eq!(named(true), "; the largest is the home of hodei-ana, with 3 MiB in /homes/of-7/home");
        assert_eq!(named(false), "; the largest is a job's directory, with 4 files in /work/job");
    }

    #[test]
    fn every_stock_of_this_machine_can_be_read() {
        let gauges = gauges(Path::new("/"));
        let read: Vec<_> = gauges.iter().map(|gauge| gauge.resource).collect();
        for resource in [DISK, "file descriptors", "process ids", "memory"] {
            assert!(read.contains(&resource), "{resource} is not among {read:?}");
        }
        assert!(gauges.iter().all(|gauge| gauge.free <= gauge.total && gauge.total > 0), "{gauges:?}");
    }

    #[tokio::test]
    async fn after_a_failure_the_agent_takes_no_jobs_until_it_can_write_where_they_work() {
        let root = tempfile::tempdir().unwrap();
        let work = root.path().join("work");
        fs::create_dir(&work).unwrap();
        let shortage = ShortageMonitor::new(
            work.clone(),
            PathBuf::new(),
            DiskReserve::of(root.path()),
            Arc::new(|| false),
            Arc::new(|| ()),
        );
        let lacks = || shortage.state.lock().short.contains(WRITABLE);
        fs::remove_dir(&work).unwrap();
        shortage.measure();
        assert!(!lacks(), "nobody has tried to write there");
        shortage.record_start_failure("no private directory");
        shortage.measure();
        let text = shortage.current();
        assert!(lacks() && text.contains("a writable disk: ") && text.contains("No such file"), "{text}");
        shortage.state.lock().failed = None;
        shortage.measure();
        assert!(lacks(), "it is tried until it works");
        fs::create_dir(&work).unwrap();
        shortage.measure();
        assert!(!lacks() && fs::read_dir(&work).unwrap().next().is_none());
    }

    #[tokio::test]
    async fn a_failed_start_keeps_jobs_away_for_a_while() {
        let dir = tempfile::tempdir().unwrap();
        let shortage = ShortageMonitor::new(
            dir.path().to_owned(),
            PathBuf::new(),
            DiskReserve::of(dir.path()),
            Arc::new(|| false),
            Arc::new(|| ()),
        );
        shortage.record_start_failure("cannot start jobs: no space");
        assert!(shortage.current().contains(':'));
        let long_ago = Instant::now().checked_sub(START_FAILURE_BACKOFF).unwrap();
        shortage.state.lock().failed = Some((String::new(), long_ago));
        assert_eq!(shortage.current(), shortage.state.lock().text);
    }
}
