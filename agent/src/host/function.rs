//! Support for running in an AWS Lambda function (`--function`), where `prctl` fails with EPERM.
//!
//! Without `prctl` there is no subreaper and no death signal: a process whose parent has ended becomes a child of
//! process 1. The agent runs one job at a time there, so every such *orphan* belongs to that job, and the watchdog
//! treats it as its own child.
//!
//! On a shared machine this would kill unrelated processes. So no process counts as an orphan if `prctl` works, and
//! without `prctl` the agent refuses to start as root or in the machine's PID namespace. A process that cannot be a
//! job's descendant never counts as an orphan.

use std::{collections::BTreeSet, fs, io, iter::successors, sync::OnceLock, thread, time::Duration};

use nix::{
    errno::Errno,
    sys::{
        prctl,
        signal::{Signal, kill},
    },
    unistd::{Pid, getuid},
};

use super::{
    container::is_in_container,
    procfs::{processes, start_time, stat_field},
};

/// The variable in which the agent passes its pid to a guardian, if `prctl` is denied.
pub const AGENT_VARIABLE: &str = "HODEI_FUNCTION_AGENT";
const KILL_ROUNDS: usize = 500;
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Fields of proc_pid_stat(5).
const STATE_FIELD: usize = 3;
const PARENT_FIELD: usize = 4;
const SESSION_FIELD: usize = 6;
const THREADS_FIELD: usize = 20;

static INVOCATION: OnceLock<Invocation> = OnceLock::new();

/// The facts that distinguish the orphans of jobs from all other processes.
struct Invocation {
    /// The start time of the agent's process, which began as the bootstrap script.
    started: u64,
    /// The agent's ancestors. A process of a job whose parent has exited is reparented to one of these.
    adopters: Vec<Pid>,
    /// The Unix session ids of the agent and of all older processes. No process in these sessions belongs to a job,
    /// because a job starts a new session and cannot join an existing one.
    sessions: BTreeSet<i32>,
    /// The process that called [`enter`]. It never counts as an orphan: if it is a guardian whose agent has died, it
    /// would otherwise be mistaken for a process of the job.
    own_pid: Pid,
    confinement: Vec<String>,
}

/// Switches to orphan detection if `prctl` is denied. Called by the agent and by each of its guardians.
pub fn enter(agent: Pid) -> io::Result<()> {
    let is_denied = |result: nix::Result<()>| result == Err(Errno::EPERM);
    if !is_denied(prctl::set_child_subreaper(false)) && !is_denied(prctl::set_pdeathsig(None)) {
        return Ok(());
    }
    if getuid().is_root() || !is_in_container() {
        return Err(io::Error::other("without prctl, the agent needs its own PID namespace and must not run as root"));
    }

    let started = start_time(agent.as_raw()).ok_or_else(|| io::Error::other("cannot read /proc"))?;
    let older = processes().filter(|pid| *pid == agent || start_time(pid.as_raw()).is_some_and(|at| at < started));
    // Process 1 adopts orphans even if /proc hides it.
    let adopters = successors(parent(agent), |pid| parent(*pid)).chain([Pid::from_raw(1)]).collect();
    // A session that was created outside the PID namespace has the id 0.
    let sessions = older.filter_map(|pid| stat_field(pid, SESSION_FIELD)).chain([0]).collect();

    let own_pid = Pid::this();
    INVOCATION.get_or_init(|| Invocation { started, adopters, sessions, own_pid, confinement: confinement(own_pid) });
    Ok(())
}

/// Whether this process works without `prctl`. Safe between fork and exec.
pub fn lacks_prctl() -> bool {
    INVOCATION.get().is_some()
}

/// Makes this process the subreaper of its descendants, unless [`orphans`] finds them instead.
pub fn become_subreaper() -> nix::Result<()> {
    if lacks_prctl() { Ok(()) } else { prctl::set_child_subreaper(true) }
}

/// The orphans that are still alive. Their children become orphans when they exit.
pub fn orphans() -> Vec<Pid> {
    let Some(invocation) = INVOCATION.get() else { return Vec::new() };
    let mut seen = BTreeSet::from([Pid::this(), invocation.own_pid]);

    // A process may fork and exit during a scan, so that the scan misses its child. Therefore repeat the scan until it
    // finds an orphan, or finds only processes that earlier scans have seen.
    loop {
        let mut new: Vec<Pid> = processes().filter(|pid| seen.insert(*pid)).collect();
        let is_complete = new.is_empty();
        new.retain(|pid| invocation.is_orphan(*pid));
        if is_complete || !new.is_empty() {
            return new;
        }
    }
}

/// Kills all processes of a job that has lost its watchdog. Returns whether none is left. Blocking.
pub fn kill_orphans() -> bool {
    for _ in 0..KILL_ROUNDS {
        let orphans = orphans();
        for orphan in &orphans {
            let _ = kill(*orphan, Signal::SIGKILL);
        }

        thread::sleep(KILL_POLL_INTERVAL);
        if orphans.is_empty() {
            return true;
        }
    }
    false
}

impl Invocation {
    fn is_orphan(&self, pid: Pid) -> bool {
        // A live process also has the zombie state if only its first thread has exited, so count the threads too.
        let is_dead = || stat_field(pid, STATE_FIELD) == Some('Z') && stat_field(pid, THREADS_FIELD) == Some(1);
        parent(pid).is_some_and(|parent| self.adopters.contains(&parent))
            && start_time(pid.as_raw()).is_some_and(|at| at >= self.started)
            && stat_field(pid, SESSION_FIELD).is_some_and(|session| !self.sessions.contains(&session))
            && confinement(pid) == self.confinement
            && !is_dead()
    }
}

fn parent(pid: Pid) -> Option<Pid> {
    stat_field(pid, PARENT_FIELD).filter(|parent| *parent > 0).map(Pid::from_raw)
}

/// The real uid and the seccomp mode of a process. A job's processes inherit both and cannot change them.
fn confinement(pid: Pid) -> Vec<String> {
    let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
    let value = |line: &str| {
        let values = line.strip_prefix("Uid:").or_else(|| line.strip_prefix("Seccomp:"))?;

        values.split_whitespace().next().map(str::to_owned)
    };
    String::from_utf8_lossy(&status).lines().filter_map(value).collect()
}
