//! Workers, their agents, and the providers and pools that create them.

pub mod providers;
pub mod workers;
