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
    are_exclusive: bool,
}

impl OomKills {
    /// Reads the counters of the job's own `groups`, or else the counter of this process's cgroup. `is_alone` says that
    /// no other job, and no other large process, is in that cgroup at the same time.
    pub fn baseline<'a>(groups: impl Iterator<Item = &'a Cgroup>, is_alone: bool) -> Self {
        // Cached, because the list of mounts is long, and this process never changes its cgroup.
        static ENCLOSING: OnceLock<Vec<Cgroup>> = OnceLock::new();
        let enclosing = || {
            let mounts = Mounts::read();
            // Try the `memory` hierarchy of cgroup v1 first, then the unnamed hierarchy of cgroup v2.
            ["memory", ""].into_iter().filter_map(|controller| mounts.jobs_parent(controller)).map(Cgroup::at).collect()
        };
        Self::from_groups(groups, is_alone, || ENCLOSING.get_or_init(enclosing).clone())
    }

    fn from_groups<'a>(
        groups: impl Iterator<Item = &'a Cgroup>,
        is_alone: bool,
        enclosing: impl FnOnce() -> Vec<Cgroup>,
    ) -> Self {
        let count = |group: Cgroup| group.oom_kills().map(|kills| (group, kills));
        let own: Vec<_> = groups.cloned().filter_map(count).collect();
        if !own.is_empty() {
            return Self { counters: own, are_exclusive: true };
        }

        Self { counters: enclosing().into_iter().find_map(count).into_iter().collect(), are_exclusive: is_alone }
    }

    /// Whether the OOM killer has killed a process of the job. `status` is the exit status of the job's main process.
    pub fn hit_job(&self, status: ExitStatus) -> bool {
        let has_risen = |(group, before): &(Cgroup, u64)| group.oom_kills().is_some_and(|now| now > *before);
        (self.are_exclusive || was_killed(status)) && self.counters.iter().any(has_risen)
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
        let enclosing = || vec![group("nothing"), group("around")];
        let [killed, exited] = [9, 0].map(ExitStatus::from_raw);
        let without = |is_alone| OomKills::from_groups([group("freezer")].iter(), is_alone, enclosing);
        let shared = without(false);
        let alone = without(true);
        assert!(!shared.hit_job(killed) && !alone.hit_job(killed), "three were killed before");
        set("own", "memory.oom_control", 0);
        let with = OomKills::from_groups([group("freezer"), group("own")].iter(), false, enclosing);
        set("around", "memory.events", 4);
        assert!(shared.hit_job(killed) && !shared.hit_job(exited), "it may have been another job");
        assert!(alone.hit_job(exited) && !with.hit_job(killed));
        set("own", "memory.oom_control", 1);
        assert!(with.hit_job(killed) && with.hit_job(exited));
    }
}
