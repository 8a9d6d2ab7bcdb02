//! The core and the scheduler: transcripts, models, random commands and golden bytes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod charging;
mod clock_watch;
mod crowds;
mod events;
mod fields;
mod files;
mod gangs;
mod golden;
mod lease_table;
mod leases;
mod malformed;
mod notifications;
mod placement;
mod properties;
mod provisioning;
mod replicas;
mod retention;
mod rights;
mod samples;
mod scheduler_model;
mod schedules;
mod transcript;
mod transcripts;
mod usage;

use hodei_test_support::{random, sample, world};
