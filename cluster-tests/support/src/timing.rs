//! Promises of speed. A busy machine breaks them without a fault of the product, so tests enforce them only with
//! `HODEI_TIMING=1`. `scripts/bench.sh timing` sets it and runs those tests one at a time.

use std::{env, time::Duration};

/// Whether `HODEI_TIMING` is 1.
pub fn is_enforced() -> bool {
    env::var_os("HODEI_TIMING").is_some_and(|value| value == "1")
}

/// Checks that `what` took less than `limit`.
///
/// # Panics
/// If it took longer and `HODEI_TIMING` is 1.
#[track_caller]
pub fn within(what: &str, took: Duration, limit: Duration) {
    println!("timing: {what}: {took:.1?}, limit {limit:?}");
    assert!(took < limit || !is_enforced(), "{what} took {took:?}, and the limit is {limit:?}");
}
