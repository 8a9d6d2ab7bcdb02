//! Commands for members, workers, providers and stored data; recovery and restore.

pub(super) mod bundles;
mod gpus;
mod images;
mod maintenance;
pub(super) mod members;
mod parts;
pub(super) mod providers;
pub(super) mod recovery;
pub(super) mod restoring;
pub(super) mod retention;
pub(super) mod workers;
