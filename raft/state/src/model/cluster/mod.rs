//! The cluster's registry, events and settings.

pub mod clock_step;
pub mod events;
pub mod notification;
pub mod registry;
pub mod request;
pub mod retention;
