//! The logs and files of jobs, from the worker to the archive.

pub mod archive;
pub mod files;
mod logs;
mod retention;
