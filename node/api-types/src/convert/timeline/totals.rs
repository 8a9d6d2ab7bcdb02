//! Adds up for how long a worker and each of its GPUs were free. The totals come from single attempts, because a merged
//! span hides its gaps.

use std::{collections::BTreeSet, ops::Range};

use hodei_proto::{history::phases::IDLE_PERCENT, v1::TimelineTotals};
use hodei_state::history::RemovedPeriod;

use super::span::{Period, Span, phase_to_proto};

/// What is known about one worker in a period. All times are Unix milliseconds.
pub(super) struct Occupancy<'a> {
    pub period: Period,
    /// The part of the period in which the worker existed.
    pub present: Range<u64>,
    /// Before this time, attempts may be missing.
    pub known_since: u64,
    pub removed: &'a [RemovedPeriod],
    pub absences: &'a [Range<u64>],
    /// Not merged.
    pub spans: &'a [Span<'a>],
}

impl Occupancy<'_> {
    pub fn of_worker(&self) -> TimelineTotals {
        self.totals(|_| true, self.removed.iter().map(times_of))
    }

    /// The totals of each GPU whose id an attempt has reported. If there are more GPUs, one entry without an id follows.
    pub fn of_gpus(&self, gpu_count: u32) -> Vec<TimelineTotals> {
        let mut ids: Vec<&str> = {
            let reported: BTreeSet<_> = self.spans.iter().flat_map(|span| span.gpus).collect();
            reported.into_iter().map(String::as_str).collect()
        };
        if ids.len() < gpu_count as usize {
            ids.push("");
        }
        ids.into_iter().map(|id| self.of_gpu(id)).collect()
    }

    fn of_gpu(&self, id: &str) -> TimelineTotals {
        let holds = |span: &Span<'_>| span.gpus.iter().any(|gpu| gpu == id);
        let unassigned = self.spans.iter().filter(|span| span.gpu_count as usize > span.gpus.len());
        let removed = self.removed.iter().filter(|period| period.had_gpus);
        let unknown = unassigned.map(|span| span.times(self.period)).chain(removed.map(times_of));

        let mut idle = Vec::new();
        for span in self.spans {
            let Range { start, end } = span.times(self.period);
            for phase in span.gpu_phases.iter().copied().map(phase_to_proto) {
                let is_own = span.gpus.get(phase.gpu as usize).is_some_and(|gpu| gpu == id);
                if is_own && phase.percent < IDLE_PERCENT {
                    idle.push(start + phase.from_ms..end.min(start + phase.to_ms));
                }
            }
        }

        TimelineTotals { gpu: id.to_owned(), idle_ms: self.covered_ms(&mut idle), ..self.totals(holds, unknown) }
    }

    /// The totals of a resource. `holds` selects the attempts that had it, and in the `unknown` times others may have.
    fn totals(&self, holds: impl Fn(&Span<'_>) -> bool, unknown: impl Iterator<Item = Range<u64>>) -> TimelineTotals {
        let mut not_free = self.absences.to_vec();
        not_free.extend(self.spans.iter().filter(|span| holds(span)).map(|span| span.times(self.period)));
        let known_ms = self.covered_ms(&mut not_free);

        not_free.push(0..self.known_since);
        not_free.extend(unknown);
        let not_free_ms = self.covered_ms(&mut not_free);

        TimelineTotals {
            free_ms: self.present.end.saturating_sub(self.present.start) - not_free_ms,
            unknown_ms: not_free_ms - known_ms,
            ..TimelineTotals::default()
        }
    }

    /// How much of the worker's time lies in at least one of the ranges. Sorts them.
    fn covered_ms(&self, ranges: &mut [Range<u64>]) -> u64 {
        ranges.sort_by_key(|range| range.start);

        let (mut total_ms, mut counted_until) = (0, self.present.start);
        for range in ranges {
            let end = range.end.min(self.present.end);
            total_ms += end.saturating_sub(range.start.max(counted_until));
            counted_until = counted_until.max(end);
        }
        total_ms
    }
}

fn times_of(period: &RemovedPeriod) -> Range<u64> {
    period.since.0..period.until.0
}

#[cfg(test)]
mod tests {
    use hodei_state::{history::GpuPhase, ids::Millis};

    use super::{
        super::span::tests::{PERIOD, span},
        *,
    };

    #[test]
    fn time_is_free_only_if_the_worker_was_online_and_no_attempt_can_have_held_it() {
        let devices = ["0".to_owned(), "1".to_owned()];
        let phase = |gpu, percent| GpuPhase { gpu, from_seconds: 0, to_seconds: 60, percent };
        let training = Span {
            gpu_count: 2,
            gpus: &devices,
            gpu_phases: vec![phase(0, 96), phase(1, 0)],
            ..span(20_000, Some(70_000))
        };
        let short = Span { gpu_count: 1, ..span(100_000, Some(105_000)) };
        let occupancy = Occupancy {
            period: PERIOD,
            present: 0..240_000,
            known_since: 10_000,
            removed: &[RemovedPeriod { since: Millis(150_000), until: Millis(152_000), had_gpus: false }],
            absences: &[60_000..80_000, 200_000..u64::MAX],
            spans: &[training, short],
        };
        let seconds =
            |totals: &TimelineTotals| [totals.free_ms, totals.idle_ms, totals.unknown_ms].map(|ms| ms / 1_000);

        let gpus = occupancy.of_gpus(3);

        assert_eq!(seconds(&occupancy.of_worker()), [123, 0, 12]);
        assert_eq!(gpus.iter().map(|totals| totals.gpu.as_str()).collect::<Vec<_>>(), ["0", "1", ""]);
        assert_eq!(gpus.iter().map(seconds).collect::<Vec<_>>(), [[125, 0, 15], [125, 50, 15], [165, 0, 15]]);
    }
}
