//! The jobs and classes that a plan could not place. The plan does not retry them, and ends early if there are too
//! many.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{ids::Millis, index::queue::JobClass};

use super::WalkStep;
use crate::placement::demand::{Demand, DemandKey};

/// Maximum number of jobs per call that are considered without success.
const MAX_MISSES: u32 = 10_000;
/// Maximum number of jobs per class and call that are skipped because workers cannot start them.
const MAX_UNFIT_JOBS: u32 = 256;

#[derive(Default)]
pub(super) struct Skipped {
    /// The classes of which no job can start.
    pub(super) classes: BTreeSet<JobClass>,
    /// The demands that fit on no worker. Classes that differ only in their limits share a demand.
    pub(super) demands: BTreeSet<DemandKey>,
    /// How many jobs of each class were skipped because workers are or may be unable to start them.
    unfit_jobs: BTreeMap<JobClass, u32>,
    misses: u32,
    /// When the first job stops waiting for another worker than the one on which it has failed.
    pub(super) retry_at: Option<Millis>,
    /// Whether there are more classes than fair share compares at once.
    pub(super) has_more_classes: bool,
}

impl Skipped {
    pub(super) fn is_over_budget(&self) -> bool {
        self.misses >= MAX_MISSES || self.has_more_classes
    }

    /// Skips a job, and continues with its class.
    pub(super) fn job(&mut self) -> WalkStep {
        self.misses += 1;
        WalkStep::NextInClass
    }

    /// Skips a job with the rest of its class, and the classes that another timeout does not help.
    pub(super) fn class(&mut self, class: JobClass) -> WalkStep {
        self.class_behind(class, None)
    }

    /// Like [`Self::class`], if reservations are in the job's way. See [`WalkStep::SkipFamily`] for `gap_ms`.
    pub(super) fn class_behind(&mut self, class: JobClass, gap_ms: Option<u64>) -> WalkStep {
        self.misses += 1;
        self.classes.insert(class);
        WalkStep::SkipFamily { gap_ms }
    }

    /// Skips a job that workers cannot start. The class continues, because its next job may need another program or
    /// directory.
    pub(super) fn unfit_job(&mut self, class: JobClass) -> WalkStep {
        let unfit_jobs = self.unfit_jobs.entry(class).or_default();
        *unfit_jobs += 1;
        if *unfit_jobs < MAX_UNFIT_JOBS {
            return self.job();
        }

        self.class(class);
        WalkStep::SkipClass
    }

    /// Records when a retry may return to a worker that it avoids.
    pub(super) fn record_retry(&mut self, demand: &Demand) {
        self.retry_at = demand.unfit.avoided_until.values().copied().chain(self.retry_at).min();
    }

    /// Whether the plan has skipped a job of this class because workers cannot start it.
    pub(super) fn has_unfit_job(&self, class: JobClass) -> bool {
        self.unfit_jobs.contains_key(&class)
    }
}
