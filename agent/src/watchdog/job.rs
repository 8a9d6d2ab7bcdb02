//! A running job, from the watchdog's point of view.

use std::{io, os::fd::OwnedFd, path::PathBuf, sync::Arc, time::Duration};

use nix::poll::PollTimeout;

use super::{
    checkpoint::Checkpointing,
    dialogue::Dialogue,
    freezer::Freezer,
    launch::Launch,
    log_error,
    memory::OomKills,
    suspension::{AFTERMATH_PERIOD, Suspension, SuspensionLimits},
    termination::{DueSignal, Termination},
    tree::ProcessTree,
    wire::{Cause, JobEnd, Report},
};
use crate::{
    host::{cgroup::Cgroup, clock::BootTime, pipe::readable_bytes},
    log::{
        mask,
        output::{Output, OutputBuffers},
        short::ShortOutput,
    },
    process::{
        notes::Values,
        spawn::{Image, SandboxHandle, SpawnOptions},
        start_error::StartError,
        terminal::command,
        timeout_file,
    },
};

/// A job's start is reported only if it still runs after this delay. For most short jobs, only the end is reported.
const START_REPORT_DELAY: Duration = Duration::from_millis(20);

/// A job that runs, or whose processes have not all ended.
pub struct Job {
    pub tree: ProcessTree,
    pub output: Arc<Output>,
    /// The protocol on the job's socket. Set only if the job's process is warm, or must report the end of its setup.
    pub dialogue: Option<Dialogue>,
    /// The cgroups that limit the job's resources.
    pub limits: Vec<Cgroup>,
    /// Counts the job's processes that the kernel has killed because memory had run out.
    pub oom_kills: OomKills,
    /// When to report to the agent that the job runs. `None` after the report.
    pub report_at: Option<BootTime>,
    pub started_at: BootTime,
    /// When a SIGTERM from outside ended the main process, if other processes were left.
    pub signalled_at: Option<BootTime>,
    /// Set if the job has checkpoints.
    pub checkpointing: Option<Checkpointing>,
    pub freezes: Freezes,
    /// The program, arguments and environment that the job was started with.
    image: Image,
    sandbox: Option<SandboxHandle>,
    /// The job's private directory. Set only if the job has secrets, because the watchdog may then have to check that
    /// the [`Values`] in this directory contain none.
    private: Option<PathBuf>,
}

/// What an attempt's freezes without a lease need, and what they leave behind.
#[derive(Default)]
pub struct Freezes {
    limits: Option<SuspensionLimits>,
    /// The job's private directory.
    private: PathBuf,
    total: Duration,
    thawed_at: Option<BootTime>,
}

impl Freezes {
    pub fn new(launch: &Launch) -> Self {
        Self { limits: launch.suspension, private: launch.private.clone(), ..Self::default() }
    }

    /// Adds a freeze that is about to end. Blocks on the disk.
    pub fn record(&mut self, frozen_for: Duration, now: BootTime) {
        self.total += frozen_for;
        self.thawed_at = Some(now);
        if let Err(error) = timeout_file::write_frozen(&self.private, self.total) {
            log_error(format_args!("cannot tell the job how long it was frozen: {error}"));
        }
    }

    pub fn was_thawed_recently(&self, now: BootTime) -> bool {
        self.thawed_at.is_some_and(|at| now < at.plus(AFTERMATH_PERIOD))
    }
}

/// The output of an attempt that has ended.
pub struct KeptOutput {
    pub output: Arc<Output>,
    /// See [`Job::private`].
    private: Option<PathBuf>,
}

impl KeptOutput {
    /// Checks that the [`Values`] that a job has written contain none of its secrets. Returns true if the values are
    /// accepted. Returns false if they are rejected, and for a job without secrets, whose values are not checked here.
    pub fn check_values(&self) -> bool {
        let Some(private) = &self.private else { return false };
        mask::read(&self.output.mask)
            .is_ok_and(|mask| Values::read(private, Some(&mask)).is_ok_and(|values| values.are_accepted()))
    }
}

impl Job {
    pub fn start(
        image: Image,
        options: SpawnOptions,
        memory: OutputBuffers,
        private: Option<PathBuf>,
        dialogue: Option<Dialogue>,
        checkpointing: Option<Checkpointing>,
        now: BootTime,
    ) -> Result<Self, StartError> {
        let limits: Vec<_> = options.limits.iter().cloned().map(Cgroup::at).collect();
        let oom_kills = OomKills::baseline(options.cgroup.iter().chain(&limits), options.is_alone);

        crate::failpoint!("watchdog::before-spawn");
        let child = image.spawn(&options)?;
        let tree = ProcessTree::new(child.pid, options.cgroup);
        let output = memory.with_pipes(child.stdout, child.stderr);

        Ok(Self {
            tree,
            output: Arc::new(output),
            dialogue,
            limits,
            oom_kills,
            report_at: Some(now.plus(START_REPORT_DELAY)),
            started_at: now,
            signalled_at: None,
            checkpointing,
            freezes: Freezes::default(),
            image,
            sandbox: options.sandbox,
            private,
        })
    }

    /// Gives a frozen job its next attempt. On error, the attempt has not started.
    pub fn resume(&mut self, attempt: &str, launch: &Launch, now: BootTime) -> io::Result<()> {
        // The output can be reused only if the pipes are empty and no pending final report still refers to it.
        let is_drained = !self.has_output();
        let is_unreported = self.is_unreported();
        let output = Arc::get_mut(&mut self.output).filter(|_| is_drained).ok_or(io::ErrorKind::ResourceBusy)?;
        if !is_unreported {
            output.reset_buffers()?;
        }

        self.oom_kills = OomKills::baseline(self.tree.cgroup().into_iter().chain(&self.limits), launch.is_alone);
        self.dialogue.as_mut().ok_or(io::ErrorKind::NotFound)?.resume(attempt, &self.image, launch)?;

        self.image.clone_from(&launch.image);
        self.freezes = Freezes::new(launch);
        self.report_at = Some(now.plus(START_REPORT_DELAY));
        self.started_at = now;
        Ok(())
    }

    /// Starts one more process of the job, which runs a [`command`].
    pub fn enter(&self, connection: OwnedFd) -> Result<(), StartError> {
        let cgroup = self.tree.cgroup().cloned();
        let limits = self.limits.iter().map(|group| group.dir().to_owned());
        let stdin = Some(connection);
        let sandbox = self.sandbox.clone();
        let options = SpawnOptions { cgroup, limits: limits.collect(), stdin, sandbox, ..SpawnOptions::default() };
        command::start(&self.image, options).map(drop)
    }

    /// Sends the signals that are due, and serves a pause for a checkpoint.
    pub fn signal(&mut self, termination: &mut Termination, now: BootTime) {
        match (termination.due_signal(now), &mut self.checkpointing) {
            (Some(DueSignal::Kill), _) => self.kill(termination.cause()),
            (Some(DueSignal::Terminate), Some(checkpointing)) => checkpointing.begin_stop(&self.tree, termination, now),
            (Some(DueSignal::Terminate), None) => self.tree.terminate(),
            (None, _) => {}
        }

        if let Some(checkpointing) = &mut self.checkpointing {
            checkpointing.advance(&mut self.tree, termination, now);
        }
    }

    /// Starts to freeze the job until it has a lease again. Returns `None` if it must be killed instead.
    pub fn suspend(&mut self, now: BootTime) -> Option<Suspension> {
        let is_finishing = self.dialogue.as_ref().is_some_and(Dialogue::has_answered);
        let limits = self.freezes.limits.filter(|_| !is_finishing)?;

        let paused = self.checkpointing.as_mut().and_then(Checkpointing::take_freezer);
        Some(Suspension::new(paused.unwrap_or_else(|| Freezer::start_all(&self.tree, now)), limits, now))
    }

    /// Kills the processes that exist now.
    pub fn kill(&mut self, cause: &Cause) {
        let Some(checkpointing) = &mut self.checkpointing else { return self.tree.kill() };

        // Nothing may delay the kill at the end of a lease, and nothing is saved after it.
        if *cause != Cause::LeaseLost {
            checkpointing.before_kill();
        }
        self.tree.kill();
        checkpointing.after_kill();
    }

    /// Reaps the main process, which has ended. `was_killed` says whether the watchdog may have killed it.
    pub fn reap(&mut self, cause: Cause, was_killed: bool) -> JobEnd {
        if let Err(error) = self.tree.reap_main() {
            log_error(format_args!("cannot wait for the process: {error}"));
        }

        let (status, usage) = self.tree.main_exit().unwrap_or_default();
        let outlived_by = self.signalled_at.map(|at| BootTime::now().duration_since(at));
        let mut end = JobEnd { cause, status, usage, outlived_by, ..JobEnd::default() };
        if let Some(checkpointing) = &self.checkpointing {
            end.last_save = checkpointing.last_save(&self.tree, was_killed);
        }
        end
    }

    /// The job's output, if it was passed to an agent.
    pub fn kept_output(&self) -> Option<KeptOutput> {
        (!self.is_unreported()).then(|| KeptOutput { output: Arc::clone(&self.output), private: self.private.clone() })
    }

    /// The report that the job runs, unless it was sent already.
    pub fn start_report(&mut self) -> Option<Report> {
        self.report_at.take().map(|_| Report::Launched { pid: self.tree.main_pid() })
    }

    /// Whether the job's start has not been reported to the agent yet.
    pub fn is_unreported(&self) -> bool {
        self.report_at.is_some()
    }

    /// The poll timeout until the start report is due or until `next`, whichever comes first; `None` if the start was
    /// reported. Using the timer instead would cause a needless wake-up after each short job.
    pub fn report_timeout(&self, next: BootTime) -> Option<PollTimeout> {
        let remaining = self.report_at?.min(next).duration_since(BootTime::now()) + Duration::from_millis(1);
        remaining.try_into().ok()
    }

    pub fn groups(&self) -> Vec<Cgroup> {
        self.tree.cgroup().into_iter().chain(&self.limits).cloned().collect()
    }

    pub fn has_output(&self) -> bool {
        self.output.pipes.iter().any(|pipe| readable_bytes(pipe) > 0)
    }

    /// See [`ShortOutput::take`]. Only a capture masks secrets, and adds the agent's remarks about checkpoints.
    pub fn take_short_output(&self, is_frozen: bool) -> Option<ShortOutput> {
        let needs_capture = !self.is_unreported() || self.private.is_some() || self.checkpointing.is_some();
        if needs_capture { None } else { ShortOutput::take(&self.output, is_frozen) }
    }

    /// Returns the output buffers if the next job can reuse them: no agent has received them, and they hold no secrets.
    pub fn into_unused_memory(self) -> Option<OutputBuffers> {
        let is_unused = self.is_unreported() && self.private.is_none();
        Arc::into_inner(self.output).filter(|_| is_unused).map(Output::into_buffers)
    }
}
