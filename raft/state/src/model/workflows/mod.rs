//! Pipelines, dependencies, schedules and templates.

pub mod condition;
pub mod dependencies;
pub mod pipeline;
pub mod schedule;
pub mod template;
