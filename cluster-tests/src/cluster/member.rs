//! A node or an agent of a cluster. Its process can be replaced; its directory and address stay.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use nix::{sys::signal::Signal, unistd::Pid};

use super::START_TIMEOUT;
use crate::{
    cli,
    failpoints::Failpoints,
    history::Capacity,
    netns::{self, Host},
    proc::{self, Proc},
};

/// A `hodei-node`: its data directory, its address, and its process while it runs.
#[derive(Debug)]
pub struct Node {
    /// The address at which the node listens, and which it advertises.
    pub address: SocketAddr,
    pub data: PathBuf,
    /// The directory for the process's stdout and stderr.
    pub(super) dir: PathBuf,
    pub(super) name: String,
    /// The host of the node, or `None` for loopback.
    pub(super) host: Option<Host>,
    pub env: Vec<(String, String)>,
    pub failpoints: Option<Failpoints>,
    /// The directory with its binary. `None`: this build's.
    pub binaries: Option<PathBuf>,
    /// Whether the node runs in a session of its own: see [`proc::start_session`].
    pub has_own_session: bool,
    pub(super) starts: u32,
    pub(super) process: Option<Proc>,
}

/// A `hodei-agent`.
#[derive(Debug)]
pub struct Agent {
    /// The worker id that the agent requested when it enrolled.
    pub worker: String,
    pub data: PathBuf,
    /// The capacity that the agent has registered.
    pub capacity: Capacity,
    pub(super) name: String,
    /// The host of the agent, or `None` for loopback.
    pub(super) host: Option<Host>,
    pub(super) starts: u32,
    pub(super) flags: Vec<String>,
    pub env: Vec<(String, String)>,
    /// The failpoints of the agent and of the processes that it starts, if there are any.
    pub failpoints: Option<Failpoints>,
    /// The directory with its binary. `None`: this build's.
    pub binaries: Option<PathBuf>,
    pub(super) process: Option<Proc>,
}

impl Node {
    /// Places the node on a host, and gives it the host's address.
    pub fn at(&mut self, host: &Host) {
        self.address = SocketAddr::from((host.address(), netns::PORT));
        self.host = Some(host.clone());
    }

    /// Gives the node failpoints, whose files are in this directory.
    pub fn die_by(&mut self, orders: Option<&Path>) {
        self.failpoints = orders.map(|dir| Failpoints::of(dir, &self.name));
    }

    /// Starts `hodei-node VERB…` with this node's directory and address, and waits until the node is ready.
    ///
    /// # Panics
    /// If the node already runs, or does not become ready.
    pub async fn start(&mut self, verb: &[&str]) {
        self.launch(verb);
        self.process().ready(START_TIMEOUT).await;
    }

    /// Starts the node without waiting.
    ///
    /// # Panics
    /// If the node already runs.
    pub fn launch(&mut self, verb: &[&str]) {
        assert!(self.process.is_none(), "{} runs already", self.name);
        self.starts += 1;
        let mut command = self.command(verb);
        if self.has_own_session {
            proc::start_session(&mut command);
        }
        enter(self.host.as_ref(), &mut command);
        self.process = Some(Proc::spawn(&format!("{}.{}", self.name, self.starts), &mut command, &self.dir));
    }

    /// The command `hodei-node VERB…` with this node's directory and address.
    pub fn command(&self, verb: &[&str]) -> Command {
        let mut command = program("hodei-node", &self.dir, self.binaries.as_deref(), self.failpoints.as_ref());
        command.args(verb).arg("--data-dir").arg(&self.data);
        command.args(["--listen", &self.address.to_string(), "--http", "off"]);
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Starts the node again on its directory.
    pub async fn restart(&mut self) {
        self.start(&["run"]).await;
    }

    /// Kills the node with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM and waits until the node has ended.
    ///
    /// # Panics
    /// If the node does not end with success.
    pub async fn stop(&mut self) {
        self.process().signal(Signal::SIGTERM);
        let status = self.process().exit(START_TIMEOUT).await;
        let stderr = self.process.take().map_or_default(|process| process.stderr_text());
        assert!(status.success(), "{} ended with {status}:\n{stderr}", self.name);
    }

    /// Pauses the node with SIGSTOP, so that requests to it hang.
    pub fn freeze(&mut self) {
        self.process().signal(Signal::SIGSTOP);
    }

    /// Continues the process with SIGCONT.
    pub fn thaw(&mut self) {
        self.process().signal(Signal::SIGCONT);
    }

    pub fn starts(&self) -> u32 {
        self.starts
    }

    /// Whether the node was started, and neither killed nor stopped since. It may have ended by itself.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// The standard error of the newest process.
    pub fn stderr(&self) -> String {
        let file = self.dir.join(format!("{}.{}.err", self.name, self.starts));
        String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned()
    }

    /// The node's process.
    ///
    /// # Panics
    /// If the node does not run.
    pub fn process(&mut self) -> &mut Proc {
        self.process.as_mut().unwrap_or_else(|| panic!("{} does not run", self.name))
    }
}

impl Agent {
    /// Whether a watchdog has left a final report about one of the agent's jobs.
    pub fn has_left(&self) -> bool {
        let attempts = fs::read_dir(self.data.join("attempts")).into_iter().flatten().flatten();
        attempts.into_iter().any(|attempt| attempt.path().join("ended").exists())
    }

    /// Starts the agent, for the first time or again.
    ///
    /// # Panics
    /// If the agent already runs.
    pub fn start(&mut self) {
        assert!(self.process.is_none(), "{} runs already", self.name);
        self.starts += 1;
        let dir = self.data.parent().expect("the data directory lies in the cluster's");
        let mut command = program("hodei-agent", dir, self.binaries.as_deref(), self.failpoints.as_ref());
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        command.arg("--data-dir").arg(&self.data).args(&self.flags);
        enter(self.host.as_ref(), &mut command);
        self.process = Some(Proc::spawn(&format!("{}.{}", self.name, self.starts), &mut command, dir));
    }

    /// Sets the agent's `--server` addresses for its next start.
    pub fn serve(&mut self, addresses: &[String]) {
        if let Some(at) = self.flags.iter().position(|flag| flag == "--server") {
            self.flags[at + 1] = addresses.join(",");
        }
    }

    /// The agent's process id while it runs.
    pub fn pid(&self) -> Option<Pid> {
        self.process.as_ref().map(Proc::pid)
    }

    /// Sends SIGTERM and waits until the agent has ended. Its jobs may run until `--drain-timeout`.
    ///
    /// # Panics
    /// If the agent does not end in time.
    pub async fn stop(&mut self) {
        self.process().signal(Signal::SIGTERM);
        self.process().exit(START_TIMEOUT).await;
        self.process = None;
    }

    /// Kills the agent with SIGKILL. Its jobs continue until their leases expire, or until the cluster is dropped.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Stops the agent with SIGSTOP.
    pub fn freeze(&mut self) {
        self.process().signal(Signal::SIGSTOP);
    }

    /// Continues the agent with SIGCONT.
    pub fn thaw(&mut self) {
        self.process().signal(Signal::SIGCONT);
    }

    /// The agent's process.
    ///
    /// # Panics
    /// If the agent does not run.
    pub fn process(&mut self) -> &mut Proc {
        self.process.as_mut().unwrap_or_else(|| panic!("{} does not run", self.name))
    }
}

fn program(name: &str, dir: &Path, binaries: Option<&Path>, failpoints: Option<&Failpoints>) -> Command {
    match binaries {
        Some(binaries) => cli::clean_from(name, dir, binaries),
        None => cli::with_failpoints(name, dir, failpoints),
    }
}

fn enter(host: Option<&Host>, command: &mut Command) {
    if let Some(host) = host {
        host.enter(command);
    }
}
