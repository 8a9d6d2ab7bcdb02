//! Tests of the agent with real processes, against fake nodes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod agent;
mod checkpoints;
mod container;
mod damage;
mod ending;
mod enrol;
mod fake;
mod files;
mod freezing;
mod full_disk;
mod gpu_isolation;
mod grace;
mod guardian;
mod health;
mod isolation;
mod job_paths;
mod leftovers;
mod nodes;
mod process;
mod renewal;
mod shortage;
mod slots;
mod spans;
mod timeouts;
mod victim;
mod warm;
mod watchdog;

use hodei_test_support::timing;
