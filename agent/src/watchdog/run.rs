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
    SOCKET, complain,
    dialogue::Dialogue,
    ends::{EndedAttempt, UnconfirmedEnds},
    final_report::AttemptOutcome,
    guardian::{CurrentJob, Inherited},
    job::Job,
    launch::{Launch, LaunchQueue, OrderEffect, QueuedLaunch},
    signals::Signals,
    silence::Silence,
    termination::{DueSignal, MAX_GRACE_PERIOD, Termination},
    timer::Timer,
    tree::{self, POLL_BACKOFF},
    wire::{Addressed, Cause, End, Order, Report, send_message},
};
use crate::{
    host::{
        cgroup::{Cgroup, KnownGroups},
        clock::Boot,
        function,
        job_processes::WATCHDOG_NAME,
        socket::{Received, Socket},
    },
    log::output::Memory,
    process::{
        not_started::NotStarted,
        sessions::STRAY_POLL_INTERVAL,
        spawn::{Entrance, SpawnOptions},
    },
};

/// How long a new agent waits for the final reports of other jobs. If they take longer, it finds the notes.
const FINAL_REPORTS_TIMEOUT: Duration = Duration::from_millis(300);
/// The pause before the watchdog checks again whether the final reports are written.
const REPORTS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The main function of the watchdog. The process has one thread, and all signals are blocked.
#[must_use]
pub fn main(inherited: Inherited) -> ExitCode {
    let ended = Watchdog::begin(inherited).and_then(Watchdog::run);
    match ended {
        // If a child is left that did not belong to a job, the guardian ends it.
        Ok(()) if tree::no_child_is_left() => ExitCode::SUCCESS,
        Ok(()) => ExitCode::FAILURE,
        Err(error) => {
            complain(format_args!("the watchdog cannot continue: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// What the watchdog does with its job, until no process of it is left.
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
    /// not reaped yet, so that no other process group gets its number.
    Lingering(Box<Job>, Termination, Silence),
    /// The main process of a stopped job has ended and is not reaped. The others have the rest of the grace period.
    Stopping(Box<Job>, Termination),
    /// The remaining processes were killed, and are not gone yet.
    Ending {
        job: Box<Job>,
        end: End,
        until: Boot,
        backoff: Backoff,
        look_at: Boot,
    },
}

impl Phase {
    /// Obeys [`Order::Enter`]. `is_current` says whether it is about the present job.
    fn enter(&self, mut along: Vec<OwnedFd>, is_current: bool) {
        let Some(connection) = along.pop() else { return };
        let refusal = match (self, connection.try_clone()) {
            (Self::Running(job, _), Ok(stdin)) if is_current => job.enter(stdin).err().map(|why| why.message),
            (_, Err(error)) => Some(error.to_string()),
            _ => Some("the job has ended".to_owned()),
        };
        // The socket is empty, so this does not block.
        let _ = File::from(connection).write_all(format!("{}\n", refusal.unwrap_or_default()).as_bytes());
    }

    /// When and why the job is ended, as long as its main process is not reaped.
    fn termination(&mut self) -> Option<&mut Termination> {
        match self {
            Self::Running(_, termination) | Self::Stopping(_, termination) | Self::Lingering(_, termination, _) => {
                Some(termination)
            }
            Self::Idle | Self::Ending { .. } => None,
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
    groups: KnownGroups,
    /// Unused memory for the output of the next job.
    memory: Option<Memory>,
    /// The full name of the current or the last attempt.
    attempt: String,
    phase: Phase,
    /// The frozen process of the last attempt, and when it is killed. Only in [`Phase::Idle`].
    frozen: Option<(Box<Job>, Boot)>,
    /// Whether the agent that has started this watchdog is gone. No other one knows of a warm process.
    has_lost_agent: bool,
    queue: LaunchQueue,
    /// The ended attempts that the agent has not confirmed yet.
    ends: UnconfirmedEnds,
    /// Whether this watchdog takes no further job.
    is_closed: bool,
    /// Set if a new agent has asked for the job. The watchdog answers when the final reports of other jobs are written,
    /// or at this moment.
    asked: Option<Boot>,
}

impl Watchdog {
    fn begin(inherited: Inherited) -> io::Result<Self> {
        let _ = prctl::set_name(WATCHDOG_NAME);
        // Fails only for a process that leads a session already.
        let _ = setsid();
        function::become_subreaper()?;
        let Inherited { agent, guardian, current_job, oom_score } = inherited;
        let mut this = Self {
            listener: Socket::listen(Path::new(SOCKET))?,
            agent: Some(Socket::inherited(agent)),
            guardian: Some(guardian),
            signals: Signals::new()?,
            timer: Timer::new()?,
            oom_score,
            current_job,
            groups: KnownGroups::default(),
            memory: None,
            attempt: String::new(),
            phase: Phase::Idle,
            frozen: None,
            has_lost_agent: false,
            queue: LaunchQueue::default(),
            ends: UnconfirmedEnds::default(),
            is_closed: false,
            asked: None,
        };
        this.tell("", &Report::Ready { pid: std::process::id() });
        Ok(this)
    }

    fn run(mut self) -> io::Result<()> {
        while !self.is_over() {
            let [guardian_is_gone, listener, agent] = self.wait()?;
            if guardian_is_gone {
                self.guardian_is_gone();
            }
            if agent {
                self.read_messages();
            }
            if listener {
                self.accept();
            }
            self.look(Boot::now());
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
    fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Idle) && self.ends.is_empty() && (self.is_closed || self.agent.is_none())
    }

    /// Waits for the next event. Returns whether the guardian is gone, whether an agent connects, and whether the agent
    /// has sent a message.
    ///
    /// Until the agent has been told of a job, the watchdog waits only for the job's end. Most jobs that end so soon
    /// are followed by others, and orders about those would wake the watchdog for nothing.
    fn wait(&mut self) -> io::Result<[bool; 3]> {
        let (timeout, dialogue) = match &self.phase {
            Phase::Running(job, termination) => (job.until_report(termination.next()), job.dialogue.as_ref()),
            _ => (None, None),
        };
        // Freezing takes microseconds, which only the timer can wait.
        let timeout = timeout.filter(|_| dialogue.and_then(Dialogue::next).is_none());
        let is_brief = timeout.is_some();
        if !is_brief {
            self.timer.ring_at(self.next())?;
        }
        let others = [self.listener.as_fd(), self.timer.as_fd()];
        let mut sources: Vec<_> = [self.signals.as_fd()]
            .into_iter()
            .chain(self.guardian.iter().map(|guardian| guardian.as_fd()))
            .chain(others.into_iter().chain(self.agent.as_ref().map(|agent| agent.as_fd())).filter(|_| !is_brief))
            .chain(dialogue.and_then(Dialogue::source))
            .map(|source| PollFd::new(source, PollFlags::POLLIN))
            .collect();
        match poll(&mut sources, timeout.unwrap_or(PollTimeout::NONE)) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        let is_ready = |at: usize| sources.get(at).is_some_and(|source| source.any() == Some(true));
        let first = 1 + usize::from(self.guardian.is_some());
        let [listener, timer, agent] = [0, 1, 2].map(|at| !is_brief && is_ready(first + at));
        let agent = agent && self.agent.is_some();
        let signals = is_ready(0);
        let guardian_is_gone = first == 2 && is_ready(1);
        if signals {
            self.signals.read();
        }
        if timer {
            self.timer.stop()?;
        }
        Ok([guardian_is_gone, listener, agent])
    }

    fn next(&self) -> Option<Boot> {
        let due = match &self.phase {
            Phase::Running(job, termination) => {
                job.dialogue.as_ref().and_then(Dialogue::next).into_iter().chain([termination.next()]).min()
            }
            Phase::Lingering(_, termination, silence) => Some(termination.next().min(silence.next())),
            Phase::Stopping(_, termination) => Some(termination.next().min(Boot::now().plus(STRAY_POLL_INTERVAL))),
            Phase::Ending { look_at, .. } => Some(*look_at),
            Phase::Idle => self.ends.next().into_iter().chain(self.frozen.as_ref().map(|(_, until)| *until)).min(),
        };
        let asked = self.asked.map(|_| Boot::now().plus(REPORTS_POLL_INTERVAL));
        due.into_iter().chain(asked).min()
    }

    /// Reads the agent's messages.
    fn read_messages(&mut self) {
        while let Some(agent) = &self.agent {
            match agent.receive() {
                Ok(Some(received)) => self.obey(received),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Ok(None) | Err(_) => self.agent_is_gone(),
            }
        }
    }

    /// Accepts the connection of a new agent.
    fn accept(&mut self) {
        if let Ok(successor) = self.listener.accept() {
            self.agent_is_gone();
            self.agent = Some(successor);
        }
    }

    /// Ends the job, because nobody would clean up if the watchdog died now.
    fn guardian_is_gone(&mut self) {
        self.guardian = None;
        self.is_closed = true;
        complain(format_args!("the guardian died; stopping the job"));
        if let Some(termination) = self.phase.termination() {
            termination.kill(Cause::Unguarded, Boot::now());
        }
    }

    /// Writes final reports about everything but the running job, which the next agent can adopt.
    fn agent_is_gone(&mut self) {
        // Close the connection last, because a new agent takes the closed connection for the end of this process.
        let _gone = self.agent.take();
        self.has_lost_agent = true;
        self.evict();
        while let Some(queued) = self.queue.pop() {
            let groups = queued.groups();
            let until = queued.launch.deadline;
            let outcome = AttemptOutcome::NotStarted(NotStarted::withdrawn());
            self.note(EndedAttempt { attempt: queued.attempt, outcome, output: None, groups, until });
        }
        self.ends.leave();
    }

    /// Kills the frozen process, if there is one. This may block, because no job runs.
    fn evict(&mut self) {
        if let Some((job, _)) = self.frozen.take() {
            job.tree.destroy();
        }
    }

    fn obey(&mut self, received: Received) {
        let Received { bytes, descriptors } = received;
        let end = memchr::memchr(0, &bytes).unwrap_or(bytes.len());
        let Ok(Addressed { attempt, message }) = serde_json::from_slice::<Addressed<String, Order>>(&bytes[..end])
        else {
            return;
        };
        match message {
            Order::Launch => {
                if let Err(error) =
                    self.queue.add(attempt.clone(), bytes.get(end + 1..).unwrap_or_default(), descriptors)
                {
                    let why = NotStarted::lacking("cannot read the order to start", &error);
                    let groups = Vec::new();
                    let until = Boot::now();
                    let outcome = AttemptOutcome::NotStarted(why);
                    self.told(EndedAttempt { attempt, outcome, output: None, groups, until });
                }
            }
            Order::Adopt => self.asked = Some(Boot::now().plus(FINAL_REPORTS_TIMEOUT)),
            Order::Enter => self.phase.enter(descriptors, attempt == self.attempt),
            Order::Forget => self.ends.forget(&attempt),
            Order::Evict => self.evict(),
            // The job is started now anyway.
            Order::Withdraw if matches!(self.phase, Phase::Idle) && self.queue.is_next(&attempt) => {}
            order => match self.queue.apply(&attempt, &order) {
                OrderEffect::Removed => self.tell(&attempt, &Report::NotStarted(NotStarted::withdrawn())),
                OrderEffect::NotQueued if attempt == self.attempt || crate::armed!("bug::late-order-obeyed") => {
                    self.apply_order(order, Boot::now());
                }
                OrderEffect::NotQueued | OrderEffect::StillQueued => {}
            },
        }
    }

    /// Applies an order to the running job.
    fn apply_order(&mut self, order: Order, now: Boot) {
        if let (Order::Extend(to), Phase::Ending { until, .. }) = (&order, &mut self.phase) {
            *until = (*until).max(*to);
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
            return self.agent_is_gone();
        }
        while matches!(self.phase, Phase::Idle)
            && let Some(queued) = self.queue.pop()
        {
            if !queued.launch.reuses_process() {
                self.evict();
            }
            if !self.is_closed && self.frozen.is_none() && !tree::no_child_is_left() {
                complain(format_args!("found a child process that belongs to no job; the guardian will kill it"));
                self.is_closed = true;
            }
            if self.is_closed {
                self.tell(&queued.attempt, &Report::NotStarted(NotStarted::closed()));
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
            if Boot::now() < until { self.start(launch, stdin, sandbox) } else { Err(NotStarted::too_late()) };
        match started {
            Ok((job, termination)) => self.phase = Phase::Running(Box::new(job), termination),
            Err(why) => {
                let outcome = AttemptOutcome::NotStarted(why);
                self.told(EndedAttempt { attempt, outcome, output: None, groups, until });
            }
        }
    }

    fn start(
        &mut self,
        launch: Launch,
        stdin: Option<OwnedFd>,
        sandbox: Option<Entrance>,
    ) -> Result<(Job, Termination), NotStarted> {
        // The guardian must know the group before there is a process in it.
        let written = self.current_job.write(&self.attempt, launch.cgroup.as_deref());
        written.map_err(|error| NotStarted::lacking("cannot notify the guardian", &error))?;
        if launch.reuses_process() {
            return self.resume(&launch);
        }
        let dialogue = Dialogue::open(&self.attempt, &launch)
            .map_err(|error| NotStarted::lacking("cannot create a socket", &error))?;
        let socket = dialogue.as_ref().map(|dialogue| Arc::clone(&dialogue.channel.theirs));
        let cgroup = launch.cgroup.map(|dir| self.groups.at(dir));
        let oom_score = self.oom_score.map(|agent| super::oom_score::of_job(agent, launch.memory_part).to_string());
        let Launch { limits, is_alone, .. } = launch;
        let options = SpawnOptions { cgroup, limits, is_alone, stdin, socket, oom_score, sandbox };
        let memory = match self.memory.take().filter(|_| launch.masked.is_empty()) {
            Some(memory) => memory,
            None => Memory::new(&launch.masked)
                .map_err(|error| NotStarted::lacking("cannot create memory for the output", &error))?,
        };
        let private = (!launch.masked.is_empty()).then_some(launch.private);
        let job = Job::start(launch.image, options, memory, private, dialogue, Boot::now())?;
        crate::failpoint!("watchdog::after-spawn");
        let timeout = launch.setup_timeout.or(launch.timeout);
        Ok((job, Termination::new(launch.deadline, timeout, launch.grace, Boot::now())))
    }

    /// Gives the attempt to the frozen process. If that fails, the agent starts it again with a new one.
    fn resume(&mut self, launch: &Launch) -> Result<(Job, Termination), NotStarted> {
        self.look_at_frozen(Boot::now());
        let (mut job, _) = self.frozen.take().ok_or_else(NotStarted::withdrawn)?;
        if job.resume(&self.attempt, launch, Boot::now()).is_err() {
            job.tree.destroy();
            return Err(NotStarted::withdrawn());
        }
        crate::failpoint!("watchdog::after-spawn");
        Ok((*job, Termination::new(launch.deadline, launch.timeout, launch.grace, Boot::now())))
    }

    /// Answers a new agent that wants to adopt the job. If there is no job, the watchdog ends.
    fn answer_adoption(&mut self) {
        let attempt = self.attempt.clone();
        let (job, deadline) = match &mut self.phase {
            Phase::Running(job, termination)
            | Phase::Stopping(job, termination)
            | Phase::Lingering(job, termination, _) => (job, termination.deadline()),
            Phase::Ending { job, until, .. } => (job, *until),
            // The job has just ended. The new agent finds the final report when this process is gone.
            Phase::Idle => return self.agent_is_gone(),
        };
        job.report_at = None;
        let report = Report::Standing { pid: job.tree.main(), deadline };
        tell(&mut self.agent, &attempt, &report, &job.output.descriptors());
    }

    /// Reports that the job runs, with its output, unless that has been reported.
    fn report_start(&mut self, job: &mut Job) {
        if let Some(report) = job.start_report() {
            tell(&mut self.agent, &self.attempt, &report, &job.output.descriptors());
        }
    }

    /// Checks the state of the job, and does what is due.
    fn look(&mut self, now: Boot) {
        if self.asked.is_some_and(|until| now >= until || self.ends.are_left()) {
            self.asked = None;
            self.answer_adoption();
        }
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Running(job, termination) => self.look_at_running(job, termination, now),
            Phase::Lingering(job, termination, silence) => self.look_at_lingering(job, termination, silence, now),
            Phase::Stopping(job, termination) => self.look_at_stopping(job, termination, now),
            Phase::Ending { job, end, until, backoff, look_at } => {
                self.look_at_rest(job, end, until, (backoff, look_at), now);
            }
            Phase::Idle => {
                self.look_at_frozen(now);
                self.ends.sync(now);
            }
        }
    }

    /// A process that somebody has thawed would run without a lease.
    fn look_at_frozen(&mut self, now: Boot) {
        if let Some((job, until)) = &mut self.frozen
            && (now >= *until || job.tree.main_has_ended() || job.tree.main_was_continued())
        {
            self.evict();
        }
    }

    /// Notes the end of an attempt on disk, then reports it. If there is no agent, leaves the final report.
    fn told(&mut self, mut end: EndedAttempt) {
        crate::failpoint!("watchdog::before-note");
        let report = match &mut end.outcome {
            AttemptOutcome::Ended(end) => {
                let report = Report::Ended(end.clone());
                // They do not fit into a note, and no other agent gets the process.
                end.warm.keep_files.clear();
                report
            }
            AttemptOutcome::NotStarted(why) => Report::NotStarted(why.clone()),
        };
        let attempt = end.attempt.clone();
        self.note(end);
        crate::failpoint!("watchdog::after-note");
        self.tell(&attempt, &report);
        if self.agent.is_none() {
            self.ends.leave();
        }
    }

    fn note(&mut self, end: EndedAttempt) {
        if let Err(error) = self.ends.add(end, Boot::now()) {
            complain(format_args!("cannot write a preliminary report, so this watchdog takes no more jobs: {error}"));
            self.is_closed = true;
        }
    }

    fn tell(&mut self, attempt: &str, report: &Report) {
        tell(&mut self.agent, attempt, report, &[]);
    }

    fn look_at_running(&mut self, mut job: Box<Job>, mut termination: Termination, now: Boot) {
        let has_ended = job.tree.main_has_ended();
        let has_answered = job.dialogue.as_mut().is_some_and(|dialogue| dialogue.listen(&mut termination, now));
        if has_ended || has_answered {
            self.signals.settle(now.until(job.started_at), termination.next());
        }
        if self.signals.has_sigterm {
            termination.hand_back(MAX_GRACE_PERIOD, now);
        }
        if !has_ended {
            match termination.due(now) {
                Some(DueSignal::Terminate) => job.tree.terminate(),
                Some(DueSignal::Kill) => job.tree.kill(),
                None => {}
            }
            if let Some(dialogue) = job.dialogue.as_mut().filter(|dialogue| dialogue.has_answered()) {
                let is_served = !self.is_closed && !self.has_lost_agent && self.agent.is_some();
                let may_stay = is_served && !job.oom_kills.concern(ExitStatus::default());
                if dialogue.try_to_keep(&job.tree, may_stay, &mut termination, now) {
                    let end = dialogue.end_frozen(&job.tree);
                    let idle_until = now.plus(dialogue.idle_timeout());
                    let ended = self.ended_attempt(&mut job, end, termination.deadline());
                    self.frozen = Some((job, idle_until));
                    return self.told(ended);
                }
            }
            if job.report_at.is_some_and(|at| now >= at) {
                self.report_start(&mut job);
            }
            self.phase = Phase::Running(job, termination);
            return;
        }
        crate::failpoint!("watchdog::before-reap");
        if *termination.cause() == Cause::Itself {
            if job.tree.has_only_main() {
                // No process is left that could create another one.
                let end = job.reap(Cause::Itself);
                return self.has_ended(job, end, termination.deadline());
            }
            if job.tree.main_ended_by_sigterm() {
                job.signalled_at = Some(now);
                termination.begin_grace(MAX_GRACE_PERIOD, now);
                return self.look_at_stopping(job, termination, now);
            }
            self.report_start(&mut job);
            let silence = Silence::new(&job.output, now);
            return self.look_at_lingering(job, termination, silence, now);
        }
        self.look_at_stopping(job, termination, now);
    }

    /// When a job is stopped, SIGKILL comes at the end of the grace period or of the lease, not when the main process
    /// exits: a shell dies of SIGTERM at once, while its child writes a checkpoint.
    fn look_at_stopping(&mut self, mut job: Box<Job>, mut termination: Termination, now: Boot) {
        let is_over = termination.has_killed() || job.tree.has_only_main();
        if !is_over && termination.due(now) == Some(DueSignal::Terminate) {
            job.tree.terminate();
        }
        if is_over || termination.has_killed() {
            return self.end(job, termination.cause().clone(), termination.deadline(), now);
        }
        job.tree.terminate_strays();
        self.report_start(&mut job);
        self.phase = Phase::Stopping(job, termination);
    }

    /// The main process has ended by itself. Another process may be a filter that still has to write the last lines of
    /// the output, which often contain the error message.
    fn look_at_lingering(&mut self, job: Box<Job>, mut termination: Termination, mut silence: Silence, now: Boot) {
        let ends = termination.due(now).is_some() || silence.is_long_enough(&job.output, now);
        if ends || job.tree.has_only_main() {
            return self.end(job, Cause::Itself, termination.deadline(), now);
        }
        self.phase = Phase::Lingering(job, termination, silence);
    }

    fn end(&mut self, mut job: Box<Job>, cause: Cause, until: Boot, now: Boot) {
        job.tree.kill();
        let end = job.reap(cause);
        self.look_at_rest(job, end, until, (POLL_BACKOFF, now), now);
    }

    /// Kills the remaining processes until none is left.
    fn look_at_rest(&mut self, job: Box<Job>, end: End, until: Boot, (mut backoff, at): (Backoff, Boot), now: Boot) {
        if !job.tree.is_empty() {
            job.tree.kill();
            let look_at = if now >= at { now.plus(backoff.next_delay()) } else { at };
            self.phase = Phase::Ending { job, end, until, backoff, look_at };
            return;
        }
        self.has_ended(job, end, until);
    }

    fn has_ended(&mut self, mut job: Box<Job>, mut end: End, until: Boot) {
        end.usage = end.usage.plus(job.tree.orphans_used());
        job.dialogue.iter().for_each(|dialogue| dialogue.amend(&mut end));
        end.out_of_memory = job.oom_kills.concern(end.status());
        end.group_killed = job.tree.cgroup().is_some_and(Cgroup::was_killed);
        let ended = self.ended_attempt(&mut job, end, until);
        if job.is_unknown() {
            self.memory = job.into_unused_memory();
        }
        self.told(ended);
    }

    /// Passes the output to the agent if there is any, and returns what is to be noted.
    fn ended_attempt(&mut self, job: &mut Job, mut end: End, until: Boot) -> EndedAttempt {
        end.ran_ms = Boot::now().until(job.started_at).as_millis().try_into().ok();
        if job.has_output() {
            self.report_start(job);
        }
        let attempt = self.attempt.clone();
        let outcome = AttemptOutcome::Ended(end);
        EndedAttempt { attempt, outcome, output: job.kept_output(), groups: job.groups(), until }
    }
}

/// Sends a report if an agent is connected. If sending fails, the agent is gone.
fn tell(agent: &mut Option<Socket>, attempt: &str, report: &Report, along: &[BorrowedFd<'_>]) {
    let message = Addressed { attempt, message: report };
    agent.take_if(|agent| send_message(agent, &message, along).is_err());
}
