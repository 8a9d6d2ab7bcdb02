//! What people see and write: objects as JSON, job files, sizes and times, errors. And the way from each of these forms to
//! the messages of gRPC and to the types of the core.

pub mod bad_toml;
pub mod clock;
pub mod convert;
pub mod cron;
pub mod error;
pub mod jobfile;
pub mod json;
pub mod log_entries;
pub mod pipelinefile;
pub mod pool;
pub mod reason;
pub mod upgrade;

#[cfg(test)]
#[path = "../tests/inside/batches.rs"]
mod batches;
