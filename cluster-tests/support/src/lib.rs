//! Fixtures and helpers that the tests of several crates share.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

pub mod batches;
pub mod bundles;
pub mod fixture;
pub mod programs;
pub mod random;
pub mod sample;
pub mod timing;
pub mod world;
