//! Keeps a job alive while a command inside it needs too much memory.
//!
//! A job with a memory limit is killed as a whole if it exceeds the limit. While commands of people run in its control group,
//! the kernel kills only the largest culprit instead, and those commands offer themselves first (`oom_score_adj`).

use std::{collections::BTreeMap, fs, path::PathBuf};

use parking_lot::Mutex;

use crate::host::cgroup::{Cgroup, Mounts};

/// The switches that are off, with the number of commands that need it so.
static OFF: Mutex<BTreeMap<PathBuf, usize>> = Mutex::new(BTreeMap::new());

/// The groups of a job that count kills for memory, with their counts before a command.
pub struct KillsBefore(Vec<(Cgroup, u64)>);

impl KillsBefore {
    /// Reads the counts of the job of this process.
    #[must_use]
    pub fn job_of(pid: u32) -> Self {
        let groups = groups_of(pid).map(Cgroup::at);
        Self(groups.filter_map(|group| group.oom_kills().map(|kills| (group, kills))).collect())
    }

    /// The command has ended, and its kills are not the job's. If it was killed itself, further kills may have hit the job.
    /// Returns whether there were any.
    pub fn excuse(self, was_killed: bool) -> bool {
        let mut were_any = false;
        for (group, before) in self.0 {
            let since = group.oom_kills().unwrap_or(before).saturating_sub(before);
            were_any |= since > 0;
            if since > 0
                && let Err(error) = group.excuse_oom_kills(if was_killed { 1 } else { since })
            {
                tracing::debug!(%error, "cannot exclude a command's OOM kill from those of its job");
            }
        }
        were_any
    }
}

/// The directories of the control groups of a process.
pub fn groups_of(pid: u32) -> impl Iterator<Item = PathBuf> {
    let entrances = Mounts::of(&pid.to_string()).map(|mounts| mounts.entrances()).unwrap_or_default();
    entrances.into_iter().filter_map(|entrance| Some(entrance.parent()?.to_owned()))
}

/// Keeps `memory.oom.group` off until the last command in the job has ended.
pub struct GroupOomKillPause(Vec<PathBuf>);

impl GroupOomKillPause {
    /// Spares the job of this process.
    #[must_use]
    pub fn job_of(pid: u32) -> Self {
        Self::switch(groups_of(pid).map(|group| group.join("memory.oom.group")))
    }

    fn switch(switches: impl Iterator<Item = PathBuf>) -> Self {
        let mut off = OFF.lock();
        let needed = switches.filter(|switch| {
            let is_on =
                fs::read_to_string(switch).is_ok_and(|text| text.trim() == "1") && fs::write(switch, "0").is_ok();
            if is_on || off.contains_key(switch) {
                *off.entry(switch.clone()).or_default() += 1;
                return true;
            }
            false
        });
        Self(needed.collect())
    }
}

impl Drop for GroupOomKillPause {
    fn drop(&mut self) {
        let mut off = OFF.lock();
        for switch in &self.0 {
            let Some(commands) = off.get_mut(switch) else { continue };
            *commands -= 1;
            if *commands == 0 {
                off.remove(switch);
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
