//! The gateway: what this node does for the workers whose streams it holds.
//!
//! Each stream has its own task ([`session`]). The task compares the worker's attempts in the replicated state with
//! those that the agent reports, and sends the orders that make them match. [`reconcile`] chooses these orders in a
//! pure function. State changes wake the task but carry no details: a replica that installs a snapshot skips events,
//! so the task always derives its work from the state.
//!
//! The leader never calls a gateway: a gateway learns of assignments and cancellations from its own replica of the
//! state. Each heartbeat also makes the task compare a few attempts in turn, so a missed event does no lasting harm.
//!
//! - The agent's reports become commands, which [`attempt`] tracks.
//! - The output of jobs goes to this node's log files.
//! - Heartbeats go to the leader, and its lease extensions come back ([`relay`]). Neither touches the state or the
//!   disk.
//!
//! The gateway decides nothing for the cluster: the scheduler assigns attempts, `apply` checks sessions and fences,
//! and the leader extends leases.

pub mod attempt;
pub mod reconcile;
pub mod relay;
pub mod session;
pub mod terminals;

pub use relay::Relay;
