//! Tier 1 of `scripts/test.sh` sets `HODEI_SAMPLE=1`, so that long tests try only an eighth of their seeds or cases.

/// How many of `all` seeds or cases to try.
#[allow(clippy::disallowed_methods, reason = "only tests read their environment")]
pub fn of(all: u64) -> u64 {
    let is_sample = std::env::var_os("HODEI_SAMPLE").is_some_and(|value| value == "1");
    if is_sample { all.div_ceil(8) } else { all }
}
