//! S11: the polls of the nodes agree with the guarantees of Raft.
//!
//! ```text
//! poll node 1     term 4, leader 1
//! poll node 2     term 4, leader 2             <- two leaders in one term
//! ```
//!
//! - Each term has one leader.
//! - Each committed index has one entry. This includes all positions that clients are told.
//! - A new leader has all entries that were committed before.
//! - A node's term, commit index and applied index never go back, and its log keeps what is committed.
//! - Terms do not jump, because a node begins a new term only with the consent of a majority (pre-vote).

use std::collections::{BTreeMap, HashMap};

use super::{
    Judge,
    timeline::{self, PollRecord},
};
use crate::history::{Body, Evidence, Note, RecordIndex};

/// By how much the term may grow from one leader to the next. Failed elections are rare, so the step is small. Without
/// pre-vote, a node that is cut off for some seconds raises the term by much more.
const MAX_TERM_STEP: u64 = 6;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let polls: Vec<_> = timeline::polls(evidence).collect();
    judge.judged(polls.len());

    check_election_safety(judge, &polls);
    check_log_matching(evidence, judge, &polls);
    check_leader_completeness(judge, &polls);
    check_monotonicity(judge, &polls);
    check_term_jumps(judge, &polls);
}

/// The term grows only in small steps, because pre-vote keeps an isolated node from starting elections.
fn check_term_jumps(judge: &mut Judge<'_>, polls: &[PollRecord<'_>]) {
    let led = polls.iter().filter(|polled| polled.poll.leader.is_some());
    let mut terms: Vec<(u64, RecordIndex)> = led.map(|polled| (polled.poll.term, polled.at)).collect();
    terms.sort_unstable();
    terms.dedup_by_key(|(term, _)| *term);

    for (&(before, first), &(term, at)) in terms.iter().zip(terms.iter().skip(1)) {
        if term - before > MAX_TERM_STEP {
            let lines = judge.lines(first, at);
            judge.invalid(format!("{lines}: from term {before} the next one with a leader is {term}"));
        }
    }
}

/// Each term has one leader.
fn check_election_safety(judge: &mut Judge<'_>, polls: &[PollRecord<'_>]) {
    let mut leaders: HashMap<u64, (u64, RecordIndex)> = HashMap::new();
    for PollRecord { at, poll, .. } in polls {
        let Some(leader) = poll.leader else { continue };
        let (known, first) = *leaders.entry(poll.term).or_insert((leader, *at));
        if known != leader {
            let lines = judge.lines(first, *at);
            judge.invalid(format!("{lines}: term {} has leaders {known} and {leader}", poll.term));
        }
    }
}

/// Each committed index has one entry, and clients are told committed positions only.
fn check_log_matching(evidence: &Evidence, judge: &mut Judge<'_>, polls: &[PollRecord<'_>]) {
    let mut terms: BTreeMap<u64, (u64, RecordIndex)> = BTreeMap::new();
    for PollRecord { at, node, poll, .. } in polls {
        let applied = poll.applied_term.map(|term| (term, poll.applied));
        for (term, index) in poll.committed.into_iter().chain(applied) {
            let (known, first) = *terms.entry(index).or_insert((term, *at));
            if known != term {
                let lines = judge.lines(first, *at);
                let text = format!("the committed entry {index} has term {term} on node {node}, and {known}");
                judge.invalid(format!("{lines}: {text}"));
            }
        }
        if poll.committed.is_some_and(|(_, index)| poll.applied > index) {
            judge.invalid(format!("{}: node {node} has applied more than is committed", judge.line(*at)));
        }
    }

    let last_committed = polls.iter().filter_map(|polled| polled.poll.committed).map(|(_, index)| index).max();
    if let Some(last_committed) = last_committed {
        check_client_positions(evidence, judge, &terms, last_committed);
    }
}

/// Each position that a client is told is committed, and has the term that polls show for its index.
fn check_client_positions(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    terms: &BTreeMap<u64, (u64, RecordIndex)>,
    committed: u64,
) {
    for (at, record) in evidence.records() {
        let (index, term) = match (&record.body, record.index) {
            (Body::Ok(_) | Body::Note(Note::Watched(_)), Some(index)) => (index, record.term),
            (Body::Note(Note::Event(event)), _) => (event.at.0, None),
            (Body::Note(Note::Through(through)), _) => (through.at.0, None),
            _ => continue,
        };

        if index > committed {
            judge.invalid(format!("{}: {index} was told, and {committed} is all that is committed", judge.line(at)));
        }
        if let (Some(term), Some((known, first))) = (term, terms.get(&index))
            && term != *known
        {
            let lines = judge.lines(*first, at);
            judge.invalid(format!("{lines}: {index} was told with term {term}, not {known}"));
        }
    }
}

/// When a leader is first polled in its term, its log has everything that was seen to be committed before.
fn check_leader_completeness(judge: &mut Judge<'_>, polls: &[PollRecord<'_>]) {
    let mut committed: Option<((u64, u64), RecordIndex)> = None;
    let mut newest_term = 0;
    for PollRecord { at, node, poll, .. } in polls {
        // At the first poll of a new leader, its log must reach the last entry that an earlier term has committed.
        if poll.leader == Some(*node)
            && poll.term > newest_term
            && let Some(last) = poll.last_log
        {
            newest_term = poll.term;
            if let Some(((term, index), first)) = committed.filter(|(id, _)| last.1 < id.1 && id.0 < poll.term) {
                let lines = judge.lines(first, *at);
                let text = format!("node {node} leads term {} with a log that ends at {}", poll.term, last.1);
                judge.invalid(format!("{lines}: {text}; {index} of term {term} was committed"));
            }
        }

        // Track the highest committed entry that any node has reported.
        if let Some(id) = poll.committed.filter(|id| committed.is_none_or(|(known, _)| known.1 < id.1)) {
            committed = Some((id, *at));
        }
    }
}

/// A node's term never goes back. Its commit index, applied index and log go back only after a restart.
fn check_monotonicity(judge: &mut Judge<'_>, polls: &[PollRecord<'_>]) {
    let mut last: HashMap<u64, &PollRecord<'_>> = HashMap::new();
    for polled in polls {
        let Some(before) = last.insert(polled.node, polled) else { continue };
        let old = before.poll;
        let new = polled.poll;
        let is_same_process = old.start == new.start;
        let index = |id: Option<(u64, u64)>| id.map_or(0, |(_, index)| index);

        // The log must keep the committed entries that it had. It may not have had all of them: a follower can learn of
        // a commit shortly before it receives the entry.
        let held = index(old.committed).min(index(old.last_log));

        for (what, goes_back) in [
            ("term", new.term < old.term),
            ("commit index", is_same_process && new.committed.is_some() && index(new.committed) < index(old.committed)),
            ("log behind a commit", is_same_process && new.last_log.is_some() && index(new.last_log) < held),
            ("applied index", is_same_process && new.applied < old.applied),
        ] {
            if goes_back {
                let lines = judge.lines(before.at, polled.at);
                judge.invalid(format!("{lines}: the {what} of node {} goes back", polled.node));
            }
        }
    }
}
