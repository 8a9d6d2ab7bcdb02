//! The agent runs jobs on one machine for a Hodei cluster.
//!
//! **Terms.**
//!
//! - A *worker* is an installed agent. Its certificate identifies it.
//! - A *session* is one process of a worker.
//! - A *stream* connects the session to one node, its *gateway*. A stream can break at any time. The session then opens
//!   another one, to any node.
//! - An *attempt* is one try at running a job. Its *fence* distinguishes it from every other attempt.
//! - A *lease* says until when an attempt may run.
//!
//! **Data flow.** [`startup::run`] does this:
//!
//! 1. It locks the data directory ([`store::data_dir`]). On the first start it exchanges a token for a certificate
//!    ([`link::enroll`]).
//! 2. It takes over the jobs of an earlier process ([`attempts::recover`]) and opens a session ([`session`]).
//! 3. The node sends `RunJob`. The roster and the lease table admit the attempt ([`attempts`]), and the executor
//!    runs it, captures its output ([`log`]), moves its files and writes its result to disk.
//! 4. When the stream can send, the agent derives the next message from the state of its attempts. So nothing is lost
//!    with a stream, and no queue grows.
//! 5. When the node has acknowledged the end of an attempt, the agent forgets the attempt.
//!
//! **What ends a job.**
//!
//! - Its main process exits.
//! - Its [`watchdog`], a separate process, kills it: when its timeout passes, when its lease is lost, on an order of
//!   the agent, or when the watchdog gets SIGTERM.
//! - If the watchdog has died, the watchdog's guardian kills the job. If both have died, this agent process or the next
//!   one does.
//! - If the watchdog is stopped or stuck, the [`attempts::lease_keeper`] kills the job.
//!
//! A job outlives its agent for as long as its lease lasts. The next agent on the same data directory adopts the job.
//! The exception is an agent that is the first process of a container: all jobs die with it ([`host::container`]).
//!
//! **Layers.** Each of these uses only those before it: [`host`], [`log`], [`process`], [`watchdog`], [`slurm`],
//! [`store`], [`mod@link`], [`attempts`], [`session`], [`startup`]. A watchdog runs only the first four.
//!
//! **Files of jobs.** The agent never uses its own rights to follow a path that a job could write ([`host::job_dir`]).
//!
//! **Identity.** The agent renews its certificate while it runs ([`link::renewal`]). An expired certificate does not
//! lock the agent out.

pub mod attempts;
pub mod host;
#[cfg(test)]
mod json_fixtures;
pub mod link;
pub mod log;
pub mod process;
pub mod session;
pub mod slurm;
pub mod startup;
pub mod store;
pub mod watchdog;

pub use hodei_common::{armed, failpoint, seal};
