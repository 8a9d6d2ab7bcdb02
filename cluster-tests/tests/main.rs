//! Tests with clusters of real processes. Each module tests one part of the product.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod agents;
mod archive;
mod arrays;
mod attended;
mod audit;
mod checkers;
mod custom;
mod cut_off;
mod deployment;
mod docker;
mod docker_failures;
mod doctor;
mod durable_files;
mod enroll;
mod events;
mod exec;
mod failover;
mod faults;
mod files;
mod held;
mod http;
mod identity;
mod job_user;
mod jobs;
mod kubernetes;
mod leases;
mod log_damage;
mod logs;
mod membership;
mod metrics;
mod quick_path;
mod quorum;
mod recover;
mod released;
mod replacement;
mod restore;
mod schedules;
mod scheduling;
mod secrets;
mod storage;
mod tidy;
mod tokens;
mod upgrade;
mod workers;
