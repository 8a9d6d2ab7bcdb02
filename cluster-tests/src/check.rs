//! Checkers judge whether a history keeps the product's promises: what must always hold (S1 to S20), and what must
//! happen in time (L1 to L9).
//!
//! A checker is a pure function from [`Evidence`] to findings, which it adds to a [`Judge`]. It has no access to a
//! cluster or a clock, so it gives the same verdict whenever a history is checked. A finding says what is wrong and
//! names the lines of the history that show it. [`check_all`] runs all checkers and returns a [`Report`] from each.
//!
//! | checker | promises |
//! | --- | --- |
//! | [`set`] | S1: no acknowledged job is lost; S17: a request that certainly failed never takes effect |
//! | [`automaton`] | S2: a job changes its state only as permitted, and a terminal state is final; S8: no success after an acknowledged cancel |
//! | [`overlap`] | S3: two attempts of a job never overlap, as their witnesses see it |
//! | [`executed`] | S2, S3: what the witness of a job saw agrees with what the cluster reports |
//! | [`fence`] | S4: a result with an old fence is never accepted |
//! | [`idempotency`] | S5: one idempotency key makes one job; another payload under the same key is an error |
//! | [`token`] | S6: a one-time token admits one party, which may repeat its request |
//! | [`wgl`] | S7: each job's status and each register is linearizable, so no change takes effect twice |
//! | [`order`] | S7: log positions agree with real time |
//! | [`logs`] | S9: logs have no gap, no repetition and the right order; lost lines are reported with their number |
//! | [`watch`] | S10: streams of events are filtered, ordered, complete and free of repetitions |
//! | [`raft`] | S11: election safety, log matching, leader completeness, monotonic term, commit, applied |
//! | [`hash`] | S12: nodes that have applied the same entries have the same state |
//! | [`placement`] | S7, S14: an attempt runs on the worker to which it was scheduled, and all nodes say so |
//! | [`residue`] | S13: nothing is left over of attempts that have ended |
//! | [`overcommit`] | S14: no worker gets more jobs than its capacity allows |
//! | [`identity`] | S15: a removed identity is never served again |
//! | [`planned`] | S18: a job starts after its dependencies, and no limit is exceeded |
//! | [`flows`] | S19: outputs are exact or reported as removed; L9: work goes on while a fault lasts |
//! | [`checkpoints`] | S20: an attempt resumes from the newest recorded checkpoint; an ended attempt records none |
//! | [`outage`] | S21: an outage of the cluster costs no attempt |
//! | [`damage`] | S16: a node with damaged files repairs them, is replaced or ends; it never serves wrong data |
//! | [`liveness`] | L1 to L8: what must happen in time after faults are healed |
//! | [`coverage`] | the run did what it was planned to do |
//!
//! The top of each module states its rule, and shows a short history that breaks it. Time runs downwards there.
//!
//! A verdict is valid, unknown or invalid, and only valid passes. A checker that finds nothing to judge is valid,
//! unless the run requires that checker or one of its promises.
//!
//! To add a checker, first write its test histories in `tests/faults/known_bad/NAME`: at least three that it must
//! reject, each for a different reason, and one that it must accept. Then add it to [`CHECKERS`].
//! `cargo test --workspace --test clusters checkers::` runs the histories.

pub mod automaton;
pub mod checkpoints;
pub mod coverage;
pub mod damage;
mod early;
mod events;
pub mod executed;
pub mod fence;
pub mod flows;
pub mod hash;
pub mod idempotency;
pub mod identity;
pub mod liveness;
pub mod logs;
mod observations;
pub mod order;
pub mod outage;
pub mod overcommit;
pub mod overlap;
pub mod placement;
pub mod planned;
pub mod raft;
pub mod residue;
pub mod set;
pub(crate) mod timeline;
pub mod token;
mod transitions;
pub mod watch;
pub mod wgl;

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fmt::{self, Display},
};

use crate::{
    history::{Evidence, Malformed, Op, RecordIndex},
    timing,
};

/// If a deadline is missed by less than this duration, the cause may be a busy machine and not a bug.
const MAX_DELAY_NS: u64 = 10_000_000_000;

/// The result of a check, from good to bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The promises were kept.
    Valid,
    /// The history does not show whether the promises were kept. This counts as a failure.
    Unknown,
    /// A promise was broken.
    Invalid,
}

impl Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Valid => "valid",
            Self::Unknown => "unknown",
            Self::Invalid => "INVALID",
        })
    }
}

/// A reason why a history is not valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The verdict of a finding is `Unknown` or `Invalid`.
    pub verdict: Verdict,
    /// What is wrong, and the lines of the history that show it.
    pub text: String,
    /// Whether the finding is only a time bound that was missed by so little that a busy machine can explain it.
    pub is_delay: bool,
}

impl Finding {
    /// Whether a test of real processes may ignore this finding: it is only a small delay, and timing is not enforced.
    pub fn is_excused(&self) -> bool {
        self.is_delay && !timing::is_enforced()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub name: &'static str,
    /// The promises that the checker judges.
    pub promises: &'static str,
    /// How many items the checker examined. The unit depends on the checker: submissions, polls, events and so on.
    pub judged: usize,
    /// The findings, in the order in which the checker found them.
    pub findings: Vec<Finding>,
    /// Statistics about the history, in one line.
    pub remark: String,
    /// The subset of `promises` that this history exercised.
    pub judged_promises: Vec<&'static str>,
}

impl Report {
    /// The worst verdict of all findings.
    pub fn verdict(&self) -> Verdict {
        self.findings.iter().map(|finding| finding.verdict).max().unwrap_or(Verdict::Valid)
    }
}

/// Collects the findings of a checker while it runs.
#[derive(Debug)]
pub struct Judge<'a> {
    evidence: &'a Evidence,
    judged: usize,
    findings: Vec<Finding>,
    remark: String,
    judged_promises: Vec<&'static str>,
}

impl Judge<'_> {
    /// Adds to the number of things that were judged.
    fn judged(&mut self, more: usize) {
        self.judged += more;
    }

    fn invalid(&mut self, text: impl Into<String>) {
        self.findings.push(Finding { verdict: Verdict::Invalid, text: text.into(), is_delay: false });
    }

    /// Reports a missed time bound. `by_ns` is the delay, or `None` if the awaited event never happened.
    fn late(&mut self, by_ns: Option<u64>, text: String) {
        let is_delay = by_ns.is_some_and(|by_ns| by_ns < MAX_DELAY_NS);
        self.findings.push(Finding { verdict: Verdict::Invalid, text, is_delay });
    }

    fn unknown(&mut self, text: impl Into<String>) {
        self.findings.push(Finding { verdict: Verdict::Unknown, text: text.into(), is_delay: false });
    }

    /// Reports that the history lacks evidence for `promise`. If the run must test that promise, the verdict becomes
    /// unknown.
    fn missing(&mut self, promise: &str, what: &str) {
        if self.evidence.run().promises.iter().any(|name| name == promise) {
            self.unknown(format!("{promise}: {what}"));
        }
    }

    fn remark(&mut self, text: impl Into<String>) {
        self.remark = text.into();
    }

    /// Records that the history exercised this promise. A checker need not call this: by default, all its promises
    /// count as exercised once it has examined one item.
    fn judged_promise(&mut self, name: &'static str) {
        self.judged_promises.push(name);
    }

    /// Names a record in a finding.
    fn line(&self, at: RecordIndex) -> String {
        self.evidence.line(at)
    }

    /// Names the two records that contradict each other.
    fn lines(&self, first: RecordIndex, second: RecordIndex) -> String {
        format!("{}, {}", self.line(first), self.line(second))
    }

    /// Names the answer of an operation, or its request if there is no answer.
    fn answer_line(&self, op: &Op<'_>) -> String {
        self.line(op.last_record())
    }
}

/// A function that judges a history, and its promises.
#[derive(Clone, Copy, Debug)]
pub struct Checker {
    /// The checker's name, which is that of its module.
    pub name: &'static str,
    /// The promises that the checker judges, separated by spaces.
    pub promises: &'static str,
    check: fn(&Evidence, &mut Judge<'_>),
}

impl Checker {
    pub fn check(&self, evidence: &Evidence) -> Report {
        let mut judge =
            Judge { evidence, judged: 0, findings: Vec::new(), remark: String::new(), judged_promises: Vec::new() };
        (self.check)(evidence, &mut judge);
        if judge.judged == 0 && evidence.run().requires.iter().any(|name| name == self.name) {
            judge.unknown("the run requires this checker, and the history has nothing for it to judge");
        }

        let Judge { judged, findings, remark, mut judged_promises, .. } = judge;
        if judged > 0 && judged_promises.is_empty() {
            judged_promises = self.promises.split(' ').collect();
        }
        Report { name: self.name, promises: self.promises, judged, findings, remark, judged_promises }
    }
}

macro_rules! checkers {
    ($($name:ident: $promises:literal,)*) => {
        &[$(Checker { name: stringify!($name), promises: $promises, check: $name::check },)*]
    };
}

/// All checkers, with the promises that they judge.
pub const CHECKERS: &[Checker] = checkers! {
    set: "S1 S17",
    automaton: "S2 S8",
    overlap: "S3",
    executed: "S2 S3",
    fence: "S4",
    idempotency: "S5",
    token: "S6",
    wgl: "S7",
    order: "S7",
    logs: "S9",
    watch: "S10",
    raft: "S11",
    hash: "S12",
    residue: "S13",
    overcommit: "S14",
    placement: "S7 S14",
    identity: "S15",
    planned: "S18",
    flows: "S19 L9",
    checkpoints: "S20",
    outage: "S21",
    damage: "S16",
    liveness: "L1-L8",
    coverage: "run",
};

/// The results of all checkers for one history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reports(pub Vec<Report>);

/// Runs all checkers. The verdict is unknown if the run names a promise that no checker could judge.
pub fn check_all(evidence: &Evidence) -> Reports {
    check_with(evidence, CHECKERS)
}

/// Like [`check_all`], but runs only the given checkers.
pub fn check_with<'a>(evidence: &Evidence, checkers: impl IntoIterator<Item = &'a Checker>) -> Reports {
    let mut reports = Reports(checkers.into_iter().map(|checker| checker.check(evidence)).collect());

    // The checker `coverage` reports each promise that the run must test and that no checker has judged.
    let judged: BTreeSet<&str> = reports.0.iter().flat_map(|report| report.judged_promises.iter().copied()).collect();
    let missing = evidence.run().promises.iter().filter(|promise| !judged.contains(promise.as_str()));
    let missing = missing.map(|promise| format!("the history has nothing to judge {promise} by"));
    let findings: Vec<_> = missing.map(|text| Finding { verdict: Verdict::Unknown, text, is_delay: false }).collect();
    if let Some(coverage) = reports.0.iter_mut().find(|report| report.name == "coverage") {
        coverage.findings.extend(findings);
    }
    reports
}

/// Runs all checkers, and returns the whole table as an error unless the verdict is valid.
pub fn require_valid(evidence: Result<Evidence, Malformed>) -> Result<Reports, String> {
    let reports = check_all(&evidence.map_err(|e| e.to_string())?);
    if reports.verdict() == Verdict::Valid { Ok(reports) } else { Err(reports.to_string()) }
}

impl Reports {
    /// Whether a test passes with these reports. Delays count only if [`timing::is_enforced`].
    pub fn pass_a_test(&self) -> bool {
        self.0.iter().flat_map(|report| &report.findings).all(Finding::is_excused)
    }

    /// The worst verdict of all checkers.
    pub fn verdict(&self) -> Verdict {
        self.0.iter().map(Report::verdict).max().unwrap_or(Verdict::Valid)
    }
}

/// The table of reports shows at most this many findings of each checker.
const MAX_SHOWN_FINDINGS: usize = 10;

impl Display for Reports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<12} {:<8} {:<8} {:>8}", "checker", "promises", "verdict", "judged")?;
        for report in &self.0 {
            let Report { name, promises, judged, findings, remark, .. } = report;
            let row = format!("{name:<12} {promises:<8} {:<8} {judged:>8}  {remark}", report.verdict());
            writeln!(f, "{}", row.trim_end())?;

            let mut worst_first: Vec<_> = findings.iter().collect();
            worst_first.sort_by_key(|finding| Reverse(finding.verdict));
            for finding in worst_first.into_iter().take(MAX_SHOWN_FINDINGS) {
                writeln!(f, "    {}: {}", finding.verdict, finding.text)?;
            }
            if findings.len() > MAX_SHOWN_FINDINGS {
                writeln!(f, "    … and {} more", findings.len() - MAX_SHOWN_FINDINGS)?;
            }
        }
        write!(f, "{}", self.verdict())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{History, Note, Run};

    #[test]
    fn a_promise_that_nothing_could_be_judged_by_is_unknown() {
        let judge = |promises: &[&str]| {
            let history = History::default();
            let promises = promises.iter().map(|&promise| promise.to_owned()).collect();
            history.note(0, "", Note::Run(Run { promises, ..Run::default() }));
            check_all(&history.evidence().expect("it is a history"))
        };
        assert_eq!(judge(&[]).verdict(), Verdict::Valid);
        let reports = judge(&["S8"]);
        assert_eq!(reports.verdict(), Verdict::Unknown);
        assert!(reports.to_string().contains("nothing to judge S8 by"), "{reports}");
    }

    #[test]
    fn unknown_findings_hide_no_invalid_one() {
        let finding = |verdict| Finding { verdict, text: "why".to_owned(), is_delay: false };
        let mut reports = check_all(&History::default().evidence().expect("it is a history"));
        reports.0[0].findings =
            [Verdict::Unknown; MAX_SHOWN_FINDINGS].into_iter().chain([Verdict::Invalid]).map(finding).collect();
        assert!(reports.to_string().contains("INVALID: why"), "{reports}");
    }
}
