//! Jobs: their options, tasks, files, logs, times and results.

mod archive;
mod arrays;
mod attempt_outputs;
mod bundle_users;
mod bundles;
mod checkpoints;
mod files;
mod gangs;
mod history;
pub(crate) mod location;
mod options;
mod outputs;
mod parts;
mod prepared_tasks;
mod progress;
mod results;
mod services;
mod start_time;
mod timeouts;
