//! Tier 1 of `scripts/test.sh` sets `HODEI_SAMPLE=1`, so that long tests try only an eighth of their seeds or cases.

/// How many of `all` seeds or cases to try.
pub fn of(all: u64) -> u64 {
    all.div_ceil(stride() as u64)
}

/// The distance between the cases to try, for a list whose first cases are not typical.
#[allow(clippy::disallowed_methods, reason = "only tests read their environment")]
pub fn stride() -> usize {
    let is_sample = std::env::var_os("HODEI_SAMPLE").is_some_and(|value| value == "1");
    if is_sample { 8 } else { 1 }
}
