//! When the stamp follows the majority's wall clock. The transcripts `clock_step*` show what a step does.

use hodei_scheduler::ClockWatch;
use hodei_state::ids::{Millis, WallTime};

/// Reads a clock with these leads every 10 s. Returns the time and the length of the first step. All are in seconds.
fn first_step(level: u32, leads: &[i64]) -> Option<(u64, u64)> {
    let mut watch = ClockWatch::default();
    (0..).step_by(10).zip(leads).find_map(|(second, lead)| {
        let stamp = Millis(1_000_000 + second * 1_000);
        let target = watch.observe(level, stamp, WallTime(stamp.0.saturating_add_signed(lead * 1_000)))?;
        Some((second, (target.0 - stamp.0) / 1_000))
    })
}

#[test]
fn the_stamp_follows_the_lead_that_has_lasted_for_30_seconds() {
    assert_eq!(first_step(6, &[600; 5]), Some((30, 600)));
    assert_eq!(first_step(6, &[600, 600, 600, 0, 600, 600, 600, 600]), Some((70, 600)));
    assert_eq!(first_step(6, &[9_000, 60, 60, 9_000]), Some((30, 60)));
}

#[test]
fn the_stamp_follows_no_clock_that_is_close_or_behind() {
    assert_eq!(first_step(6, &[4; 9]), None);
    assert_eq!(first_step(6, &[-600; 9]), None);
}

#[test]
fn no_step_is_proposed_before_all_nodes_know_steps() {
    assert_eq!(first_step(5, &[600; 9]), None);
}
