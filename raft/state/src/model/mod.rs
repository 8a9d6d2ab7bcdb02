//! The values that the state stores, and the rules that need nothing but these values. This layer does not know the
//! state.

mod cluster;
pub mod ids;
mod jobs;
pub mod outcome;
mod scheduling;
mod security;
mod workers;
mod workflows;

pub use cluster::{clock_step, events, notification, registry, request, retention};
pub use jobs::{
    array, captured, checkpoint, files, gang, history, interactive, job, mark, parts, progress, service, spec,
    start_time, timeout,
};
pub use scheduling::{borrowing, fit, footprint, gpu_fraction, limit, score, shares, usage};
pub use security::{access, ca, key, secret, secret_link, secrets_key, team};
pub use workers::{agent, delivery, flapping, gpus, maintenance, price, provider};
pub use workflows::{condition, dependencies, pipeline, schedule, template};
