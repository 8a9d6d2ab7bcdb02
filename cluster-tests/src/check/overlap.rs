//! S3: two attempts of a job never run at the same time, as the marks of the job's witness show.
//!
//! ```text
//! witness     attempt 2 of job a: start
//! witness     attempt 1 of job a: beat         <- both are running
//! ```
//!
//! An attempt runs from its `start` to its last mark. The checker goes through the marks in the order of time. Each mark
//! of an attempt after the start of a later attempt is an overlap. So a frozen attempt must never be thawed then.
//!
//! The exception is a frozen machine. Its attempt may write marks for 100 ms after the machine wakes up.
//! [`timeline::wakes`] says when that is.

use std::collections::{BTreeMap, HashMap};

use super::{Judge, timeline};
use crate::history::{Evidence, Mark, MarkKind, Note, RecordIndex};

/// The marks of a job's witness, in the order of time: record, time, mark.
pub(super) type Marks<'a> = Vec<(RecordIndex, u64, &'a Mark)>;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let wakes = timeline::wakes(evidence);
    for (job, marks) in marks(evidence) {
        judge.judged(marks.iter().filter(|(_, _, mark)| mark.mark == MarkKind::Start).count());
        check_job(judge, job, &marks, &wakes);
    }
}

pub(super) fn marks(evidence: &Evidence) -> BTreeMap<&str, Marks<'_>> {
    let mut jobs: BTreeMap<&str, Marks<'_>> = BTreeMap::new();
    for (at, note) in evidence.notes() {
        if let Note::Witness(mark) = note {
            let record = evidence.record(at);
            jobs.entry(&record.key).or_default().push((at, record.t_ns, mark));
        }
    }
    jobs
}

/// Goes through the marks of a job in the order of time.
fn check_job(judge: &mut Judge<'_>, job: &str, marks: &Marks<'_>, wakes: &HashMap<&str, Vec<(u64, u64)>>) {
    // The start of the newest attempt so far.
    let mut latest: Option<(RecordIndex, u64, &Mark)> = None;

    for &(at, t_ns, mark) in marks {
        let attempt = mark.attempt;
        let is_start = mark.mark == MarkKind::Start;
        match latest {
            Some((start, start_ns, later)) if attempt < later.attempt => {
                if is_start || !timeline::within(wakes, &mark.worker, t_ns) {
                    let overlap_ms = (t_ns - start_ns) / 1_000_000;
                    let text = format!("lives {overlap_ms} ms after attempt {} began", later.attempt);
                    judge.invalid(format!("{}: attempt {attempt} of job {job} {text}", judge.lines(start, at)));
                }
            }
            Some((start, _, same)) if is_start && attempt == same.attempt => {
                judge.invalid(format!("{}: attempt {attempt} of job {job} began twice", judge.lines(start, at)));
            }
            _ if is_start => latest = Some((at, t_ns, mark)),
            _ => {}
        }
    }
}
