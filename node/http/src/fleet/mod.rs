//! Workers, their timeline, and the providers and pools that provision them.

pub mod providers;
pub mod timeline;
pub mod workers;
