//! S2 and S3: what the witness of a job saw agrees with what the cluster reports.
//!
//! ```text
//! get job a     ok: Cancelled
//! witness       attempt 1 of job a still runs      <- a process has outlived its job
//! ```
//!
//! - An attempt runs on the worker and under the fence that the event `job_scheduled` names.
//! - No process of a job runs after the cluster has reported the job's end. Either the agent has seen all processes
//!   end, or the lease has expired, and the processes are frozen before that. There is one exception, as in
//!   [`overlap`]: processes on a frozen machine live on for a moment when the machine wakes up.
//! - A job ends as its process did. Jobs with a known run time exit with code 0, and no fault may use up all their
//!   attempts. So they end as `Succeeded`, or as `Cancelled` if a client asked for that.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{
    Judge,
    events::{EventLog, MAX_STREAM_LAG_NS, ReceivedEvent},
    observations,
    overlap::{self, Marks},
    timeline,
    transitions::JobStatus,
};
use crate::history::{Body, Evidence, JobState, Mark, MarkKind, Note, RecordIndex, Reply, Request, WITNESS_PREFIX};

/// An observation of a job that has ended.
#[derive(Clone, Copy, Debug)]
struct End {
    at: RecordIndex,
    status: JobStatus,
    /// The job's exit code. The outer `None` means that the record does not show exit codes.
    code: Option<Option<i32>>,
}

/// The observed ends of each job, in the order of time.
type Ends<'a> = BTreeMap<&'a str, Vec<End>>;

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let marks = overlap::marks(evidence);
    let ends = ends(evidence);
    if check_assignments(evidence, judge, &marks) > 0 {
        judge.judged_promise("S3");
    }
    check_no_process_outlives(evidence, judge, &marks, &ends);
    if check_outcomes(evidence, judge, &marks, &ends) > 0 {
        judge.judged_promise("S2");
    }
}

/// Collects the observed ends of all jobs.
fn ends(evidence: &Evidence) -> Ends<'_> {
    let mut ends: Ends<'_> = BTreeMap::new();
    for (at, record) in evidence.records() {
        let seen = match &record.body {
            Body::Ok(Reply::Get(job_view)) | Body::Note(Note::Watched(job_view)) => {
                observations::status_of(job_view).map(|known| (known, Some(job_view.exit_code)))
            }
            Body::Note(Note::Event(event)) => observations::status_after(event).map(|status| (status, None)),
            _ => None,
        };
        if let Some((status, code)) = seen.filter(|(status, _)| status.state.is_terminal()) {
            ends.entry(&record.key).or_default().push(End { at, status, code });
        }
    }
    ends
}

/// Checks that each attempt ran on the worker to which it was scheduled. Returns the number of attempts.
fn check_assignments(evidence: &Evidence, judge: &mut Judge<'_>, marks: &BTreeMap<&str, Marks<'_>>) -> usize {
    let log = EventLog::of(evidence);
    let scheduled = log.events.values().filter(|received| received.event.kind == "job_scheduled");
    let scheduled: HashMap<(&str, u32), &ReceivedEvent<'_>> =
        scheduled.map(|received| ((received.job, received.event.attempt), received)).collect();

    let history_end_ns = evidence.end_ns();
    let covered = log.covered();
    // Whether a missing `job_scheduled` event is a violation. The streams must have no hole, and must either have
    // passed the attempt's fence or have had enough time to deliver the event.
    let must_be_received = |t_ns: u64, mark: &Mark| match covered[..] {
        [((0, 0), covered_through)] => {
            (mark.fence, u32::MAX) <= covered_through || t_ns.saturating_add(MAX_STREAM_LAG_NS) <= history_end_ns
        }
        _ => false,
    };

    let mut judged = 0;
    for (job, marks) in marks {
        for &(at, t_ns, mark) in marks {
            // Count each attempt once, by its first mark.
            if mark.mark != MarkKind::Start {
                continue;
            }
            judged += 1;

            let line = judge.line(at);
            let attempt = mark.attempt;
            let fence = mark.fence;
            let description = format!("attempt {attempt} of job {job} ran at {:?} under fence {fence}", mark.worker);

            // The mark must name the worker and the fence of the event that scheduled the attempt.
            match scheduled.get(&(*job, attempt)) {
                Some(received) if (received.event.at.0, &received.event.worker) != (fence, &mark.worker) => {
                    let event_line = judge.line(received.at);
                    let target = &received.event.worker;
                    let text = format!("{description}, and was scheduled to {target:?} at {}", received.event.at.0);
                    judge.invalid(format!("{event_line}, {line}: {text}"));
                }
                None if must_be_received(t_ns, mark) => {
                    judge.invalid(format!("{line}: {description}, and no stream tells that it was scheduled"));
                }
                _ => {}
            }
        }
    }
    judge.judged(judged);
    judged
}

/// No process of a job runs after the job's end was observed.
fn check_no_process_outlives(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    marks: &BTreeMap<&str, Marks<'_>>,
    ends: &Ends<'_>,
) {
    // Find the first record that shows each job as ended: a read, an event, or a cancel that came too late.
    let mut first_ends: HashMap<&str, RecordIndex> =
        ends.iter().filter_map(|(job, ends)| Some((*job, ends.first()?.at))).collect();
    for op in evidence.ops().filter(|op| observations::refused_as_ended(op).is_some()) {
        if let Some(answered) = op.returned {
            let first = first_ends.entry(op.key).or_insert(answered);
            *first = answered.min(*first);
        }
    }

    let wakes = timeline::wakes(evidence);
    for (job, marks) in marks {
        let Some(&end) = first_ends.get(job) else { continue };
        let end_ns = evidence.record(end).t_ns;

        // Find each attempt's last mark after the job's end. Marks just after a frozen machine wakes up are excused.
        let mut late_marks: BTreeMap<u32, (RecordIndex, u64)> = BTreeMap::new();
        for (at, t_ns, mark) in marks.iter().filter(|(_, t_ns, _)| *t_ns > end_ns) {
            if !timeline::within(&wakes, &mark.worker, *t_ns) {
                late_marks.insert(mark.attempt, (*at, *t_ns));
            }
        }

        for (attempt, (at, t_ns)) in late_marks {
            let lines = judge.lines(end, at);
            let late_ms = (t_ns - end_ns) / 1_000_000;
            judge.invalid(format!("{lines}: attempt {attempt} of job {job} ran {late_ms} ms after the job had ended"));
        }
    }
}

/// What a job was submitted to do.
#[derive(Clone, Copy, Debug)]
struct Expected {
    /// The job ends by itself, with exit code 0.
    ends: bool,
    /// The job is a witness, which writes marks.
    witnessed: bool,
}

/// Checks that each job's terminal state agrees with its submission and its marks. Returns how many jobs have ended.
fn check_outcomes(
    evidence: &Evidence,
    judge: &mut Judge<'_>,
    marks: &BTreeMap<&str, Marks<'_>>,
    ends: &Ends<'_>,
) -> usize {
    // A job may be `Cancelled` only after a cancel request that did not certainly fail.
    let mut first_cancels: HashMap<&str, u64> = HashMap::new();
    for op in evidence.ops().filter(|op| matches!(op.request, Request::Cancel) && !op.failed()) {
        first_cancels.entry(op.key).or_insert(op.from_ns);
    }

    let mut judged = 0;
    for (job, expected) in expectations(evidence) {
        let Some(ends) = ends.get(job) else { continue };
        judged += 1;
        let marks: &[(RecordIndex, u64, &Mark)] = marks.get(job).map_or(&[], Vec::as_slice);

        // Many records may show the same end, so each distinct problem is reported once.
        let mut reported: BTreeSet<String> = BTreeSet::new();
        for end in ends {
            let cancelled = first_cancels.get(job).is_some_and(|asked| *asked < evidence.record(end.at).t_ns);
            let wrote = |kind| marks.iter().any(|(.., mark)| (mark.attempt, mark.mark) == (end.status.attempt, kind));
            if let Some(text) = end.problem(expected, cancelled, wrote)
                && reported.insert(text.clone())
            {
                judge.invalid(format!("{}: job {job} is {} {text}", judge.line(end.at), end.status));
            }
        }
    }
    judge.judged(judged);
    judged
}

/// What each job was submitted to do. If a job was submitted several times, only what all submissions share counts.
fn expectations(evidence: &Evidence) -> BTreeMap<&str, Expected> {
    let mut jobs: BTreeMap<&str, Expected> = BTreeMap::new();
    for op in evidence.ops().filter(|op| !op.failed()) {
        if let Request::Submit(submit) = op.request {
            let job = jobs.entry(op.key).or_insert(Expected { ends: true, witnessed: true });
            job.ends &= submit.run_ms.is_some();
            job.witnessed &= submit.payload.starts_with(WITNESS_PREFIX);
        }
    }
    jobs
}

impl End {
    /// Explains why the job should not have ended in this state, or returns `None` if the state is right. `wrote` tells
    /// whether the last attempt wrote a mark of the given kind.
    fn problem(&self, expected: Expected, cancelled: bool, wrote: impl Fn(MarkKind) -> bool) -> Option<String> {
        let text = match self.status.state {
            JobState::Cancelled if cancelled => return None,
            JobState::Cancelled => "and nobody asked for that".to_owned(),
            JobState::Succeeded if expected.witnessed && !wrote(MarkKind::End) => {
                "and its witness never came to its end".to_owned()
            }
            JobState::Succeeded if self.code.is_none_or(|code| code == Some(0)) => return None,
            _ => match self.code {
                Some(Some(code)) => format!("with exit code {code}, and was made to end with 0"),
                _ => "and was made to end with exit code 0".to_owned(),
            },
        };
        (expected.ends || self.status.state == JobState::Cancelled).then_some(text)
    }
}
