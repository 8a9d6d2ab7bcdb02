//! Decides where jobs run: on which worker, on a new worker of which pool, and under which lease.
//!
//! These modules are one layer, and import each other. [`memory`] holds what each of them remembers between decisions,
//! and the planner, provisioning and explanations share their rules.

pub(crate) mod demand;
pub mod explain;
pub(crate) mod liveness;
pub(crate) mod memory;
pub(crate) mod order;
pub(crate) mod planner;
pub(crate) mod provision;
pub(crate) mod start_checks;
