//! The logs and files of jobs, and their removal.

pub mod files;
pub mod holdings;
pub mod log_census;
pub mod logs;
pub(super) mod retention;
