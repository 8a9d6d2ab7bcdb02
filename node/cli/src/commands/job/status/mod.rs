//! Commands that report on jobs: `list`, `get`, `tasks`, `explain` and `wait`.

pub(super) mod dependencies;
pub mod ending;
pub mod explain;
pub mod failed_tasks;
pub mod get;
mod history;
pub(super) mod list;
pub mod show;
pub(super) mod tasks;
pub mod wait;
