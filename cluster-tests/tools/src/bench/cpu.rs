//! Measures the processor time of the servers and of the clients. The clients are in this process.

use std::fs;

use nix::unistd::{Pid, SysconfVar, sysconf};

/// The servers whose processor time is measured.
#[derive(Clone, Debug, Default)]
pub struct Meter {
    servers: Vec<Pid>,
}

/// Processor time in seconds, user and system together.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuTime {
    /// Of all servers.
    pub servers: f64,
    /// Of this process.
    pub clients: f64,
}

impl Meter {
    /// A meter for these servers and this process.
    pub fn new(servers: Vec<Pid>) -> Self {
        Self { servers }
    }

    /// The processor time since the servers were started.
    pub fn read(&self) -> CpuTime {
        let servers = self.servers.iter().map(|pid| own(&pid.to_string())).sum();
        CpuTime { servers, clients: own("self") }
    }
}

impl std::ops::Sub for CpuTime {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self { servers: self.servers - earlier.servers, clients: self.clients - earlier.clients }
    }
}

/// The processor time of all threads of a process, in seconds, including threads that have ended. `process` is a
/// process id or `self`. 0 if the process is gone.
pub fn own(process: &str) -> f64 {
    let [own, _] = times(process);
    own
}

/// The processor time of all descendants of a process, in seconds: of those that live, and of those that have ended and
/// were waited for.
pub fn of_descendants(process: &str) -> f64 {
    let [_, ended] = times(process);
    let tasks = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let children: String = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok()).collect();
    ended + children.split_ascii_whitespace().map(|child| own(child) + of_descendants(child)).sum::<f64>()
}

fn times(process: &str) -> [f64; 2] {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let per_second = sysconf(SysconfVar::CLK_TCK).ok().flatten().unwrap_or(100);
    let per_second = f64::from(u32::try_from(per_second).unwrap_or(100));
    // The name before the last parenthesis may contain anything; utime, stime, cutime and cstime are the 12th to 15th
    // field after it.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace();
    let ticks: Vec<u32> = fields.skip(11).take(4).filter_map(|field| field.parse().ok()).collect();
    let sum = |ticks: Option<&[u32]>| f64::from(ticks.unwrap_or_default().iter().sum::<u32>()) / per_second;
    [sum(ticks.get(..2)), sum(ticks.get(2..4))]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_busy_thread_is_seen() {
        let meter = Meter::new(vec![nix::unistd::getpid()]);
        let before = meter.read();
        while (meter.read() - before).clients < 0.05 {
            std::hint::black_box(0);
        }
        let spent = meter.read() - before;
        assert!(spent.servers >= 0.05 && spent.clients >= 0.05, "{spent:?}");
        assert!(own("0").abs() < f64::EPSILON);
    }
}
