//! Executions and their output: pages, searches, downloads and event streams.

pub mod executions;
pub mod follow;
pub mod line;
pub mod merged;
