//! S21: an outage of the cluster costs no attempt, however long it lasts.
//!
//! ```text
//! witness     attempt 1 of job a: beat
//! fault       outage: all nodes are down for longer than the lease
//! witness     attempt 2 of job a: start        <- attempt 1 should have continued
//! ```
//!
//! An attempt is judged if it wrote a mark in the second before the outage. No later attempt of its job may start until
//! the next fault begins.

use super::{Judge, overlap, timeline};
use crate::history::{Evidence, MarkKind};

/// The names of the kinds of fault that only take the majority away begin with this.
const OUTAGE: &str = "outage";
const RECENT_MARK_NS: u64 = 1_000_000_000;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let (faults, _) = timeline::faults(evidence);
    let jobs = overlap::marks(evidence);

    for (index, outage) in faults.iter().enumerate().filter(|(_, period)| period.fault.kind.starts_with(OUTAGE)) {
        let before = outage.from_ns.saturating_sub(RECENT_MARK_NS)..outage.from_ns;
        let after = outage.from_ns..faults.get(index + 1).map_or(u64::MAX, |next| next.from_ns);

        for (job, marks) in &jobs {
            let Some((.., running)) = marks.iter().rfind(|(_, t_ns, _)| before.contains(t_ns)) else { continue };
            judge.judged(1);

            let restart = marks.iter().find(|(_, t_ns, mark)| {
                mark.mark == MarkKind::Start && mark.attempt > running.attempt && after.contains(t_ns)
            });
            let Some((at, ..)) = restart else { continue };

            let has_continued = marks.iter().any(|(_, t_ns, mark)| {
                mark.attempt == running.attempt && outage.to_ns.is_some_and(|end_ns| *t_ns > end_ns)
            });
            let fate = if has_continued { "was lost after" } else { "has not survived" };
            let text = format!("attempt {} of job {job} {fate} the fault {}", running.attempt, outage.fault.kind);
            judge.invalid(format!("{}: {text}", judge.lines(outage.at, *at)));
        }
    }
}
