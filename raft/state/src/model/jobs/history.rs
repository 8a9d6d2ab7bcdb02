//! What the state knows of the past: where the usage history of an attempt is stored, when a worker could get no jobs,
//! and when it ran jobs that have been removed.
//!
//! The samples of a history are a small [bundle](crate::files), so they stay out of the state and have two copies. The
//! agent replaces the bundle as the attempt grows. The last one is removed with the job.

use serde::{Deserialize, Serialize};

use crate::format::extensions::Extensions;
use crate::model::{files::Digest, ids::Millis};

pub const HISTORY_LEVEL: u32 = 8;

/// The facts of a history that a timeline shows without reading its bundle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistorySummary {
    /// The time that the samples cover. Of two histories of an attempt, the longer one is the newer.
    pub duration_ms: u64,
    /// The ids of the attempt's GPUs on its worker.
    pub gpus: Vec<String>,
    pub gpu_phases: Vec<GpuPhase>,
}

impl HistorySummary {
    /// With these three bounds, a summary fits into a row.
    pub const MAX_GPUS: usize = 32;
    pub const MAX_GPU_ID_BYTES: usize = 48;
    pub const MAX_GPU_PHASES: usize = 96;
}

/// A time in which one GPU was either idle or in use, counted from the start of the attempt's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuPhase {
    /// An index into [`HistorySummary::gpus`].
    pub gpu: u8,
    pub from_seconds: u32,
    pub to_seconds: u32,
    /// The mean utilization.
    pub percent: u8,
}

/// The row of an attempt's stored history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptHistory {
    pub digest: Digest,
    pub summary: HistorySummary,
    pub extensions: Extensions,
}

/// What a timeline needs to know about a worker, besides its attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkerPast {
    /// Any earlier attempt or absence may be missing.
    pub known_since: Option<Millis>,
    /// Oldest first, like the next field.
    pub absences: Vec<Absence>,
    pub removed: Vec<RemovedPeriod>,
    pub extensions: Extensions,
}

/// A time in which a worker could get no jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    pub cause: AbsenceCause,
    pub since: Millis,
    /// `None` while it lasts.
    pub until: Option<Millis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AbsenceCause {
    /// The worker has no stream.
    Offline,
    /// The worker is drained, or set aside as unreliable.
    Drained,
}

/// A time that covers attempts which were removed with their jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedPeriod {
    pub since: Millis,
    pub until: Millis,
    /// Whether any of the attempts may have held a GPU.
    pub had_gpus: bool,
}

impl WorkerPast {
    const MAX_REMOVED_PERIODS: usize = 16;

    /// Adds a period. If there are too many, joins the two that lie closest together.
    pub fn add_removed(&mut self, period: RemovedPeriod) {
        let index = self.removed.partition_point(|known| known.since <= period.since);
        self.removed.insert(index, period);
        if self.removed.len() <= Self::MAX_REMOVED_PERIODS {
            return;
        }

        let gap_before = |index: &usize| self.removed[*index].since.0.saturating_sub(self.removed[index - 1].until.0);
        let Some(closest) = (1..self.removed.len()).min_by_key(gap_before) else { return };
        let later = self.removed.remove(closest);
        let earlier = &mut self.removed[closest - 1];
        earlier.until = earlier.until.max(later.until);
        earlier.had_gpus |= later.had_gpus;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_removed_attempts_stay_covered_and_leave_a_long_gap_open() {
        let mut past = WorkerPast::default();
        let starts = || (0..100).map(|n| n * 37 % 100 * 10).chain([50_000]);
        for start in starts() {
            past.add_removed(RemovedPeriod { since: Millis(start), until: Millis(start + 5), had_gpus: start == 370 });
        }

        let covering = |at: u64| past.removed.iter().find(|period| (period.since.0..=period.until.0).contains(&at));
        assert_eq!(past.removed.len(), WorkerPast::MAX_REMOVED_PERIODS);
        assert!(starts().all(|start| covering(start).is_some() && covering(start + 5).is_some()));
        assert_eq!(covering(25_000), None);
        assert!(covering(370).unwrap().had_gpus && !covering(50_000).unwrap().had_gpus);
    }
}
