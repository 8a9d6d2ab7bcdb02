//! Describes which attempts ran on a worker in a period, in a bounded number of spans, and how much time was free.

mod span;
mod totals;

use std::ops::Range;

use hodei_proto::v1::{self, TimelineSpan, UsageHistory, WorkerAbsence, WorkerTimeline};
use hodei_state::{
    State,
    history::{Absence, AbsenceCause, GpuPhase, HistorySummary, RemovedPeriod},
    ids::{AttemptRef, Millis},
    job::{Attempt, Reason},
    registry::Worker,
    team::Viewer,
};

pub use self::span::Period;
use self::{
    span::{Span, merge_short},
    totals::Occupancy,
};

/// The workers of a page share these bounds equally. Older attempts beyond the first are not read. Shorter attempts
/// beyond the second are merged.
const MAX_READ_ATTEMPTS: usize = 400_000;
const MAX_SEPARATE_SPANS: usize = 20_000;
const MAX_SEPARATE_SPANS_PER_WORKER: usize = 200;

/// What the state keeps of a valid history, so that timelines need not read it.
pub fn summary_of(history: &UsageHistory) -> HistorySummary {
    let convert = |phase: &v1::GpuPhase| {
        Some(GpuPhase {
            gpu: phase.gpu.try_into().ok()?,
            from_seconds: (phase.from_ms / 1_000).try_into().ok()?,
            to_seconds: (phase.to_ms / 1_000).try_into().ok()?,
            percent: phase.percent.try_into().ok()?,
        })
    };
    let gpu_phases = history.gpu_phases.iter().filter_map(convert).collect();
    HistorySummary { duration_ms: history.duration_ms, gpus: history.gpus.clone(), gpu_phases }
}

/// Builds the timelines of one page of workers.
pub struct Timelines<'a> {
    state: &'a State,
    viewer: Viewer,
    period: Period,
    max_read: usize,
    max_separate: usize,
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
        let present_since = self.period.since.max(worker.registered_at);
        let present_until = worker.removed_at.map_or(self.period.until, |at| at.min(self.period.until));

        let mut absences = self.state.absences_of(worker);
        absences.retain(|absence| absence.since < present_until && times_of(absence).end > present_since.0);
        let mut removed = self.state.removed_periods_of(worker.id).to_vec();
        removed.retain(|period| period.since < present_until && period.until > present_since);

        let occupancy = Occupancy {
            removed: &removed,
            period: self.period,
            present: present_since.0..present_until.0,
            known_since: known_since.0,
            absences: &absences.iter().map(times_of).collect::<Vec<_>>(),
            spans: &spans,
        };
        let (totals, gpu_totals) = (occupancy.of_worker(), occupancy.of_gpus(worker.capacity.gpu));

        let spans = merge_short(spans, self.period, self.max_separate);
        WorkerTimeline {
            worker_id: worker.id.to_string(),
            hostname: worker.hostname.clone(),
            slots: worker.capacity.slots,
            gpus: worker.capacity.gpu,
            joined_at_ms: time(Some(worker.registered_at)),
            removed_at_ms: time(worker.removed_at),
            known_since_ms: time((known_since > present_since).then_some(known_since)),
            spans: spans.iter().map(|span| self.describe(span)).collect(),
            absences: absences.iter().map(describe_absence).collect(),
            totals: Some(totals),
            gpu_totals,
            removed: removed.iter().map(describe_removed).collect(),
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
        let phases = summary.map(|summary| &summary.gpu_phases);
        let readable_phases = phases.filter(|phases| !phases.is_empty() && self.state.may_read_job(self.viewer, job));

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
            gpu_phases: readable_phases.cloned().unwrap_or_default(),
        })
    }

    fn describe(&self, span: &Span<'_>) -> TimelineSpan {
        let job = span.attempt.map(|attempt| attempt.job);
        TimelineSpan {
            started_at_ms: time(Some(span.started_at)),
            ended_at_ms: time(span.ended_at),
            attempts: span.attempts,
            failed: span.failed,
            job_id: job.map_or_default(|job| job.to_string()),
            job_name: job.and_then(|job| self.state.spec(job)?.name).unwrap_or_default(),
            attempt: span.attempt.map_or(0, |attempt| attempt.attempt),
            owner_name: span.owner.and_then(|owner| self.state.name_of(owner)).unwrap_or_default().to_owned(),
            gpu_count: span.gpu_count,
            gpus: span.gpus.to_vec(),
            gpu_phases: span.shown_phases(self.period),
        }
    }
}

fn times_of(absence: &Absence) -> Range<u64> {
    absence.since.0..absence.until.map_or(u64::MAX, |until| until.0)
}

fn describe_absence(absence: &Absence) -> WorkerAbsence {
    let offline = absence.cause == AbsenceCause::Offline;
    WorkerAbsence { since_ms: time(Some(absence.since)), until_ms: time(absence.until), offline }
}

fn describe_removed(&RemovedPeriod { since, until, had_gpus }: &RemovedPeriod) -> v1::RemovedPeriod {
    v1::RemovedPeriod { since_ms: time(Some(since)), until_ms: time(Some(until)), had_gpus }
}

fn time(at: Option<Millis>) -> i64 {
    at.map_or(0, |at| at.0.cast_signed())
}
