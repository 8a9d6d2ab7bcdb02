//! Installing, monitoring and upgrading a cluster.

mod deployment;
mod doctor;
mod memory;
mod metrics;
mod quick_path;
mod released;
pub mod upgrade;
