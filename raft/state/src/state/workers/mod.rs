//! Workers: their providers and pools, their prices, their past, and whose jobs they may run.

mod past;
mod prices;
pub mod providers;
pub mod tenancy;
