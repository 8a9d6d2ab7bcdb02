//! Kills what is left of an attempt whose watchdog has died.

use std::{fs, path::Path};

use nix::sys::signal::{Signal, kill, killpg};

use super::warm::ID_VARIABLE;
use crate::{
    host::{function, procfs},
    store::{
        intent::{Intent, ProcessIdentity},
        key::AttemptKey,
    },
    watchdog::{final_report::PreliminaryReport, guardian, handle::WatchdogAddress, recovery_timeout::RecoveryTimeout},
};

/// Waits for the guardian to kill the attempt's remaining processes, and kills them itself if the guardian has failed.
///
/// Returns true only if it is proven that no process is left: the guardian has verified it, the cgroup is empty, the
/// attempt's container has exited, or no orphans remain in AWS Lambda. An empty process group is no proof, because
/// processes can leave it. A changed boot id is no proof either.
pub fn kill_orphans(intent: &Intent, watchdog: &WatchdogAddress, record: &Path, timeout: &RecoveryTimeout) -> bool {
    let guardian_exited = guardian::await_exit(&watchdog.dir, timeout);
    if guardian_exited && (guardian::confirmed_cleanup(&watchdog.dir) || intent.ended_with_its_container()) {
        intent.remove_cgroups();
        return true;
    }

    // The recorded pid and cgroup are meaningless under another boot id.
    if !intent.is_of_this_boot() {
        return false;
    }
    if function::lacks_prctl() {
        return function::kill_orphans();
    }

    if let Some(main) = ProcessIdentity::read(record).and_then(|mark| mark.live_pid()) {
        // The process may have exited already.
        let _ = killpg(main, Signal::SIGKILL);
    }
    let proven = intent.cgroup().is_some_and(|cgroup| cgroup.kill_until_empty());
    if proven {
        intent.remove_cgroups();
    }

    kill_by_environment(intent.key(), intent.slot());
    proven
}

/// Whether a dead watchdog certainly never started this attempt. That is the case if the last attempt it started was
/// another one, and it has written no report for this one.
pub fn never_started(intent: &Intent, watchdog: &WatchdogAddress, record: &Path) -> bool {
    let Some(name) = &watchdog.attempt else { return false };
    let started_another = guardian::last_started(&watchdog.dir).is_some_and(|last| last != *name);
    // Preliminary reports may be lost in a reboot, so their absence counts only within the same boot.
    started_another
        && intent.is_of_this_boot()
        && !record.exists()
        && matches!(PreliminaryReport::read(&watchdog.dir, name), Ok(None))
}

/// Kills processes that have left the process group, or that started just before the agent died. They are recognized by
/// their environment. A warm process is recognized by its slot id, because its environment names only its first
/// attempt.
fn kill_by_environment(key: AttemptKey, slot: Option<&str>) {
    let warm_variable = slot.map(|slot| format!("{ID_VARIABLE}={slot}"));
    let attempt_variables = [
        format!("HODEI_JOB_ID={}", key.job),
        format!("HODEI_ATTEMPT={}", key.attempt),
        format!("HODEI_FENCE={}", key.fence),
    ];

    for pid in procfs::processes() {
        let Ok(environment) = fs::read(format!("/proc/{pid}/environ")) else { continue };
        let has = |text: &String| environment.split(|byte| *byte == 0).any(|item| item == text.as_bytes());
        if pid.as_raw() > 1 && (attempt_variables.iter().all(has) || warm_variable.iter().any(has)) {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::CommandExt as _, process::Command, time::Duration};

    use super::*;
    use crate::{log::capture::WhenFull, store::intent::AttemptOptions};

    const TERMS: AttemptOptions = AttemptOptions {
        lost_after: Duration::from_secs(5),
        when_full: WhenFull::Block,
        has_terminal: false,
        has_secrets: false,
        batch: None,
    };

    #[test]
    fn a_left_over_group_is_killed_and_a_reused_pid_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 9 };
        let intent = Intent::new(key, "s", TERMS, None, &[]);
        let mut child = Command::new("sleep").arg("600").process_group(0).spawn().unwrap();
        let mark = ProcessIdentity::of(child.id()).unwrap();
        mark.of_a_later_process().write(dir.path()).unwrap();
        let watchdog = intent.watchdog(dir.path(), dir.path());
        assert!(!kill_orphans(&intent, &watchdog, dir.path(), &RecoveryTimeout::new()));
        assert!(child.try_wait().unwrap().is_none(), "another process with the same pid is left alone");
        mark.write(dir.path()).unwrap();
        assert!(
            !kill_orphans(&intent, &watchdog, dir.path(), &RecoveryTimeout::new()),
            "a process group proves nothing"
        );
        assert!(!child.wait().unwrap().success());
    }

    #[test]
    fn a_process_outside_its_group_is_found_by_its_environment() {
        let dir = tempfile::tempdir().unwrap();
        let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 3, fence: 9 };
        let mut child = Command::new("sleep")
            .arg("600")
            .env("HODEI_JOB_ID", key.job.to_string())
            .env("HODEI_ATTEMPT", "3")
            .env("HODEI_FENCE", "9")
            .spawn()
            .unwrap();
        // `spawn` returns a moment before the new program has its environment.
        while fs::read(format!("/proc/{}/environ", child.id())).unwrap().is_empty() {
            std::thread::yield_now();
        }
        let intent = Intent::new(key, "s", TERMS, None, &[]);
        let _ = kill_orphans(&intent, &intent.watchdog(dir.path(), dir.path()), dir.path(), &RecoveryTimeout::new());
        assert!(!child.wait().unwrap().success());
    }
}
