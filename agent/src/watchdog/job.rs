//! A running job, from the watchdog's point of view.

use std::{io, os::fd::OwnedFd, path::PathBuf, sync::Arc, time::Duration};

use nix::poll::PollTimeout;

use super::{
    complain,
    dialogue::Dialogue,
    launch::Launch,
    memory::OomKills,
    tree::Tree,
    wire::{Cause, End, Report},
};
use crate::{
    host::{cgroup::Cgroup, clock::Boot},
    log::{
        mask::Mask,
        output::{Memory, Output},
    },
    process::{
        not_started::NotStarted,
        notes::Values,
        spawn::{self, Entrance, Image, SpawnOptions},
        terminal::command,
    },
};

/// After this time, the start of a job is reported if the job still runs. Most short jobs have only their end reported.
const START_REPORT_DELAY: Duration = Duration::from_millis(20);

/// A job that runs, or whose processes have not all ended.
pub struct Job {
    pub tree: Tree,
    pub output: Arc<Output>,
    /// `None` unless the job is warm or has a set-up.
    pub dialogue: Option<Dialogue>,
    /// The control groups that limit its resources.
    pub limits: Vec<Cgroup>,
    /// Counts the job's processes that the kernel has killed because memory had run out.
    pub oom_kills: OomKills,
    /// When to report to the agent that the job runs. `None` after the report.
    pub report_at: Option<Boot>,
    pub started_at: Boot,
    /// When a SIGTERM from outside ended the main process, if other processes were left.
    pub signalled_at: Option<Boot>,
    /// What the job was started from.
    image: Image,
    sandbox: Option<Entrance>,
    /// The directory with the values of a job that has secrets.
    private: Option<PathBuf>,
}

/// The output of an attempt that has ended.
pub struct KeptOutput {
    pub output: Arc<Output>,
    /// As in [`Job`].
    private: Option<PathBuf>,
}

impl KeptOutput {
    /// Whether the job had secrets, and an agent would accept its values.
    #[must_use]
    pub fn check_values(&self) -> bool {
        let accepted =
            |private| Mask::read(&self.output.mask).is_ok_and(|mask| Values::read(private, Some(&mask)).are_accepted());
        self.private.as_deref().is_some_and(accepted)
    }
}

impl Job {
    pub fn start(
        image: Image,
        options: SpawnOptions,
        memory: Memory,
        private: Option<PathBuf>,
        dialogue: Option<Dialogue>,
        now: Boot,
    ) -> Result<Self, NotStarted> {
        let limits: Vec<_> = options.limits.iter().cloned().map(Cgroup::at).collect();
        let oom_kills = OomKills::before(options.cgroup.iter().chain(&limits), options.is_alone);
        crate::failpoint!("watchdog::before-spawn");
        let made = image.spawn(&options)?;
        let tree = Tree::new(made.pid, options.cgroup);
        let output = memory.of(made.stdout, made.stderr);
        Ok(Self {
            tree,
            output: Arc::new(output),
            dialogue,
            limits,
            oom_kills,
            report_at: Some(now.plus(START_REPORT_DELAY)),
            started_at: now,
            signalled_at: None,
            image,
            sandbox: options.sandbox,
            private,
        })
    }

    /// Gives a frozen job its next attempt. After a failure, nothing of the attempt has run.
    pub fn resume(&mut self, attempt: &str, launch: &Launch, now: Boot) -> io::Result<()> {
        // No byte of the last attempt may be left, in the pipes or for a final report.
        let is_drained = !self.has_output();
        let is_unknown = self.is_unknown();
        let output = Arc::get_mut(&mut self.output).filter(|_| is_drained).ok_or(io::ErrorKind::ResourceBusy)?;
        if !is_unknown {
            output.start_over()?;
        }
        self.oom_kills = OomKills::before(self.tree.cgroup().into_iter().chain(&self.limits), launch.is_alone);
        self.dialogue.as_mut().ok_or(io::ErrorKind::NotFound)?.resume(attempt, &self.image, launch)?;
        self.image.clone_from(&launch.image);
        (self.report_at, self.started_at) = (Some(now.plus(START_REPORT_DELAY)), now);
        Ok(())
    }

    /// Starts one more process of the job, which runs a [`command`].
    pub fn enter(&self, connection: OwnedFd) -> Result<(), NotStarted> {
        let cgroup = self.tree.cgroup().cloned();
        let limits = self.limits.iter().map(|group| group.dir().to_owned());
        let stdin = Some(connection);
        let sandbox = self.sandbox.clone();
        let options = SpawnOptions { cgroup, limits: limits.collect(), stdin, sandbox, ..SpawnOptions::default() };
        command::start(&self.image, options).map(drop)
    }

    /// Reaps the main process, which has ended or was killed.
    pub fn reap(&mut self, cause: Cause) -> End {
        if let Err(error) = self.tree.reap_main() {
            complain(format_args!("cannot wait for the process: {error}"));
        }
        let (status, usage) = self.tree.end().unwrap_or_default();
        let outlived_by = self.signalled_at.map(|at| Boot::now().until(at));
        End { cause, status, usage, outlived_by, ..End::default() }
    }

    /// The output, if an agent has it.
    #[must_use]
    pub fn kept_output(&self) -> Option<KeptOutput> {
        (!self.is_unknown()).then(|| KeptOutput { output: Arc::clone(&self.output), private: self.private.clone() })
    }

    /// The report that the job runs, unless it was sent already.
    pub fn start_report(&mut self) -> Option<Report> {
        self.report_at.take().map(|_| Report::Launched { pid: self.tree.main() })
    }

    /// Whether the agent has not been told of the job yet.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        self.report_at.is_some()
    }

    /// If the agent has not been told of the job yet: how long to wait until it must be told, or until `next`. The
    /// timer is not set for this, because it would wake the watchdog after short jobs for nothing.
    #[must_use]
    pub fn until_report(&self, next: Boot) -> Option<PollTimeout> {
        let left = self.report_at?.min(next).until(Boot::now()) + Duration::from_millis(1);
        left.try_into().ok()
    }

    #[must_use]
    pub fn groups(&self) -> Vec<Cgroup> {
        self.tree.cgroup().into_iter().chain(&self.limits).cloned().collect()
    }

    #[must_use]
    pub fn has_output(&self) -> bool {
        self.output.pipes.iter().any(|pipe| spawn::readable(pipe) > 0)
    }

    /// The memory for the output, if the next job can use it.
    #[must_use]
    pub fn into_unused_memory(self) -> Option<Memory> {
        let is_unused = self.is_unknown() && self.private.is_none();
        Arc::into_inner(self.output).filter(|_| is_unused).map(Output::into_memory)
    }
}
