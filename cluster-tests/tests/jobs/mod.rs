//! Jobs as users submit, schedule, follow and stop them.

mod allocations;
mod arrays;
mod attended;
mod events;
mod exec;
mod forward;
mod held;
mod history;
pub mod http;
mod lifecycle;
mod names;
mod notifications;
mod pipelines;
mod placement;
mod preemption;
mod sbatch;
pub mod schedules;
mod scheduling;
mod summary;
mod updates;
mod warm;
