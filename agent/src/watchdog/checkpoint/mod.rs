//! What the watchdog does for a job with checkpoints.
//!
//! - While the job runs, a [`pause`] freezes it, so that the agent can copy its open files at one instant.
//! - A `stop` first lets the agent take a checkpoint. Then it sends SIGTERM in `waves`, so that data loaders and
//!   `tee` outlive the program that saves.
//! - Before each signal, the watchdog notes which of the `processes` it may kill in the middle of a save. The agent
//!   gets the result as [`LastSave`].
//!
//! Only the agent knows which open files are logs or databases ([`super::wire::Order::Logs`]). Without an agent, the
//! watchdog uses the last list that it has received.

mod crashes;
pub mod pause;
mod processes;
mod stop;
mod waves;

use std::{
    os::fd::{BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use self::{crashes::Crashes, pause::Pause, processes::CheckpointFiles, stop::StagedStop};
use super::{freezer::Freezer, termination::Termination, tree::ProcessTree, wire::LastSave};
use crate::host::{clock::BootTime, job_dir::FOLDER};

const MAX_PAUSE: Duration = Duration::from_secs(60);
/// The other members of a gang wait for a frozen one, and may time out.
const MAX_GANG_PAUSE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSettings {
    /// Relative to the job's working directory.
    pub directories: Vec<PathBuf>,
    /// The members of a gang are stopped together, so none delays its SIGTERM.
    pub is_gang: bool,
}

pub struct Checkpointing {
    files: CheckpointFiles,
    is_gang: bool,
    crashes: Crashes,
    pause: Option<Pause>,
    stop: Option<StagedStop>,
    /// Whether SIGKILL has hit the writer of an unfinished file. `None` until SIGKILL is sent.
    killed: Option<bool>,
    /// Whether the main process has exited before it got any signal.
    has_exited_unasked: bool,
}

impl Checkpointing {
    pub fn new(settings: &CheckpointSettings, private: &Path) -> Self {
        let directories = settings.directories.iter().map(|dir| private.join(FOLDER).join(dir)).collect();
        Self {
            files: CheckpointFiles { directories, logs: Vec::new() },
            is_gang: settings.is_gang,
            crashes: Crashes::default(),
            pause: None,
            stop: None,
            killed: None,
            has_exited_unasked: false,
        }
    }

    pub fn set_logs(&mut self, inodes: Vec<u64>) {
        self.files.logs = inodes;
    }

    /// Serves a new connection of the agent's helper, unless the job has had a signal.
    pub fn accept_pause(&mut self, socket: OwnedFd) {
        self.end_pause();
        if self.is_undisturbed() {
            self.pause = Some(Pause::new(socket, if self.is_gang { MAX_GANG_PAUSE } else { MAX_PAUSE }));
        }
    }

    /// Ends a pause, and leaves the job frozen if it is. The helper finds its socket closed, and discards its copy.
    pub fn take_freezer(&mut self) -> Option<Freezer> {
        self.pause.take()?.into_freezer()
    }

    /// Whether the watchdog has sent no signal, and is not about to.
    pub fn is_undisturbed(&self) -> bool {
        self.killed.is_none() && self.stop.as_ref().is_none_or(StagedStop::awaits_agent)
    }

    pub fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    pub fn begin_stop(&mut self, tree: &ProcessTree, termination: &Termination, now: BootTime) {
        self.crashes.scan(now);
        self.stop = Some(StagedStop::new(tree, termination, now));
        if self.is_gang || self.has_exited_unasked {
            self.hurry(now);
        }
    }

    /// Stops waiting for the agent's checkpoint.
    pub fn proceed(&mut self, now: BootTime) {
        if let Some(stop) = &mut self.stop {
            stop.proceed(now);
        }
    }

    /// Makes the first SIGTERM of a stop due now.
    pub fn hurry(&mut self, now: BootTime) {
        if let Some(stop) = &mut self.stop {
            stop.hurry(now);
        }
    }

    pub fn main_exited(&mut self, now: BootTime) {
        self.has_exited_unasked = self.killed.is_none() && !self.stop.as_ref().is_some_and(StagedStop::has_signalled);
        if self.has_exited_unasked {
            self.crashes.scan(now);
        }

        self.end_pause();
        self.hurry(now);
    }

    /// Serves the pause, and sends the SIGTERMs that are due.
    pub fn advance(&mut self, tree: &mut ProcessTree, termination: &mut Termination, now: BootTime) {
        if let Some(stop) = &mut self.stop {
            stop.check_agent_deadline(now);
        }

        if self.next_scan().is_some_and(|at| at <= now) {
            self.crashes.scan(now);
        }

        let may_pause = self.is_undisturbed();
        if self.pause.as_mut().is_some_and(|pause| !may_pause || !pause.serve(tree, now)) {
            self.end_pause();
        }

        if let Some(stop) = &mut self.stop
            && self.killed.is_none()
        {
            stop.advance(tree, &self.files, termination, now);
        }
    }

    /// Notes what the job's processes are writing. Call this before SIGKILL.
    pub fn before_kill(&mut self) {
        if self.killed.is_none() {
            self.killed = Some(processes::list().iter().any(|process| self.files.has_unfinished(process.pid)));
        }
    }

    /// Thaws the job, whose cgroup the next job may use. Call this after SIGKILL.
    pub fn after_kill(&mut self) {
        self.killed.get_or_insert_default();
        self.end_pause();
        if let Some(stop) = &mut self.stop {
            stop.thaw();
        }
    }

    /// The main process must have been reaped. `was_killed` says whether it may have died of the watchdog's SIGKILL.
    pub fn last_save(&self, tree: &ProcessTree, was_killed: bool) -> LastSave {
        let has_killed_writer =
            self.killed == Some(true) || self.stop.as_ref().is_some_and(StagedStop::has_killed_writer);

        match &self.stop {
            _ if has_killed_writer => LastSave::WriterKilled,
            _ if self.crashes.is_recent() && tree.main_status().is_some_and(|status| !status.success()) => {
                LastSave::Crashed
            }
            Some(_) if self.has_exited_unasked => LastSave::NotRequested,
            Some(_) if stop::has_crashed(tree, was_killed) => LastSave::Crashed,
            Some(stop) if !was_killed && stop.have_programs_succeeded(tree) => LastSave::Finished,
            _ => LastSave::Unknown,
        }
    }

    pub fn poll_fd(&self) -> Option<BorrowedFd<'_>> {
        self.pause.as_ref().map(Pause::poll_fd)
    }

    /// When [`Self::advance`] must be called next.
    pub fn next_check(&self) -> Option<BootTime> {
        let stop = self.stop.as_ref().filter(|_| self.killed.is_none()).map(StagedStop::next_check);
        self.pause.as_ref().and_then(Pause::next_check).into_iter().chain(stop).chain(self.next_scan()).min()
    }

    fn next_scan(&self) -> Option<BootTime> {
        (self.stop.is_none() && self.killed.is_none() && !self.has_exited_unasked).then(|| self.crashes.next_scan())
    }

    fn end_pause(&mut self) {
        if let Some(mut pause) = self.pause.take() {
            pause.thaw();
        }
    }
}
