//! The current resource usage of the machine, or of the agent's container. A blocking task takes a sample, which is
//! cached for 35 seconds. Heartbeats carry the latest sample and never wait for a new one.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use hodei_proto::v1::WorkerStats;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

use super::{clock::wall_ms, procfs::read_number};

const SAMPLE_MAX_AGE: Duration = Duration::from_secs(35);

#[derive(Default)]
struct StatsCache {
    stats: Option<WorkerStats>,
    refreshed_at: Option<Instant>,
    /// The time of the previous sample, and the CPU microseconds used until then.
    cpu: Option<(Instant, u64)>,
}

/// The machine's resource usage. Cheap to clone.
#[derive(Clone)]
pub struct Metrics {
    cached: Arc<Mutex<StatsCache>>,
    dir: PathBuf,
}

impl Metrics {
    /// Free disk space is measured on the file system that contains `dir`.
    pub fn new(dir: PathBuf) -> Self {
        Self { cached: Arc::default(), dir }
    }

    /// The latest sample. If it is stale, a new one is taken in the background.
    pub fn current(&self) -> Option<WorkerStats> {
        let mut cached = self.cached.lock();
        if cached.refreshed_at.is_none_or(|refreshed_at| refreshed_at.elapsed() >= SAMPLE_MAX_AGE) {
            cached.refreshed_at = Some(Instant::now());
            let this = self.clone();
            drop(tokio::task::spawn_blocking(move || this.refresh()));
        }
        cached.stats
    }

    fn refresh(&self) {
        let now = Instant::now();
        let cpu = cpu_micros();
        let previous = cpu.and_then(|cpu| self.cached.lock().cpu.replace((now, cpu)));
        let cpu_delta = previous.zip(cpu).map(|((at, before), cpu)| (now - at, cpu.saturating_sub(before)));

        let stats = sample(&self.dir, cpu_delta);
        self.cached.lock().stats = Some(stats);
    }
}

/// Memory and storage of this machine, or of the container that the agent is in, in MiB.
pub fn capacity(dir: &Path) -> (u64, u64) {
    let storage = statvfs(dir).map_or(0, |fs| fs.blocks() * fs.fragment_size());
    (memory().0 >> 20, storage >> 20)
}

fn sample(dir: &Path, cpu: Option<(Duration, u64)>) -> WorkerStats {
    let (total, used) = memory();
    WorkerStats {
        cpu_used_millis: cpu.map_or(0, |(elapsed, micros)| micros * 1_000 / (elapsed.as_micros().max(1) as u64)),
        memory_used_mb: used >> 20,
        memory_total_mb: total >> 20,
        storage_free_mb: statvfs(dir).map_or(0, |fs| fs.blocks_available() * fs.fragment_size()) >> 20,
        load_1m_centi: load_centi(),
        sampled_at_ms: wall_ms(),
    }
}

/// The free and the total bytes of memory; `None` if unknown.
pub fn free_memory() -> Option<(u64, u64)> {
    let (total, used) = memory();
    (total > 0).then(|| (total.saturating_sub(used), total))
}

/// The total and the used bytes of memory: of the cgroup if it has a limit, otherwise of the machine.
fn memory() -> (u64, u64) {
    let v2 = cgroup_memory("/sys/fs/cgroup", "memory.max", "memory.current", "inactive_file ");
    let v1 = || {
        cgroup_memory("/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file ")
    };

    v2.or_else(v1).unwrap_or_else(|| {
        let total = meminfo("MemTotal:");
        (total, total.saturating_sub(meminfo("MemAvailable:")))
    })
}

/// The memory limit and usage of a cgroup in bytes; `None` if it has no limit.
fn cgroup_memory(dir: &str, limit_file: &str, usage_file: &str, inactive_key: &str) -> Option<(u64, u64)> {
    let dir = Path::new(dir);
    let limit = read_number(dir.join(limit_file)).filter(|limit| *limit < 1 << 50)?;

    // Inactive file cache does not count as used, because the kernel frees it when memory is needed.
    let stat = fs::read_to_string(dir.join("memory.stat")).unwrap_or_default();
    let inactive = stat.lines().find_map(|line| line.strip_prefix(inactive_key)?.trim().parse::<u64>().ok());
    let used = read_number(dir.join(usage_file))?.saturating_sub(inactive.unwrap_or_default());
    Some((limit, used))
}

fn meminfo(field: &str) -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default();
    line.split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok()).unwrap_or_default() << 10
}

/// The CPU time used so far, in microseconds: of the cgroup if available, otherwise of the machine.
fn cpu_micros() -> Option<u64> {
    if let Ok(text) = fs::read_to_string("/sys/fs/cgroup/cpu.stat")
        && let Some(micros) = text.lines().find_map(|line| line.strip_prefix("usage_usec ")?.trim().parse().ok())
    {
        return Some(micros);
    }
    if let Some(nanos) = read_number("/sys/fs/cgroup/cpuacct/cpuacct.usage") {
        return Some(nanos / 1_000);
    }

    let text = fs::read_to_string("/proc/stat").ok()?;
    let fields = text.lines().next()?.split_whitespace().skip(1).map_while(|field| field.parse::<u64>().ok());
    // The fields are user, nice, system, idle, iowait, irq, softirq, steal, guest and guest_nice, in hundredths of a
    // second. Skip idle and iowait, and also the guest times, which user and nice already include.
    let busy: u64 = fields.enumerate().filter(|(at, _)| !matches!(at, 3 | 4 | 8 | 9)).map(|(_, ticks)| ticks).sum();
    Some(busy * 10_000)
}

fn load_centi() -> u32 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let mut digits = text.split_whitespace().next().unwrap_or("0").split('.');
    let whole: u32 = digits.next().and_then(|text| text.parse().ok()).unwrap_or_default();
    whole * 100 + digits.next().and_then(|text| text.parse::<u32>().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_plausible() {
        let stats = sample(Path::new("/"), Some((Duration::from_secs(2), 3_000_000)));
        assert_eq!(stats.cpu_used_millis, 1_500);
        assert!(stats.memory_total_mb >= stats.memory_used_mb && stats.memory_total_mb > 0);
        assert!(cpu_micros().is_some_and(|micros| micros > 0));
    }
}
