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
    let lives = lives(evidence);
    let submits: BTreeMap<&str, _> = evidence
        .ops()
        .filter_map(|op| match op.request {
            Request::Submit(submit) => Some((op.key, submit)),
            _ => None,
        })
        .collect();
    for (job, submit) in &submits {
        let Some(first) = lives.get(job).and_then(|lives| lives.first()) else { continue };
        for earlier in &submit.after {
            let Some(last) = lives.get(earlier.as_str()).and_then(|lives| lives.last()) else { continue };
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
        let of_job = lives.get(job).into_iter().flatten().map(|life| (*job, *life));
        limits.entry(&submit.limit).or_default().extend(of_job);
    }
    for (limit, mut lives) in limits {
        lives.sort_by_key(|(_, life)| life.from_ns);
        judge.judged(lives.len());
        let mut longest: Option<(&str, RunPeriod)> = None;
        for (job, life) in lives {
            if let Some((other, before)) =
                longest.filter(|(other, before)| *other != job && life.from_ns < before.to_ns)
            {
                let (start, end) = (judge.line(life.start), judge.line(before.last));
                judge.invalid(format!("{start}, {end}: jobs {other} and {job} of limit {limit} ran at the same time"));
            }
            longest = longest.filter(|(_, before)| before.to_ns >= life.to_ns).or(Some((job, life)));
        }
    }
}

/// The attempts of each job that had a process, in the order of time.
fn lives(evidence: &Evidence) -> HashMap<&str, Vec<RunPeriod>> {
    let wakes = timeline::wakes(evidence);
    let of_job = |(job, marks): (_, overlap::Marks<'_>)| {
        let mut lives: BTreeMap<u32, RunPeriod> = BTreeMap::new();
        for (at, t_ns, mark) in marks {
            if mark.mark == MarkKind::Start {
                lives.insert(mark.attempt, RunPeriod { start: at, from_ns: t_ns, last: at, to_ns: t_ns });
            } else if let Some(life) = lives.get_mut(&mark.attempt)
                && mark.mark != MarkKind::Refused
                && !timeline::within(&wakes, &mark.worker, t_ns)
            {
                (life.last, life.to_ns) = (at, t_ns);
            }
        }
        (job, lives.into_values().collect())
    };
    overlap::marks(evidence).into_iter().map(of_job).collect()
}
