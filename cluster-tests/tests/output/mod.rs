//! The logs and files of jobs, from the worker to the archive.

pub mod archive;
mod attempts;
pub mod files;
mod logs;
mod parts;
mod retention;
