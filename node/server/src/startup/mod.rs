//! From a data directory to a running node: founding, joining, recovery, and [`app`], which assembles the node.

pub mod app;
pub mod bootstrap;
pub mod disk_space;
pub mod log_owner;
pub mod opened;
pub mod prepare;
pub mod recovery;
pub mod replacement;
pub mod restore;
pub mod work;
