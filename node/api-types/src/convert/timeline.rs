//! Describes which attempts ran on a worker in a period, in a bounded number of spans.
//!
//! A long attempt gets a span of its own. Attempts that are too short to see are merged if they had the same GPUs and
//! the gap between them is too short to see as well:
//!
//! ```text
//! attempts   ├─a─┤├b┤ ├c┤        ├d┤    ├──────── e ────────┤
//! spans      ├─── 3 ────┤        ├d┤    ├──────── e ────────┤
//! ```

use std::cmp::Reverse;

use hodei_proto::v1::{TimelineSpan, WorkerTimeline};
use hodei_state::{
    State,
    ids::{AttemptRef, Caller, Millis},
    job::{Attempt, Reason},
    registry::Worker,
    team::Viewer,
};

/// Anything shorter than this part of the period is too short to see.
const STEPS_PER_PERIOD: u64 = 240;
/// The workers of a page share these bounds equally. Older attempts beyond the first are not read. Shorter attempts
/// beyond the second are merged.
const MAX_READ_ATTEMPTS: usize = 400_000;
const MAX_SEPARATE_SPANS: usize = 20_000;
const MAX_SEPARATE_SPANS_PER_WORKER: usize = 200;

#[derive(Clone, Copy, Debug)]
pub struct Period {
    pub since: Millis,
    pub until: Millis,
}

/// Builds the timelines of one page of workers.
pub struct Timelines<'a> {
    state: &'a State,
    viewer: Viewer,
    period: Period,
    max_read: usize,
    max_separate: usize,
}

/// One attempt, or several that were merged.
#[derive(Clone, Debug, PartialEq)]
struct Span<'a> {
    started_at: Millis,
    /// `None` while an attempt runs.
    ended_at: Option<Millis>,
    /// `None` if attempts were merged.
    attempt: Option<AttemptRef>,
    attempts: u32,
    failed: u32,
    /// `None` if the attempts have different owners.
    owner: Option<Caller>,
    gpu_count: u32,
    gpus: &'a [String],
    /// The GPUs' utilization in percent times its duration, and that duration; `None` unless all attempts have one.
    gpu_work: Option<(u64, u64)>,
}

impl<'a> Timelines<'a> {
    pub fn new(state: &'a State, viewer: Viewer, period: Period, worker_count: usize) -> Self {
        let share = |total: usize| total / worker_count.max(1);
        let max_separate = share(MAX_SEPARATE_SPANS).min(MAX_SEPARATE_SPANS_PER_WORKER);
        Self { state, viewer, period, max_read: share(MAX_READ_ATTEMPTS), max_separate }
    }

    pub fn of(&self, worker: &Worker) -> WorkerTimeline {
        let mut ended = self.state.ended_attempts_on(worker.id, self.period.since);
        let attempts = self.state.live_attempts(worker.id).chain(ended.by_ref().take(self.max_read));
        let spans: Vec<_> = attempts.filter_map(|attempt| self.span(worker, attempt)).collect();

        let unread_until = ended.next().and_then(|attempt| attempt.end.as_ref()).map(|end| end.at);
        let known_since = self.state.past_known_since(worker.id).max(unread_until.unwrap_or(Millis(0)));
        let is_partly_unknown = known_since > self.period.since.max(worker.registered_at);

        let spans = merge_short(spans, self.period, self.max_separate);
        WorkerTimeline {
            worker_id: worker.id.to_string(),
            hostname: worker.hostname.clone(),
            slots: worker.capacity.slots,
            gpus: worker.capacity.gpu,
            joined_at_ms: time(Some(worker.registered_at)),
            removed_at_ms: time(worker.removed_at),
            known_since_ms: time(is_partly_unknown.then_some(known_since)),
            spans: spans.iter().map(|span| self.describe(span)).collect(),
        }
    }

    /// The span of an attempt; `None` if it had not started by the end of the period.
    fn span(&self, worker: &Worker, attempt: &Attempt) -> Option<Span<'a>> {
        let started_at = attempt.started_at.filter(|at| *at < self.period.until)?;
        let AttemptRef { job, attempt: number, .. } = attempt.id;
        let summary = self.state.attempt_history(job, number).map(|history| &history.summary);

        // Decoding a spec is the most expensive step, and a worker without GPUs needs none.
        let spec = (worker.capacity.gpu > 0).then(|| self.state.spec(job)).flatten();
        let gpu_count = spec.map_or(0, |spec| self.state.footprint_on(job, &spec, worker.id).gpu);
        let gpu_work = summary.and_then(|summary| {
            let percent = summary.gpu_percent.filter(|_| self.state.may_read_job(self.viewer, job))?;
            Some((u64::from(percent).saturating_mul(summary.duration_ms), summary.duration_ms))
        });

        let has_failed = attempt.end.as_ref().is_some_and(|end| end.reason != Reason::Exited { code: 0 });
        Some(Span {
            started_at,
            ended_at: attempt.end.as_ref().map(|end| end.at),
            attempt: Some(attempt.id),
            attempts: 1,
            failed: has_failed.into(),
            owner: self.state.job(job).map(|job| job.owner),
            gpu_count,
            gpus: summary.map_or(&[], |summary| &summary.gpus),
            gpu_work,
        })
    }

    fn describe(&self, span: &Span<'_>) -> TimelineSpan {
        let job = span.attempt.map(|attempt| attempt.job);
        let gpu_percent = span.gpu_work.and_then(|(work, duration_ms)| work.checked_div(duration_ms));
        TimelineSpan {
            started_at_ms: time(Some(span.started_at)),
            ended_at_ms: time(span.ended_at),
            attempts: span.attempts,
            failed: span.failed,
            job_id: job.map(|job| job.to_string()).unwrap_or_default(),
            job_name: job.and_then(|job| self.state.spec(job)?.name).unwrap_or_default(),
            attempt: span.attempt.map_or(0, |attempt| attempt.attempt),
            owner_name: span.owner.and_then(|owner| self.state.name_of(owner)).unwrap_or_default().to_owned(),
            gpu_count: span.gpu_count,
            gpus: span.gpus.to_vec(),
            gpu_percent: gpu_percent.and_then(|percent| u32::try_from(percent).ok()),
        }
    }
}

/// Keeps up to `max_separate` of the longest visible spans, and merges the others. The result is ordered by start.
fn merge_short(mut spans: Vec<Span<'_>>, period: Period, max_separate: usize) -> Vec<Span<'_>> {
    let step_ms = (period.until.0 - period.since.0) / STEPS_PER_PERIOD;
    let end = |span: &Span<'_>| span.ended_at.unwrap_or(period.until);
    let length_ms = |span: &Span<'_>| end(span).0.saturating_sub(span.started_at.0);

    spans.sort_by_key(|span| Reverse(length_ms(span)));
    let visible = spans.partition_point(|span| length_ms(span) >= step_ms);
    let mut short = spans.split_off(visible.min(max_separate));
    short.sort_by(|a, b| (a.gpus, a.gpu_count, a.started_at).cmp(&(b.gpus, b.gpu_count, b.started_at)));

    let mut merged: Vec<Span<'_>> = Vec::new();
    for span in short {
        let is_adjacent = |last: &&mut Span<'_>| {
            (last.gpus, last.gpu_count) == (span.gpus, span.gpu_count) && span.started_at <= end(last).plus(step_ms)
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
    /// Adds a span that does not start earlier.
    fn absorb(&mut self, later: &Self) {
        self.ended_at = self.ended_at.zip(later.ended_at).map(|(own, other)| own.max(other));
        self.attempt = None;
        self.attempts += later.attempts;
        self.failed += later.failed;
        self.owner = self.owner.filter(|_| self.owner == later.owner);

        let both = self.gpu_work.zip(later.gpu_work);
        self.gpu_work = both.map(|(own, other)| (own.0.saturating_add(other.0), own.1.saturating_add(other.1)));
    }
}

fn time(at: Option<Millis>) -> i64 {
    at.map_or(0, |at| at.0.cast_signed())
}

#[cfg(test)]
mod tests {
    use hodei_state::ids::JobId;

    use super::*;

    /// A step has 1,000 ms.
    const PERIOD: Period = Period { since: Millis(0), until: Millis(240_000) };

    fn span(started_at: u64, ended_at: Option<u64>) -> Span<'static> {
        Span {
            started_at: Millis(started_at),
            ended_at: ended_at.map(Millis),
            attempt: Some(AttemptRef { job: JobId(started_at.into()), attempt: 1, fence: 1 }),
            attempts: 1,
            failed: 0,
            owner: None,
            gpu_count: 0,
            gpus: &[],
            gpu_work: None,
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
        let on = |gpu: usize, at: u64, percent: u64| Span {
            gpu_count: 1,
            gpus: &devices[gpu..=gpu],
            gpu_work: Some((percent * 100, 100)),
            ..span(at, Some(at + 100))
        };

        let merged = merge_short(vec![on(0, 0, 100), on(1, 100, 7), on(0, 200, 0)], PERIOD, 10);

        assert_eq!(outline(&merged), [(0, Some(300), 2), (100, Some(200), 1)]);
        assert_eq!(merged[0].gpu_work, Some((10_000, 200)));
    }

    #[test]
    fn any_number_of_attempts_gives_a_bounded_number_of_spans_that_count_them_all() {
        let spans = (0..10_000).map(|n| span(n * 23, Some(n * 23 + n % 3_000))).collect();

        let merged = merge_short(spans, PERIOD, 20);

        assert!(merged.len() <= 20 + 240, "{}", merged.len());
        assert_eq!(merged.iter().map(|span| span.attempts).sum::<u32>(), 10_000);
    }
}
