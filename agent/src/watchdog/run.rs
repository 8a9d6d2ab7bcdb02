//! The main loop of the watchdog. It waits for the agent, the watchdog's children and its timer, and works in a
//! directory of its own.

use std::{
    fs::File,
    io::{self, Write as _},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::Path,
    process::{ExitCode, ExitStatus},
    sync::Arc,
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
    dialogue::Dialogue,
    ends::{EndedAttempt, UnconfirmedEnds},
    final_report::AttemptOutcome,
    guardian::{CurrentJob, Inherited},
    job::Job,
    launch::{Launch, LaunchQueue, OrderEffect, QueuedLaunch},
    log_error,
    signals::Signals,
    silence::SilenceDetector,
    termination::{DueSignal, MAX_GRACE_PERIOD, Termination},
    timer::Timer,
    tree::{self, POLL_BACKOFF},
    wire::{Addressed, Cause, JobEnd, Order, Report, send_message},
};
use crate::{
    host::{
        cgroup::{Cgroup, CgroupCache},
        clock::BootTime,
        function,
        job_processes::WATCHDOG_NAME,
        socket::{ReceivedMessage, Socket},
    },
    log::output::OutputBuffers,
    process::{
        sessions::STRAY_POLL_INTERVAL,
        spawn::{SandboxHandle, SpawnOptions},
        start_error::StartError,
    },
};

/// How long the reply to [`Order::Adopt`] waits for the final reports of other jobs to be written. After that, the new
/// agent uses the preliminary reports.
const FINAL_REPORTS_TIMEOUT: Duration = Duration::from_millis(300);
/// How often the watchdog checks whether the final reports are written.
const REPORTS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The main function of the watchdog. The process has one thread, and all signals are blocked.
#[must_use]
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
///          ├ it was stopped, or died of SIGTERM ─── Stopping ──┘                   │
///          └ it has answered, and is frozen ───────────────────────────────────────┘
/// ```
enum Phase {
    /// There is no job.
    Idle,
    Running(Box<Job>, Termination),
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
    /// Handles [`Order::Enter`]. `is_current` says whether the order names the current job.
    fn enter(&self, mut descriptors: Vec<OwnedFd>, is_current: bool) {
        let Some(connection) = descriptors.pop() else { return };
        let refusal = match (self, connection.try_clone()) {
            (Self::Running(job, _), Ok(stdin)) if is_current => job.enter(stdin).err().map(|error| error.message),
            (_, Err(error)) => Some(error.to_string()),
            _ => Some("the job has ended".to_owned()),
        };

        // The socket is empty, so this does not block.
        let _ = File::from(connection).write_all(format!("{}\n", refusal.unwrap_or_default()).as_bytes());
    }

    /// The job's termination state; `None` once its main process is reaped.
    fn termination(&mut self) -> Option<&mut Termination> {
        match self {
            Self::Running(_, termination) | Self::Stopping(_, termination) | Self::Lingering(_, termination, _) => {
                Some(termination)
            }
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
    queue: LaunchQueue,
    /// The ended attempts that the agent has not confirmed yet.
    ends: UnconfirmedEnds,
    /// Whether this watchdog takes no further job.
    is_closed: bool,
    /// The deadline for replying to a pending [`Order::Adopt`]. The reply is sent earlier if all final reports are
    /// written.
    adoption_deadline: Option<BootTime>,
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
            queue: LaunchQueue::default(),
            ends: UnconfirmedEnds::default(),
            is_closed: false,
            adoption_deadline: None,
        };

        watchdog.report("", &Report::Ready { pid: std::process::id() });
        Ok(watchdog)
    }

    fn run(mut self) -> io::Result<()> {
        while !self.can_exit() {
            let events = self.wait()?;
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
            Phase::Lingering(_, termination, silence) => Some(termination.next_due().min(silence.next_check())),
            Phase::Stopping(_, termination) => {
                Some(termination.next_due().min(BootTime::now().plus(STRAY_POLL_INTERVAL)))
            }
            Phase::Ending(killed) => Some(killed.check_at),
            Phase::Idle => self.ends.next_sync().into_iter().chain(self.frozen.as_ref().map(|(_, until)| *until)).min(),
        };

        let reports_check = self.adoption_deadline.map(|_| BootTime::now().plus(REPORTS_POLL_INTERVAL));
        due.into_iter().chain(reports_check).min()
    }

    fn read_messages(&mut self) {
        while let Some(agent) = &self.agent {
            match agent.receive() {
                Ok(Some(received)) => self.handle_order(received),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Ok(None) | Err(_) => self.handle_agent_disconnect(),
            }
        }
    }

    /// Accepts the connection of a new agent.
    fn accept(&mut self) {
        if let Ok(successor) = self.listener.accept() {
            self.handle_agent_disconnect();
            self.agent = Some(successor);
        }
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

    /// Writes final reports for all ended and queued attempts. The running job is left for the next agent to adopt.
    fn handle_agent_disconnect(&mut self) {
        // Keep the connection open until this function returns: a new agent interprets EOF as the watchdog's exit.
        let _connection = self.agent.take();
        self.has_lost_agent = true;
        self.evict();

        while let Some(queued) = self.queue.pop() {
            let groups = queued.groups();
            let lease_deadline = queued.launch.deadline;
            let outcome = AttemptOutcome::NotStarted(StartError::withdrawn());
            self.record_end(EndedAttempt { attempt: queued.attempt, outcome, output: None, groups, lease_deadline });
        }

        self.ends.write_final_reports();
    }

    /// Kills the frozen process, if there is one. This may block, because no job runs.
    fn evict(&mut self) {
        if let Some((job, _)) = self.frozen.take() {
            job.tree.destroy();
        }
    }

    /// Parses and carries out one message from the agent. Unknown messages are ignored.
    fn handle_order(&mut self, received: ReceivedMessage) {
        let ReceivedMessage { bytes, descriptors } = received;
        // The order is JSON. A zero byte and an encoded launch may follow.
        let end = memchr::memchr(0, &bytes).unwrap_or(bytes.len());
        let Ok(Addressed { attempt, message }) = serde_json::from_slice::<Addressed<String, Order>>(&bytes[..end])
        else {
            return;
        };

        match message {
            Order::Launch => self.enqueue(attempt, bytes.get(end + 1..).unwrap_or_default(), descriptors),
            Order::Adopt => self.adoption_deadline = Some(BootTime::now().plus(FINAL_REPORTS_TIMEOUT)),
            Order::Enter => self.phase.enter(descriptors, attempt == self.attempt),
            Order::Forget => self.ends.forget(&attempt),
            Order::Evict => self.evict(),
            // The job is about to start, so there is no need to withdraw it.
            Order::Withdraw if matches!(self.phase, Phase::Idle) && self.queue.is_next(&attempt) => {}
            order => self.route_order(&attempt, order),
        }
    }

    /// Applies an order to a queued job or to the current job. Ignores a late order for an earlier job.
    fn route_order(&mut self, attempt: &str, order: Order) {
        let effect = self.queue.apply(attempt, &order);
        match effect {
            OrderEffect::Removed => self.report(attempt, &Report::NotStarted(StartError::withdrawn())),
            OrderEffect::NotQueued if attempt == self.attempt || crate::armed!("bug::late-order-obeyed") => {
                self.apply_order(order, BootTime::now());
            }
            OrderEffect::NotQueued | OrderEffect::StillQueued => {}
        }
    }

    /// Handles [`Order::Launch`].
    fn enqueue(&mut self, attempt: String, encoded: &[u8], descriptors: Vec<OwnedFd>) {
        if let Err(error) = self.queue.add(attempt.clone(), encoded, descriptors) {
            let outcome = AttemptOutcome::NotStarted(StartError::shortage("cannot read the order to start", &error));
            self.report_end(EndedAttempt {
                attempt,
                outcome,
                output: None,
                groups: Vec::new(),
                lease_deadline: BootTime::now(),
            });
        }
    }

    /// Applies an order to the running job.
    fn apply_order(&mut self, order: Order, now: BootTime) {
        if let (Order::Extend(to), Phase::Ending(killed)) = (&order, &mut self.phase) {
            killed.lease_deadline = killed.lease_deadline.max(*to);
        }

        let Some(termination) = self.phase.termination() else { return };
        match order {
            Order::Extend(to) => termination.extend(to),
            Order::Terminate { reason, grace_ms } => {
                termination.cancel(reason, Duration::from_millis(grace_ms), now);
            }
            Order::HandBack { within_ms } => termination.hand_back(Duration::from_millis(within_ms), now),
            Order::Kill(cause) => termination.kill(cause, now),
            _ => {}
        }
    }

    /// Starts the next job if no process of the last one is left.
    fn start_next(&mut self) {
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

        let dialogue = Dialogue::open(&self.attempt, &launch)
            .map_err(|error| StartError::shortage("cannot create a socket", &error))?;
        let socket = dialogue.as_ref().map(|dialogue| Arc::clone(&dialogue.channel.theirs));
        let cgroup = launch.cgroup.map(|dir| self.groups.get_or_open(dir));
        let oom_score = self.oom_score.map(|agent| super::oom_score::of_job(agent, launch.memory_permille).to_string());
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

        let private = has_secrets.then_some(launch.private);
        let job = Job::start(launch.image, options, buffers, private, dialogue, BootTime::now())?;
        crate::failpoint!("watchdog::after-spawn");

        let timeout = launch.setup_timeout.or(launch.timeout);
        Ok((job, Termination::new(launch.deadline, timeout, launch.grace, BootTime::now())))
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

    /// Replies to a new agent that wants to adopt the job. If there is no job, the watchdog exits.
    fn answer_adoption(&mut self) {
        let attempt = self.attempt.clone();
        let (job, deadline) = match &mut self.phase {
            Phase::Running(job, termination)
            | Phase::Stopping(job, termination)
            | Phase::Lingering(job, termination, _) => (job, termination.deadline()),
            Phase::Ending(KilledJob { job, lease_deadline, .. }) => (job, *lease_deadline),
            // The job has just ended. The new agent finds the final report when this process is gone.
            Phase::Idle => return self.handle_agent_disconnect(),
        };

        job.report_at = None;
        let report = Report::Adopted { pid: job.tree.main_pid(), deadline };
        send_report(&mut self.agent, &attempt, &report, &job.output.descriptors());
    }

    /// Reports the job's start and passes its output to the agent, unless this was done already.
    fn report_start(&mut self, job: &mut Job) {
        if let Some(report) = job.start_report() {
            send_report(&mut self.agent, &self.attempt, &report, &job.output.descriptors());
        }
    }

    /// Replies to a new agent's pending [`Order::Adopt`], and advances the job's [`Phase`].
    fn advance(&mut self, now: BootTime) {
        if self.adoption_deadline.is_some_and(|until| now >= until || self.ends.are_reports_written()) {
            self.adoption_deadline = None;
            self.answer_adoption();
        }

        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Running(job, termination) => self.check_running(job, termination, now),
            Phase::Lingering(job, termination, silence) => self.check_lingering(job, termination, silence, now),
            Phase::Stopping(job, termination) => self.check_stopping(job, termination, now),
            Phase::Ending(killed) => self.check_killed(killed, now),
            Phase::Idle => {
                self.check_frozen(now);
                self.ends.sync(now);
            }
        }
    }

    /// Kills the frozen process if it has been idle for too long, has exited, or was thawed from outside. A thawed
    /// process would run without a lease.
    fn check_frozen(&mut self, now: BootTime) {
        if let Some((job, until)) = &mut self.frozen
            && (now >= *until || job.tree.main_has_ended() || job.tree.main_was_continued())
        {
            self.evict();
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

    /// Advances a job in [`Phase::Running`]: handles the exit of its main process, sends due signals, and freezes a
    /// warm process that has finished its attempt. The caller has taken the job out of `self.phase`, and this function
    /// sets the next phase.
    fn check_running(&mut self, mut job: Box<Job>, mut termination: Termination, now: BootTime) {
        let has_ended = job.tree.main_has_ended();
        let has_answered = match &mut job.dialogue {
            Some(dialogue) => dialogue.read_lines(&mut termination, now),
            None => false,
        };

        // The job may have ended because the machine is shutting down. The watchdog then gets SIGTERM too, perhaps
        // a moment later, and the job must be requeued.
        if has_ended || has_answered {
            self.signals.await_sigterm(now.duration_since(job.started_at), termination.next_due());
        }
        if self.signals.has_sigterm {
            termination.hand_back(MAX_GRACE_PERIOD, now);
        }

        if has_ended {
            return self.handle_main_exit(job, termination, now);
        }

        match termination.due_signal(now) {
            Some(DueSignal::Terminate) => job.tree.terminate(),
            Some(DueSignal::Kill) => job.tree.kill(),
            None => {}
        }

        // The attempt of a warm process ends when the process has reported an exit code and is frozen.
        if let Some(dialogue) = &mut job.dialogue
            && dialogue.has_answered()
        {
            let expects_more_jobs = !self.is_closed && !self.has_lost_agent && self.agent.is_some();
            let may_stay = expects_more_jobs && !job.oom_kills.hit_job(ExitStatus::default());
            let is_frozen = dialogue.try_to_keep(&job.tree, may_stay, &mut termination, now);
            if is_frozen {
                let end = dialogue.end_frozen(&job.tree);
                let idle_until = now.plus(dialogue.idle_timeout());
                let ended = self.ended_attempt(&mut job, end, termination.deadline());
                self.frozen = Some((job, idle_until));
                return self.report_end(ended);
            }
        }

        if job.report_at.is_some_and(|at| now >= at) {
            self.report_start(&mut job);
        }
        self.phase = Phase::Running(job, termination);
    }

    /// Decides how long the job's other processes may run, now that its main process has exited.
    fn handle_main_exit(&mut self, mut job: Box<Job>, mut termination: Termination, now: BootTime) {
        crate::failpoint!("watchdog::before-reap");
        if *termination.cause() != Cause::Exited {
            return self.check_stopping(job, termination, now);
        }

        if job.tree.has_only_main() {
            // No process is left that could fork, so there is nothing to kill.
            let end = job.reap(Cause::Exited);
            return self.finish_job(job, end, termination.deadline());
        }

        // A SIGTERM from outside gives the other processes a grace period too.
        if job.tree.main_ended_by_sigterm() {
            job.signalled_at = Some(now);
            termination.begin_grace(MAX_GRACE_PERIOD, now);
            return self.check_stopping(job, termination, now);
        }

        self.report_start(&mut job);
        let silence = SilenceDetector::new(&job.output, now);
        self.check_lingering(job, termination, silence, now);
    }

    /// Advances a stopped job whose main process has exited. Its other processes get SIGKILL only at the end of the
    /// grace period or of the lease, because a shell dies of SIGTERM at once while its child may write a checkpoint.
    fn check_stopping(&mut self, mut job: Box<Job>, mut termination: Termination, now: BootTime) {
        let is_finished = termination.has_killed() || job.tree.has_only_main();
        if !is_finished && termination.due_signal(now) == Some(DueSignal::Terminate) {
            job.tree.terminate();
        }

        // Call `has_killed` again, because `due_signal` above may just have found that the grace period is over.
        if is_finished || termination.has_killed() {
            return self.kill_remaining(job, termination.cause().clone(), termination.deadline(), now);
        }

        job.tree.terminate_strays();
        self.report_start(&mut job);
        self.phase = Phase::Stopping(job, termination);
    }

    /// Lets the remaining processes run while they write output. One of them may be a filter that still has to write
    /// the last lines, which often contain the error message.
    fn check_lingering(
        &mut self,
        job: Box<Job>,
        mut termination: Termination,
        mut silence: SilenceDetector,
        now: BootTime,
    ) {
        let must_kill = termination.due_signal(now).is_some() || silence.has_expired(&job.output, now);
        if must_kill || job.tree.has_only_main() {
            return self.kill_remaining(job, Cause::Exited, termination.deadline(), now);
        }
        self.phase = Phase::Lingering(job, termination, silence);
    }

    fn kill_remaining(&mut self, mut job: Box<Job>, cause: Cause, lease_deadline: BootTime, now: BootTime) {
        job.tree.kill();
        let end = job.reap(cause);
        self.check_killed(KilledJob { job, end, lease_deadline, backoff: POLL_BACKOFF, check_at: now }, now);
    }

    /// Kills the remaining processes until none is left.
    fn check_killed(&mut self, mut killed: KilledJob, now: BootTime) {
        if killed.job.tree.is_empty() {
            return self.finish_job(killed.job, killed.end, killed.lease_deadline);
        }

        killed.job.tree.kill();
        if now >= killed.check_at {
            killed.check_at = now.plus(killed.backoff.next_delay());
        }
        self.phase = Phase::Ending(killed);
    }

    /// Reports the end of a job that has no processes left.
    fn finish_job(&mut self, mut job: Box<Job>, mut end: JobEnd, lease_deadline: BootTime) {
        end.usage = end.usage.plus(job.tree.orphan_usage());
        if let Some(dialogue) = &job.dialogue {
            dialogue.adjust_end(&mut end);
        }
        end.out_of_memory = job.oom_kills.hit_job(end.status());
        end.group_killed = job.tree.cgroup().is_some_and(Cgroup::was_killed);

        let ended = self.ended_attempt(&mut job, end, lease_deadline);
        if job.is_unreported() {
            self.spare_buffers = job.into_unused_memory();
        }
        self.report_end(ended);
    }

    /// Passes the job's output to the agent if there is any, and returns the attempt to report.
    fn ended_attempt(&mut self, job: &mut Job, mut end: JobEnd, lease_deadline: BootTime) -> EndedAttempt {
        end.ran_ms = BootTime::now().duration_since(job.started_at).as_millis().try_into().ok();
        if job.has_output() {
            self.report_start(job);
        }

        let attempt = self.attempt.clone();
        let outcome = AttemptOutcome::Ended(end);
        EndedAttempt { attempt, outcome, output: job.kept_output(), groups: job.groups(), lease_deadline }
    }
}

/// Sends a report if an agent is connected. Drops the connection if sending fails.
fn send_report(agent: &mut Option<Socket>, attempt: &str, report: &Report, descriptors: &[BorrowedFd<'_>]) {
    let message = Addressed { attempt, message: report };
    if let Some(socket) = agent
        && send_message(socket, &message, descriptors).is_err()
    {
        *agent = None;
    }
}
