//! Every provider passes the same suite, on its own engine.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod conformance;
mod custom;
mod docker;
mod docker_endpoints;
mod firecracker;
mod kubernetes;
mod kubernetes_faults;
mod kubernetes_tls;
mod process;

use hodei_test_support::timing;
