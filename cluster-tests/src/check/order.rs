//! S7, over all operations: log positions agree with real time.
//!
//! ```text
//! submit job a at node 1     ok, at index 9
//! get job b at node 2        ok, at index 8    <- a stale read
//! ```
//!
//! - An operation that was requested after another one was answered has the same position or a later one. If both
//!   created a job, it has a later one.
//! - Each index has one term, and terms do not decrease with the index.
//! - Stale reads of a node do not go back.

use std::collections::{BTreeMap, HashMap};

use super::{
    Judge, observations,
    timeline::{self, PollRecord},
};
use crate::history::{Evidence, Op, RecordIndex, Reply};

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let placed =
        |op: Op<'_>| op.reply().is_some() && op.position.is_some() && observations::is_linearizable(op.request);
    let ops: Vec<_> = evidence.ops().filter(|op| placed(*op)).collect();
    judge.judged(ops.len());

    check_real_time(judge, &ops);
    check_terms(evidence, judge);
    check_positions_are_named(evidence, judge);
    check_each_node(evidence, judge);
}

/// Each answer must name its log position, or a stale answer would go unnoticed. Only runs that promise S7 require
/// this.
fn check_positions_are_named(evidence: &Evidence, judge: &mut Judge<'_>) {
    if !evidence.run().promises.iter().any(|promise| promise == "S7") {
        return;
    }

    for op in evidence.ops().filter(|op| op.position.is_none() && observations::is_linearizable(op.request)) {
        let must_have_position = match op.reply() {
            Some(Reply::Get(view)) => view.state.is_some(),
            Some(Reply::Submit(_) | Reply::List(_) | Reply::Cancel(_) | Reply::RevokeToken | Reply::Revoke) => true,
            _ => false,
        };
        if must_have_position {
            judge.judged(1);
            let line = judge.answer_line(&op);
            judge.invalid(format!("{line}: {} was answered without a position", op.request.name()));
        }
    }
}

/// Reads at one node never go back, even stale ones, unless the node is restarted in between.
fn check_each_node(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut polls: HashMap<u64, Vec<PollRecord<'_>>> = HashMap::new();
    for polled in timeline::polls(evidence) {
        polls.entry(polled.node).or_default().push(polled);
    }

    let mut reads: BTreeMap<u64, Vec<Op<'_>>> = BTreeMap::new();
    for op in evidence.ops().filter(|op| op.position.is_some() && matches!(op.reply(), Some(Reply::Get(_)))) {
        // Reads of a node with an unknown id cannot be compared.
        if let Some(node) = op.node {
            reads.entry(node).or_default().push(op);
        }
    }

    for (node, reads) in reads {
        check_reads_of_node(judge, &reads, polls.get(&node).map_or_default(Vec::as_slice));
    }
}

fn check_reads_of_node(judge: &mut Judge<'_>, reads: &[Op<'_>], polls: &[PollRecord<'_>]) {
    let mut answered: Vec<_> = reads.iter().collect();
    answered.sort_by_key(|op| op.to_ns);
    let mut answered = answered.into_iter().peekable();

    // Among the reads answered so far: the one with the latest position.
    let mut newest: Option<&Op<'_>> = None;
    for op in reads {
        while let Some(earlier) = answered.next_if(|earlier| earlier.precedes(op)) {
            if newest.is_none_or(|newest| newest.position < earlier.position) {
                newest = Some(earlier);
            }
        }

        judge.judged(usize::from(!observations::is_linearizable(op.request)));
        if let Some(earlier) = newest
            && op.position < earlier.position
            && is_same_process(polls, earlier.to_ns.unwrap_or(0), op.to_ns.unwrap_or(u64::MAX))
        {
            report(judge, earlier, op, "on the same node before");
        }
    }
}

/// Whether the polls of a node just before `from_ns` and just after `to_ns` show that it was not restarted.
fn is_same_process(polls: &[PollRecord<'_>], from_ns: u64, to_ns: u64) -> bool {
    let before = polls.iter().rfind(|polled| polled.t_ns < from_ns);
    let after = polls.iter().find(|polled| polled.t_ns >= to_ns);
    before.zip(after).is_some_and(|(before, after)| before.poll.start == after.poll.start)
}

/// Compares each operation with those that were answered before it was requested.
fn check_real_time(judge: &mut Judge<'_>, ops: &[Op<'_>]) {
    let mut answered: Vec<_> = ops.iter().collect();
    answered.sort_by_key(|op| op.to_ns);
    let mut answered = answered.into_iter().peekable();

    // Among the operations answered so far: the one with the latest position, and the latest one that created a job.
    let mut newest: Option<&Op<'_>> = None;
    let mut newest_creation: Option<&Op<'_>> = None;
    for op in ops {
        while let Some(earlier) = answered.next_if(|earlier| earlier.precedes(op)) {
            if newest.is_none_or(|newest| newest.position < earlier.position) {
                newest = Some(earlier);
            }
            if creates_job(earlier) && newest_creation.is_none_or(|newest| newest.position < earlier.position) {
                newest_creation = Some(earlier);
            }
        }

        // The position must not go back, and two creations of jobs in sequence must not share a position.
        if let Some(earlier) = newest.filter(|earlier| op.position < earlier.position) {
            report(judge, earlier, op, "before");
        } else if let Some(earlier) =
            newest_creation.filter(|earlier| creates_job(op) && op.position == earlier.position)
        {
            report(judge, earlier, op, "with");
        }
    }
}

/// Whether the operation certainly created a job.
fn creates_job(op: &Op<'_>) -> bool {
    matches!(op.reply(), Some(Reply::Submit(done)) if !done.existing)
}

/// Reports an operation whose position does not fit that of an earlier one.
fn report(judge: &mut Judge<'_>, earlier: &Op<'_>, op: &Op<'_>, how: &str) {
    let lines = judge.lines(earlier.last_record(), op.last_record());
    let position = |op: &Op<'_>| op.position.map_or_else(String::new, |(term, index)| format!("{term}.{index}"));
    let name = op.request.name();
    let key = op.key;
    let text = format!("{name} {key:?} was answered at {}, {how} {}", position(op), position(earlier));
    judge.invalid(format!("{lines}: {text}, which was answered before it was asked"));
}

/// Compares the terms of all positions, those of stale reads included.
fn check_terms(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut terms: BTreeMap<u64, (u64, RecordIndex)> = BTreeMap::new();
    for (at, record) in evidence.records() {
        if let (Some(term), Some(index)) = (record.term, record.index) {
            let (known, first) = *terms.entry(index).or_insert((term, at));
            if known != term {
                let lines = judge.lines(first, at);
                judge.invalid(format!("{lines}: index {index} has terms {known} and {term}"));
            }
        }
    }

    for ((index, (term, at)), (next_index, (next_term, next_at))) in terms.iter().zip(terms.iter().skip(1)) {
        if next_term < term {
            let lines = judge.lines(*at, *next_at);
            let text = format!("index {next_index} has term {next_term}, index {index} had {term}");
            judge.invalid(format!("{lines}: {text}"));
        }
    }
}
