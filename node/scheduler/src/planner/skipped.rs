//! The jobs and classes that a plan could not place. The plan does not retry them, and ends early if there are too
//! many.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::index::queue::Class;

use super::Next;
use crate::demand::DemandKey;

/// Maximum number of jobs per call that are considered without success.
const MAX_MISSES: u32 = 10_000;
/// Maximum number of jobs per class and call that are skipped because workers cannot start them.
const MAX_PASSED: u32 = 256;

#[derive(Default)]
pub(super) struct Skipped {
    /// The classes of which no job can start.
    pub(super) classes: BTreeSet<Class>,
    /// The demands that fit on no worker. Classes that differ only in their limits share a demand.
    pub(super) demands: BTreeSet<DemandKey>,
    /// How many jobs of each class were skipped because workers are or may be unable to start them.
    passed: BTreeMap<Class, u32>,
    misses: u32,
    /// Whether there are more classes than fair share compares at once.
    pub(super) has_more_classes: bool,
}

impl Skipped {
    pub(super) fn is_too_much(&self) -> bool {
        self.misses >= MAX_MISSES || self.has_more_classes
    }

    /// Skips a job, and continues with its class.
    pub(super) fn job(&mut self) -> Next {
        self.misses += 1;
        Next::InClass
    }

    /// Skips a job with the rest of its class.
    pub(super) fn class(&mut self, class: Class) -> Next {
        self.misses += 1;
        self.classes.insert(class);
        Next::OtherClass
    }

    /// Skips a job that workers cannot start. The class continues, because its next job may need another program or
    /// directory.
    pub(super) fn pass(&mut self, class: Class) -> Next {
        let passed = self.passed.entry(class).or_default();
        *passed += 1;
        if *passed < MAX_PASSED { self.job() } else { self.class(class) }
    }

    /// Whether the plan has skipped a job of this class because workers cannot start it.
    pub(super) fn has_passed(&self, class: Class) -> bool {
        self.passed.contains_key(&class)
    }
}
