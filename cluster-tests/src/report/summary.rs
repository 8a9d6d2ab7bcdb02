//! The figures of one run that the report of a soak needs.

use std::collections::BTreeSet;

use super::time_axis::SECOND;
use crate::{
    check::{Report, Reports, Verdict, timeline, token},
    history::{Evidence, Mark, MarkKind, Note, Outcome, Reply, Request},
};

/// A pause in writes is attributed to a fault for this long after the fault has ended.
const AFTER_FAULT_WINDOW_NS: u64 = 5 * SECOND;

#[derive(Debug)]
pub struct Summary {
    pub(super) seed: u64,
    pub(super) valid: bool,
    /// Checkers whose verdict was not valid.
    pub(super) failed_checkers: Vec<&'static str>,
    /// How often a safety promise (S1 to S20) was broken.
    pub(super) violations: usize,
    /// How often the checker `set` found a lost job, or one that should not exist.
    pub(super) lost: usize,
    /// The promises that this run has exercised.
    pub(super) promises: BTreeSet<&'static str>,
    /// How many operations succeeded, certainly failed, and have an unknown outcome.
    pub(super) outcomes: [usize; 3],
    /// How many jobs were accepted.
    pub(super) jobs: usize,
    /// How many witnessed attempts were retries. Only a retry can overlap with another attempt (S3).
    pub(super) retried_attempts: usize,
    /// How many witnessed attempts ran in the warm process of an earlier one.
    pub(super) reused_processes: usize,
    pub(super) leader_changes: usize,
    /// How many tokens were used at the same time on both sides of a network cut.
    pub(super) raced_tokens: usize,
    pub(super) faults: Vec<FaultSpan>,
    /// How many writes were accepted in each second.
    pub(super) writes: Vec<u32>,
}

/// A fault's period within its run, and its effect on writes.
#[derive(Debug)]
pub(super) struct FaultSpan {
    pub(super) kind: String,
    /// The start of the fault, in seconds after the first record.
    pub(super) from: f64,
    /// The end of the fault, in seconds after the first record.
    pub(super) to: f64,
    /// The longest time without an accepted write during the fault and shortly after it, in milliseconds.
    pub(super) pause_ms: u64,
    /// The time from the end of the fault to the next accepted write, in milliseconds. Absent if no write followed or
    /// the fault did not end.
    pub(super) recovery_ms: Option<u64>,
    /// How many nodes the fault affected.
    pub(super) nodes: usize,
}

impl Summary {
    /// The summary of a run without a usable history.
    pub fn without_evidence(seed: u64, why: &'static str) -> Self {
        Self {
            seed,
            valid: false,
            failed_checkers: vec![why],
            violations: 0,
            lost: 0,
            promises: BTreeSet::new(),
            outcomes: [0; 3],
            jobs: 0,
            retried_attempts: 0,
            reused_processes: 0,
            leader_changes: 0,
            raced_tokens: 0,
            faults: Vec::new(),
            writes: Vec::new(),
        }
    }

    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Whether the verdict of the run was valid.
    pub fn is_valid(&self) -> bool {
        self.valid
    }

    /// The summary of a run that was judged.
    pub fn of(evidence: &Evidence, reports: &Reports) -> Self {
        let (acks, jobs) = accepted_submissions(evidence);
        let start = evidence.records().next().map_or(0, |(_, record)| record.t_ns);
        let end = evidence.records().next_back().map_or(0, |(_, record)| record.t_ns);
        let periods = timeline::faults(evidence).0;
        let injected = periods.iter().filter(|period| !period.missed);
        let failed = reports.0.iter().filter(|report| report.verdict() != Verdict::Valid);

        Self {
            seed: evidence.run().seed,
            valid: reports.verdict() == Verdict::Valid,
            failed_checkers: failed.map(|report| report.name).collect(),
            violations: count_violations(reports, |report| report.promises.starts_with('S')),
            lost: count_violations(reports, |report| report.name == "set"),
            promises: reports.0.iter().flat_map(|report| report.judged_promises.clone()).collect(),
            outcomes: count_outcomes(evidence),
            jobs,
            retried_attempts: evidence.notes().filter(|(_, note)| is_retried_attempt(note)).count(),
            reused_processes: evidence.notes().filter(|(_, note)| is_reuse(note)).count(),
            leader_changes: timeline::leaders(evidence).windows(2).filter(|pair| pair[0].2 != pair[1].2).count(),
            raced_tokens: token::raced_across_cuts(evidence),
            faults: injected.map(|period| FaultSpan::of(period, &acks, start, end)).collect(),
            writes: writes_per_second(&acks, start, end),
        }
    }
}

impl FaultSpan {
    /// Measures a fault against the sorted times of accepted writes, in a run from `start` to `end`.
    fn of(period: &timeline::FaultPeriod<'_>, acks: &[u64], start: u64, end: u64) -> Self {
        let seconds = |t_ns: u64| t_ns.saturating_sub(start) as f64 / SECOND as f64;
        let to_ns = period.to_ns.unwrap_or(end);
        let pause_ns = longest_pause(acks, period.from_ns, (to_ns + AFTER_FAULT_WINDOW_NS).min(end));
        let recovery_ns = period.to_ns.and_then(|to| acks.get(acks.partition_point(|at| *at < to)).map(|at| at - to));

        Self {
            kind: period.fault.actual_kind().to_owned(),
            from: seconds(period.from_ns),
            to: seconds(to_ns),
            pause_ms: pause_ns / 1_000_000,
            recovery_ms: recovery_ns.map(|ns| ns / 1_000_000),
            nodes: period.fault.nodes.len(),
        }
    }
}

/// The sorted times at which submissions were acknowledged, and the number of distinct jobs among them.
fn accepted_submissions(evidence: &Evidence) -> (Vec<u64>, usize) {
    let mut acks = Vec::new();
    let mut jobs = BTreeSet::new();
    for op in evidence.ops() {
        if let (Request::Submit(_), Some(Reply::Submit(done)), Some(to_ns)) = (op.request, op.reply(), op.to_ns) {
            acks.push(to_ns);
            jobs.insert(done.job.as_str());
        }
    }
    acks.sort_unstable();
    (acks, jobs.len())
}

fn writes_per_second(acks: &[u64], start: u64, end: u64) -> Vec<u32> {
    let mut writes = vec![0; usize::try_from((end - start) / SECOND + 1).unwrap_or(0)];
    for at in acks {
        if let Some(count) = usize::try_from((at - start) / SECOND).ok().and_then(|second| writes.get_mut(second)) {
            *count += 1;
        }
    }
    writes
}

fn count_outcomes(evidence: &Evidence) -> [usize; 3] {
    let mut counts = [0; 3];
    for op in evidence.ops() {
        let index = match op.outcome {
            Outcome::Ok(_) => 0,
            Outcome::Fail(_) => 1,
            Outcome::Info => 2,
        };
        counts[index] += 1;
    }
    counts
}

/// The number of invalid findings in the reports that `is_counted` accepts.
fn count_violations(reports: &Reports, is_counted: fn(&Report) -> bool) -> usize {
    let findings = reports.0.iter().filter(|report| is_counted(report)).flat_map(|report| &report.findings);
    findings.filter(|finding| finding.verdict == Verdict::Invalid).count()
}

/// Whether this is the start of an attempt that is not the first of its job.
fn is_retried_attempt(note: &Note) -> bool {
    matches!(note, Note::Witness(Mark { mark: MarkKind::Start, attempt: 2.., .. }))
}

fn is_reuse(note: &Note) -> bool {
    matches!(note, Note::Witness(Mark { mark: MarkKind::Start, is_reused: true, .. }))
}

/// The longest time without an accepted write between `from` and `to`.
fn longest_pause(acks: &[u64], from: u64, to: u64) -> u64 {
    let first = acks.partition_point(|at| *at < from);
    let last = acks.partition_point(|at| *at <= to);
    let moments = [from].into_iter().chain(acks[first..last].iter().copied()).chain([to]);
    moments.clone().zip(moments.skip(1)).map(|(before, after)| after - before).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_pause_counts_from_the_beginning_and_to_the_end() {
        let acks = [5, 10, 40, 45, 100];
        assert_eq!(longest_pause(&acks, 8, 47), 30);
        assert_eq!(longest_pause(&acks, 12, 47), 28);
        assert_eq!(longest_pause(&acks, 41, 90), 45);
        assert_eq!(longest_pause(&[], 3, 9), 6);
    }
}
