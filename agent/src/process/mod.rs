//! The processes of a job: their user and program, their start ([`spawn`]) and exit, and what runs inside the job.

pub mod account;
pub mod exit;
mod homes;
pub mod lookup;
pub mod mirrors;
pub mod notes;
pub mod owners;
pub mod sandbox;
pub mod sessions;
pub mod spawn;
pub mod start_error;
pub mod terminal;
pub mod timeout_file;
