//! What the leader decides, from the state and from what only it knows ([`memory`], [`liveness`]). It changes nothing: each decision
//! is a command to propose. No other layer imports this one, so a change here needs no feature level.
//!
//! It is no crate of its own, because its inner loops read the private indexes of the state.

pub(crate) mod clock_watch;
pub(crate) mod demand;
pub mod explain;
pub(crate) mod liveness;
pub(crate) mod memory;
pub(crate) mod order;
pub(crate) mod provision;
pub(crate) mod retention;
pub(crate) mod room;
pub mod schedule_step;
pub(crate) mod scheduler;
pub mod silence;
pub(crate) mod start_checks;
pub mod upgrade;
