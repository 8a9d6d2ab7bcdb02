//! The main loop of the watchdog. It waits for the agent, the watchdog's children and its timer, and works in a
//! directory of its own.
//!
//! Each iteration carries out the agent's [`orders`], [advances](advance) the current job, and [starts](start) the next
//! job if the watchdog is idle.

mod advance;
mod orders;
mod start;

use std::{
    fs::File,
    io::{self, Write as _},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use hodei_common::retry::Backoff;
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::prctl,
    unistd::setsid,
};

use super::{
    SOCKET,
    checkpoint::Checkpointing,
    dialogue::Dialogue,
    ends::{EndedAttempt, UnconfirmedEnds},
    final_report::AttemptOutcome,
    guardian::{CurrentJob, Inherited},
    job::Job,
    launch::LaunchQueue,
    log_error,
    signals::Signals,
    silence::SilenceDetector,
    suspension::Suspension,
    termination::Termination,
    timer::Timer,
    tree,
    wire::{self, Cause, JobEnd, Report},
};
use crate::{
    host::{cgroup::CgroupCache, clock::BootTime, function, job_processes::WATCHDOG_NAME, socket::Socket},
    log::output::OutputBuffers,
    process::sessions::STRAY_POLL_INTERVAL,
};

/// How often the watchdog checks whether the final reports are written.
const REPORTS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The main function of the watchdog. The process has one thread, and all signals are blocked.
pub fn main(inherited: Inherited) -> ExitCode {
    let ended = Watchdog::new(inherited).and_then(Watchdog::run);
    match ended {
        // If a stray child is left, exit with a failure so that the guardian kills it.
        Ok(()) if tree::no_child_is_left() => ExitCode::SUCCESS,
        Ok(()) => ExitCode::FAILURE,
        Err(error) => {
            log_error(format_args!("the watchdog cannot continue: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// The state of the watchdog's current job.
///
/// ```text
/// Running ─┬ the main process exits by itself ───── Lingering ─┬ SIGKILL ─ Ending ─┬ Idle
///          ├ it was stopped, or died of SIGTERM ─── Stopping ──┤                   │
///          ├ its lease expires, until the next ──── Suspended ─┘                   │
///          └ it has answered, and is frozen ───────────────────────────────────────┘
/// ```
enum Phase {
    /// There is no job.
    Idle,
    Running(Box<Job>, Termination),
    /// The job is frozen until it has a lease again.
    Suspended(Box<Job>, Termination, Suspension),
    /// The main process has ended by itself, but other processes may still write its last output. The main process is
    /// not reaped yet, so that its process group id cannot be reused.
    Lingering(Box<Job>, Termination, SilenceDetector),
    /// The main process of a stopped job has exited and is not reaped yet. The job's other processes may use the rest
    /// of the grace period.
    Stopping(Box<Job>, Termination),
    /// The remaining processes were killed, and are not gone yet.
    Ending(KilledJob),
}

/// A job whose remaining processes have been sent SIGKILL.
struct KilledJob {
    job: Box<Job>,
    end: JobEnd,
    /// The deadline of the job's lease.
    lease_deadline: BootTime,
    backoff: Backoff,
    check_at: BootTime,
}

/// The events that one poll has found for the main loop.
struct Events {
    guardian_exited: bool,
    has_connection: bool,
    has_message: bool,
}

impl Phase {
    /// Handles `Order::Enter`. `is_current` says whether the order names the current job.
    fn enter(&self, mut descriptors: Vec<OwnedFd>, is_current: bool) {
        let Some(connection) = descriptors.pop() else { return };
        let refusal = match (self, connection.try_clone()) {
            (Self::Running(job, _), Ok(stdin)) if is_current => job.enter(stdin).err().map(|error| error.message),
            (_, Err(error)) => Some(error.to_string()),
            (Self::Suspended(..), _) if is_current => Some("the job is frozen until it has a lease again".to_owned()),
            _ => Some("the job has ended".to_owned()),
        };

        // The socket is empty, so this does not block.
        let _ = File::from(connection).write_all(format!("{}\n", refusal.unwrap_or_default()).as_bytes());
    }

    /// The job's termination state; `None` once its main process is reaped.
    fn termination(&mut self) -> Option<&mut Termination> {
        match self {
            Self::Running(_, termination)
            | Self::Suspended(_, termination, _)
            | Self::Stopping(_, termination)
            | Self::Lingering(_, termination, _) => Some(termination),
            Self::Idle | Self::Ending(_) => None,
        }
    }
}

struct Watchdog {
    listener: Socket,
    agent: Option<Socket>,
    /// `None` once the guardian is gone.
    guardian: Option<OwnedFd>,
    signals: Signals,
    timer: Timer,
    /// See [`Inherited::oom_score`].
    oom_score: Option<i32>,
    current_job: CurrentJob,
    groups: CgroupCache,
    /// Output buffers that the last job did not use, kept for the next one.
    spare_buffers: Option<OutputBuffers>,
    /// The full name of the current or the last attempt.
    attempt: String,
    phase: Phase,
    /// The last attempt's frozen warm process, and the time at which it is killed. Set only in [`Phase::Idle`].
    frozen: Option<(Box<Job>, BootTime)>,
    /// Whether the agent process that started this watchdog is gone. If so, no process is kept warm for reuse, because
    /// the next agent process would not know of it.
    has_lost_agent: bool,
    /// The last time at which an agent was connected.
    agent_seen_at: BootTime,
    queue: LaunchQueue,
    /// The ended attempts that the agent has not confirmed yet.
    ends: UnconfirmedEnds,
    /// Whether this watchdog takes no further job.
    is_closed: bool,
    /// The deadline for replying to a pending `Order::Adopt`. The reply is sent earlier if all final reports are
    /// written.
    adoption_deadline: Option<BootTime>,
    /// When to report that the job's processes have survived SIGKILL.
    stuck_at: Option<BootTime>,
}

impl Watchdog {
    fn new(inherited: Inherited) -> io::Result<Self> {
        let _ = prctl::set_name(WATCHDOG_NAME);
        // Fails only if this process is already a session leader.
        let _ = setsid();
        function::become_subreaper()?;

        let Inherited { agent, guardian, current_job, oom_score } = inherited;
        let mut watchdog = Self {
            listener: Socket::listen(Path::new(SOCKET))?,
            agent: Some(Socket::inherited(agent)),
            guardian: Some(guardian),
            signals: Signals::new()?,
            timer: Timer::new()?,
            oom_score,
            current_job,
            groups: CgroupCache::default(),
            spare_buffers: None,
            attempt: String::new(),
            phase: Phase::Idle,
            frozen: None,
            has_lost_agent: false,
            agent_seen_at: BootTime::now(),
            queue: LaunchQueue::default(),
            ends: UnconfirmedEnds::default(),
            is_closed: false,
            adoption_deadline: None,
            stuck_at: None,
        };

        watchdog.report("", &Report::Ready { pid: std::process::id() });
        Ok(watchdog)
    }

    fn run(mut self) -> io::Result<()> {
        while !self.can_exit() {
            let had_agent = self.agent.is_some();
            let events = self.wait()?;
            if had_agent {
                self.agent_seen_at = BootTime::now();
            }

            if events.guardian_exited {
                self.handle_guardian_exit();
            }
            if events.has_message {
                self.read_messages();
            }
            if events.has_connection {
                self.accept();
            }

            self.advance(BootTime::now());
            self.is_closed |= self.signals.has_sigterm;
            if self.is_closed {
                self.evict();
            }
            self.start_next();
        }

        self.evict();
        self.ends.finish();
        Ok(())
    }

    /// Whether the watchdog can exit: no job runs, all ends are confirmed, and no agent can send another job.
    fn can_exit(&self) -> bool {
        matches!(self.phase, Phase::Idle) && self.ends.is_empty() && (self.is_closed || self.agent.is_none())
    }

    /// Waits for the next event.
    ///
    /// Until a job's start is reported, the watchdog does not poll the agent. Short jobs are usually followed by more,
    /// and the orders for those would cause needless wake-ups.
    fn wait(&mut self) -> io::Result<Events> {
        let (report_timeout, dialogue) = match &self.phase {
            Phase::Running(job, termination) => (job.report_timeout(termination.next_due()), job.dialogue.as_ref()),
            _ => (None, None),
        };

        // Freezing takes microseconds. The timeout of poll(2) is too coarse for that, so use the timer.
        let is_freezing = dialogue.and_then(Dialogue::next_check).is_some();
        let timeout = if is_freezing { None } else { report_timeout };
        // Only a job that has just started has a poll timeout. Until its start is reported, the watchdog does not poll
        // the agent, the listener or the timer.
        let polls_everything = timeout.is_none();
        if polls_everything {
            self.timer.fire_by(self.next_wakeup())?;
        }

        // Collect the descriptors to poll, and remember the index of each.
        let mut sources = Vec::with_capacity(6);
        let mut add = |fd| {
            sources.push(PollFd::new(fd, PollFlags::POLLIN));
            sources.len() - 1
        };
        let signals = Some(add(self.signals.as_fd()));
        let guardian = self.guardian.as_ref().map(|guardian| add(guardian.as_fd()));
        let listener = polls_everything.then(|| add(self.listener.as_fd()));
        let timer = polls_everything.then(|| add(self.timer.as_fd()));
        let agent = self.agent.as_ref().filter(|_| polls_everything).map(|agent| add(agent.as_fd()));
        if let Some(job_socket) = dialogue.and_then(Dialogue::poll_fd) {
            add(job_socket);
        }
        if let Phase::Running(job, _) = &self.phase
            && let Some(pause_socket) = job.checkpointing.as_ref().and_then(Checkpointing::poll_fd)
        {
            add(pause_socket);
        }

        match poll(&mut sources, timeout.unwrap_or(PollTimeout::NONE)) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }

        let is_ready = |index: Option<usize>| index.is_some_and(|index| sources[index].any() == Some(true));
        let events = Events {
            guardian_exited: is_ready(guardian),
            has_connection: is_ready(listener),
            has_message: is_ready(agent),
        };
        let timer_fired = is_ready(timer);
        if is_ready(signals) {
            self.signals.read();
        }
        if timer_fired {
            self.timer.stop()?;
        }
        Ok(events)
    }

    fn next_wakeup(&self) -> Option<BootTime> {
        let due = match &self.phase {
            Phase::Running(job, termination) => {
                job.dialogue.as_ref().and_then(Dialogue::next_check).into_iter().chain([termination.next_due()]).min()
            }
            Phase::Suspended(_, termination, suspension) => {
                termination.kill_time().into_iter().chain([suspension.next_check()]).min()
            }
            Phase::Lingering(_, termination, silence) => Some(termination.next_due().min(silence.next_check())),
            Phase::Stopping(_, termination) => {
                Some(termination.next_due().min(BootTime::now().plus(STRAY_POLL_INTERVAL)))
            }
            Phase::Ending(killed) => Some(killed.check_at),
            Phase::Idle => self.ends.next_sync().into_iter().chain(self.frozen.as_ref().map(|(_, until)| *until)).min(),
        };

        let checkpoint_check = match &self.phase {
            Phase::Running(job, _) | Phase::Stopping(job, _) => {
                job.checkpointing.as_ref().and_then(Checkpointing::next_check)
            }
            _ => None,
        };
        let reports_check = self.adoption_deadline.map(|_| BootTime::now().plus(REPORTS_POLL_INTERVAL));
        due.into_iter().chain(checkpoint_check).chain(reports_check).min()
    }

    /// Kills the job, because without a guardian its processes could outlive the watchdog.
    fn handle_guardian_exit(&mut self) {
        self.guardian = None;
        self.is_closed = true;
        log_error(format_args!("the guardian died; stopping the job"));
        if let Some(termination) = self.phase.termination() {
            termination.kill(Cause::GuardianDied, BootTime::now());
        }
    }

    /// Kills the frozen process, if there is one. This may block, because no job runs.
    fn evict(&mut self) {
        if let Some((job, _)) = self.frozen.take() {
            job.tree.destroy();
        }
    }

    /// Reports the job's start and passes its output to the agent, unless this was done already.
    fn report_start(&mut self, job: &mut Job) {
        if let Some(report) = job.start_report() {
            send_report(&mut self.agent, &self.attempt, &report, &job.output.descriptors());
        }
    }

    /// Writes an attempt's preliminary report, then sends the outcome to the agent. Without an agent, writes the final
    /// report.
    fn report_end(&mut self, mut end: EndedAttempt) {
        crate::failpoint!("watchdog::before-note");
        let report = match &mut end.outcome {
            AttemptOutcome::Ended(end) => {
                let report = Report::Ended(end.clone());
                // Do not store the file names: they are too long for a preliminary report, and no later agent reuses
                // the process.
                end.warm.keep_files.clear();
                report
            }
            AttemptOutcome::NotStarted(error) => Report::NotStarted(error.clone()),
        };

        let attempt = end.attempt.clone();
        self.record_end(end);
        crate::failpoint!("watchdog::after-note");

        self.report(&attempt, &report);
        if self.agent.is_none() {
            self.ends.write_final_reports();
        }
    }

    fn record_end(&mut self, end: EndedAttempt) {
        if let Err(error) = self.ends.add(end, BootTime::now()) {
            log_error(format_args!("cannot write a preliminary report, so this watchdog takes no more jobs: {error}"));
            self.is_closed = true;
        }
    }

    fn report(&mut self, attempt: &str, report: &Report) {
        send_report(&mut self.agent, attempt, report, &[]);
    }
}

/// Sends a report if an agent is connected. Drops the connection if sending fails.
fn send_report(agent: &mut Option<Socket>, attempt: &str, report: &Report, descriptors: &[BorrowedFd<'_>]) {
    if let Some(socket) = agent
        && wire::send_report(socket, attempt, report, descriptors).is_err()
    {
        *agent = None;
    }
}
