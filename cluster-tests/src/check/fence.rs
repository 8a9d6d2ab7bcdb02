//! S4: a result with an old fence is never accepted.
//!
//! A fence is the log index at which an attempt was assigned, so a job's newest attempt has the greatest one.
//!
//! ```text
//! get job a                             ok: attempt 2 has fence 20
//! result of attempt 1 with fence 10     ok      <- a superseded attempt has changed the job
//! ```
//!
//! - All records name the same fence for an attempt, and later attempts have greater fences.
//! - A result is acknowledged only if its first report was sent before a greater fence of the job was known, and before
//!   an event said that the attempt was lost. Later reports of the same result may be acknowledged at any time.
//! - A job that has ended shows the exit code of a result of its last attempt that was not refused (S17). This is
//!   checked for jobs of reserved workers, which record every result that they report, and for other jobs with recorded
//!   results.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::Judge;
use crate::history::{AttemptResult, AttemptView, Body, Evidence, JobView, Note, Op, RecordIndex, Reply, Request};

/// The fence of each attempt of a job, and the record that first named it.
type Fences = BTreeMap<u32, (u64, RecordIndex)>;

/// The results that agents reported for a job, in the order of their requests.
type Results<'a> = Vec<(Op<'a>, &'a AttemptResult)>;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let fences = fences(evidence, judge);
    for (job, fences) in &fences {
        judge.judged(fences.len());
        check_fences_grow(judge, job, fences);
    }

    let mut results: BTreeMap<&str, Results<'_>> = BTreeMap::new();
    for op in evidence.ops() {
        if let Request::Result(result) = op.request {
            results.entry(op.key).or_default().push((op, result));
        }
    }
    summarize(evidence, judge, &results, &fences);

    let lost = lost_attempts(evidence);
    for (job, results) in &results {
        judge.judged(results.len());
        check_superseded_results(evidence, judge, job, results, fences.get(job));
        check_results_of_lost_attempts(evidence, judge, job, results, &lost);
    }
    check_exit_codes(evidence, judge, &results);
}

fn check_fences_grow(judge: &mut Judge<'_>, job: &str, fences: &Fences) {
    for ((attempt, (fence, at)), (next_attempt, (next_fence, next_at))) in fences.iter().zip(fences.iter().skip(1)) {
        if next_fence <= fence {
            let lines = judge.lines(*at, *next_at);
            let text =
                format!("attempt {next_attempt} of job {job} has fence {next_fence}, attempt {attempt} has {fence}");
            judge.invalid(format!("{lines}: {text}"));
        }
    }
}

/// Adds the counts of results to the report. A run has tested S4 only if at least one late result was refused.
fn summarize(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    results: &BTreeMap<&str, Results<'_>>,
    fences: &BTreeMap<&str, Fences>,
) {
    let all = || results.values().flatten();
    let reported = all().count();
    let refused = all().filter(|(op, _)| op.failed()).count();
    let late = all().filter(|(op, result)| is_late(evidence, op, result, fences.get(op.key))).count();

    if reported > 0 {
        judge.remark(format!(
            "results reported: {reported}, refused: {refused}, refused because they were late: {late}"
        ));
    }
    if late == 0 {
        judge.missing("S4", "no result came too late and was refused");
    }
}

/// The fences of all attempts. Reports attempts with two fences.
fn fences<'a>(evidence: &'a Evidence, judge: &mut Judge<'_>) -> BTreeMap<&'a str, Fences> {
    let mut jobs: BTreeMap<&str, Fences> = BTreeMap::new();
    for (at, record) in evidence.records() {
        let mut named: Vec<(u32, u64)> = Vec::new();
        match &record.body {
            Body::Ok(Reply::Get(view)) | Body::Note(Note::Watched(view)) => {
                named.extend(view.attempts.iter().map(|&AttemptView { number, fence, .. }| (number, fence)));
            }
            Body::Note(Note::Witness(mark)) => named.push((mark.attempt, mark.fence)),
            _ => {}
        }

        for (attempt, fence) in named {
            let (known, first) = *jobs.entry(&record.key).or_default().entry(attempt).or_insert((fence, at));
            if known != fence {
                let lines = judge.lines(first, at);
                let text = format!("attempt {attempt} of job {} has fences {known} and {fence}", record.key);
                judge.invalid(format!("{lines}: {text}"));
            }
        }
    }
    jobs
}

/// Whether this result was refused, and had been sent after a greater fence of its job was known.
fn is_late(evidence: &Evidence, op: &Op<'_>, result: &AttemptResult, fences: Option<&Fences>) -> bool {
    let mut granted = fences.into_iter().flat_map(BTreeMap::values);
    op.failed() && granted.any(|(fence, at)| *fence > result.fence && evidence.record(*at).t_ns < op.from_ns)
}

/// A result must not be acknowledged if it was first sent after a greater fence of its job was known.
fn check_superseded_results(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    job: &str,
    results: &[(Op<'_>, &AttemptResult)],
    fences: Option<&Fences>,
) {
    let mut first_report_times: BTreeMap<u64, u64> = BTreeMap::new();
    // The greatest fence with an accepted result.
    let mut greatest_accepted: Option<(u64, RecordIndex)> = None;
    let mut assigned_fences: Vec<_> = fences.into_iter().flat_map(BTreeMap::values).collect();
    assigned_fences.sort_by_key(|(_, at)| *at);

    for (op, AttemptResult { attempt, fence, .. }) in results {
        // A retry of a result may be acknowledged at any time, so only the time of the first report counts.
        let first_report_ns = *first_report_times.entry(*fence).or_insert(op.from_ns);
        if op.reply().is_none() {
            continue;
        }

        let line = judge.answer_line(op);

        // Look for a greater fence that was known by then, from an observation or from an accepted result.
        let newer_assigned = assigned_fences
            .iter()
            .find(|(other_fence, at)| other_fence > fence && evidence.record(*at).t_ns < first_report_ns);
        let newer_accepted = greatest_accepted
            .filter(|&(other_fence, at)| other_fence > *fence && evidence.record(at).t_ns < first_report_ns);
        if let Some((other_fence, at)) = newer_assigned.map(|known| **known).or(newer_accepted) {
            let at = judge.line(at);
            let text = format!("the result of attempt {attempt} of job {job} under fence {fence} was accepted");
            judge.invalid(format!("{at}, {line}: {text} although fence {other_fence} was out"));
        }

        if greatest_accepted.is_none_or(|(other_fence, _)| other_fence < *fence) {
            greatest_accepted = Some((*fence, op.last_record()));
        }
    }
}

/// For each lost attempt: the first event that reports the loss.
fn lost_attempts(evidence: &Evidence) -> HashMap<(&str, u32), RecordIndex> {
    let mut lost = HashMap::new();
    for (at, note) in evidence.notes() {
        if let Note::Event(event) = note
            && ["job_requeued", "attempt_lost"].contains(&event.kind.as_str())
        {
            lost.entry((evidence.record(at).key.as_str(), event.attempt)).or_insert(at);
        }
    }
    lost
}

/// A result must not be acknowledged if it was first sent after an event had reported its attempt as lost.
fn check_results_of_lost_attempts(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    job: &str,
    results: &[(Op<'_>, &AttemptResult)],
    lost: &HashMap<(&str, u32), RecordIndex>,
) {
    let mut reported: HashMap<u32, u64> = HashMap::new();
    for (op, AttemptResult { attempt, .. }) in results {
        let first = *reported.entry(*attempt).or_insert(op.from_ns);
        let since = lost.get(&(job, *attempt)).filter(|at| evidence.record(**at).t_ns < first);
        if let (Some(since), Some(_)) = (since, op.reply()) {
            let lines = judge.lines(*since, op.last_record());
            let text =
                format!("the result of attempt {attempt} of job {job} was accepted although the attempt was lost");
            judge.invalid(format!("{lines}: {text}"));
        }
    }
}

/// A job that has ended shows the exit code of a result of its last attempt.
fn check_exit_codes(evidence: &Evidence, judge: &mut Judge<'_>, results: &BTreeMap<&str, Results<'_>>) {
    let is_reserved = |op: &Op<'_>| matches!(op.request, Request::Submit(submit) if submit.needs.reserved);
    let reserved: HashSet<&str> = evidence.ops().filter(is_reserved).map(|op| op.key).collect();

    for (at, record) in evidence.records() {
        let (Body::Ok(Reply::Get(view)) | Body::Note(Note::Watched(view))) = &record.body else { continue };
        let JobView { state: Some(state), attempt, exit_code: Some(code), .. } = view else { continue };
        if !state.is_terminal() {
            continue;
        }

        // The results of the last attempt that were sent before this read was answered.
        let job = record.key.as_str();
        let sent = results.get(job).into_iter().flatten();
        let sent = sent.filter(|(op, result)| result.attempt == *attempt && op.from_ns < record.t_ns);
        let (refused, not_refused): (Vec<_>, Vec<_>) = sent.partition(|(op, _)| op.failed());
        let codes: Vec<i32> = not_refused.iter().filter_map(|(_, result)| result.exit_code).collect();
        let is_refused_code = refused.iter().any(|(_, result)| result.exit_code == Some(*code));

        let finding = format!("{}: job {job} ended with exit code {code} in attempt {attempt}", judge.line(at));

        // The exit code must come from a result that was not refused. If the history has no such result, that proves
        // a violation only for jobs of reserved workers, which record all their results.
        if not_refused.is_empty() && is_refused_code {
            judge.invalid(format!("{finding}, whose results were all refused"));
        } else if (!codes.is_empty() || reserved.contains(job)) && !codes.contains(code) {
            judge.invalid(format!("{finding}, whose results say {codes:?}"));
        }
    }
}
