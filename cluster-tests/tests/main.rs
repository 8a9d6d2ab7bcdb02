//! Tests with clusters of real processes, and in [`simulated`] of simulated nodes. Each directory has one topic, and `cluster-tests/gate.txt` lists the tests that
//! CI runs.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod durability;
mod faults;
mod jobs;
mod operations;
mod output;
mod providers;
mod replication;
mod security;
mod simulated;
mod tidy;
mod workers;
