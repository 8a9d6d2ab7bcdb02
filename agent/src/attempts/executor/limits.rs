//! Limits the memory and the CPU time of jobs, if the kernel permits it.
//!
//! With cgroup v2, the limits are set on the job's own cgroup. Its parent must first enable the controllers for its
//! children, which the kernel refuses while the parent contains processes. So the agent moves into a leaf cgroup,
//! unless the parent also contains unrelated processes. With v1, and on machines that have both versions, each
//! controller has its own hierarchy. A job that requests resources then gets an additional cgroup there.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use hodei_proto::v1::Resources;

use crate::{
    host::cgroup::{AGENT_LEAF_CGROUP, Cgroup, CgroupRoot, Mounts},
    watchdog::{self, guardian},
};

/// The default accounting period for CPU time, in microseconds.
const CPU_PERIOD_US: u64 = 100_000;
const MAX_CPU_PERIOD_US: u64 = 1_000_000;
/// The least CPU time per period that the kernel accepts, in microseconds.
const MIN_CPU_QUOTA_US: u64 = 1_000;

/// Where the memory and CPU limits are set. `None` if a resource cannot be limited.
#[derive(Clone, Debug, Default)]
pub struct Limiter {
    memory: Option<LimitGroup>,
    cpu: Option<LimitGroup>,
}

#[derive(Clone, Debug)]
enum LimitGroup {
    /// The job's own cgroup (v2).
    Own,
    /// An additional cgroup below this root, in the controller's own hierarchy (v1).
    Below(CgroupRoot),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CgroupVersion {
    V1,
    V2,
}

impl Limiter {
    /// Finds out where limits can be set. Moves this process to another group if that is necessary and does no harm.
    /// Blocking.
    pub fn detect(mounts: &Mounts, root: Option<&CgroupRoot>) -> Self {
        let unified = root.filter(|root| root.kind() == "cgroup2");
        let limit_group = |controller: &str| {
            if unified.is_some_and(|root| enable_controller(root.dir(), controller, mounts.is_configured(root.dir()))) {
                return Some(LimitGroup::Own);
            }
            let separate = mounts.jobs_parent(controller).map(CgroupRoot::at).filter(CgroupRoot::is_usable)?;
            Some(LimitGroup::Below(separate))
        };
        Self { memory: limit_group("memory"), cpu: limit_group("cpu") }
    }

    /// The resources that can be limited, as the value of a worker label.
    pub fn kinds(&self) -> &'static str {
        match (&self.memory, &self.cpu) {
            (Some(_), Some(_)) => "memory,cpu",
            (Some(_), None) => "memory",
            (None, Some(_)) => "cpu",
            (None, None) => "none",
        }
    }

    /// Limits the resources of a job. `group` is the job's own cgroup. Returns the additional cgroups that the job must
    /// join.
    pub fn apply(&self, name: &str, group: Option<&Cgroup>, resources: &Resources) -> io::Result<Vec<Cgroup>> {
        let mut additional = Vec::new();
        if let Err(error) = self.write_limits(name, group, resources, &mut additional) {
            additional.iter().for_each(Cgroup::remove);
            return Err(error);
        }
        Ok(additional)
    }

    /// Writes the limits, and adds each cgroup that it creates to `additional`, even on error.
    fn write_limits(
        &self,
        name: &str,
        group: Option<&Cgroup>,
        resources: &Resources,
        additional: &mut Vec<Cgroup>,
    ) -> io::Result<()> {
        // Returns the directory and version of the cgroup that takes a controller's limit, if there is such a cgroup.
        let mut cgroup_for = |controller: Option<&LimitGroup>| -> io::Result<_> {
            match controller {
                None => Ok(None),
                Some(LimitGroup::Own) => Ok(group.map(|group| (group.dir().to_owned(), CgroupVersion::V2))),
                Some(LimitGroup::Below(root)) => {
                    let created = root.create(name)?;
                    let dir = created.dir().to_owned();
                    additional.push(created);
                    Ok(Some((dir, CgroupVersion::V1)))
                }
            }
        };

        if resources.memory_mb > 0
            && let Some((dir, version)) = cgroup_for(self.memory.as_ref())?
        {
            limit_memory(&dir, version, resources.memory_mb)?;
        }
        if resources.cpu_millis > 0
            && let Some((dir, version)) = cgroup_for(self.cpu.as_ref())?
        {
            limit_cpu(&dir, version, resources.cpu_millis)?;
        }
        Ok(())
    }

    /// The parents of the jobs' additional cgroups.
    pub fn roots(&self) -> impl Iterator<Item = &CgroupRoot> {
        [&self.memory, &self.cpu].into_iter().filter_map(|at| match at {
            Some(LimitGroup::Below(root)) => Some(root),
            _ => None,
        })
    }
}

fn limit_memory(dir: &Path, version: CgroupVersion, mb: u64) -> io::Result<()> {
    let bytes = mb.saturating_mul(1 << 20).to_string();
    if version == CgroupVersion::V2 {
        fs::write(dir.join("memory.max"), &bytes)?;
        // Forbid swap, and let an OOM kill end the whole job. Not every kernel has these files.
        let _ = fs::write(dir.join("memory.swap.max"), "0");
        let _ = fs::write(dir.join("memory.oom.group"), "1");
        return Ok(());
    }

    fs::write(dir.join("memory.limit_in_bytes"), &bytes)?;
    let _ = fs::write(dir.join("memory.memsw.limit_in_bytes"), &bytes);
    Ok(())
}

fn limit_cpu(dir: &Path, version: CgroupVersion, millis: u64) -> io::Result<()> {
    let (quota, period) = cpu_quota(millis);
    if version == CgroupVersion::V2 {
        return fs::write(dir.join("cpu.max"), format!("{quota} {period}"));
    }
    fs::write(dir.join("cpu.cfs_period_us"), period.to_string())?;
    fs::write(dir.join("cpu.cfs_quota_us"), quota.to_string())
}

/// Converts thousandths of a core to CPU time per period. Both results are in microseconds.
fn cpu_quota(millis: u64) -> (u64, u64) {
    let quota = |period: u64| millis.saturating_mul(period) / 1_000;
    if quota(CPU_PERIOD_US) >= MIN_CPU_QUOTA_US {
        (quota(CPU_PERIOD_US), CPU_PERIOD_US)
    } else {
        (quota(MAX_CPU_PERIOD_US).max(MIN_CPU_QUOTA_US), MAX_CPU_PERIOD_US)
    }
}

/// Enables a controller for the children of `root`, and returns whether they have it now. `is_dedicated` says that
/// `root` was set with `--cgroup`.
fn enable_controller(root: &Path, controller: &str, is_dedicated: bool) -> bool {
    let has = |file: &str| {
        let list = fs::read_to_string(root.join(file)).unwrap_or_default();
        list.split_whitespace().any(|name| name == controller)
    };
    if has("cgroup.subtree_control") {
        return true;
    }
    if !has("cgroup.controllers") {
        return false;
    }

    let enable = || fs::write(root.join("cgroup.subtree_control"), format!("+{controller}"));
    match enable() {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            move_to_leaf(root, is_dedicated).and_then(|()| enable()).is_ok()
        }
        Err(_) => false,
    }
}

/// Moves all processes in `root` into a leaf cgroup. Fails if any of them is not this agent, a watchdog or a guardian.
/// That check is skipped if `root` was set with `--cgroup` (`is_dedicated`): other processes in such a cgroup are only
/// placeholders that keep it from being removed.
fn move_to_leaf(root: &Path, is_dedicated: bool) -> io::Result<()> {
    let members = fs::read_to_string(root.join("cgroup.procs"))?;
    let own = std::process::id().to_string();
    let name = |pid: &str| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let may_move =
        |pid: &str| is_dedicated || pid == own || [watchdog::NAME, guardian::NAME].contains(&name(pid).trim_end());
    if !members.lines().all(may_move) {
        return Err(ErrorKind::ResourceBusy.into());
    }

    let leaf: PathBuf = root.join(AGENT_LEAF_CGROUP);
    match fs::create_dir(&leaf) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    members.lines().try_for_each(|pid| fs::write(leaf.join("cgroup.procs"), pid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_quota_is_at_least_the_kernels_minimum() {
        assert_eq!(cpu_quota(1_500), (150_000, CPU_PERIOD_US));
        assert_eq!(cpu_quota(10), (1_000, CPU_PERIOD_US));
        assert_eq!(cpu_quota(5), (5_000, MAX_CPU_PERIOD_US));
        assert_eq!(cpu_quota(1), (1_000, MAX_CPU_PERIOD_US));
    }

    /// The files that are written on a machine with cgroup v2 only.
    #[test]
    fn with_version_two_the_bounds_are_on_the_jobs_own_group() {
        let dir = tempfile::tempdir().unwrap();
        let limiter = Limiter { memory: Some(LimitGroup::Own), cpu: Some(LimitGroup::Own) };
        let resources = Resources { cpu_millis: 250, memory_mb: 64, ..Resources::default() };
        let group = Cgroup::at(dir.path().to_owned());
        assert!(limiter.apply("x", Some(&group), &resources).unwrap().is_empty());
        let written = |file: &str| fs::read_to_string(dir.path().join(file)).unwrap();
        assert_eq!((written("memory.max"), written("cpu.max")), ("67108864".to_owned(), "25000 100000".to_owned()));
        assert_eq!(limiter.kinds(), "memory,cpu");
    }

    #[test]
    fn missing_controllers_are_enabled_for_child_groups() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| fs::write(dir.path().join(file), text).unwrap();
        write("cgroup.controllers", "cpu memory\n");
        write("cgroup.subtree_control", "cpu\n");
        assert!(enable_controller(dir.path(), "cpu", false) && !enable_controller(dir.path(), "io", false));
        assert!(enable_controller(dir.path(), "memory", false));
        assert_eq!(fs::read_to_string(dir.path().join("cgroup.subtree_control")).unwrap(), "+memory");
    }

    #[test]
    fn all_processes_leave_a_given_group() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cgroup.procs"), "1\n").unwrap();
        assert_eq!(move_to_leaf(dir.path(), false).unwrap_err().kind(), ErrorKind::ResourceBusy);
        assert!(!dir.path().join(AGENT_LEAF_CGROUP).exists());
        move_to_leaf(dir.path(), true).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join(AGENT_LEAF_CGROUP).join("cgroup.procs")).unwrap(), "1");
    }

    #[test]
    #[ignore = "needs root and cgroup version 1"]
    fn with_version_one_each_bound_has_a_group_of_its_own() {
        let limiter = Limiter::detect(&Mounts::read(), CgroupRoot::detect().as_ref());
        assert_eq!(limiter.roots().count(), 2, "this test needs the permission to create cgroups");
        let resources = Resources { cpu_millis: 250, memory_mb: 64, ..Resources::default() };
        let groups = limiter.apply(&format!("limits-{}", std::process::id()), None, &resources).unwrap();
        let read = |at: usize, file: &str| fs::read_to_string(groups[at].dir().join(file)).unwrap().trim().to_owned();
        assert_eq!(read(0, "memory.limit_in_bytes"), "67108864");
        assert_eq!(read(1, "cpu.cfs_quota_us"), "25000");
        groups.iter().for_each(Cgroup::remove);
        assert!(groups.iter().all(|group| !group.dir().exists()));
    }
}
