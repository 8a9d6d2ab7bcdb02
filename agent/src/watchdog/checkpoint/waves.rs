//! Decides which processes of a stopped job get SIGTERM, and when. This module only has rules; callers pass in the
//! processes and the time.
//!
//! ```text
//! sh ─┬ python (has a handler) ── loader      first wave: sh and python
//!     ├ tee                                   ends with its input
//!     └ monitor                               second wave, a second after python has exited
//! ```
//!
//! A wave hits the outermost [handlers](Process::is_handler) and their ancestors, or everyone if there is no handler.
//! It spares processes that were started after the first wave, because a handler may have started them to save. As in
//! any job, [other sessions](crate::process::sessions) wait for the main process to exit. The last wave, after one grace
//! period, spares nobody. No process gets SIGTERM twice, because many programs give up their save at the second one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use nix::unistd::Pid;

use super::processes::Process;
use crate::host::clock::BootTime;

/// How long the remaining processes have to exit by themselves before the next wave.
const WAVE_DELAY: Duration = Duration::from_secs(1);
/// If a shutdown cuts the stop short, the last wave still comes this long before SIGKILL, or halfway to it.
const MIN_LAST_WAVE_GRACE: Duration = Duration::from_secs(30);

pub struct Waves {
    main: Pid,
    grace: Duration,
    /// When the job is killed at the latest.
    deadline: BootTime,
    /// Until when the first wave waits for unfinished files.
    pub first_due_by: BootTime,
    /// Set by the first wave.
    progress: Option<Progress>,
    signalled: BTreeSet<Pid>,
}

struct Progress {
    /// The processes at the time of the first wave.
    original: BTreeSet<Pid>,
    signalled_at: BootTime,
    /// The last time at which a process was reacting to its SIGTERM.
    active_at: BootTime,
    last_wave_at: BootTime,
    is_over: bool,
}

impl Waves {
    pub fn new(main: Pid, grace: Duration, first_due_by: BootTime, deadline: BootTime) -> Self {
        Self { main, grace, deadline, first_due_by, progress: None, signalled: BTreeSet::new() }
    }

    pub fn has_begun(&self) -> bool {
        self.progress.is_some()
    }

    /// When SIGKILL is due; `None` until the last wave is over.
    pub fn kill_at(&self) -> Option<BootTime> {
        let progress = self.progress.as_ref().filter(|progress| progress.is_over)?;
        Some(progress.signalled_at.plus(self.grace))
    }

    /// The targets of the wave that is due now, if one is. In `processes`, parents precede their children.
    pub fn due(
        &mut self,
        processes: &[Process],
        writes_unfinished: impl Fn(&Process) -> bool,
        now: BootTime,
    ) -> Option<Vec<Process>> {
        let Some(progress) = &mut self.progress else {
            let must_wait = now < self.first_due_by && processes.iter().any(writes_unfinished);
            return (!must_wait).then(|| self.targets(processes, |_| true));
        };
        if progress.is_over {
            return None;
        }
        if now >= progress.last_wave_at {
            return Some(processes.iter().filter(|process| !self.signalled.contains(&process.pid)).copied().collect());
        }

        // A handler is still at work, or a shell's trap is running a command.
        let is_active = |process: &Process| match progress.original.contains(&process.pid) {
            true => process.is_handler() && self.signalled.contains(&process.pid),
            false => self.signalled.contains(&process.parent),
        };
        if processes.iter().any(is_active) {
            progress.active_at = now;
        }
        if now < progress.active_at.plus(WAVE_DELAY) {
            return None;
        }

        let original = &self.progress.as_ref()?.original;
        let targets = self.targets(processes, |pid| original.contains(&pid));
        (!targets.is_empty() && !targets.iter().any(writes_unfinished)).then_some(targets)
    }

    /// Records that the targets from [`Self::due`] have got SIGTERM.
    pub fn record(&mut self, targets: &[Process], processes: &[Process], now: BootTime) {
        self.signalled.extend(targets.iter().map(|process| process.pid));

        let Some(progress) = &mut self.progress else {
            let remaining = self.deadline.duration_since(now);
            let last_wave_at = now.plus(self.grace.min(remaining - MIN_LAST_WAVE_GRACE.min(remaining / 2)));
            let original = processes.iter().map(|process| process.pid).collect();
            self.progress =
                Some(Progress { original, signalled_at: now, active_at: now, last_wave_at, is_over: false });
            return;
        };

        progress.is_over = now >= progress.last_wave_at;
        progress.active_at = now;
        if !targets.is_empty() {
            progress.signalled_at = now;
        }
    }

    /// The targets of any wave but the last.
    fn targets(&self, processes: &[Process], is_original: impl Fn(Pid) -> bool) -> Vec<Process> {
        let has_main = processes.iter().any(|process| process.pid == self.main);
        let mut candidates = BTreeMap::new();
        let mut below_handlers = BTreeSet::new();
        let mut outermost = Vec::new();

        for process in processes {
            let is_reachable = !has_main || process.session == self.main;
            let is_spared = !is_original(process.pid) && !candidates.contains_key(&process.parent);
            if !is_reachable || is_spared || self.signalled.contains(&process.pid) {
                continue;
            }

            candidates.insert(process.pid, process);
            if below_handlers.contains(&process.parent) {
                below_handlers.insert(process.pid);
            } else if process.is_handler() {
                below_handlers.insert(process.pid);
                outermost.push(process);
            }
        }

        let lineage =
            |handler| std::iter::successors(Some(handler), |child: &&Process| candidates.get(&child.parent).copied());
        let chosen: BTreeSet<Pid> = outermost.into_iter().flat_map(lineage).map(|process| process.pid).collect();
        let is_target = |pid| if chosen.is_empty() { candidates.contains_key(&pid) } else { chosen.contains(&pid) };
        processes.iter().filter(|process| is_target(process.pid)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::processes::Reaction, *};

    const WATCHDOG: i32 = 100;

    fn at(seconds: u64) -> BootTime {
        BootTime(Duration::from_secs(seconds))
    }

    /// A process in the main session that dies of SIGTERM.
    fn plain(pid: i32, parent: i32) -> Process {
        let [pid, parent, session] = [pid, parent, 1].map(Pid::from_raw);
        Process { pid, parent, session, is_shell: false, on_sigterm: Reaction::Dies }
    }

    fn handler(pid: i32, parent: i32) -> Process {
        Process { on_sigterm: Reaction::Handles, ..plain(pid, parent) }
    }

    fn trapping_shell(pid: i32, parent: i32) -> Process {
        Process { is_shell: true, ..handler(pid, parent) }
    }

    /// The grace period is 60 s, and the first wave waits until second 12 for unfinished files.
    fn waves() -> Waves {
        Waves::new(Pid::from_raw(1), Duration::from_secs(60), at(12), at(133))
    }

    /// Sends the wave that is due, and returns its pids.
    fn send(waves: &mut Waves, processes: &[Process], writer: Option<i32>, second: u64) -> Vec<i32> {
        let is_writer = |process: &Process| Some(process.pid.as_raw()) == writer;
        let Some(targets) = waves.due(processes, is_writer, at(second)) else { return Vec::new() };
        waves.record(&targets, processes, at(second));
        targets.iter().map(|process| process.pid.as_raw()).collect()
    }

    #[test]
    fn the_outermost_handlers_go_first_and_the_rest_a_second_after_them() {
        let mut waves = waves();
        let all = [plain(1, WATCHDOG), handler(2, 1), handler(3, 2), plain(4, 3), plain(5, 1)];
        assert_eq!(send(&mut waves, &all, None, 0), [1, 2]);
        assert_eq!(send(&mut waves, &all[1..], None, 5), [0; 0]);

        assert_eq!(send(&mut waves, &all[2..], None, 5), [0; 0]);
        assert_eq!(send(&mut waves, &all[2..], None, 6), [3]);
        assert_eq!(send(&mut waves, &all[3..], None, 7), [4, 5]);
    }

    #[test]
    fn without_a_handler_everyone_gets_sigterm_but_not_what_a_trap_starts() {
        let mut waves = waves();
        let shell = trapping_shell(1, WATCHDOG);
        assert_eq!(send(&mut waves, &[shell, plain(2, 1)], None, 0), [1, 2]);
        assert_eq!(send(&mut waves, &[shell, plain(3, 1)], None, 5), [0; 0]);
        assert_eq!(send(&mut waves, &[plain(3, WATCHDOG)], None, 59), [0; 0]);
    }

    #[test]
    fn a_filter_outlives_the_commands_of_a_trap() {
        let mut waves = waves();
        let (shell, tee) = (trapping_shell(1, WATCHDOG), plain(2, 1));
        assert_eq!(send(&mut waves, &[shell, tee, handler(3, 1)], None, 0), [1, 3]);
        assert_eq!(send(&mut waves, &[shell, tee, plain(4, 1)], None, 9), [0; 0]);
        assert_eq!(send(&mut waves, &[shell, tee], None, 10), [2]);
    }

    #[test]
    fn another_session_waits_for_the_main_process() {
        let mut waves = waves();
        let daemon = Process { session: Pid::from_raw(2), ..handler(2, WATCHDOG) };
        let all = [trapping_shell(1, WATCHDOG), daemon];
        assert_eq!(send(&mut waves, &all, None, 0), [1]);
        assert_eq!(send(&mut waves, &all, None, 5), [0; 0]);
        assert_eq!(send(&mut waves, &[daemon], None, 6), [2]);
    }

    #[test]
    fn waves_wait_for_unfinished_files_but_not_for_ever() {
        let mut waves = waves();
        let all = [handler(1, WATCHDOG), plain(2, 1)];
        assert_eq!(send(&mut waves, &all, Some(2), 11), [0; 0]);
        assert_eq!(send(&mut waves, &all, Some(2), 12), [1]);
        assert_eq!(send(&mut waves, &all[1..], Some(2), 71), [0; 0]);
        assert_eq!(send(&mut waves, &all[1..], Some(2), 72), [2]);
    }

    #[test]
    fn sigkill_follows_one_grace_period_after_the_last_sigterm() {
        let all = [handler(1, WATCHDOG), plain(2, 1)];
        for (processes, last_wave, kill_at) in [(&all[..], &[2][..], 120), (&all[..1], &[], 60)] {
            let mut waves = waves();
            assert_eq!(send(&mut waves, processes, None, 0), [1]);
            assert_eq!(waves.kill_at(), None);
            assert_eq!(send(&mut waves, processes, None, 60), last_wave);
            assert_eq!(waves.kill_at(), Some(at(kill_at)));
        }
    }

    #[test]
    fn a_stop_that_is_cut_short_leaves_time_for_the_last_wave() {
        let mut waves = Waves::new(Pid::from_raw(1), Duration::from_secs(600), at(0), at(300));
        let all = [handler(1, WATCHDOG), handler(2, 1)];
        assert_eq!(send(&mut waves, &all, None, 0), [1]);
        assert_eq!(send(&mut waves, &all, None, 269), [0; 0]);
        assert_eq!(send(&mut waves, &all, None, 270), [2]);
    }
}
