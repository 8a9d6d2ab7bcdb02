//! Starts the next queued job, in a new process or in the frozen warm process.

use std::{os::fd::OwnedFd, sync::Arc};

use super::{Phase, Watchdog};
use crate::{
    host::clock::BootTime,
    log::output::OutputBuffers,
    process::{
        spawn::{SandboxHandle, SpawnOptions},
        start_error::StartError,
    },
    watchdog::{
        checkpoint::Checkpointing,
        dialogue::Dialogue,
        ends::EndedAttempt,
        final_report::AttemptOutcome,
        job::{Freezes, Job},
        launch::{Launch, QueuedLaunch},
        log_error, oom_score,
        termination::Termination,
        tree,
        wire::Report,
    },
};

impl Watchdog {
    /// Starts the next job if no process of the last one is left.
    pub(super) fn start_next(&mut self) {
        if !matches!(self.phase, Phase::Idle) {
            return;
        }

        self.read_messages();
        if self.agent.is_none() {
            return self.handle_agent_disconnect();
        }

        // Take queued jobs until one starts. A closed watchdog rejects them all.
        while matches!(self.phase, Phase::Idle)
            && let Some(queued) = self.queue.pop()
        {
            if !queued.launch.reuses_process() {
                self.evict();
            }
            let has_stray_child = !self.is_closed && self.frozen.is_none() && !tree::no_child_is_left();
            if has_stray_child {
                log_error(format_args!("found a child process that belongs to no job; the guardian will kill it"));
                self.is_closed = true;
            }

            if self.is_closed {
                self.report(&queued.attempt, &Report::NotStarted(StartError::watchdog_closed()));
            } else {
                self.launch(queued);
            }
        }
    }

    fn launch(&mut self, queued: QueuedLaunch) {
        let groups = queued.groups();
        let until = queued.launch.deadline;
        let QueuedLaunch { attempt, launch, stdin, sandbox } = queued;
        self.attempt.clone_from(&attempt);

        let started =
            if BootTime::now() < until { self.start(launch, stdin, sandbox) } else { Err(StartError::lease_expired()) };
        match started {
            Ok((job, termination)) => self.phase = Phase::Running(Box::new(job), termination),
            Err(error) => {
                let outcome = AttemptOutcome::NotStarted(error);
                self.report_end(EndedAttempt { attempt, outcome, output: None, groups, lease_deadline: until });
            }
        }
    }

    /// Starts the current attempt in a new process, or in the frozen warm process. Returns the job and its deadlines.
    fn start(
        &mut self,
        launch: Launch,
        stdin: Option<OwnedFd>,
        sandbox: Option<SandboxHandle>,
    ) -> Result<(Job, Termination), StartError> {
        // The guardian must know the cgroup before it contains a process.
        let written = self.current_job.write(&self.attempt, launch.cgroup.as_deref());
        written.map_err(|error| StartError::shortage("cannot notify the guardian", &error))?;

        if launch.reuses_process() {
            return self.resume(&launch);
        }

        let freezes = Freezes::new(&launch);
        let dialogue = Dialogue::open(&self.attempt, &launch)
            .map_err(|error| StartError::shortage("cannot create a socket", &error))?;
        let socket = dialogue.as_ref().map(|dialogue| Arc::clone(&dialogue.channel.theirs));
        let cgroup = launch.cgroup.map(|dir| self.groups.get_or_open(dir));
        let oom_score = self.oom_score.map(|agent| oom_score::of_job(agent, launch.memory_permille).to_string());
        let Launch { limits, is_alone, .. } = launch;
        let options = SpawnOptions { cgroup, limits, is_alone, stdin, socket, oom_score, sandbox };

        // The output buffers include the strings to mask, so a job with secrets needs new ones.
        let has_secrets = !launch.masked.is_empty();
        let spare_buffers = self.spare_buffers.take().filter(|_| !has_secrets);
        let buffers = match spare_buffers {
            Some(buffers) => buffers,
            None => OutputBuffers::new(&launch.masked)
                .map_err(|error| StartError::shortage("cannot create memory for the output", &error))?,
        };

        let checkpointing = launch.checkpoint.map(|settings| Checkpointing::new(&settings, &launch.private));
        let private = has_secrets.then_some(launch.private);
        let mut job = Job::start(launch.image, options, buffers, private, dialogue, checkpointing, BootTime::now())?;
        job.freezes = freezes;
        crate::failpoint!("watchdog::after-spawn");

        let timeout = launch.setup_timeout.or(launch.timeout);
        let termination = Termination::new(launch.deadline, timeout, launch.grace, BootTime::now());
        let termination = if job.checkpointing.is_some() { termination.staged() } else { termination };
        Ok((job, termination))
    }

    /// Runs the attempt in the frozen process. If that fails, the agent retries the attempt with a new process.
    fn resume(&mut self, launch: &Launch) -> Result<(Job, Termination), StartError> {
        self.check_frozen(BootTime::now());
        let (mut job, _) = self.frozen.take().ok_or_else(StartError::withdrawn)?;
        if job.resume(&self.attempt, launch, BootTime::now()).is_err() {
            job.tree.destroy();
            return Err(StartError::withdrawn());
        }

        crate::failpoint!("watchdog::after-spawn");
        Ok((*job, Termination::new(launch.deadline, launch.timeout, launch.grace, BootTime::now())))
    }
}
