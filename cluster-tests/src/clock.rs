//! A wall clock that a test can set, for nodes, agents and command lines. Monotonic clocks stay right.

use std::path::{Path, PathBuf};

use crate::faketime;

const DAY: i64 = 24 * 3600;

/// The clock's file, which libfaketime reads.
#[derive(Clone, Debug)]
pub struct Clock(PathBuf);

impl Clock {
    /// A clock that shows the right time. Its file is in `dir`.
    ///
    /// # Panics
    /// If this machine has no libfaketime.
    pub fn new(dir: &Path, name: &str) -> Self {
        faketime::ready().unwrap_or_else(|why| panic!("{why}"));
        let new = Self(dir.join(name).with_extension("clock"));
        new.set_ahead(0);
        new
    }

    /// Sets the clock this many days ahead.
    pub fn set_ahead(&self, days: i64) {
        faketime::set(&self.0, days * DAY);
    }

    /// The environment variables with which a process uses this clock.
    pub fn env(&self) -> Vec<(String, String)> {
        faketime::faked(&self.0)
    }
}
