//! The agent's side of a watchdog: starts or finds a watchdog, sends orders to it, and receives its reports.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use parking_lot::Mutex;
use tokio::{io::AsyncReadExt as _, net::UnixStream, time::timeout};

use super::{
    COMMAND, NAME, SOCKET,
    guardian::DIR_VARIABLE,
    launch::Launch,
    recovery_timeout::RecoveryTimeout,
    reports::{ReportReader, Reports},
    wire::{Addressed, Order, PROBE_STOPPING, Report, parse_report, send_message},
};
use crate::{
    host::{clock::BootTime, disk, function, procfs::Stat, socket::Socket},
    log::output::Output,
    process::{spawn::FORK_LOCK, start_error::StartError},
};

/// How long a watchdog may take to get ready, and to start a process. Only a very busy machine needs so long.
pub const WATCHDOG_START_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the agent checks the recovery timeout while it waits for a watchdog's reply.
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a killed watchdog may take to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a guardian may take to exit after its watchdog. A slower one is considered stuck and is killed.
const GUARDIAN_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a watchdog may take to kill its idle process.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest encoded [`Launch`] that is sent inside the message. A larger one is passed as an in-memory file.
const MAX_INLINE_BYTES: usize = 12 << 10;

/// A connection to a watchdog. If it is closed while the watchdog has no job, the watchdog and its guardian exit.
pub struct WatchdogHandle {
    socket: Arc<Socket>,
    /// Created by the first call of [`WatchdogHandle::reports`].
    report_reader: Mutex<Option<ReportReader>>,
    pid: i32,
    /// `None` if an earlier agent process started the guardian, or if it was reaped.
    guardian: Mutex<Option<ChildGuardian>>,
}

/// A guardian that this process has started and has to reap.
struct ChildGuardian(Child);

/// The state of a job, as only its watchdog knows it: the agent sees neither timeouts nor signals from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobStatus {
    Running,
    /// The job still runs, and its stop waits for [`Order::Proceed`].
    AboutToStop,
    /// The job may have had a signal, or has ended.
    Disturbed,
}

/// Sends orders about one attempt, without blocking. If the watchdog is suspended and the socket's buffer fills up,
/// further orders are lost. The job's deadline is then not extended.
#[derive(Clone)]
pub struct OrderSender {
    socket: Arc<Socket>,
    /// The full name of the attempt; `None` for a watchdog of version 0.1.0.
    attempt: Option<Arc<str>>,
}

impl OrderSender {
    /// Sends the new deadline of an extended lease.
    pub fn extend(&self, to: BootTime) {
        self.send(&Order::Extend(to));
    }

    /// Sends [`Order::Enter`].
    pub fn enter(&self, connection: BorrowedFd<'_>) -> io::Result<()> {
        self.send_with(&Order::Enter, &[connection])
    }

    /// Sends [`Order::Pause`], and returns the other end of its socket. A watchdog that cannot pause the job closes it.
    pub fn open_pause(&self) -> io::Result<Socket> {
        let (ours, theirs) = Socket::pair()?;
        self.send_with(&Order::Pause, &[theirs.as_fd()])?;
        Ok(ours)
    }

    pub async fn probe(&self) -> JobStatus {
        let probe = async {
            let (mut answer, theirs) = UnixStream::pair()?;
            self.send_with(&Order::Probe, &[theirs.as_fd()])?;
            drop(theirs);
            answer.read_u8().await
        };
        match timeout(PROBE_TIMEOUT, probe).await {
            Ok(Ok(PROBE_STOPPING)) => JobStatus::AboutToStop,
            Ok(Ok(_)) => JobStatus::Running,
            _ => JobStatus::Disturbed,
        }
    }

    pub fn send(&self, order: &Order) {
        if let Err(error) = self.send_with(order, &[]) {
            tracing::debug!(%error, ?order, "cannot send an order to a watchdog");
        }
    }

    fn send_with(&self, order: &Order, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        match &self.attempt {
            Some(attempt) => {
                send_message(&self.socket, &Addressed { attempt: &**attempt, message: order }, descriptors)
            }
            None => send_message(&self.socket, order, descriptors),
        }
    }
}

impl WatchdogHandle {
    /// Starts `program` as a watchdog with its guardian, with `dir` as their working directory. `name` only appears in
    /// process listings. Blocking.
    pub fn start(program: &Path, dir: &Path, name: &str) -> io::Result<Self> {
        let (socket, theirs) = Socket::pair()?;
        let stderr = File::create(dir.join("watchdog.err"))?;

        let mut command = Command::new(program);
        // Pass the directory in a variable. With `current_dir`, a statically linked agent would use fork instead of
        // posix_spawn, and so copy its page tables and then every page that it writes to.
        command.arg0(NAME).arg(COMMAND).arg(name).env_clear().env(DIR_VARIABLE, dir);
        command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(stderr);
        command.envs(crate::failpoint::VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        if function::lacks_prctl() {
            command.env(function::AGENT_VARIABLE, std::process::id().to_string());
        }

        let spawned = {
            let _fork_guard = FORK_LOCK.lock();
            command.spawn()?
        };
        // Close our copy of the watchdog's socket, so that we get EOF if the watchdog exits.
        drop(command);
        let guardian = ChildGuardian(spawned);

        let first_report =
            socket.receive_within(WATCHDOG_START_TIMEOUT).map(|received| received.and_then(parse_report));
        match first_report {
            Ok(Some((_, Report::Ready { pid }, _))) => {
                Ok(Self::new(Arc::new(socket), pid.cast_signed(), Some(guardian)))
            }
            failure => {
                drop(socket);
                guardian.reap();
                Err(io::Error::other(match failure {
                    Err(error) => format!("the watchdog: {error}"),
                    Ok(_) => "the watchdog failed to start".to_owned(),
                }))
            }
        }
    }

    fn new(socket: Arc<Socket>, pid: i32, guardian: Option<ChildGuardian>) -> Self {
        Self { socket, report_reader: Mutex::default(), pid, guardian: Mutex::new(guardian) }
    }

    /// An [`OrderSender`] for an attempt, which is given by its full name.
    pub fn orders(&self, attempt: Option<&str>) -> OrderSender {
        OrderSender { socket: Arc::clone(&self.socket), attempt: attempt.map(Arc::from) }
    }

    /// Orders the watchdog to start an attempt after the jobs that it has already queued. `descriptors` are the
    /// sandbox's namespaces and the process's stdin, if it has them.
    ///
    /// # Errors
    /// The launch cannot be encoded, the machine is short of a resource, or the watchdog accepts no orders.
    pub fn launch<'a>(
        &self,
        attempt: &str,
        launch: &Launch,
        descriptors: impl IntoIterator<Item = &'a OwnedFd>,
    ) -> Result<(), StartError> {
        let start_error = |error: io::Error| StartError::io("cannot start it", &error);
        let order = Addressed { attempt, message: Order::Launch };
        let mut message = serde_json::to_vec(&order).map_err(|error| start_error(error.into()))?;
        message.push(0);

        // The launch follows the order in the message or, if it is too large, is attached as the first descriptor.
        let launch = launch.to_bytes().map_err(start_error)?;
        let file = if launch.len() > MAX_INLINE_BYTES {
            Some(OwnedFd::from(disk::memory_file(c"hodei-launch", &launch).map_err(start_error)?))
        } else {
            message.extend_from_slice(&launch);
            None
        };

        let mut attached: Vec<BorrowedFd<'_>> = descriptors.into_iter().map(OwnedFd::as_fd).collect();
        attached.splice(..0, file.iter().map(OwnedFd::as_fd));
        self.socket.send(&message, &attached).map_err(|error| {
            tracing::error!(%error, "a watchdog does not accept an order");
            StartError::watchdog_closed()
        })
    }

    /// Subscribes to the reports about an attempt, given its full name. Call this before sending any order for the
    /// attempt. Needs the async runtime.
    pub fn reports(&self, attempt: Option<&str>) -> Reports {
        let mut report_reader = self.report_reader.lock();
        if report_reader.is_none() {
            match ReportReader::start(Arc::clone(&self.socket)) {
                Ok(reader) => *report_reader = Some(reader),
                Err(error) => tracing::error!(%error, "cannot read from a watchdog"),
            }
        }

        match &*report_reader {
            Some(reader) => reader.reports(attempt.unwrap_or_default()),
            None => Reports::none(),
        }
    }

    pub fn is_alive(&self) -> bool {
        self.socket.is_open()
    }

    /// Whether a signal has stopped the watchdog.
    pub fn is_stopped(&self) -> bool {
        Stat::of(self.pid).is_some_and(|stat| stat.is_halted())
    }

    /// Sends [`Order::Evict`]. Returns whether the watchdog has carried it out in time. Blocking.
    pub fn evict(&self) -> bool {
        let Ok((ours, theirs)) = Socket::pair() else { return false };
        if self.orders(Some("")).send_with(&Order::Evict, &[theirs.as_fd()]).is_err() {
            return false;
        }
        drop(theirs);

        // The watchdog closes the socket when the process is gone. The socket also closes if the watchdog dies.
        let was_closed = matches!(ours.receive_within(EVICTION_TIMEOUT), Ok(None));
        was_closed && self.is_alive()
    }

    /// Kills the watchdog. Its guardian then ends the job.
    pub fn kill(&self) {
        if self.is_alive() {
            // The watchdog is alive, so no other process has its pid.
            kill_watchdog(self.pid);
        }
    }

    /// Makes an idle watchdog exit. If this process started the watchdog, also reaps its guardian. Blocking.
    pub fn shut_down(&self) {
        self.socket.shutdown();
        if let Some(guardian) = self.guardian.lock().take() {
            guardian.reap();
        }
    }
}

impl ChildGuardian {
    /// Waits for the guardian to exit, and kills it if that takes too long. Blocking.
    fn reap(mut self) {
        let deadline = Instant::now() + GUARDIAN_EXIT_TIMEOUT;
        while matches!(self.0.try_wait(), Ok(None)) && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }

        // This does nothing if the guardian has been reaped.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Kills a watchdog. Does nothing for pid 0, which the kernel reports for a watchdog in another PID namespace.
fn kill_watchdog(pid: i32) {
    if pid > 1 {
        // The watchdog may have exited already.
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
}

/// Where the watchdog of an attempt can be found.
#[derive(Clone, Debug)]
pub struct WatchdogAddress {
    /// The watchdog's working directory.
    pub dir: PathBuf,
    /// The attempt's name in orders; `None` for a watchdog of version 0.1.0, which runs in the record directory.
    pub attempt: Option<String>,
}

/// A job that an earlier agent process has started, with its watchdog.
pub struct LiveJob {
    pub watchdog: WatchdogHandle,
    /// The attempt's name in orders; `None` for a watchdog of version 0.1.0.
    pub attempt: Option<String>,
    /// The job's main process.
    pub pid: u32,
    pub output: Output,
}

/// The state of a watchdog that an earlier agent process started.
pub enum WatchdogState {
    /// The watchdog and some processes of its job are running. The job may run until the given deadline. The watchdog's
    /// other jobs have no processes left.
    Alive(Box<LiveJob>, BootTime),
    /// The watchdog is gone.
    Gone,
}

/// Takes over the watchdog in `dir`, or kills it if it does not reply before the timeout. `is_legacy` selects the
/// protocol of version 0.1.0. Blocking.
pub fn find(dir: &Path, is_legacy: bool, timeout: &RecoveryTimeout) -> io::Result<WatchdogState> {
    loop {
        let socket = match Socket::connect(dir, SOCKET) {
            Ok(socket) => Arc::new(socket),
            Err(error) => match error.kind() {
                // A watchdog listens on this socket until it exits.
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => return Ok(WatchdogState::Gone),
                // Too many connections wait to be accepted: the watchdog is stuck.
                _ => return Err(error),
            },
        };

        if let Some((reply, output)) = request_adoption(&socket, is_legacy, timeout)? {
            timeout.limit_to_lease(reply.deadline);
            let watchdog_pid = socket.peer()?.pid();
            let watchdog = WatchdogHandle::new(socket, watchdog_pid, None);
            let live_job = LiveJob { watchdog, attempt: reply.attempt, pid: reply.pid, output };
            return Ok(WatchdogState::Alive(Box::new(live_job), reply.deadline));
        }

        if timeout.remaining().is_zero() {
            let peer = socket.peer()?.pid();
            tracing::warn!(pid = peer, "a watchdog does not answer; killing it");
            kill_watchdog(peer);
            // The connection closes when the watchdog is gone.
            while socket.receive_within(KILL_TIMEOUT)?.is_some() {}
        }

        // There was no reply. Connect again: if the watchdog has exited by then, the refused connection shows it.
        thread::sleep(Duration::from_millis(1));
    }
}

struct AdoptReply {
    attempt: Option<String>,
    pid: u32,
    deadline: BootTime,
}

/// Sends [`Order::Adopt`] and waits for the reply. Returns `None` if the watchdog exits or the timeout expires.
fn request_adoption(
    socket: &Arc<Socket>,
    is_legacy: bool,
    timeout: &RecoveryTimeout,
) -> io::Result<Option<(AdoptReply, Output)>> {
    let sent = if is_legacy {
        send_message(socket, &Order::Adopt, &[])
    } else {
        send_message(socket, &Addressed { attempt: "", message: Order::Adopt }, &[])
    };
    if sent.is_err() {
        return Ok(None);
    }

    loop {
        let received = match socket.receive_within(ANSWER_POLL_INTERVAL.min(timeout.remaining())) {
            Ok(Some(received)) => received,
            Err(error) if error.kind() == io::ErrorKind::TimedOut && !timeout.remaining().is_zero() => continue,
            Ok(None) | Err(_) => return Ok(None),
        };

        if let Some((attempt, Report::Adopted { pid, deadline }, descriptors)) = parse_report(received) {
            let output = Output::from_descriptors(descriptors)
                .ok_or_else(|| io::Error::other("it sent no file descriptors for the job's output"))?;
            return Ok(Some((AdoptReply { attempt, pid, deadline }, output)));
        }
    }
}
