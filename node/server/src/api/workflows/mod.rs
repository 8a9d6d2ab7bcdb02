//! Pipelines, and the schedules and templates that run them.

pub mod pipelines;
pub mod schedules;
pub mod templates;
