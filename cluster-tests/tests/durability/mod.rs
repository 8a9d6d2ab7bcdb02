//! Disks that fail or are lost, and the ways back.

mod durable_files;
pub mod log_damage;
mod recover;
pub mod restore;
mod storage;
