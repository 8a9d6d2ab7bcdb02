//! Workers, and the providers and pools that provision them.

pub mod providers;
pub mod workers;
