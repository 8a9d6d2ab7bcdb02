//! The member: the main process of a batch job on one machine. Its main loop owns all state. The async tasks that
//! serve connections and run steps send it [`Wake`] messages.

mod bash;
mod connections;
mod input;
mod log_copy;
mod script;
mod tasks;
mod terminal;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io,
    os::{fd::OwnedFd, unix::process::ExitStatusExt as _},
    path::Path,
    process::ExitCode,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use hodei_slurm::batch::{self, Batch, GRACE_SECONDS, REQUEUE_CODE};
use nix::sys::signal::Signal;
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    task::{LocalSet, spawn_local},
    time::{Instant, sleep_until, timeout},
};

use self::{script::Script, tasks::Control};
use super::{
    directory::{COMMANDS, Directory},
    exec,
    link::{Link, Packet},
    protocol::{ClientId, Down, Event, Frame, InheritedLimits, Machine, Order, Rank, StepId, Up},
    steps::{Coordinator, EndRequest},
    stop_line::{self, StopCause},
    variables::{Allocation, Variables},
};
use crate::process::{exit::die_of_signal, sessions::STRAY_POLL_INTERVAL};

/// The subcommand that runs a member: `batch-member AGENT_UID SCRIPT [PROGRAM NAME ARGUMENT…]`.
pub const COMMAND: &str = "batch-member";
/// How long rank 0 waits for the other ranks.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a member waits for its processes after SIGTERM. It is shorter than the grace period, so that the member
/// exits before the watchdog's SIGKILL. A killed member could not request a requeue, which it does by its exit code.
const STOP_TIMEOUT: Duration = Duration::from_secs(GRACE_SECONDS - 2);
/// How long rank 0 waits for the other ranks to acknowledge `Exit`. A rank that misses it is notified by its agent.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a job with `--signal` checks whether its time limit was updated.
const TIME_LIMIT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The exit code of a process that SIGTERM has ended.
const TERMINATED: u8 = 128 + Signal::SIGTERM as u8;

/// The sending half of a connection. The connection closes when this is dropped.
type Outbox = UnboundedSender<Bytes>;

/// A message to the member's main loop.
enum Wake {
    /// A Slurm command has connected, and has passed the file descriptor of its stdin.
    Client(ClientId, Outbox, OwnedFd),
    /// The agent has opened a new connection to the member with the given rank.
    Attached(Rank, Outbox),
    Packet(Packet),
    /// The cluster has reported that the attempt of rank 0 has ended.
    RoundOver,
    Up(Frame<Up>),
}

/// The job's member on another machine.
struct Peer {
    link: Link,
    outbox: Option<Outbox>,
}

impl Peer {
    /// Sends a packet if the peer is connected. The link resends lost frames on the next connection.
    fn write(&self, packet: Bytes) {
        if let Some(outbox) = &self.outbox {
            let _ = outbox.send(packet);
        }
    }

    fn send(&mut self, frame: Bytes) {
        let packet = self.link.send(frame);
        self.write(packet);
    }
}

struct Member {
    allocation: Rc<Allocation>,
    batch: Batch,
    /// The command that runs in the script's place, in the job of an `srun` with one task.
    single_task: Option<Vec<OsString>>,
    started_at: Instant,
    wakes: UnboundedSender<Wake>,
    /// On rank 0, all other ranks. On any other rank, only rank 0.
    peers: BTreeMap<Rank, Peer>,
    clients: BTreeMap<ClientId, (Outbox, OwnedFd)>,
    steps: BTreeMap<StepId, UnboundedSender<Control>>,
    /// The machines that have joined. Used only on rank 0.
    joined: BTreeMap<Rank, Machine>,
    /// The messages of commands that `job exec` has started before all ranks have joined. Each waits for its reply.
    early_messages: Vec<(Rank, Up)>,
    /// Set on rank 0 once all ranks have joined.
    running: Option<(Script, Coordinator)>,
    /// When to check next whether the signal of `--signal` is due.
    notice_check_at: Option<Instant>,
    /// Whether that signal was sent. It is sent again if an extension moves its time into the future.
    has_sent_notice: bool,
    stopped_at: Option<Instant>,
    requeues: bool,
    /// Whether the script has exited. Used only on ranks other than 0.
    is_script_done: bool,
}

/// How the member exits.
struct Exit {
    code: u8,
    /// The signal that has killed a single task. The member dies of it too.
    signal: Option<i32>,
}

impl From<u8> for Exit {
    fn from(code: u8) -> Self {
        Self { code, signal: None }
    }
}

pub fn main(words: &[OsString]) -> ExitCode {
    let _ = nix::sys::prctl::set_name(c"hodei-batch");
    let run = || {
        let [agent_user, script, task @ ..] = words else { return Err(io::ErrorKind::InvalidInput.into()) };
        let agent_user = agent_user.to_string_lossy().parse().map_err(io::Error::other)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let steps = LocalSet::new();
        let single_task = (!task.is_empty()).then(|| task.to_vec());
        steps.block_on(&runtime, run(agent_user, script.as_ref(), single_task))
    };

    // When `run` returns, it drops the steps that are still running, which removes their registered files.
    let exit = run().unwrap_or_else(|error: io::Error| {
        eprintln!("hodei: {error}");
        Exit::from(1)
    });
    if let Some(signal) = exit.signal {
        die_of_signal(signal);
    }
    ExitCode::from(exit.code)
}

async fn run(agent_user: u32, script: &Path, single_task: Option<Vec<OsString>>) -> io::Result<Exit> {
    let mut terminations = signal(SignalKind::terminate())?;
    let mut child_exits = exec::child_exits()?;
    let (wakes, mut woken) = unbounded_channel();

    let mut member = Member::new(script, single_task, wakes.clone())?;
    connections::listen(&member.allocation, agent_user, &wakes)?;
    member.send_up(Up::Joined(member.allocation.machine.clone()).into())?;

    while !member.has_ended()? {
        let due = member.due();
        tokio::select! {
            biased;
            _ = terminations.recv() => member.terminated()?,
            _ = child_exits.recv() => {}
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                member.send_due_notice();
                member.kill_overdue_steps();
            }
            Some(wake) = woken.recv() => member.wake(wake)?,
        }
    }

    member.dismiss_peers(&mut woken).await;
    Ok(member.finish())
}

impl Member {
    fn new(script: &Path, single_task: Option<Vec<OsString>>, wakes: UnboundedSender<Wake>) -> io::Result<Self> {
        // A single task needs only `srun`. For the other commands, it is an ordinary job.
        let (variable, commands): (_, &[&str]) = match single_task {
            Some(_) => (batch::TASK_VARIABLE, &["srun"]),
            None => (batch::VARIABLE, &COMMANDS),
        };

        let environment = Variables::of_this_process();
        let batch = Batch::decode(environment.text(variable).unwrap_or_default())
            .map_err(|error| io::Error::other(format!("{variable}: {error}")))?;
        let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname")?.trim().to_owned();
        let allocation = Allocation::new(environment, &batch, Directory::create(script, commands)?, hostname);
        InheritedLimits::of_job(&batch).apply()?;

        let others = if allocation.rank == 0 { 1..allocation.machines } else { 0..1 };
        let peers = others.map(|rank| (rank, Peer { link: Link::new(allocation.rank), outbox: None })).collect();
        Ok(Self {
            allocation: Rc::new(allocation),
            batch,
            single_task,
            started_at: Instant::now(),
            wakes,
            peers,
            clients: BTreeMap::new(),
            steps: BTreeMap::new(),
            joined: BTreeMap::new(),
            early_messages: Vec::new(),
            running: None,
            notice_check_at: None,
            has_sent_notice: false,
            stopped_at: None,
            requeues: false,
            is_script_done: false,
        })
    }

    fn awaits_peers(&self) -> bool {
        self.allocation.rank == 0 && self.running.is_none()
    }

    /// Whether this member should exit. Fails on rank 0 if the other ranks have not joined in time.
    fn has_ended(&self) -> io::Result<bool> {
        // A single task cannot requeue itself, so it may use the whole grace period.
        if self.single_task.is_none() && self.stopped_at.is_some_and(|at| at.elapsed() >= STOP_TIMEOUT) {
            return Ok(true);
        }

        let is_stopped = self.stopped_at.is_some();
        match &self.running {
            // Rank 0 exits with the script. After a stop, it also waits for the remaining processes.
            Some((script, coordinator)) if is_stopped => Ok(script.is_gone() && !coordinator.has_steps()),
            Some((script, _)) => Ok(script.leader.exit_code().is_some()),
            // Other ranks exit once the script has exited. After a stop, they also wait for their tasks.
            None if !self.awaits_peers() => Ok(self.is_script_done && (!is_stopped || self.steps.is_empty())),
            // Rank 0 is still waiting for the other ranks.
            None if self.started_at.elapsed() < JOIN_TIMEOUT => Ok(is_stopped),
            None => {
                let missing = Vec::from_iter(self.peers.keys().filter(|rank| !self.joined.contains_key(rank)));
                Err(io::Error::other(format!("timed out waiting for ranks {missing:?} to connect to rank 0")))
            }
        }
    }

    /// When the main loop must wake up next. After a stop it polls, because no signal reports that the last process of
    /// the script's session has exited.
    fn due(&self) -> Option<Instant> {
        let poll = self.stopped_at.map(|_| Instant::now() + STRAY_POLL_INTERVAL);
        let join = self.awaits_peers().then(|| self.started_at + JOIN_TIMEOUT);
        poll.or(join).or(self.notice_check_at)
    }

    fn send_due_notice(&mut self) {
        let Some(notice) = self.batch.notice.filter(|_| self.stopped_at.is_none()) else { return };
        let now = Instant::now();
        let lead = Duration::from_secs(notice.seconds_before);
        let limit = self.allocation.directory.time_limit(&self.batch);
        let due_at = limit.map(|limit| self.started_at + limit.saturating_sub(lead));

        let poll_at = now + TIME_LIMIT_POLL_INTERVAL;
        self.notice_check_at = Some(due_at.filter(|at| (now..poll_at).contains(at)).unwrap_or(poll_at));

        let is_due = due_at.is_some_and(|at| at <= now);
        let was_sent = std::mem::replace(&mut self.has_sent_notice, is_due);
        if is_due
            && !was_sent
            && let Some((_, coordinator)) = &mut self.running
        {
            let orders = coordinator.give_notice(notice);
            self.send_down(orders);
        }
    }

    /// The member of a single task stays until the watchdog kills it. Its steps must end earlier, so that it can still
    /// remove their registered files.
    fn kill_overdue_steps(&self) {
        if self.stopped_at.is_some_and(|at| at.elapsed() >= STOP_TIMEOUT) {
            for step in self.steps.values() {
                let _ = step.send(Control::Order(Order::Signal(Signal::SIGKILL as i32).into()));
            }
        }
    }

    /// Handles SIGTERM. Stops the local processes without waiting for the coordinator, because the link may be down.
    fn terminated(&mut self) -> io::Result<()> {
        self.stop();
        self.send_up(Up::Terminated.into())
    }

    /// Tells the script's stderr why the job stops: in Slurm's words, and in Hodei's unless the job has asked for it.
    fn report_stop(&self) {
        let Some((script, coordinator)) = self.running.as_ref().filter(|_| self.single_task.is_none()) else { return };
        let limit = self.allocation.directory.time_limit(&self.batch);
        // Allow a second of slack, because the watchdog's timer started before this process.
        let has_expired = limit.is_some_and(|limit| self.started_at.elapsed() + Duration::from_secs(1) >= limit);
        let id = self.allocation.environment.text("HODEI_JOB_ID").unwrap_or_default();

        let (cause, explanation) = match coordinator.end_request() {
            Some(EndRequest::Requeue) => (StopCause::Requeue, None),
            Some(EndRequest::Cancel) => (StopCause::Other, None),
            None if has_expired => (StopCause::TimeLimit, Some("the job has reached its time limit".to_owned())),
            None => (StopCause::Other, Some(format!("the job is being stopped; `hodei-node job get {id}` says why"))),
        };
        script.write_line(&stop_line::of_job(coordinator.job(), cause));
        if let Some(explanation) = explanation {
            script.report(&explanation);
        }
    }

    fn stop(&mut self) {
        if self.stopped_at.is_none() {
            self.report_stop();
            self.stopped_at = Some(Instant::now());
            if let Some((script, _)) = &self.running {
                script.leader.terminate();
            }
        }

        for step in self.steps.values() {
            let _ = step.send(Control::Terminate);
        }
    }

    fn wake(&mut self, wake: Wake) -> io::Result<()> {
        match wake {
            Wake::Client(client, outbox, stdin) => {
                self.clients.insert(client, (outbox, stdin));
            }

            Wake::Attached(rank, outbox) => {
                if let Some(peer) = self.peers.get_mut(&rank) {
                    peer.outbox = Some(outbox);
                    for packet in peer.link.resume() {
                        peer.write(packet);
                    }
                }
            }
            Wake::Packet(packet) => return self.receive(packet),
            Wake::RoundOver => {
                self.stop();
                self.end_round();
            }

            Wake::Up(frame) => {
                match frame.message {
                    Up::Closed(client) => drop(self.clients.remove(&client)),
                    Up::Event(step, Event::Done) => drop(self.steps.remove(&step)),
                    _ => {}
                }
                return self.send_up(frame);
            }
        }
        Ok(())
    }

    fn end_round(&mut self) {
        self.is_script_done = true;
        self.clients.clear();
        for step in self.steps.values() {
            let _ = step.send(Control::Order(Order::DiscardOutput.into()));
        }
    }

    fn receive(&mut self, packet: Packet) -> io::Result<()> {
        let rank = packet.sender;
        let Some(peer) = self.peers.get_mut(&rank) else { return Ok(()) };
        let Some(frame) = peer.link.receive(packet) else { return Ok(()) };
        peer.write(peer.link.acknowledgement());

        let unknown = || io::Error::other(format!("rank {rank} has sent an unknown message; its agent may be newer"));
        if self.allocation.rank == 0 {
            return self.coordinate(rank, Frame::decode(&frame).ok_or_else(unknown)?);
        }
        self.handle_order(Frame::decode(&frame).ok_or_else(unknown)?);
        Ok(())
    }

    /// Sends a message to the coordinator: over the link to rank 0, or directly if this member is rank 0.
    fn send_up(&mut self, frame: Frame<Up>) -> io::Result<()> {
        match self.peers.get_mut(&0) {
            Some(first) => first.send(frame.encode()),
            None => self.coordinate(0, frame)?,
        }
        Ok(())
    }

    fn coordinate(&mut self, rank: Rank, frame: Frame<Up>) -> io::Result<()> {
        match (&mut self.running, frame.message) {
            (Some((_, coordinator)), message) => {
                let orders = coordinator.handle(rank, Frame { message, data: frame.data });
                self.send_down(orders);
            }
            (None, Up::Joined(machine)) => {
                self.joined.insert(rank, machine);
                if self.joined.len() == self.allocation.machines {
                    self.start_script()?;
                }
            }
            (None, Up::Terminated) => self.stop(),
            (None, message) => self.early_messages.push((rank, message)),
        }
        Ok(())
    }

    fn start_script(&mut self) -> io::Result<()> {
        let (script, job) = match &self.single_task {
            Some(words) => Script::start_task(&self.allocation, &self.batch, words)?,
            None => Script::start(&self.allocation, &self.batch, self.joined.values().cloned().collect())?,
        };
        self.running = Some((script, Coordinator::new(job)));
        for (rank, message) in std::mem::take(&mut self.early_messages) {
            self.coordinate(rank, message.into())?;
        }

        // Wait at least a second, so that the script can install its signal handler.
        self.notice_check_at = self.batch.notice.map(|_| Instant::now() + Duration::from_secs(1));
        Ok(())
    }

    fn send_down(&mut self, orders: Vec<(Rank, Frame<Down>)>) {
        for (rank, frame) in orders {
            match self.peers.get_mut(&rank) {
                Some(peer) => peer.send(frame.encode()),
                None => self.handle_order(frame),
            }
        }
    }

    fn handle_order(&mut self, Frame { message, data }: Frame<Down>) {
        match message {
            Down::Reply(client, message) => {
                if let Some((outbox, _)) = self.clients.get(&client) {
                    let _ = outbox.send(Frame { message, data }.encode());
                }
            }
            Down::Start(step, start) => {
                let client = start.stdin_of.and_then(|client| self.clients.get(&client));
                let stdin = client.and_then(|(_, stdin)| stdin.try_clone().ok());

                let (control, controls) = unbounded_channel();
                self.steps.insert(step, control);
                let events = tasks::Events { step, wakes: self.wakes.clone() };
                spawn_local(tasks::run(Rc::clone(&self.allocation), *start, stdin, controls, events));
            }
            Down::Order(step, message) => {
                if let Some(control) = self.steps.get(&step) {
                    let _ = control.send(Control::Order(Frame { message, data }));
                }
            }
            Down::SignalScript(signal, receivers) => {
                if let Some((script, _)) = &self.running {
                    script.signal(signal, receivers);
                }
            }
            Down::Stop => self.stop(),
            Down::Requeue => self.requeues = true,
            Down::Exit => self.end_round(),
        }
    }

    /// On rank 0, tells the other ranks that the script has ended, so that they free their machines at once. Otherwise
    /// they would learn it only later, when their agents ask a node.
    async fn dismiss_peers(&mut self, woken: &mut UnboundedReceiver<Wake>) {
        if self.allocation.rank != 0 {
            return;
        }
        for peer in self.peers.values_mut() {
            peer.send(Frame::from(Down::Exit).encode());
        }

        let is_connected = |peer: &Peer| peer.outbox.as_ref().is_some_and(|outbox| !outbox.is_closed());
        let confirmed = async {
            while self.peers.values().any(|peer| !peer.link.is_delivered() && is_connected(peer)) {
                if let Some(Wake::Packet(packet)) = woken.recv().await
                    && let Some(peer) = self.peers.get_mut(&packet.sender)
                {
                    peer.link.receive(packet);
                }
            }
        };
        let _ = timeout(EXIT_TIMEOUT, confirmed).await;
    }

    /// Determines the member's exit code, and flushes the script's output.
    fn finish(self) -> Exit {
        let requeue = u8::try_from(REQUEUE_CODE).expect("an exit code");
        let refusal = self.allocation.directory.first_refusal().filter(|_| !self.batch.keeps_exit_code);
        let refusal = refusal.map(|reason| format!("the job fails, because a command was refused: {reason}"));

        // There is no script on other ranks, or if rank 0 was stopped before it started the script.
        let Some((mut script, coordinator)) = self.running else {
            return Exit::from(match refusal {
                Some(reason) => {
                    eprintln!("hodei: {reason}");
                    1
                }
                None if self.requeues => requeue,
                None if self.allocation.rank == 0 => TERMINATED,
                None => 0,
            });
        };

        // If Hodei has refused one of the script's Slurm commands, the job fails: with the script's code if the script
        // has failed by itself, and otherwise with 1. Without a refusal, `scancel` and `scontrol requeue` override the
        // script's code.
        let script_code = script.leader.exit_code().unwrap_or(128 + Signal::SIGKILL as u8);
        let end_request = coordinator.end_request();
        let failed_by_itself = script_code != 0 && end_request.is_none();
        let (code, reason) = match (end_request, refusal) {
            (_, Some(reason)) if !failed_by_itself => (1, Some(reason)),
            (Some(EndRequest::Cancel), _) => {
                let error = self.allocation.directory.record_cancel().err();
                (TERMINATED, error.map(|error| format!("cannot record that the job is cancelled: {error}")))
            }
            (Some(EndRequest::Requeue), _) => (requeue, None),
            (None, _) if script_code == requeue && !self.batch.keeps_exit_code => {
                (1, Some(format!("the script's exit code {script_code} would requeue the job, so it becomes 1")))
            }
            (None, _) => (script_code, None),
        };

        if let Some(reason) = reason {
            script.report(&reason);
        }
        let status = script.leader.child.try_wait().ok().flatten().filter(|_| self.single_task.is_some());
        script.close();
        Exit { code, signal: status.and_then(|status| status.signal()) }
    }
}
