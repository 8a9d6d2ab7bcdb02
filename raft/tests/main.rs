//! The log, the state machine and replication, a module for each promise.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod at_most_once;
mod codecs;
mod disk_space;
mod failover;
mod levels;
mod log_store_suite;
mod nodes;
mod recovery;
mod replication;
mod simulated;
mod state_damage;
mod storage_crash_sim;
mod storage_damage;
mod storage_faults;
mod strangers;
mod support;
mod time_stamps;
mod upcoming;

use hodei_test_support::timing;
