//! The spans of a timeline. A long attempt gets a span of its own. Attempts that are too short to see are merged if they
//! had the same GPUs and the gap between them is too short to see as well:
//!
//! ```text
//! attempts   ├─a─┤├b┤ ├c┤        ├d┤    ├──────── e ────────┤
//! spans      ├─── 3 ────┤        ├d┤    ├──────── e ────────┤
//! ```

use std::{cmp::Reverse, ops::Range};

use hodei_proto::v1;
use hodei_state::{
    history::GpuPhase,
    ids::{AttemptRef, Caller, Millis},
};

/// Anything shorter than this part of the period is too short to see.
const STEPS_PER_PERIOD: u64 = 240;

#[derive(Clone, Copy, Debug)]
pub struct Period {
    pub since: Millis,
    pub until: Millis,
}

/// One attempt, or several that were merged.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Span<'a> {
    pub started_at: Millis,
    /// `None` while an attempt runs.
    pub ended_at: Option<Millis>,
    /// `None` if attempts were merged.
    pub attempt: Option<AttemptRef>,
    pub attempts: u32,
    pub failed: u32,
    /// `None` if the attempts have different owners.
    pub owner: Option<Caller>,
    pub gpu_count: u32,
    pub gpus: &'a [String],
    /// The phases of all its attempts, each timed from its own attempt's start. Empty unless every attempt has some.
    pub gpu_phases: Vec<GpuPhase>,
}

/// Keeps up to `max_separate` of the longest visible spans, and merges the others. The result is ordered by start.
pub(super) fn merge_short(mut spans: Vec<Span<'_>>, period: Period, max_separate: usize) -> Vec<Span<'_>> {
    let step_ms = (period.until.0 - period.since.0) / STEPS_PER_PERIOD;

    spans.sort_by_key(|span| Reverse(span.length_ms(period)));
    let visible = spans.partition_point(|span| span.length_ms(period) >= step_ms);
    let mut short = spans.split_off(visible.min(max_separate));
    short.sort_by(|a, b| (a.gpus, a.gpu_count, a.started_at).cmp(&(b.gpus, b.gpu_count, b.started_at)));

    let mut merged: Vec<Span<'_>> = Vec::new();
    for span in short {
        let is_adjacent = |last: &&mut Span<'_>| {
            let has_same_gpus = (last.gpus, last.gpu_count) == (span.gpus, span.gpu_count);
            has_same_gpus && span.started_at.0 <= last.times(period).end.saturating_add(step_ms)
        };
        match merged.last_mut().filter(is_adjacent) {
            Some(last) => last.absorb(&span),
            None => merged.push(span),
        }
    }

    spans.append(&mut merged);
    spans.sort_by_key(|span| span.started_at);
    spans
}

impl Span<'_> {
    /// Its start and its end in Unix milliseconds. A running attempt ends with the period.
    pub fn times(&self, period: Period) -> Range<u64> {
        self.started_at.0..self.ended_at.unwrap_or(period.until).0
    }

    fn length_ms(&self, period: Period) -> u64 {
        self.times(period).end.saturating_sub(self.started_at.0)
    }

    /// The phases of a single attempt, or the mean of each GPU over merged attempts.
    pub fn shown_phases(&self, period: Period) -> Vec<v1::GpuPhase> {
        let phases: Vec<_> = self.gpu_phases.iter().copied().map(phase_to_proto).collect();
        if self.attempt.is_some() {
            return phases;
        }

        let mean = |gpu| {
            let percent = hodei_proto::history::phases::mean_percent(&phases, gpu)?;
            Some(v1::GpuPhase { gpu, from_ms: 0, to_ms: self.length_ms(period), percent })
        };
        (0..).take(self.gpus.len()).filter_map(mean).collect()
    }

    /// Adds a span that does not start earlier.
    fn absorb(&mut self, later: &Self) {
        self.ended_at = self.ended_at.zip(later.ended_at).map(|(own, other)| own.max(other));
        self.attempt = None;
        self.attempts += later.attempts;
        self.failed += later.failed;
        self.owner = self.owner.filter(|_| self.owner == later.owner);

        if self.gpu_phases.is_empty() || later.gpu_phases.is_empty() {
            self.gpu_phases.clear();
        } else {
            self.gpu_phases.extend(&later.gpu_phases);
        }
    }
}

pub(super) fn phase_to_proto(phase: GpuPhase) -> v1::GpuPhase {
    v1::GpuPhase {
        gpu: phase.gpu.into(),
        from_ms: u64::from(phase.from_seconds) * 1_000,
        to_ms: u64::from(phase.to_seconds) * 1_000,
        percent: phase.percent.into(),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use hodei_state::ids::JobId;

    use super::*;

    /// A step has 1,000 ms.
    pub const PERIOD: Period = Period { since: Millis(0), until: Millis(240_000) };

    pub fn span(started_at: u64, ended_at: Option<u64>) -> Span<'static> {
        Span {
            started_at: Millis(started_at),
            ended_at: ended_at.map(Millis),
            attempt: Some(AttemptRef { job: JobId(started_at.into()), attempt: 1, fence: 1 }),
            attempts: 1,
            failed: 0,
            owner: None,
            gpu_count: 0,
            gpus: &[],
            gpu_phases: Vec::new(),
        }
    }

    fn outline(spans: &[Span<'_>]) -> Vec<(u64, Option<u64>, u32)> {
        spans.iter().map(|span| (span.started_at.0, span.ended_at.map(|at| at.0), span.attempts)).collect()
    }

    #[test]
    fn short_attempts_merge_unless_a_visible_gap_separates_them() {
        let failed = Span { failed: 1, ..span(600, Some(900)) };
        let spans =
            vec![span(0, Some(500)), failed, span(5_000, Some(5_100)), span(100, Some(9_000)), span(9_000, None)];

        let merged = merge_short(spans, PERIOD, 10);

        assert_eq!(
            outline(&merged),
            [(0, Some(900), 2), (100, Some(9_000), 1), (5_000, Some(5_100), 1), (9_000, None, 1)]
        );
        assert_eq!((merged[0].attempt, merged[0].failed), (None, 1));
        assert!(merged[2].attempt.is_some(), "a short attempt that stands alone keeps its name");
    }

    #[test]
    fn attempts_on_different_gpus_stay_apart() {
        let devices = ["0".to_owned(), "1".to_owned()];
        let on = |gpu: usize, at: u64, percent: u8| Span {
            gpu_count: 1,
            gpus: &devices[gpu..=gpu],
            gpu_phases: vec![GpuPhase { gpu: 0, from_seconds: 0, to_seconds: 1, percent }],
            ..span(at, Some(at + 100))
        };

        let merged = merge_short(vec![on(0, 0, 100), on(1, 100, 7), on(0, 200, 0)], PERIOD, 10);

        assert_eq!(outline(&merged), [(0, Some(300), 2), (100, Some(200), 1)]);
        assert_eq!(merged[0].shown_phases(PERIOD), [v1::GpuPhase { gpu: 0, from_ms: 0, to_ms: 300, percent: 50 }]);
    }

    #[test]
    fn any_number_of_attempts_gives_a_bounded_number_of_spans_that_count_them_all() {
        let spans = (0..10_000).map(|n| span(n * 23, Some(n * 23 + n % 3_000))).collect();

        let merged = merge_short(spans, PERIOD, 20);

        assert!(merged.len() <= 20 + 240, "{}", merged.len());
        assert_eq!(merged.iter().map(|span| span.attempts).sum::<u32>(), 10_000);
    }
}
