//! S19: every output of an acknowledged pipeline is exact, or is reported as removed. Retention may remove outputs only
//! if there is no archive. Otherwise only a request of the pipeline's owner may.
//!
//! ```text
//! pipeline p     acknowledged, in a cluster with an archive
//! download the files of p      removed         <- its owner has not asked for that
//! ```
//!
//! L9: while a fault lasts, at least one pipeline is submitted and all its outputs are read. The same must happen again
//! after each death of a leader.

use std::collections::{BTreeMap, BTreeSet};

use super::{Judge, timeline};
use crate::history::{Effect, Evidence, Flow, Found, Note, RecordIndex};

/// What the history has shown of one pipeline so far.
#[derive(Default)]
struct Pipeline<'a> {
    submitted: RecordIndex,
    asked_ns: u64,
    outputs: usize,
    may_be_removed: bool,
    exact: BTreeSet<&'a str>,
    audited: BTreeSet<&'a str>,
    /// The time at which all outputs had been read correctly. The final reads at the end of the run do not count.
    whole_ns: Option<u64>,
}

/// The id of each flow's array, with the ids of its other jobs: the array's dependency, its dependent, and then its
/// tasks.
pub(super) fn jobs(evidence: &Evidence) -> impl Iterator<Item = (&String, &[String])> {
    evidence.notes().filter_map(|(_, note)| match note {
        Note::Flow(Flow::Submitted { array, jobs, .. }) => Some((array, jobs.as_slice())),
        _ => None,
    })
}

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut pipelines: BTreeMap<&str, Pipeline<'_>> = BTreeMap::new();

    // Compare each read with the output that its flow must have.
    for (at, note) in evidence.notes() {
        let Note::Flow(step) = note else { continue };
        let record = evidence.record(at);
        let pipeline = pipelines.entry(&record.key).or_default();
        match step {
            &Flow::Submitted { asked_ns, outputs, is_kept, .. } => {
                *pipeline =
                    Pipeline { submitted: at, asked_ns, outputs, may_be_removed: !is_kept, ..Pipeline::default() };
            }
            Flow::TaskEnded { .. } => {}
            Flow::Released => pipeline.may_be_removed = true,
            Flow::Read { output, expected, found, is_last } => {
                judge.judged(1);
                let what = format!("S19: {}: the {output} of pipeline {}", judge.line(at), record.key);
                match found {
                    Found::Content(found) if found == expected => {
                        pipeline.exact.insert(output);
                    }
                    Found::Content(found) => judge.invalid(format!("{what}: {found:?} instead of {expected:?}")),
                    Found::Removed if !pipeline.may_be_removed => {
                        judge.invalid(format!("{what}: removed, and not archived"));
                    }
                    Found::Error(why) if *is_last => judge.invalid(format!("{what}: cannot be read: {why}")),
                    Found::Removed | Found::Error(_) => {}
                }

                // Track which outputs the final audit has read, and when the pipeline was first read whole.
                if *is_last {
                    pipeline.audited.insert(output);
                } else if pipeline.exact.len() == pipeline.outputs {
                    pipeline.whole_ns.get_or_insert(record.t_ns);
                }
            }
        }
    }

    // The verdict is unknown if the final audit has not read all outputs of a pipeline.
    for (id, pipeline) in pipelines.iter().filter(|(_, pipeline)| pipeline.audited.len() < pipeline.outputs) {
        judge.unknown(format!("S19: {}: pipeline {id} was not read whole at the end", judge.line(pipeline.submitted)));
    }
    if !pipelines.is_empty() {
        judge.judged_promise("S19");
    }
    check_progress(evidence, judge, &pipelines);
}

/// L9: pipelines complete while lasting faults are active, and again after each kill of the leader.
fn check_progress(evidence: &Evidence, judge: &mut Judge<'_>, pipelines: &BTreeMap<&str, Pipeline<'_>>) {
    let faults = timeline::faults(evidence).0;
    let lasting = faults.iter().filter(|period| period.fault.effect == Effect::Lasting);
    let Some(lasting_since_ns) = lasting.map(|period| period.from_ns).max() else { return };

    // The periods in which a whole pipeline must run.
    let leader_kills = faults.iter().filter(|period| period.fault.kind == "kill_leader");
    let mut periods: Vec<_> =
        leader_kills.map(|period| (period.from_ns, u64::MAX, "after the leader's death")).collect();
    let next_fault = faults.iter().map(|period| period.from_ns).filter(|from| *from > lasting_since_ns).min();
    periods.push((lasting_since_ns, next_fault.unwrap_or(u64::MAX), "under the lasting faults alone"));

    for (from, to, when) in periods {
        judge.judged(1);
        if !pipelines
            .values()
            .any(|pipeline| pipeline.asked_ns > from && pipeline.whole_ns.is_some_and(|whole| whole < to))
        {
            judge.invalid(format!("L9: no pipeline ran {when}, from {from} on"));
        }
    }
    judge.judged_promise("L9");
}
