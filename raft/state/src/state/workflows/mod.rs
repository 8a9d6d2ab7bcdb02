//! Pipelines with their dependencies and failure handlers, schedules with their runs, and templates.

mod dependencies;
mod deployments;
mod handlers;
mod pipelines;
mod repeats;
pub(super) mod runs;
mod schedules;
mod templates;
