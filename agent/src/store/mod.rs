//! What an agent process keeps on disk for the next one.

pub mod data_dir;
pub mod intent;
pub mod journal;
pub mod key;
