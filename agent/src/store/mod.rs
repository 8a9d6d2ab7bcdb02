//! The agent's state on disk, which survives restarts.

pub mod checkpoint;
pub mod data_dir;
pub mod intent;
pub mod journal;
pub mod key;
