//! The core: transcripts, models, random commands and golden bytes. The scheduler proposes some of their commands.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod charging;
mod events;
mod fields;
mod files;
mod gangs;
mod golden;
mod history;
mod malformed;
mod notifications;
mod parts;
mod properties;
mod replicas;
mod rights;
mod samples;
mod schedules;
mod transcript;
mod transcripts;
mod usage;

use hodei_test_support::{random, sample, world};
