//! The user-facing formats (JSON objects, job and pipeline files, units, errors), and their conversion to and from the
//! gRPC messages and the types of the core.

pub mod amounts;
pub mod clock;
pub mod convert;
pub mod cron;
pub mod error;
pub mod files;
pub mod internal;
pub mod jobfile;
pub mod json;
pub mod log_entries;
pub mod pipelinefile;
pub mod pool;
pub mod price;
pub mod reason;
pub mod summary;
mod text;
pub mod toml_error;
pub mod upgrade;
pub mod usage;
pub mod verdict;
