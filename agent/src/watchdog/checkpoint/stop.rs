//! Stops a job with checkpoints: waits for the agent's checkpoint, and then sends the [`Waves`] of SIGTERM.
//!
//! Each wave is chosen and sent while the job is frozen. So no process forks or opens a file in between, and no shell
//! starts its next command because its child has died first.

use std::{os::unix::process::ExitStatusExt as _, process::ExitStatus, time::Duration};

use nix::{
    libc::{SIGKILL, SIGTERM},
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{
    crashes::CRASH_SIGNALS,
    processes::{self, CheckpointFiles, OpenFile, Process, Reaction},
    waves::Waves,
};
use crate::{
    host::clock::BootTime,
    watchdog::{
        freezer::{FreezeState, Freezer},
        log_error,
        termination::Termination,
        tree::ProcessTree,
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a wave waits for the job to freeze. It is sent anyway afterwards.
const FREEZE_TIMEOUT: Duration = Duration::from_millis(500);

pub struct StagedStop {
    /// Until when the agent may take its checkpoint; `None` afterwards.
    agent_deadline: Option<BootTime>,
    waves: Waves,
    /// The freeze for a wave that is due, and when to stop waiting for it.
    freeze: Option<(Freezer, BootTime)>,
    check_at: BootTime,
    /// The unfinished files whose writers have died of SIGTERM.
    interrupted: Vec<OpenFile>,
    /// The handlers that have got SIGTERM.
    handlers: Vec<Pid>,
    /// Whether SIGTERM has killed a process that is not a shell.
    has_killed_program: bool,
}

impl StagedStop {
    pub fn new(tree: &ProcessTree, termination: &Termination, now: BootTime) -> Self {
        let schedule = termination.stop_schedule(now);
        Self {
            agent_deadline: Some(schedule.checkpoint_by),
            waves: Waves::new(tree.main(), schedule.grace, schedule.sigterm_by, schedule.kill_by),
            freeze: None,
            check_at: schedule.checkpoint_by,
            interrupted: Vec::new(),
            handlers: Vec::new(),
            has_killed_program: false,
        }
    }

    pub fn awaits_agent(&self) -> bool {
        self.agent_deadline.is_some()
    }

    pub fn has_signalled(&self) -> bool {
        self.waves.has_begun()
    }

    /// Whether SIGTERM has left an unfinished file. Tools such as Snakemake delete the output of an interrupted step.
    pub fn has_killed_writer(&self) -> bool {
        self.interrupted.iter().any(|file| !file.is_deleted())
    }

    pub fn next_check(&self) -> BootTime {
        self.check_at
    }

    pub fn check_agent_deadline(&mut self, now: BootTime) {
        if self.agent_deadline.is_some_and(|deadline| now >= deadline) {
            self.proceed(now);
        }
    }

    /// Stops waiting for the agent.
    pub fn proceed(&mut self, now: BootTime) {
        if self.agent_deadline.take().is_some() {
            self.check_at = now;
        }
    }

    /// Stops waiting for the agent and for unfinished files.
    pub fn hurry(&mut self, now: BootTime) {
        self.proceed(now);
        self.waves.first_due_by = now;
    }

    pub fn advance(
        &mut self,
        tree: &mut ProcessTree,
        files: &CheckpointFiles,
        termination: &mut Termination,
        now: BootTime,
    ) {
        if now < self.check_at {
            return;
        }
        if let Some((freezer, deadline)) = &mut self.freeze
            && freezer.check(now) == FreezeState::InProgress
            && now < *deadline
        {
            self.check_at = freezer.check_at;
            return;
        }

        // Freeze the job if a wave is due, and send the wave if it is still due then.
        let processes = processes::list();
        let writes_unfinished = |process: &Process| files.has_unfinished(process.pid);
        self.check_at = now.plus(POLL_INTERVAL);
        match self.waves.due(&processes, writes_unfinished, now) {
            None => self.thaw(),
            Some(_) if self.freeze.is_none() => {
                self.freeze = Some((Freezer::start_all(tree, now), now.plus(FREEZE_TIMEOUT)));
                self.check_at = now;
            }
            Some(targets) => {
                self.terminate(&targets, tree, files);
                self.waves.record(&targets, &processes, now);
            }
        }

        if let Some(at) = self.waves.kill_at() {
            termination.kill_by(at);
            self.check_at = BootTime::MAX;
        }
    }

    /// Sends SIGTERM to processes of the frozen job, and thaws the job.
    fn terminate(&mut self, targets: &[Process], tree: &mut ProcessTree, files: &CheckpointFiles) {
        for target in targets {
            if target.on_sigterm == Reaction::Dies {
                self.interrupted.extend(files.unfinished_of(target.pid));
                self.has_killed_program |= !target.is_shell;
            }
            if target.is_handler() {
                self.handlers.push(target.pid);
                tree.watch_exit(target.pid);
            }
        }

        for target in targets {
            let _ = kill(target.pid, Signal::SIGTERM);
        }
        self.thaw();

        // A process that somebody else has stopped cannot handle SIGTERM until it continues.
        for target in targets {
            let _ = kill(target.pid, Signal::SIGCONT);
        }
    }

    pub fn thaw(&mut self) {
        if let Some(Err(error)) = self.freeze.take().map(|(freezer, _)| freezer.thaw()) {
            log_error(format_args!("cannot thaw the job: {error}"));
        }
    }

    /// Whether only shells have died of SIGTERM, and all handlers are known to have exited with 0. The status of a
    /// handler is unknown if its shell has reaped it.
    pub fn have_programs_succeeded(&self, tree: &ProcessTree) -> bool {
        let has_succeeded = |pid: &Pid| tree.watched_exit(*pid).is_some_and(|status| status.success());
        let is_main_terminated = tree.main_status().and_then(fatal_signal) == Some(SIGTERM);
        let has_handlers = !self.handlers.is_empty();
        is_main_terminated && !self.has_killed_program && has_handlers && self.handlers.iter().all(has_succeeded)
    }
}

/// Whether the main process or a handler is known to have died of a signal that the watchdog has not sent.
pub fn has_crashed(tree: &ProcessTree, was_killed: bool) -> bool {
    let mut signals = tree.watched_exits().chain(tree.main_status()).filter_map(fatal_signal);
    signals.any(|signal| CRASH_SIGNALS.contains(&signal) || (signal == SIGKILL && !was_killed))
}

/// A shell exits with 128 plus the signal of which its child has died.
fn fatal_signal(status: ExitStatus) -> Option<i32> {
    status.signal().or_else(|| status.code().filter(|code| *code > 128).map(|code| code - 128))
}
