//! S3: two attempts of a job never run at the same time, as the marks of the job's witness show.
//!
//! ```text
//! witness     attempt 2 of job a: start
//! witness     attempt 1 of job a: beat         <- both are running
//! ```
//!
//! An attempt runs from its `start` to its last mark. As long as any process of the attempt lives, it holds a lock. A
//! later attempt that finds the lock taken writes `refused`. The checker goes through the marks in the order of time.
//! Each mark of an attempt after the start of a later attempt is an overlap, and so is each `refused`.
//!
//! The exception is a frozen machine. Its attempt may hold the lock during the freeze, and may write marks for 100 ms
//! after the machine wakes up. [`timeline::wakes`] says when that is.

use std::collections::{BTreeMap, HashMap};

use super::{Judge, timeline};
use crate::history::{Evidence, Mark, MarkKind, Note, RecordIndex};

/// The marks of a job's witness, in the order of time: record, time, mark.
pub(super) type Marks<'a> = Vec<(RecordIndex, u64, &'a Mark)>;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let machines = Machines { frozen: timeline::frozen(evidence), wakes: timeline::wakes(evidence) };
    for (job, marks) in marks(evidence) {
        judge.judged(marks.iter().filter(|(_, _, mark)| mark.mark == MarkKind::Start).count());
        check_job(judge, job, &marks, &machines);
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

/// When the machine of each worker was frozen, and when it had just woken up.
struct Machines<'a> {
    frozen: HashMap<&'a str, Vec<(u64, u64)>>,
    wakes: HashMap<&'a str, Vec<(u64, u64)>>,
}

impl Machines<'_> {
    /// Whether a mark that was written after the start of a later attempt breaks the rule.
    fn shows_overlap(&self, mark: &Mark, t_ns: u64) -> bool {
        match mark.mark {
            MarkKind::Start => true,
            MarkKind::Beat | MarkKind::End => !timeline::within(&self.wakes, &mark.worker, t_ns),
            MarkKind::Refused => false,
        }
    }

    /// Whether an attempt on this worker may still hold its lock, because the machine is frozen or has just woken up.
    fn may_hold(&self, worker: &str, t_ns: u64) -> bool {
        timeline::within(&self.frozen, worker, t_ns) || timeline::within(&self.wakes, worker, t_ns)
    }
}

/// Goes through the marks of a job in the order of time.
fn check_job(judge: &mut Judge<'_>, job: &str, marks: &Marks<'_>, machines: &Machines<'_>) {
    // The start of the newest attempt so far, and the attempts that have started and not ended.
    let mut latest: Option<(RecordIndex, u64, &Mark)> = None;
    let mut open: BTreeMap<u32, &Mark> = BTreeMap::new();

    for &(at, t_ns, mark) in marks {
        let attempt = mark.attempt;

        // An attempt must write no mark after a later attempt has started.
        let superseded_by = latest.filter(|(.., latest)| attempt < latest.attempt);
        if let Some((start, start_ns, later)) = superseded_by
            && machines.shows_overlap(mark, t_ns)
        {
            let overlap_ms = (t_ns - start_ns) / 1_000_000;
            let text = format!("lives {overlap_ms} ms after attempt {} began", later.attempt);
            judge.invalid(format!("{}: attempt {attempt} of job {job} {text}", judge.lines(start, at)));
        }

        match mark.mark {
            MarkKind::Start => {
                if let Some((before, ..)) = latest.filter(|(.., latest)| latest.attempt == attempt) {
                    judge.invalid(format!("{}: attempt {attempt} of job {job} began twice", judge.lines(before, at)));
                }
                if superseded_by.is_none() {
                    latest = Some((at, t_ns, mark));
                }
                open.insert(attempt, mark);
            }
            MarkKind::End => {
                open.remove(&attempt);
            }

            // An attempt may find the lock taken only if another attempt is on a machine that is frozen or just woke
            // up.
            MarkKind::Refused => {
                let holder =
                    open.values().find(|other| other.attempt != attempt && machines.may_hold(&other.worker, t_ns));
                if holder.is_none() {
                    judge.invalid(format!("{}: attempt {attempt} of job {job} found the lock taken", judge.line(at)));
                }
            }
            MarkKind::Beat => {}
        }
    }
}
