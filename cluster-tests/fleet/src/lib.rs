//! A model of the agent, for `hodei-fleet` and for the simulation of whole nodes.
//!
//! To the cluster, each [`worker`] is an agent: it has a certificate and a TLS connection of its own, and keeps a stream with
//! heartbeats. Enrolment, TLS, the choice of a node and the lease table are the agent's code. But it keeps nothing on disk, and its
//! `attempts` are only a time at which they end, or else a task that stands for a [`process`].

mod attempts;
pub mod process;
pub mod tally;
pub mod worker;

pub use attempts::sleep_duration;
