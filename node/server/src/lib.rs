//! What a node does. It knows nothing of the command line.
//!
//! The modules form layers, and each imports only those below it:
//!
//! | layer | modules |
//! | --- | --- |
//! | builds the node | [`startup`] |
//! | accepts requests | [`grpc`], [`ports`] |
//! | answers them | [`schedule_runner`], [`api`] |
//! | watches the node | [`metrics`], [`doctor`], [`archive`], [`backup`], [`audit`] |
//! | runs jobs | [`gateway`], [`notifier`], [`leader`], [`provisioning`], [`secret_sources`], [`definitions`], [`describe`] |
//! | keeps the cluster together | [`pki`], [`members`] |
//! | is used by all | [`config`], [`data_dir`], [`hook`], [`operations`], [`secrets`], [`instruments`], [`logging`], [`error`], [`mod@size`] |
//!
//! The output of jobs is in `hodei-logs`, below this crate. The HTTP API is in `hodei-http`, above it.

pub mod api;
pub mod archive;
mod audit;
pub mod backup;
pub mod config;
pub mod data_dir;
mod definitions;
mod describe;
pub mod doctor;
pub mod error;
mod gateway;
mod grpc;
mod hook;
pub mod instruments;
mod leader;
mod logging;
pub mod members;
pub mod metrics;
mod notifier;
pub mod operations;
pub mod pki;
pub mod ports;
pub mod provisioning;
mod schedule_runner;
pub mod secret_sources;
pub mod secrets;
mod size;
pub mod startup;

#[cfg(test)]
#[path = "../tests/inside/damage.rs"]
mod damage;
#[cfg(test)]
#[path = "../tests/inside/handshakes.rs"]
mod handshakes;
#[cfg(test)]
#[path = "../tests/inside/rotation.rs"]
mod rotation;
