//! S5: an idempotency key names one job with one payload, and so does a job id. A submission with the same key or id
//! and another payload is refused.
//!
//! ```text
//! submit job a with key k     ok: job a
//! submit job b with key k     ok: job b        <- the answer had to be job a
//! ```
//!
//! The checker also verifies the answers. If an answer names another job, that job was submitted under the same key
//! with the same payload. If a submission is refused because of its payload, another payload was submitted before under
//! the same key or id.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{Judge, observations};
use crate::history::{Body, Evidence, Op, Outcome, RecordIndex, Reply, Request, Submit, SubmitReply};

/// Submissions in the order of their requests.
type Submissions<'a> = Vec<(Op<'a>, &'a Submit)>;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    // Group the submissions by job id, and by caller and idempotency key.
    let mut by_key: BTreeMap<(&str, &str), Submissions<'_>> = BTreeMap::new();
    let mut by_id: BTreeMap<&str, Submissions<'_>> = BTreeMap::new();
    for op in evidence.ops() {
        let Request::Submit(submit) = op.request else { continue };
        by_id.entry(op.key).or_default().push((op, submit));
        if let Some(key) = &submit.idempotency_key {
            by_key.entry((&submit.caller, key)).or_default().push((op, submit));
        }
    }

    // Each response must be explained by the submissions with the same key or id.
    for same_id in by_id.values() {
        for (op, submit) in same_id {
            let same_key = submit.idempotency_key.as_deref().and_then(|key| by_key.get(&(submit.caller.as_str(), key)));
            check_named_job(judge, op, submit, same_key.unwrap_or(same_id));
            check_refusal(judge, op, submit, same_key.into_iter().flatten().chain(same_id));
        }
    }

    // A run has tested S5 only if some submissions with the same key or id were concurrent.
    let raced = by_id.values().chain(by_key.values()).filter(|submits| is_race(submits)).count();
    judge.remark(format!("keys and ids that several clients used at the same time: {raced}"));
    if raced == 0 {
        judge.missing("S5", "no two parties asked for one key or id at once");
    }

    // Each id and each key must stand for a single job.
    for (id, submits) in by_id.iter().filter(|(_, submits)| submits.len() > 1) {
        judge.judged(1);
        check_one_job(judge, &format!("job {id}"), submits);
    }

    let first_seen = first_seen(evidence);
    for ((_, key), submits) in &by_key {
        judge.judged(1);
        check_one_job(judge, &format!("key {key}"), submits);
        check_no_second_job(judge, key, submits, &first_seen);
    }
}

/// Of all ids that were submitted under a key, at most one is ever seen as a job. This also finds a job whose
/// submission was never answered.
fn check_no_second_job(
    judge: &mut Judge<'_>,
    key: &str,
    submits: &[(Op<'_>, &Submit)],
    first_seen: &HashMap<&str, RecordIndex>,
) {
    let ids: BTreeSet<_> = submits.iter().map(|(op, _)| op.key).collect();
    let existing: Vec<_> = ids.into_iter().filter_map(|id| Some((id, *first_seen.get(id)?))).collect();
    if let [(first, first_at), (second, second_at), ..] = existing[..] {
        let lines = judge.lines(first_at, second_at);
        judge.invalid(format!("{lines}: key {key} made jobs {first} and {second}"));
    }
}

/// Whether `other` may have taken effect before `op` was answered.
fn may_precede(other: &Op<'_>, op: &Op<'_>) -> bool {
    !other.failed() && op.to_ns.is_some_and(|to| other.from_ns < to)
}

/// The job that an answer names was submitted under the same key, with the same payload.
fn check_named_job(judge: &mut Judge<'_>, op: &Op<'_>, submit: &Submit, same_key: &[(Op<'_>, &Submit)]) {
    let Some(Reply::Submit(reply)) = op.reply() else { return };
    let mut candidates = same_key.iter().filter(|(other, _)| other.key == reply.job && may_precede(other, op));
    if !candidates.any(|(_, other)| other.payload == submit.payload) {
        let at = judge.answer_line(op);
        let text = format!("job {} is told job {}, which nobody submitted under its key", op.key, reply.job);
        judge.invalid(format!("{at}: {text} with its payload"));
    }
}

/// A submission is refused because of its payload only if another payload was submitted before.
fn check_refusal<'a>(
    judge: &mut Judge<'_>,
    op: &Op<'_>,
    submit: &Submit,
    mut others: impl Iterator<Item = &'a (Op<'a>, &'a Submit)>,
) {
    let refused = matches!(op.outcome, Outcome::Fail(failure) if failure.code == "payload_mismatch");
    if refused && !others.any(|(other, asked)| asked.payload != submit.payload && may_precede(other, op)) {
        let at = judge.answer_line(op);
        let id = op.key;
        judge.invalid(format!("{at}: job {id} is refused for another payload, and nobody submitted another one"));
    }
}

fn is_race(submits: &[(Op<'_>, &Submit)]) -> bool {
    // Submissions are in the order of their requests, and each client waits for an answer before it asks again.
    let meets = |one: &Op<'_>, two: &Op<'_>| one.to_ns.is_none_or(|to| two.from_ns < to);
    submits.iter().enumerate().any(|(i, (one, _))| submits[i + 1..].iter().any(|(two, _)| meets(one, two)))
}

/// The first record that shows that a job exists.
fn first_seen(evidence: &Evidence) -> HashMap<&str, RecordIndex> {
    let mut first_seen = HashMap::new();
    for (at, record) in evidence.records() {
        if let Body::Ok(Reply::List(listed)) = &record.body {
            for job in &listed.jobs {
                first_seen.entry(job.as_str()).or_insert(at);
            }
        } else if let Some(job) = observations::exists(record) {
            first_seen.entry(job).or_insert(at);
        }
    }
    first_seen
}

/// All acknowledged submissions name one job with one payload, and at most one of them created the job.
fn check_one_job(judge: &mut Judge<'_>, subject: &str, submits: &[(Op<'_>, &Submit)]) {
    let mut first: Option<(RecordIndex, &Submit, &SubmitReply)> = None;
    let mut creator: Option<RecordIndex> = None;

    for (op, submit) in submits {
        let Some(Reply::Submit(reply)) = op.reply() else { continue };
        let at = op.last_record();

        // Compare the job id and the payload with those of the first acknowledged submission.
        let (first_at, first, first_reply) = *first.get_or_insert((at, submit, reply));
        let lines = judge.lines(first_at, at);
        if first_reply.job != reply.job {
            judge.invalid(format!("{lines}: {subject} names jobs {} and {}", first_reply.job, reply.job));
        } else if first.payload != submit.payload {
            let payloads = (&first.payload, &submit.payload);
            judge.invalid(format!("{lines}: {subject} was accepted with payloads {} and {}", payloads.0, payloads.1));
        }

        // Only one response may report the job as newly created.
        if !reply.existing {
            if let Some(creator) = creator {
                judge.invalid(format!(
                    "{}, {}: {subject} made job {} twice",
                    judge.line(creator),
                    judge.line(at),
                    reply.job
                ));
            }
            creator = Some(at);
        }
    }
}
