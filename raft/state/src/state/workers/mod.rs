//! Workers: their providers and pools, their prices, and whose jobs they may run.

mod prices;
pub mod providers;
pub mod tenancy;
