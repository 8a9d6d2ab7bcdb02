//! Fuzzes the target that `HODEI_FUZZ` names.

#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let name = std::env::var("HODEI_FUZZ").unwrap_or_default();
    hodei_fuzz::TARGETS.into_iter().find(|(known, _)| *known == name).expect("HODEI_FUZZ names a target").1
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| TARGET(input));
