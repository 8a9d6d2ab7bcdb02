//! S18: a job starts only after the jobs that it needs have ended, and of the jobs that name a limit, one runs at a time.
//!
//! The marks of witnesses show when processes ran. A process on a frozen machine lives on for a moment when the machine
//! wakes up, as in [`overlap`]; such marks do not count.

use std::collections::{BTreeMap, HashMap};

use super::{Judge, overlap, timeline};
use crate::history::{Evidence, MarkKind, RecordIndex, Request};

/// The time for which an attempt ran.
#[derive(Clone, Copy)]
struct RunPeriod {
    start: RecordIndex,
    from_ns: u64,
    last: RecordIndex,
    to_ns: u64,
}

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let periods = run_periods(evidence);
    let submits: BTreeMap<&str, _> = evidence
        .ops()
        .filter_map(|op| match op.request {
            Request::Submit(submit) => Some((op.key, submit)),
            _ => None,
        })
        .collect();
    for (job, submit) in &submits {
        let Some(first) = periods.get(job).and_then(|periods| periods.first()) else { continue };
        for earlier in &submit.after {
            let Some(last) = periods.get(earlier.as_str()).and_then(|periods| periods.last()) else { continue };
            judge.judged(1);
            if first.from_ns < last.to_ns {
                let (start, end, by) = (judge.line(first.start), judge.line(last.last), last.to_ns - first.from_ns);
                let text =
                    format!("job {job} began {} ms before the end of job {earlier}, which it needs", by / 1_000_000);
                judge.invalid(format!("{start}, {end}: {text}"));
            }
        }
    }
    let mut limits: BTreeMap<&str, Vec<(&str, RunPeriod)>> = BTreeMap::new();
    for (job, submit) in submits.iter().filter(|(_, submit)| !submit.limit.is_empty()) {
        let of_job = periods.get(job).into_iter().flatten().map(|period| (*job, *period));
        limits.entry(&submit.limit).or_default().extend(of_job);
    }
    for (limit, mut periods) in limits {
        periods.sort_by_key(|(_, period)| period.from_ns);
        judge.judged(periods.len());
        let mut longest: Option<(&str, RunPeriod)> = None;
        for (job, period) in periods {
            if let Some((other, before)) =
                longest.filter(|(other, before)| *other != job && period.from_ns < before.to_ns)
            {
                let (start, end) = (judge.line(period.start), judge.line(before.last));
                judge.invalid(format!("{start}, {end}: jobs {other} and {job} of limit {limit} ran at the same time"));
            }
            longest = longest.filter(|(_, before)| before.to_ns >= period.to_ns).or(Some((job, period)));
        }
    }
}

/// The attempts of each job that had a process, in the order of time.
fn run_periods(evidence: &Evidence) -> HashMap<&str, Vec<RunPeriod>> {
    let wakes = timeline::wakes(evidence);
    let of_job = |(job, marks): (_, overlap::Marks<'_>)| {
        let mut periods: BTreeMap<u32, RunPeriod> = BTreeMap::new();
        for (at, t_ns, mark) in marks {
            if mark.mark == MarkKind::Start {
                periods.insert(mark.attempt, RunPeriod { start: at, from_ns: t_ns, last: at, to_ns: t_ns });
            } else if let Some(period) = periods.get_mut(&mark.attempt)
                && mark.mark != MarkKind::Refused
                && !timeline::within(&wakes, &mark.worker, t_ns)
            {
                (period.last, period.to_ns) = (at, t_ns);
            }
        }
        (job, periods.into_values().collect())
    };
    overlap::marks(evidence).into_iter().map(of_job).collect()
}
