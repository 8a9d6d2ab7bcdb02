//! What the machine, or the container that the agent is in, uses at the moment. A blocking task reads the figures,
//! which are kept for 35 seconds. Heartbeats carry the newest figures and never wait for them.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use hodei_proto::v1::WorkerStats;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

use super::{clock::wall_ms, procfs::number};

const SAMPLE_MAX_AGE: Duration = Duration::from_secs(35);

#[derive(Default)]
struct StatsCache {
    stats: Option<WorkerStats>,
    asked: Option<Instant>,
    cpu: Option<(Instant, u64)>,
}

/// What the machine uses. Cheap to clone.
#[derive(Clone)]
pub struct Metrics {
    cached: Arc<Mutex<StatsCache>>,
    dir: PathBuf,
}

impl Metrics {
    /// Metrics that include the free space of the file system with `dir`.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self { cached: Arc::default(), dir }
    }

    /// The newest figures. If they are old, newer ones are read in the background.
    #[must_use]
    pub fn current(&self) -> Option<WorkerStats> {
        let mut cached = self.cached.lock();
        if cached.asked.is_none_or(|asked| asked.elapsed() >= SAMPLE_MAX_AGE) {
            cached.asked = Some(Instant::now());
            let this = self.clone();
            drop(tokio::task::spawn_blocking(move || this.refresh()));
        }
        cached.stats
    }

    fn refresh(&self) {
        let now = Instant::now();
        let cpu = cpu_micros();
        let before = cpu.and_then(|cpu| self.cached.lock().cpu.replace((now, cpu)));
        let stats =
            sample(&self.dir, before.zip(cpu).map(|((at, before), cpu)| (now - at, cpu.saturating_sub(before))));
        self.cached.lock().stats = Some(stats);
    }
}

/// Memory and storage of this machine, or of the container that the agent is in, in MiB.
#[must_use]
pub fn capacity(dir: &Path) -> (u64, u64) {
    let storage = statvfs(dir).map_or(0, |fs| fs.blocks() * fs.fragment_size());
    (memory().0 >> 20, storage >> 20)
}

fn sample(dir: &Path, cpu: Option<(Duration, u64)>) -> WorkerStats {
    let (total, used) = memory();
    WorkerStats {
        cpu_used_millis: cpu.map_or(0, |(over, micros)| micros * 1_000 / (over.as_micros().max(1) as u64)),
        memory_used_mb: used >> 20,
        memory_total_mb: total >> 20,
        storage_free_mb: statvfs(dir).map_or(0, |fs| fs.blocks_available() * fs.fragment_size()) >> 20,
        load_1m_centi: load_centi(),
        sampled_at_ms: wall_ms(),
    }
}

/// How many bytes of memory are free, and how many there are; `None` if this is not known.
#[must_use]
pub fn free_memory() -> Option<(u64, u64)> {
    let (total, used) = memory();
    (total > 0).then(|| (total.saturating_sub(used), total))
}

/// Total and used bytes of memory: of the control group if it has a limit, else of the machine.
fn memory() -> (u64, u64) {
    let v2 = Path::new("/sys/fs/cgroup");
    let v1 = Path::new("/sys/fs/cgroup/memory");
    // Inactive file cache does not count as used, because the kernel frees it when memory is needed.
    let limited = |limit: PathBuf, usage: PathBuf, stat: PathBuf, idle: &str| {
        let limit = number(limit).filter(|limit| *limit < 1 << 50)?;
        let stat = fs::read_to_string(stat).unwrap_or_default();
        let idle = stat.lines().find_map(|line| line.strip_prefix(idle)?.trim().parse::<u64>().ok());
        Some((limit, number(usage)?.saturating_sub(idle.unwrap_or_default())))
    };
    let stat = "memory.stat";
    limited(v2.join("memory.max"), v2.join("memory.current"), v2.join(stat), "inactive_file ")
        .or_else(|| {
            let usage = v1.join("memory.usage_in_bytes");
            limited(v1.join("memory.limit_in_bytes"), usage, v1.join(stat), "total_inactive_file ")
        })
        .unwrap_or_else(|| {
            let total = meminfo("MemTotal:");
            (total, total.saturating_sub(meminfo("MemAvailable:")))
        })
}

fn meminfo(field: &str) -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default();
    line.split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok()).unwrap_or_default() << 10
}

/// The CPU time used so far, in microseconds: of the control group if it is known, else of the machine.
fn cpu_micros() -> Option<u64> {
    if let Ok(text) = fs::read_to_string("/sys/fs/cgroup/cpu.stat")
        && let Some(micros) = text.lines().find_map(|line| line.strip_prefix("usage_usec ")?.trim().parse().ok())
    {
        return Some(micros);
    }
    if let Some(nanos) = number("/sys/fs/cgroup/cpuacct/cpuacct.usage") {
        return Some(nanos / 1_000);
    }
    let text = fs::read_to_string("/proc/stat").ok()?;
    let fields = text.lines().next()?.split_whitespace().skip(1).map_while(|field| field.parse::<u64>().ok());
    // user nice system idle iowait irq softirq steal guest guest_nice, in hundredths of a second. Idle time and waiting
    // are no use, and guest time is already part of user and nice.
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
