//! The queue, limits and usage, and explanations of why jobs wait.

pub mod explain;
pub mod limits;
pub mod scheduler;
