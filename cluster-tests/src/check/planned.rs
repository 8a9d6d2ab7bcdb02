//! S18: a job starts only after its dependencies have ended, and jobs that share a limit run one at a time.
//!
//! ```text
//! submit job b, which depends on job a
//! witness     job b: start
//! witness     job a: beat                      <- job b has started too early
//! ```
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
    let mut submits = BTreeMap::new();
    for op in evidence.ops() {
        if let Request::Submit(submit) = op.request {
            submits.insert(op.key, submit);
        }
    }

    let mut by_limit: BTreeMap<&str, Vec<(&str, RunPeriod)>> = BTreeMap::new();
    for (job, submit) in submits {
        check_dependencies(judge, job, &submit.after, &periods);
        if !submit.limit.is_empty() {
            let of_job = periods.get(job).into_iter().flatten().map(|period| (job, *period));
            by_limit.entry(&submit.limit).or_default().extend(of_job);
        }
    }

    for (limit, periods) in by_limit {
        check_limit(judge, limit, periods);
    }
}

/// The first attempt of a job starts after the last attempt of each dependency has ended.
fn check_dependencies(
    judge: &mut Judge<'_>,
    job: &str,
    dependencies: &[String],
    periods: &HashMap<&str, Vec<RunPeriod>>,
) {
    let Some(first) = periods.get(job).and_then(|periods| periods.first()) else { return };
    for dependency in dependencies {
        let Some(last) = periods.get(dependency.as_str()).and_then(|periods| periods.last()) else { continue };
        judge.judged(1);
        if first.from_ns < last.to_ns {
            let early_ms = (last.to_ns - first.from_ns) / 1_000_000;
            let text = format!("job {job} began {early_ms} ms before the end of job {dependency}, which it needs");
            judge.invalid(format!("{}: {text}", judge.lines(first.start, last.last)));
        }
    }
}

/// No two jobs of a limit run at the same time.
fn check_limit(judge: &mut Judge<'_>, limit: &str, mut periods: Vec<(&str, RunPeriod)>) {
    periods.sort_by_key(|(_, period)| period.from_ns);
    judge.judged(periods.len());

    // Of the attempts that have started so far: the one that ends last.
    let mut last_to_end: Option<(&str, RunPeriod)> = None;
    for (job, period) in periods {
        if let Some((other, earlier)) = last_to_end
            && other != job
            && period.from_ns < earlier.to_ns
        {
            let lines = judge.lines(period.start, earlier.last);
            judge.invalid(format!("{lines}: jobs {other} and {job} of limit {limit} ran at the same time"));
        }
        if last_to_end.is_none_or(|(_, earlier)| earlier.to_ns < period.to_ns) {
            last_to_end = Some((job, period));
        }
    }
}

/// The attempts of each job that had a process, in the order of time.
fn run_periods(evidence: &Evidence) -> HashMap<&str, Vec<RunPeriod>> {
    let wakes = timeline::wakes(evidence);
    let job_periods = |(job, marks): (_, overlap::Marks<'_>)| {
        let mut periods: BTreeMap<u32, RunPeriod> = BTreeMap::new();
        for (at, t_ns, mark) in marks {
            if mark.mark == MarkKind::Start {
                periods.insert(mark.attempt, RunPeriod { start: at, from_ns: t_ns, last: at, to_ns: t_ns });
            } else if let Some(period) = periods.get_mut(&mark.attempt)
                && !timeline::within(&wakes, &mark.worker, t_ns)
            {
                period.last = at;
                period.to_ns = t_ns;
            }
        }
        (job, periods.into_values().collect())
    };
    overlap::marks(evidence).into_iter().map(job_periods).collect()
}
