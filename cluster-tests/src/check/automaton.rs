//! S2: a job changes its state only as permitted, and a terminal state is final. S8: after an acknowledged cancel, a
//! job ends only as `Cancelled`.
//!
//! ```text
//! get job a     ok: Succeeded in attempt 1
//! get job a     ok: Running in attempt 2       <- a terminal state was not final
//! ```
//!
//! The checker orders the observations of a job in two ways. The first is by log position. The second is by real time:
//! a read that was answered before another one was sent comes first. It also checks that
//!
//! - a stream of all events shows every single step;
//! - a cancel that is refused because the job has ended names the state in which the job ended;
//! - a client that waits for a job never sees the job go back, and is told its end in time.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{
    Judge, flows,
    observations::{self, Observation, Observations},
    timeline,
    transitions::{self, JobStatus},
};
use crate::history::{Body, Evidence, JobState, Note, Op, RecordIndex, Reply, Request};

/// How soon a waiting client must learn that its job has ended, even under faults. The client may have to try several
/// nodes.
const END_REPORT_TIMEOUT_NS: u64 = 10_000_000_000;
/// How soon a waiting client must learn that its job has ended, if there are no faults. This is shorter than the
/// client's idle timeout, so a reconnect cannot hide a stream that omits the job's end.
const FAULT_FREE_REPORT_TIMEOUT_NS: u64 = 3_000_000_000;
/// A job's end counts as free of faults if the last fault ended at least this long before it. By then, all open streams
/// are on working nodes.
const FAULT_FREE_PERIOD_NS: u64 = 8_000_000_000;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut observations = observations::observations(evidence);
    // Skip arrays: they have no attempts of their own, so the state machine of jobs does not apply.
    let arrays: HashSet<&str> = flows::jobs(evidence).map(|(array, _)| array.as_str()).collect();
    observations.retain(|job, _| !arrays.contains(job));

    for (job, observations) in &observations {
        judge.judged(observations.len());
        check_log_order(judge, job, observations);
    }
    check_real_time_order(evidence, judge);
    check_event_steps(evidence, judge, &arrays);
    check_exit_codes(evidence, judge);
    check_refused_cancels(evidence, judge, &observations);
    check_waiters(evidence, judge, &observations);

    if judge.judged > 0 {
        judge.judged_promise("S2");
    }
    if check_accepted_cancels(evidence, judge, &observations) > 0 {
        judge.judged_promise("S8");
    }
}

/// Compares the observations of a job in the order of their log positions.
fn check_log_order(judge: &mut Judge<'_>, job: &str, observations: &[Observation]) {
    for observation in observations.iter().filter(|observation| !observation.status.is_possible()) {
        judge.invalid(format!("{}: job {job} cannot be {}", judge.line(observation.at), observation.status));
    }

    let mut by_position: Vec<_> =
        observations.iter().filter_map(|observation| Some((observation.position?, observation))).collect();
    by_position.sort_by_key(|(position, _)| *position);
    for pair in by_position.windows(2) {
        let [(position, before), (next_position, after)] = [pair[0], pair[1]];
        if position == next_position && before.status != after.status {
            let lines = judge.lines(before.at, after.at);
            let text = format!("job {job} is {} and {} at index {}", before.status, after.status, position.0);
            judge.invalid(format!("{lines}: {text}"));
        } else if !transitions::reachable(before.status, after.status) {
            report_transition(judge, job, (before.at, before.status), (after.at, after.status));
        }
    }
}

/// Reports a change of status that is not permitted.
fn report_transition(
    judge: &mut Judge<'_>,
    job: &str,
    before: (RecordIndex, JobStatus),
    after: (RecordIndex, JobStatus),
) {
    let lines = judge.lines(before.0, after.0);
    judge.invalid(format!("{lines}: job {job} went from {} to {}", before.1, after.1));
}

/// Compares each linearizable read with the most advanced status that any read had returned before it was sent.
fn check_real_time_order(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut reads: BTreeMap<&str, Vec<(Op<'_>, JobStatus)>> = BTreeMap::new();
    for op in evidence.ops().filter(|op| observations::is_linearizable(op.request)) {
        if let Some(Reply::Get(job_view)) = op.reply()
            && let Some(status) = observations::status_of(job_view)
        {
            reads.entry(op.key).or_default().push((op, status));
        }
    }

    for (job, reads) in reads {
        let mut answered: Vec<_> = reads.iter().collect();
        answered.sort_by_key(|(op, _)| op.to_ns);
        let mut answered = answered.into_iter().peekable();
        let mut furthest: Option<&(Op<'_>, JobStatus)> = None;

        for (op, status) in &reads {
            // Find the most advanced status among the reads that returned before this read was sent.
            while let Some(earlier) = answered.next_if(|(earlier, _)| earlier.precedes(op)) {
                if furthest.is_none_or(|(_, status)| status.progress() < earlier.1.progress()) {
                    furthest = Some(earlier);
                }
            }

            if let Some((earlier, before)) = furthest
                && !transitions::reachable(*before, *status)
            {
                report_transition(judge, job, (earlier.last_record(), *before), (op.last_record(), *status));
            }
        }
    }
}

/// The exit code of a job that has ended does not change.
fn check_exit_codes(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut first: HashMap<&str, (RecordIndex, Option<i32>)> = HashMap::new();
    for (at, record) in evidence.records() {
        let (Body::Ok(Reply::Get(job_view)) | Body::Note(Note::Watched(job_view))) = &record.body else { continue };
        if !job_view.state.is_some_and(JobState::is_terminal) {
            continue;
        }

        let (before, known) = *first.entry(&record.key).or_insert((at, job_view.exit_code));
        if known != job_view.exit_code {
            let lines = judge.lines(before, at);
            let text = format!("job {} ended with exit code {known:?}, and with {:?}", record.key, job_view.exit_code);
            judge.invalid(format!("{lines}: {text}"));
        }
    }
}

/// Each event of a job is the next permitted step after the previous event of the same stream.
fn check_event_steps(evidence: &Evidence, judge: &mut Judge<'_>, arrays: &HashSet<&str>) {
    let mut sees_all_steps: HashMap<u32, bool> = HashMap::new();
    let mut last: HashMap<(u32, &str), (RecordIndex, JobStatus)> = HashMap::new();
    for (at, note) in evidence.notes() {
        let record = evidence.record(at);
        match note {
            Note::Subscribe(how) => {
                sees_all_steps.insert(record.proc, how.kinds.is_empty() && how.worker.is_none());
            }
            Note::Event(event)
                if sees_all_steps.get(&record.proc) == Some(&true) && !arrays.contains(record.key.as_str()) =>
            {
                let Some(status) = observations::status_after(event) else { continue };
                if let Some(before) = last.insert((record.proc, &record.key), (at, status))
                    && !transitions::follows(before.1, status)
                {
                    report_transition(judge, &record.key, before, (at, status));
                }
            }
            _ => {}
        }
    }
}

/// The last message that each waiting client got about each job.
type LastMessages<'a> = BTreeMap<(u32, &'a str), (RecordIndex, JobStatus)>;

/// Clients that wait for a job see it only go forward, and are told its end in time.
fn check_waiters(evidence: &Evidence, judge: &mut Judge<'_>, observations: &Observations<'_>) {
    let mut last = LastMessages::new();
    for (at, note) in evidence.notes() {
        let Note::Watched(job_view) = note else { continue };
        let Some(status) = observations::status_of(job_view) else { continue };
        let record = evidence.record(at);
        if let Some(before) = last.insert((record.proc, &record.key), (at, status))
            && !transitions::reachable(before.1, status)
        {
            report_transition(judge, &record.key, before, (at, status));
        }
    }

    let (finished, waiting): (LastMessages<'_>, LastMessages<'_>) =
        last.into_iter().partition(|(_, (_, status))| status.state.is_terminal());
    if finished.is_empty() {
        judge.missing("S2", "nobody who waited for a job was told its end");
    }
    check_end_reported_promptly(evidence, judge, observations, &finished);
    check_end_reported_at_all(evidence, judge, observations, &waiting);
}

/// Without faults, a waiting client learns of a job's end soon after any other client does.
fn check_end_reported_promptly(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    observations: &Observations<'_>,
    notified_waiters: &LastMessages<'_>,
) {
    let (faults, _) = timeline::faults(evidence);
    let is_disturbed = |from_ns: u64, to_ns: u64| {
        faults
            .iter()
            .any(|fault| fault.from_ns <= to_ns && fault.to_ns.is_none_or(|end| from_ns <= end + FAULT_FREE_PERIOD_NS))
    };

    for (&(proc, job), &(at, _)) in notified_waiters {
        // The deadline counts from the first time that another client saw the job in a terminal state.
        let is_end_seen_by_another = |observation: &&Observation| {
            observation.status.state.is_terminal() && evidence.record(observation.at).proc != proc
        };
        let Some(end) = observations.get(job).into_iter().flatten().find(is_end_seen_by_another) else { continue };

        let ended_ns = evidence.record(end.at).t_ns;
        let reported_ns = evidence.record(at).t_ns;
        let deadline_ns = ended_ns + FAULT_FREE_REPORT_TIMEOUT_NS;
        if deadline_ns < reported_ns && !is_disturbed(ended_ns, reported_ns) {
            let lines = judge.lines(end.at, at);
            let delay_ms = (reported_ns - ended_ns) / 1_000_000;
            let text = format!("{lines}: job {job} had ended for {delay_ms} ms when the waiting client was notified");
            judge.late(Some(reported_ns - deadline_ns), text);
        }
    }
}

/// Reports clients that still wait at the end of the history, although their job ended long before.
fn check_end_reported_at_all(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    observations: &Observations<'_>,
    waiting: &LastMessages<'_>,
) {
    let history_end_ns = evidence.end_ns();
    for (&(_, job), &(at, status)) in waiting {
        if let Some(end) = observations::first_end(observations, job)
            && evidence.record(end.at).t_ns + END_REPORT_TIMEOUT_NS < history_end_ns
        {
            let lines = judge.lines(at, end.at);
            let text = format!("job {job} has ended, and the last that was told to who waits for it is {status}");
            judge.invalid(format!("{lines}: {text}"));
        }
    }
}

/// If a cancel was refused because the job had ended, the job ended in the state that the answer named, and no later
/// read shows the job as live.
fn check_refused_cancels(evidence: &Evidence, judge: &mut Judge<'_>, observations: &Observations<'_>) {
    for op in evidence.ops() {
        let (Some(state), Some(reported), Some(to_ns)) = (observations::refused_as_ended(&op), op.returned, op.to_ns)
        else {
            continue;
        };

        for Observation { at, status, asked_ns, .. } in observations.get(op.key).into_iter().flatten() {
            let later = asked_ns.is_some_and(|asked| to_ns < asked);
            let has_other_end = status.state.is_terminal() && format!("{:?}", status.state) != state;
            if has_other_end || later && !status.state.is_terminal() {
                let lines = judge.lines(reported, *at);
                let text = format!("job {} was said to have ended as {state}, and is {status}", op.key);
                judge.invalid(format!("{lines}: {text}"));
                break;
            }
        }
    }
}

/// After the log entry that committed a cancel, a job at most finishes its current attempt, and then is `Cancelled`.
/// Returns how many cancels were acknowledged.
fn check_accepted_cancels(evidence: &Evidence, judge: &mut Judge<'_>, observations: &Observations<'_>) -> usize {
    let mut accepted_cancels = 0;
    for op in evidence.ops() {
        let (Request::Cancel, Some(Reply::Cancel(_))) = (op.request, op.reply()) else { continue };
        accepted_cancels += 1;
        let line = judge.answer_line(&op);

        let mut attempt: Option<u32> = None;
        let observations = observations.get(op.key).into_iter().flatten();
        for observation in observations {
            let Observation { at, status, position, asked_ns } = *observation;

            // Order the observation and the cancel by log index if both have one, and otherwise by real time.
            let is_after_cancel = match (position, op.position) {
                (Some((index, _)), Some((_, committed))) => index > committed,
                _ => op.to_ns.is_some_and(|to| asked_ns.is_some_and(|asked| to < asked)),
            };

            let violation = match status.state {
                // Only a job that has not ended can be cancelled. So any other end is wrong, whenever it was observed.
                JobState::Succeeded | JobState::Failed | JobState::Timeout => "ended otherwise",
                JobState::Pending if is_after_cancel => "waits for another attempt",
                _ if is_after_cancel && *attempt.get_or_insert(status.attempt) != status.attempt => {
                    "has another attempt"
                }
                _ => continue,
            };

            let seen = judge.line(at);
            judge.invalid(format!(
                "{line}: the cancel of job {} was acknowledged, and {seen}: it {violation}: {status}",
                op.key
            ));
        }
    }
    accepted_cancels
}
