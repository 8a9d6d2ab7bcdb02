//! Replaces `clock_gettime`, so that libraries which read the system's clocks get the simulated time.
//!
//! Turmoil simulates tokio's clock alone. But h2 forgets a reset stream after a second of the system's clock, and hyper
//! sends the date. With real clocks, the speed of the machine would decide which frames are sent.

#![allow(unsafe_code, reason = "the symbol of a C library is replaced")]

use std::{cell::Cell, time::Duration};

use nix::libc::{self, c_int, clockid_t, timespec};

/// What wall clocks show at the beginning, in milliseconds.
pub const BEGINNING: u64 = 1_800_000_000_000;
/// The same for monotonic clocks.
pub const UPTIME: u64 = 1_000_000_000;

thread_local! {
    /// Milliseconds since the beginning. `None` on threads that do not simulate.
    static PASSED: Cell<Option<u64>> = const { Cell::new(None) };
    static SKEW: Cell<fn() -> i64> = const { Cell::new(|| 0) };
}

/// From now on, all clocks of this thread stand still, this many milliseconds after the beginning.
pub fn set(ms: u64) {
    PASSED.set(Some(ms));
}

/// From now on, the wall clock is ahead by as many milliseconds as this function says.
pub fn skew_by(skew: fn() -> i64) {
    SKEW.set(skew);
}

/// As clock_gettime(2).
///
/// # Safety
/// `time` must be valid for writing.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let Some(passed) = PASSED.get() else {
        // SAFETY: the arguments are passed on unchanged from the caller of clock_gettime(2).
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int };
    };
    let shown = Duration::from_millis(match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => (BEGINNING + passed).saturating_add_signed(SKEW.get()()),
        _ => UPTIME + passed,
    });
    // SAFETY: the caller provides room for the time.
    unsafe { time.write(timespec { tv_sec: shown.as_secs().cast_signed(), tv_nsec: shown.subsec_nanos().into() }) };
    0
}

#[test]
fn only_the_simulating_thread_sees_the_simulated_time() {
    use std::{
        thread,
        time::{Instant, SystemTime},
    };

    let begun = Instant::now();
    let simulating = thread::spawn(|| {
        set(0);
        let begun = Instant::now();
        set(1_234);
        (begun.elapsed(), SystemTime::UNIX_EPOCH.elapsed().unwrap())
    });
    assert_eq!(simulating.join().unwrap(), (Duration::from_millis(1_234), Duration::from_millis(BEGINNING + 1_234)));
    assert!(begun.elapsed() < Duration::from_secs(3_600));
}
