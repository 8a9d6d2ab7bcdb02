//! The protocol between the watchdog and a job's process over their [`Channel`]. The process reports the end of its
//! setup. A warm process also receives further attempts and answers each with an exit code.
//!
//! ```text
//! working ── answers ─┬─ 0, no leftovers ── frozen ─┬─ next attempt, under its lease ── working
//!                     │                             └─ SIGKILL
//!                     └─ otherwise ── end of file ── exits, or SIGKILL
//! ```
//!
//! Only a frozen process outlives its attempt. Otherwise the attempt ends like any other: when no process is left.

use std::{
    os::fd::{AsFd as _, BorrowedFd},
    time::Duration,
};

use super::{
    channel::{Answer, Channel, Line},
    freezer::{FreezeState, Freezer},
    launch::{Launch, WarmOptions},
    termination::Termination,
    tree::ProcessTree,
    wire::{Cause, JobEnd, WarmEnd},
};
use crate::{
    host::clock::BootTime,
    process::{exit::Usage, spawn::Image},
};

/// How long a process that has answered may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Dialogue {
    pub channel: Channel,
    attempt: String,
    warmth: Option<WarmOptions>,
    is_in_setup: bool,
    /// Whether the attempt's task file came through the socket. Only then may its output leave that way.
    has_inline_files: bool,
    /// The job's timeout, which counts from the end of the setup.
    timeout: Option<Duration>,
    answer: Option<Answer>,
    violation: Option<&'static str>,
    freezer: Option<Freezer>,
    /// Whether the process was told to exit.
    is_dismissed: bool,
    /// The total resource usage of the process's earlier attempts.
    earlier_usage: Usage,
}

impl Dialogue {
    /// Creates the socket. Returns `None` if the job needs none, because it is not warm and has no setup.
    pub fn open(attempt: &str, launch: &Launch) -> std::io::Result<Option<Self>> {
        if launch.warm.is_none() && launch.setup_timeout.is_none() {
            return Ok(None);
        }

        Ok(Some(Self {
            channel: Channel::open()?,
            attempt: attempt.to_owned(),
            warmth: launch.warm,
            is_in_setup: launch.setup_timeout.is_some(),
            has_inline_files: false,
            timeout: launch.timeout,
            answer: None,
            violation: None,
            freezer: None,
            is_dismissed: false,
            earlier_usage: Usage::default(),
        }))
    }

    /// The socket to poll, as long as a line is expected.
    pub fn poll_fd(&self) -> Option<BorrowedFd<'_>> {
        (self.answer.is_none() && self.violation.is_none()).then(|| self.channel.as_fd())
    }

    /// When to check again whether the processes are frozen.
    pub fn next_check(&self) -> Option<BootTime> {
        self.freezer.as_ref().map(|freezer| freezer.check_at)
    }

    pub fn idle_timeout(&self) -> Duration {
        self.warmth.map_or(Duration::ZERO, |warmth| warmth.idle_timeout)
    }

    /// Handles the lines that the process has written. Returns true if one of them is an [`Answer`], which says that
    /// the attempt is finished. A protocol violation gets the process killed.
    pub fn read_lines(&mut self, termination: &mut Termination, now: BootTime) -> bool {
        if self.poll_fd().is_none() {
            return false;
        }

        self.channel.receive();
        loop {
            match self.channel.next_line(self.warmth.map(|_| &*self.attempt)) {
                Ok(None) => return false,
                Ok(Some(Line::Ready)) if self.is_in_setup => {
                    self.is_in_setup = false;
                    termination.restart_timeout(self.timeout, now);
                }
                Ok(Some(Line::Ready)) => {}
                Ok(Some(Line::Answer(answer))) => {
                    self.answer = Some(answer);
                    return true;
                }
                Err(violation) => {
                    self.violation = Some(violation);
                    kill_after(Duration::ZERO, termination, now);
                    return false;
                }
            }
        }
    }

    /// Replaces the job's timeout. During the setup, the setup timeout stays in force.
    pub fn set_timeout(&mut self, timeout: Option<Duration>, termination: &mut Termination) {
        self.timeout = timeout;
        if !self.is_in_setup {
            termination.set_timeout(timeout);
        }
    }

    pub fn has_answered(&self) -> bool {
        self.answer.is_some()
    }

    /// Tries to freeze a warm process that has finished its attempt, so that it can be reused. If the process cannot be
    /// kept, tells it to exit. `may_stay` says whether the watchdog allows the reuse.
    ///
    /// Freezing is asynchronous, so call this repeatedly. Returns true once the process is frozen.
    pub fn try_to_keep(
        &mut self,
        tree: &ProcessTree,
        may_stay: bool,
        termination: &mut Termination,
        now: BootTime,
    ) -> bool {
        let Some(answer) = self.answer.as_ref().filter(|_| !self.is_dismissed) else { return false };
        let is_reusable = answer.exit_code == 0 || answer.stay;
        let should_keep = may_stay && is_reusable && *termination.cause() == Cause::Exited;
        if should_keep && self.freezer.is_none() {
            self.freezer = Freezer::start(tree, &answer.keep, now);
        }

        if should_keep && let Some(freezer) = &mut self.freezer {
            match freezer.check(now) {
                FreezeState::InProgress => return false,
                FreezeState::Frozen if self.channel.is_quiet() => return true,
                FreezeState::Frozen | FreezeState::Failed => {}
            }
        }

        // The process cannot be kept, so ask it to exit. If thawing fails, SIGKILL still ends it.
        if let Some(freezer) = self.freezer.take() {
            let _ = freezer.thaw();
        }

        self.channel.close();
        self.is_dismissed = true;
        kill_after(EXIT_TIMEOUT, termination, now);
        false
    }

    /// Builds the [`JobEnd`] of an attempt whose processes are frozen.
    pub fn end_frozen(&mut self, tree: &ProcessTree) -> JobEnd {
        let usage = self.freezer.as_ref().map_or_default(Freezer::usage).plus(tree.orphan_usage());
        let mut end = JobEnd { usage, ..JobEnd::default() };
        self.adjust_end(&mut end);

        self.earlier_usage = usage;
        end.warm.stays = true;
        end.warm.is_unread = end.warm.output_base64.is_some();
        if let Some(answer) = &self.answer {
            end.warm.keep_files.clone_from(&answer.keep_files);
            end.warm.takes_task_file = answer.takes_task_file;
        }
        end
    }

    /// Adjusts `end`, which covers the whole life of the processes, so that it describes only their latest attempt.
    pub fn adjust_end(&self, end: &mut JobEnd) {
        end.usage = end.usage.since(self.earlier_usage);
        if let Some(answer) = &self.answer {
            // A wait(2) status has the exit code in its second byte.
            end.status = i32::from(answer.exit_code) << 8;
        }

        let inline_answer = self.answer.as_ref().filter(|_| self.has_inline_files);
        end.warm = WarmEnd {
            is_reused: self.warmth.is_some_and(|warmth| warmth.is_reused),
            is_unread: self.answer.is_none() && self.channel.has_unread_attempt(),
            violation: self.violation.map(str::to_owned),
            output_base64: inline_answer.and_then(|answer| answer.output_base64.clone()),
            ..WarmEnd::default()
        };
    }

    /// Sends the frozen process its next attempt, and thaws it. On error, the attempt has not started.
    pub fn resume(&mut self, attempt: &str, previous: &Image, launch: &Launch) -> std::io::Result<()> {
        let freezer = self.freezer.take().filter(Freezer::all_alive).ok_or(std::io::ErrorKind::NotFound)?;
        self.channel.send(attempt, previous, launch)?;

        attempt.clone_into(&mut self.attempt);
        self.warmth = launch.warm;
        self.is_in_setup = false;
        self.has_inline_files = launch.task_file_base64.is_some();
        self.answer = None;

        freezer.reset_peak_memory();
        freezer.thaw()
    }
}

/// Schedules SIGKILL, unless the job is already being stopped: such a job keeps its grace period.
fn kill_after(delay: Duration, termination: &mut Termination, now: BootTime) {
    if *termination.cause() == Cause::Exited {
        termination.kill_at(now.plus(delay));
    }
}
