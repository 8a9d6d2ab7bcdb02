//! S1: an acknowledged job is in every later list of every node. S17: a submission or a cancel that certainly failed
//! never takes effect.
//!
//! ```text
//! submit job a at node 1     ok
//! list at node 2             ok, without job a     <- the job is lost
//! ```
//!
//! - A job that any client has seen stays in the lists, whatever became of its submission.
//! - A job appears only after a submission of it that did not fail.
//! - A fault that is marked `may_lose` excuses the loss of the jobs that were acknowledged before it.
//! - The jobs of flows may be removed. The checker [`flows`] judges them.
//!
//! The verdict is unknown unless each member gave a list after the last submission was answered.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::{Judge, flows, observations};
use crate::history::{Evidence, JobState, Note, Op, RecordIndex, Reply, Request};

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let ops: Vec<_> = evidence.ops().collect();
    let submits: Vec<_> = ops.iter().filter(|op| matches!(op.request, Request::Submit(_))).collect();
    let lists: Vec<_> = ops.iter().filter_map(list).collect();
    let flow_jobs: HashSet<&str> =
        flows::jobs(evidence).flat_map(|(array, jobs)| jobs.iter().chain([array])).map(String::as_str).collect();
    judge.judged(submits.len());

    check_acknowledged_jobs(evidence, judge, &submits, &lists);
    check_seen_jobs(evidence, judge, &submits, &lists, &flow_jobs);
    check_refused_submissions(evidence, judge, &submits, &lists);
    check_unsubmitted_jobs(judge, &submits, &lists, &flow_jobs);
    check_first_sightings(evidence, judge, &submits);
    check_refused_cancels(evidence, judge, &ops);

    if !submits.is_empty() {
        check_final_lists(evidence, judge, &submits, &lists);
        judge.judged_promise("S1");
    }
    if ops.iter().any(|op| op.failed() && matches!(op.request, Request::Submit(_) | Request::Cancel)) {
        judge.judged_promise("S17");
    }
}

/// The list that a node gave: the operation, the set of jobs, and the number of entries.
type List<'a> = (&'a Op<'a>, HashSet<&'a str>, usize);

fn list<'a>(op: &'a Op<'a>) -> Option<List<'a>> {
    match (op.request, op.reply()) {
        (Request::List(how), Some(Reply::List(listed))) if !how.stale => {
            Some((op, listed.jobs.iter().map(String::as_str).collect(), listed.jobs.len()))
        }
        _ => None,
    }
}

/// The time of the last fault that may legitimately lose acknowledged jobs, or 0 if there was none.
fn last_permitted_loss(evidence: &Evidence) -> u64 {
    let last_permitted_loss = evidence.notes().filter_map(|(at, note)| match note {
        Note::Fault(fault) if fault.may_lose => Some(evidence.record(at).t_ns),
        _ => None,
    });
    last_permitted_loss.max().unwrap_or(0)
}

/// A job that a client has seen is in every list that is requested later.
fn check_seen_jobs(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    submits: &[&Op<'_>],
    lists: &[List<'_>],
    flow_jobs: &HashSet<&str>,
) {
    let last_permitted_loss = last_permitted_loss(evidence);
    let submitted: HashSet<&str> = submits.iter().map(|op| op.key).collect();
    let lists_by_request: HashMap<RecordIndex, &List<'_>> = lists.iter().map(|list| (list.0.invoked, list)).collect();
    let lists_by_answer: HashMap<RecordIndex, &List<'_>> =
        lists.iter().filter_map(|list| Some((list.0.returned?, list))).collect();

    let mut first_seen: BTreeMap<&str, RecordIndex> = BTreeMap::new();
    let mut unsubmitted: BTreeSet<&str> = BTreeSet::new();
    for (at, record) in evidence.records().filter(|(_, record)| record.t_ns >= last_permitted_loss) {
        // Note when each job is first seen, alone or in a list. Jobs of flows are skipped, because they may be removed.
        if let Some(job) = observations::exists(record).filter(|job| !flow_jobs.contains(job)) {
            if !submitted.contains(job) && !submits.is_empty() && unsubmitted.insert(job) {
                judge.invalid(format!("{}: there is job {job}, which nobody submitted", judge.line(at)));
            }
            first_seen.entry(job).or_insert(at);
        }
        if let Some((_, listed_jobs, _)) = lists_by_answer.get(&at) {
            for job in listed_jobs.difference(flow_jobs) {
                first_seen.entry(job).or_insert(at);
            }
        }

        // A list that is requested now must have all jobs that were seen so far.
        let Some((list, listed_jobs, _)) = lists_by_request.get(&at) else { continue };
        for (job, seen_at) in first_seen.iter().filter(|(job, _)| !listed_jobs.contains(*job)) {
            let seen = judge.line(*seen_at);
            let answer = judge.answer_line(list);
            let node = node_name(list);
            judge.invalid(format!("{seen}: job {job} was seen, and {answer}: {node} has forgotten it"));
        }
    }
}

/// An acknowledged job is in every list that is requested later.
fn check_acknowledged_jobs(evidence: &Evidence, judge: &mut Judge<'_>, submits: &[&Op<'_>], lists: &[List<'_>]) {
    let last_permitted_loss = last_permitted_loss(evidence);
    for (list, listed_jobs, len) in lists {
        let line = judge.answer_line(list);
        let node = node_name(list);
        if listed_jobs.len() != *len {
            judge.invalid(format!("{line}: {node} lists a job twice"));
        }

        for submit in submits.iter().filter(|op| op.precedes(list) && op.to_ns >= Some(last_permitted_loss)) {
            let Some(Reply::Submit(done)) = submit.reply() else { continue };
            if !listed_jobs.contains(done.job.as_str()) {
                let acknowledgement = judge.answer_line(submit);
                judge.invalid(format!(
                    "{acknowledgement}: job {} was acknowledged, and {line}: {node} has lost it",
                    done.job
                ));
            }
        }
    }
}

/// Reports jobs that exist although all their submissions failed.
fn check_refused_submissions(evidence: &Evidence, judge: &mut Judge<'_>, submits: &[&Op<'_>], lists: &[List<'_>]) {
    let refused = only_refused(submits);

    let listed = lists.iter().flat_map(|(op, listed_jobs, _)| listed_jobs.iter().map(|&job| (job, op.last_record())));
    let seen = evidence.records().filter_map(|(at, record)| Some((observations::exists(record)?, at)));
    let mut present: BTreeMap<&str, usize> = BTreeMap::new();
    for (job, at) in listed.chain(seen).filter(|(job, _)| refused.contains_key(job)) {
        present.entry(job).or_insert(at);
    }

    for (job, at) in present {
        let refusal = judge.answer_line(refused[job]);
        let text = format!("{refusal}: the submission of job {job} failed, and {}: there it is", judge.line(at));
        judge.invalid(text);
    }
}

/// Reports listed jobs that were never submitted.
fn check_unsubmitted_jobs(judge: &mut Judge<'_>, submits: &[&Op<'_>], lists: &[List<'_>], flow_jobs: &HashSet<&str>) {
    let submitted: HashSet<&str> = submits.iter().map(|op| op.key).collect();
    let mut reported: BTreeSet<&str> = BTreeSet::new();
    for (list, listed_jobs, _) in lists {
        for job in listed_jobs.difference(flow_jobs).filter(|job| !submitted.contains(*job)) {
            if reported.insert(job) {
                let line = judge.answer_line(list);
                judge.invalid(format!("{line}: {} lists job {job}, which nobody submitted", node_name(list)));
            }
        }
    }
}

/// Reports jobs that were first seen when all their submissions so far had failed. The answer "existing" to a
/// submission does not count as a sighting, because that submission itself may have been sent twice.
fn check_first_sightings(evidence: &Evidence, judge: &mut Judge<'_>, submits: &[&Op<'_>]) {
    let mut submits_by_job: HashMap<&str, Vec<&Op<'_>>> = HashMap::new();
    for submit in submits {
        submits_by_job.entry(submit.key).or_default().push(submit);
    }

    let mut seen: HashSet<&str> = HashSet::new();
    for (at, record) in evidence.records() {
        let Some(job) = observations::exists(record).filter(|job| seen.insert(job)) else { continue };
        let ops = submits_by_job.get(job).map_or_default(Vec::as_slice);
        let mut earlier = ops.iter().filter(|op| op.from_ns < record.t_ns).peekable();
        // If no submission ever succeeded, `check_refused_submissions` reports the job.
        if earlier.peek().is_some() && earlier.all(|op| op.failed()) && !ops.iter().all(|op| op.failed()) {
            judge.invalid(format!("{}: job {job} was there, and every submission before had failed", judge.line(at)));
        }
    }
}

/// Reports jobs that are cancelled although all their cancels failed.
fn check_refused_cancels(evidence: &Evidence, judge: &mut Judge<'_>, ops: &[Op<'_>]) {
    let cancels: Vec<_> = ops.iter().filter(|op| matches!(op.request, Request::Cancel)).collect();
    let observations = observations::observations(evidence);

    for (job, cancel) in only_refused(&cancels) {
        let mut job_observations = observations.get(job).into_iter().flatten();
        if let Some(seen) = job_observations.find(|observation| observation.status.state == JobState::Cancelled) {
            let refusal = judge.answer_line(cancel);
            let seen = judge.line(seen.at);
            judge.invalid(format!("{refusal}: the cancel of job {job} failed, and {seen}: it is cancelled"));
        }
    }
}

/// The jobs for which all of these operations failed, each with its first operation.
fn only_refused<'a>(ops: &[&'a Op<'a>]) -> BTreeMap<&'a str, &'a Op<'a>> {
    let mut refused = BTreeMap::new();
    for &op in ops {
        refused.entry(op.key).or_insert(op);
    }
    for op in ops.iter().filter(|op| !op.failed()) {
        refused.remove(op.key);
    }
    refused
}

/// Each member has given a list after the last submission.
fn check_final_lists(evidence: &Evidence, judge: &mut Judge<'_>, submits: &[&Op<'_>], lists: &[List<'_>]) {
    let last = submits.iter().filter_map(|op| op.to_ns).max().unwrap_or(0);
    let members = evidence.notes().rev().find_map(|(_, note)| match note {
        Note::Cluster(members) => Some(&members.nodes),
        _ => None,
    });
    let Some(members) = members else {
        judge.unknown("nobody says which nodes there are");
        return;
    };

    let mut latest: HashMap<u64, u64> = HashMap::new();
    for (node, from_ns) in lists.iter().filter_map(|(op, ..)| Some((op.node?, op.from_ns))) {
        let at = latest.entry(node).or_default();
        *at = from_ns.max(*at);
    }

    let silent: BTreeSet<_> = members.iter().filter(|node| latest.get(node).is_none_or(|&at| at < last)).collect();
    for node in silent {
        judge.unknown(format!("node {node} was not asked for its list after the last submission"));
    }
}

/// Names the node that was asked. Its id is unknown only if the node was damaged.
fn node_name(op: &Op<'_>) -> String {
    op.node.map_or_else(|| "a damaged node".to_owned(), |node| format!("node {node}"))
}
