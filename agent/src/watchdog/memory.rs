//! Detects OOM kills of a job's processes.
//!
//! The kernel counts such kills for each cgroup with a memory controller. If the agent may limit memory, the
//! job's own cgroups have this counter. In most containers it may not, and the job is in the same cgroup as the agent.
//! Then a kill counts for the job only if the cgroup's counter has risen while the job ran. If other jobs run in the
//! cgroup, the job must also have been killed itself.

use std::{process::ExitStatus, sync::OnceLock};

use super::wire::was_killed;
use crate::host::cgroup::{Cgroup, Mounts};

/// The OOM kill counters that apply to one job, with their values before its start.
#[derive(Debug)]
pub struct OomKills {
    counters: Vec<(Cgroup, u64)>,
    /// Whether the counters cover only this job.
    are_own: bool,
}

impl OomKills {
    /// Reads the counters of the job's own `groups`, or else the counter of this process's cgroup. `is_alone` says that
    /// no other job, and no other large process, is in that cgroup at the same time.
    #[must_use]
    pub fn before<'a>(groups: impl Iterator<Item = &'a Cgroup>, is_alone: bool) -> Self {
        // Cached, because the list of mounts is long, and this process never changes its cgroup.
        static AROUND: OnceLock<Vec<Cgroup>> = OnceLock::new();
        let around = || {
            let mounts = Mounts::read();
            // With version 1, memory has a hierarchy of its own.
            ["memory", ""].into_iter().filter_map(|controller| mounts.group(controller)).map(Cgroup::at).collect()
        };
        Self::among(groups, is_alone, || AROUND.get_or_init(around).clone())
    }

    fn among<'a>(
        groups: impl Iterator<Item = &'a Cgroup>,
        is_alone: bool,
        around: impl FnOnce() -> Vec<Cgroup>,
    ) -> Self {
        let count = |group: Cgroup| group.oom_kills().map(|kills| (group, kills));
        let own: Vec<_> = groups.cloned().filter_map(count).collect();
        if !own.is_empty() {
            return Self { counters: own, are_own: true };
        }

        Self { counters: around().into_iter().find_map(count).into_iter().collect(), are_own: is_alone }
    }

    /// Whether the OOM killer has killed a process of the job. `status` is the exit status of the job's main process.
    #[must_use]
    pub fn concern(&self, status: ExitStatus) -> bool {
        let has_risen = |(group, before): &(Cgroup, u64)| group.oom_kills().is_some_and(|now| now > *before);
        (self.are_own || was_killed(status)) && self.counters.iter().any(has_risen)
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::process::ExitStatusExt as _};

    use super::*;

    #[test]
    fn a_shared_counter_counts_only_without_an_own_one_and_for_a_killed_or_lone_job() {
        let dir = tempfile::tempdir().unwrap();
        let group = |name: &str| Cgroup::at(dir.path().join(name));
        let set = |name: &str, file: &str, kills: u32| {
            fs::create_dir_all(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join(file), format!("oom 9\noom_kill {kills}\n")).unwrap();
        };
        set("around", "memory.events", 3);
        let around = || vec![group("nothing"), group("around")];
        let [killed, exited] = [9, 0].map(ExitStatus::from_raw);
        let without = |is_alone| OomKills::among([group("freezer")].iter(), is_alone, around);
        let shared = without(false);
        let alone = without(true);
        assert!(!shared.concern(killed) && !alone.concern(killed), "three were killed before");
        set("own", "memory.oom_control", 0);
        let with = OomKills::among([group("freezer"), group("own")].iter(), false, around);
        set("around", "memory.events", 4);
        assert!(shared.concern(killed) && !shared.concern(exited), "it may have been another job");
        assert!(alone.concern(exited) && !with.concern(killed));
        set("own", "memory.oom_control", 1);
        assert!(with.concern(killed) && with.concern(exited));
    }
}
