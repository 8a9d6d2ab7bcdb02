//! Finds processes of this machine, whoever has started them.

use std::{fs, path::Path};

use nix::unistd::Pid;

/// The processes with an environment variable (`NAME=value`) that satisfies `wanted`.
pub fn with_variable(wanted: impl Fn(&[u8]) -> bool) -> Vec<Pid> {
    let has_variable = |pid: &i32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment.split(|&byte| byte == 0).any(&wanted)
    };
    all().into_iter().filter(has_variable).map(Pid::from_raw).collect()
}

/// The processes with this name whose working directory is `dir` or below it.
pub fn named_within(name: &str, dir: &Path) -> Vec<Pid> {
    let has_name =
        |pid: &Pid| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.trim_end() == name);
    within(dir).into_iter().filter(has_name).collect()
}

/// The processes whose working directory is `dir` or below it.
pub fn within(dir: &Path) -> Vec<Pid> {
    let works_in_dir = |pid: &i32| fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd.starts_with(dir));
    all().into_iter().filter(works_in_dir).map(Pid::from_raw).collect()
}

/// Whether a signal has stopped the process, or its group of cgroup v2 is frozen.
pub fn is_frozen(pid: i32) -> bool {
    let read = |path: String| fs::read_to_string(path).unwrap_or_default();
    let groups = read(format!("/proc/{pid}/cgroup"));
    let group = groups.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or_default();
    let is_frozen_below = |root: &str| read(format!("{root}{group}/cgroup.events")).contains("frozen 1");
    read(format!("/proc/{pid}/status")).contains("State:\tT")
        || ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].into_iter().any(is_frozen_below)
}

pub fn all() -> Vec<i32> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect()
}
