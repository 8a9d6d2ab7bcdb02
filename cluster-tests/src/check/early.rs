//! Finds a violation while its run is still going on, so that a run with a deliberate bug can stop there.
//!
//! Most checkers cannot judge an unfinished history: they would report an event as missing that is still to come.

use super::{CHECKERS, Checker, Reports, Verdict, timeline};
use crate::history::{Effect, Evidence};

/// The checkers whose violations no later record can excuse.
const EARLY_CHECKERS: [&str; 9] =
    ["checkpoints", "coverage", "flows", "idempotency", "identity", "overlap", "planned", "token", "wgl"];

impl Checker {
    /// # Errors
    /// If no checker has this name.
    pub fn named(name: &str) -> Result<&'static Self, String> {
        CHECKERS.iter().find(|checker| checker.name == name).ok_or_else(|| format!("there is no checker {name}"))
    }

    /// Whether this checker can find a violation in an unfinished history.
    pub fn can_judge_early(&self) -> bool {
        EARLY_CHECKERS.contains(&self.name)
    }

    /// Returns this checker's report if the unfinished history already has a violation that no later record can excuse.
    pub fn early_violation(&self, evidence: &Evidence) -> Option<Reports> {
        // Give no early verdict during a lasting fault, because the required progress may still come. Give none during
        // a freeze either: marks written just after the thaw look like overlaps until the freeze's end is recorded.
        let (faults, _) = timeline::faults(evidence);
        let mut active_faults = faults.iter().filter(|period| period.to_ns.is_none());
        let must_wait = active_faults.any(|period| matches!(period.fault.effect, Effect::Lasting | Effect::Freeze));
        if must_wait || !self.can_judge_early() {
            return None;
        }

        let report = self.check(evidence);
        (report.verdict() == Verdict::Invalid).then(|| Reports(vec![report]))
    }
}
