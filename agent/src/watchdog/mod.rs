//! The watchdog: the parent of a job's main process. It outlives the agent for as long as the job's lease lasts. It
//! runs one job after the other ([`crate::attempts::executor::slots`]), never two at a time.
//!
//! The watchdog is the agent's binary under another name. It is small: one thread, no async runtime, no network. Its
//! parent is its [`guardian`]: the agent starts one process, which forks. The parent becomes the guardian, and the
//! child the watchdog. The agent's side of both is [`handle`].
//!
//! **Start.**
//!
//! 1. The agent starts the watchdog in a directory of its own. The watchdog's stdin is a connection to the
//!    agent.
//! 2. The watchdog leaves the agent's session, becomes the subreaper of its descendants, listens on a socket in the
//!    directory, and reports [`wire::Report::Ready`].
//! 3. Only then does the agent write the intent of an attempt, which names the directory, and order
//!    [`wire::Order::Launch`]. So every watchdog that starts a process can be found by the next agent process.
//! 4. The watchdog starts one job after the other ([`launch`]). So the next short job does not wait for the agent.
//! 5. The watchdog tells the guardian which cgroup the job has. Then it starts the process inside that group
//!    ([`crate::process::spawn`]), in such a way that the kernel kills the process if the watchdog dies. It passes the
//!    output to the agent ([`crate::log::output`]), unless the job ends at once and has printed little
//!    ([`crate::log::short`]).
//!
//! **Deadline.** The watchdog has a timer on CLOCK_BOOTTIME ([`termination`]). At the deadline it freezes the whole
//! process tree ([`suspension`]) or kills it ([`tree`]), whether the agent runs, is stuck or is dead. Only
//! [`wire::Order::Extend`] moves the deadline and thaws the job, and an agent sends it only after the leader has
//! extended the lease. The watchdog also enforces the job's timeout and the time between SIGTERM and SIGKILL.
//!
//! **End.** If the job was stopped, all its processes have the grace period, even if the main process exits first
//! ([`crate::process::sessions`]). If the main process ended by itself, the rest of the tree may continue only while it
//! still writes output (`silence`). Then the watchdog kills the tree until nothing is left. Only after that does it
//! write a preliminary report, send [`wire::Report::Ended`], and start the next job. It remembers the outcome until the
//! agent has the result on disk ([`wire::Order::Forget`]). Each order names its attempt, so a late order does not
//! affect the next job. If there is no agent, the watchdog writes a [`final_report`] for each unconfirmed attempt, with
//! the output that no agent has read, and starts no further job.
//!
//! **A job with checkpoints** is frozen while the agent copies its open files, and is stopped in stages
//! ([`checkpoint`]).
//!
//! **Warm processes** are the one exception: their attempt also ends when they have answered and are frozen
//! (`dialogue`). The watchdog thaws them only for an order with a new lease. It kills them when the agent orders it or
//! is gone, and when they have been idle for too long. A process that a new agent has adopted is never kept warm.
//!
//! **SIGTERM** to the watchdog means that the machine is shutting down (`signals`). The watchdog hands back its job as
//! in a drain, whatever the job's exit code, and starts no further job.
//!
//! **The next agent process.** A new connection replaces the old one, because the lock of the data directory
//! allows only one agent at a time. The new agent gets the output and continues where the last one stopped.
//!
//! **If the watchdog dies**, the kernel kills the main process, and the guardian kills everything else, with or without
//! an agent. The agent sees the connection close, waits for the guardian, and kills what is left in the cgroup.
//! It reports the end only if the guardian or the agent has seen that nothing is left. A starting agent does the same
//! for every attempt whose watchdog does not answer, and for all of them at the same time
//! ([`crate::attempts::recover`], [`recovery_timeout`]).
//!
//! **If the guardian dies**, the watchdog ends the job. If agent, watchdog and guardian are all killed at once,
//! processes that have detached themselves from the main process run on until the next agent kills them.

mod channel;
pub mod checkpoint;
mod dialogue;
mod ends;
pub mod final_report;
pub mod freezer;
pub mod guardian;
pub mod handle;
mod job;
pub mod launch;
mod memory;
pub mod oom_score;
pub mod recovery_timeout;
pub mod reports;
mod run;
mod signals;
mod silence;
pub mod suspension;
pub mod termination;
mod timer;
pub mod tree;
pub mod wire;

pub use self::guardian::main;
use std::io::Write as _;

/// Writes a line to stderr, which is a file in the watchdog's directory. `eprintln!` would panic if the disk is
/// full.
fn log_error(message: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{message}");
}

/// The command that starts this binary as a watchdog.
pub const COMMAND: &str = "watchdog";
/// The name in process lists. It differs from the agent's, so that killing agents by name does not kill jobs.
pub const NAME: &str = "hodei-watchdog";
/// The name of the socket in the watchdog's directory.
pub const SOCKET: &str = "watchdog";
