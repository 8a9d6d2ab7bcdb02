//! The scheduler against the real core: placement, leases, provisioning, retention, and their models.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod clock_watch;
mod crowds;
mod disk_space;
mod lease_table;
mod leases;
mod placement;
mod provisioning;
mod replay;
mod retention;
mod scheduler_model;

use hodei_test_support::{random, sample, world};
