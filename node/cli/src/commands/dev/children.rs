//! The child processes of a `dev` cluster. They exit with `dev`, even if it is killed.

use std::{
    fs::{self, OpenOptions},
    io,
    os::{
        fd::{AsRawFd as _, BorrowedFd, RawFd},
        unix::fs::OpenOptionsExt as _,
    },
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use hodei_common::durable;
use nix::{
    fcntl::{FcntlArg, FdFlag, fcntl},
    sys::{
        prctl,
        signal::{Signal, kill},
    },
    unistd::{Pid, getpid, getppid},
};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::{sleep, timeout},
};

use super::directory::ClusterDirectory;
use crate::{exit::Failure, output};

/// How long agents may take to stop their jobs and exit.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many lines of a log are shown if its process failed.
const LOG_TAIL_LINES: usize = 15;
/// The only `HODEI_*` variables that child processes inherit.
const INHERITED_VARIABLES: [&str; 3] = ["HODEI_LOG", "HODEI_PROVIDERS_DIR", "HODEI_SECRET_SOURCES_DIR"];

/// Processes by name, in the order in which they were started.
pub struct Children {
    logs: PathBuf,
    /// The lock of the cluster's directory. Every process inherits it.
    lock: RawFd,
    running: Vec<Process>,
}

struct Process {
    name: String,
    child: Child,
}

impl Process {
    fn is_agent(&self) -> bool {
        self.name.starts_with("agent")
    }
}

impl Children {
    pub fn new(directory: &ClusterDirectory) -> Self {
        Self { logs: directory.path().to_owned(), lock: directory.lock().as_raw_fd(), running: Vec::new() }
    }

    /// Starts a process with the given environment variables. Its stderr goes to `NAME.log`.
    pub fn start(
        &mut self,
        name: &str,
        program: &Path,
        arguments: &[String],
        variables: &[(&str, String)],
    ) -> Result<(), Failure> {
        let fail = |error: io::Error| Failure::other(format!("cannot start {}: {error}", program.display()));
        let mut log = OpenOptions::new();
        log.write(true).create(true).truncate(true).mode(durable::SECRET);
        let log = log.open(self.log_path(name)).map_err(fail)?;

        let mut command = Command::new(program);
        for (variable, _) in std::env::vars_os() {
            let is_inherited = INHERITED_VARIABLES.iter().any(|name| variable == *name);
            if variable.to_string_lossy().starts_with("HODEI_") && !is_inherited {
                command.env_remove(variable);
            }
        }

        command
            .args(arguments)
            // Keep `init` from writing the user's real `client.toml`. `dev` writes that file, and removes it on exit.
            .env("XDG_CONFIG_HOME", self.logs.join("config"))
            .envs(variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            // Ctrl-C must reach only `dev`, which then stops its children in order.
            .process_group(0)
            .kill_on_drop(true);
        before_exec(&mut command, self.lock);

        let child = command.spawn().map_err(fail)?;
        self.running.push(Process { name: name.to_owned(), child });
        Ok(())
    }

    /// Waits until a process prints `ready`.
    pub async fn wait_ready(&mut self, name: &str, limit: Duration) -> Result<(), Failure> {
        let process = self.running.iter_mut().find(|running| running.name == name);
        let Some(stdout) = process.and_then(|running| running.child.stdout.take()) else {
            return Err(Failure::other(format!("{name} is not running")));
        };

        let mut lines = BufReader::new(stdout).lines();
        let ready = async {
            while let Ok(Some(line)) = lines.next_line().await {
                if line == "ready" {
                    return true;
                }
            }
            false
        };
        match timeout(limit, ready).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.failure(name, "exited")),
            Err(_) => Err(self.failure(name, "did not become ready in time")),
        }
    }

    /// If a process has exited, removes it from the list and returns an error with the tail of its log.
    pub fn take_failure(&mut self) -> Option<Failure> {
        let (index, status) = self.running.iter_mut().enumerate().find_map(|(index, running)| {
            let status = running.child.try_wait().ok().flatten()?;
            Some((index, status))
        })?;
        let name = self.running.remove(index).name;
        Some(self.failure(&name, &format!("exited: {}", exit_text(status))))
    }

    /// Returns when the running nodes have lost their majority. Until then, reports each process that exits.
    pub async fn wait_for_quorum_loss(&mut self) -> Failure {
        let majority = self.node_count() / 2 + 1;
        loop {
            while let Some(failure) = self.take_failure() {
                if self.node_count() < majority {
                    return failure;
                }
                output::note_lines(format_args!("{failure}\nThe other processes keep running."));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn node_count(&self) -> usize {
        self.running.iter().filter(|running| !running.is_agent()).count()
    }

    /// Stops all processes. The agents get SIGTERM first, so that they stop their jobs. The nodes are simply killed,
    /// because their data is discarded.
    pub async fn stop(mut self) {
        let first_agent = self.running.iter().position(Process::is_agent);
        let mut agents = self.running.split_off(first_agent.unwrap_or(self.running.len()));

        for agent in &agents {
            signal(&agent.child, Signal::SIGTERM);
        }
        let agents_exited = async {
            for agent in &mut agents {
                // An error means that the process was already reaped.
                let _ = agent.child.wait().await;
            }
        };
        let _ = timeout(STOP_GRACE_PERIOD, agents_exited).await;

        for mut running in agents.into_iter().chain(self.running) {
            // This fails only if the process has already exited.
            let _ = running.child.kill().await;
        }
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.logs.join(format!("{name}.log"))
    }

    fn failure(&self, name: &str, problem: &str) -> Failure {
        let log = fs::read_to_string(self.log_path(name)).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n  ");
        Failure::other(format!("{name} {problem}; its log ends with\n  {tail}"))
    }
}

fn exit_text(status: ExitStatus) -> String {
    status.code().map_or_else(|| status.to_string(), |code| format!("exit code {code}"))
}

fn signal(child: &Child, signal: Signal) {
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
        // The process may have exited already.
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

/// Makes the child inherit the lock of the cluster's directory, and get SIGTERM when `dev` dies, even by SIGKILL.
///
/// The kernel sends the signal when the thread that started the child exits. `dev` runs on the main thread, which lives
/// as long as the process.
#[allow(unsafe_code, reason = "there is no safe way to run something between fork and exec")]
fn before_exec(command: &mut Command, lock: RawFd) {
    let parent = getpid();
    // SAFETY: prctl, getppid and fcntl are plain system calls, which are allowed between fork and exec. The closure
    // allocates nothing and takes no lock. The descriptor is open, because the directory is dropped after its children.
    unsafe {
        command.pre_exec(move || {
            prctl::set_pdeathsig(Signal::SIGTERM)?;
            fcntl(BorrowedFd::borrow_raw(lock), FcntlArg::F_SETFD(FdFlag::empty()))?;
            // The parent may have died before the child asked for the signal.
            if getppid() == parent { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
        });
    }
}
