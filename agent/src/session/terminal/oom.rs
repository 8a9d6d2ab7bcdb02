//! Keeps a job alive if a command of `job exec` runs it out of memory.
//!
//! Normally a job that exceeds its memory limit is killed as a whole. While users' commands run in its cgroup, the
//! kernel kills a single process instead, and prefers those commands because of their `oom_score_adj`.

use std::{collections::BTreeMap, fs, path::PathBuf};

use parking_lot::Mutex;

use crate::host::cgroup::{Cgroup, Mounts};

/// The `memory.oom.group` files that are temporarily set to 0, each with the number of commands that run in its cgroup.
static PAUSED_GROUPS: Mutex<BTreeMap<PathBuf, usize>> = Mutex::new(BTreeMap::new());

/// The OOM kill count of each of a job's cgroups before a command started.
pub struct OomKillBaseline(Vec<(Cgroup, u64)>);

impl OomKillBaseline {
    /// Reads the counts of the job that `pid` belongs to.
    pub fn job_of(pid: u32) -> Self {
        let groups = groups_of(pid).map(Cgroup::at);
        Self(groups.filter_map(|group| group.oom_kills().map(|kills| (group, kills))).collect())
    }

    /// Attributes the OOM kills since this baseline to the `job exec` command, so that they do not fail the job. If the
    /// command itself was killed, only one kill is attributed to it, because the others may have hit the job's own
    /// processes. Returns whether there was any kill.
    pub fn excuse(&self, was_killed: bool) -> bool {
        let mut were_any = false;
        for (group, before) in &self.0 {
            let new_kills = group.oom_kills().unwrap_or(*before).saturating_sub(*before);
            if new_kills == 0 {
                continue;
            }

            were_any = true;
            let excused = if was_killed { 1 } else { new_kills };
            if let Err(error) = group.excuse_oom_kills(excused) {
                tracing::debug!(%error, "cannot exclude a command's OOM kill from those of its job");
            }
        }
        were_any
    }
}

/// The cgroup directories of a process.
pub fn groups_of(pid: u32) -> impl Iterator<Item = PathBuf> {
    let procs_files = Mounts::of(&pid.to_string()).map_or_default(|mounts| mounts.procs_files());
    procs_files.into_iter().filter_map(|procs_file| Some(procs_file.parent()?.to_owned()))
}

/// Keeps `memory.oom.group` off until the last command in the job has ended.
pub struct GroupOomKillPause(Vec<PathBuf>);

impl GroupOomKillPause {
    /// Pauses group OOM kills for the job that `pid` belongs to.
    pub fn job_of(pid: u32) -> Self {
        Self::switch(groups_of(pid).map(|group| group.join("memory.oom.group")))
    }

    fn switch(switches: impl Iterator<Item = PathBuf>) -> Self {
        let mut paused_groups = PAUSED_GROUPS.lock();
        let mut paused = Vec::new();
        for switch in switches {
            let was_on = fs::read_to_string(&switch).is_ok_and(|text| text.trim() == "1");
            let is_turned_off = was_on && fs::write(&switch, "0").is_ok();
            if is_turned_off || paused_groups.contains_key(&switch) {
                *paused_groups.entry(switch.clone()).or_default() += 1;
                paused.push(switch);
            }
        }
        Self(paused)
    }
}

impl Drop for GroupOomKillPause {
    fn drop(&mut self) {
        let mut paused_groups = PAUSED_GROUPS.lock();
        for switch in &self.0 {
            let Some(commands) = paused_groups.get_mut(switch) else { continue };
            *commands -= 1;
            if *commands == 0 {
                paused_groups.remove(switch);
                // The job may be gone by now.
                let _ = fs::write(switch, "1");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_switch_is_on_again_after_the_last_command() {
        let dir = tempfile::tempdir().unwrap();
        let [limited, other] = ["limited", "other"].map(|name| dir.path().join(name));
        fs::write(&limited, "1\n").unwrap();
        fs::write(&other, "0\n").unwrap();
        let switches = || [limited.clone(), other.clone(), dir.path().join("none")].into_iter();
        let is = |text: &str| fs::read_to_string(&limited).unwrap().trim() == text;
        let first = GroupOomKillPause::switch(switches());
        let second = GroupOomKillPause::switch(switches());
        assert!(is("0"));
        drop(first);
        assert!(is("0"), "the second one still runs");
        drop(second);
        assert!(is("1"));
        assert_eq!(fs::read_to_string(&other).unwrap(), "0\n", "it was never on");
    }
}
