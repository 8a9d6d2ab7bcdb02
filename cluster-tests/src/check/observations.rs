//! Collects all observations of each job's state: from reads, from streams that watch a job, and from events.

use std::collections::{BTreeMap, HashMap};

use super::transitions::JobStatus;
use crate::history::{
    Body, Event, EventPosition, Evidence, JobState, JobView, Note, Op, Outcome, Record, RecordIndex, Reply, Request,
};

/// A job's status as a client saw it.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    pub at: RecordIndex,
    pub status: JobStatus,
    /// The log position after which the job had this status, if known.
    pub position: Option<EventPosition>,
    /// When the status was requested, if this is the answer to a read of the newest state.
    pub asked_ns: Option<u64>,
}

/// Stands for the last event of a log entry: a read at an index sees the whole entry.
const END_OF_ENTRY: u32 = u32::MAX;

pub type Observations<'a> = BTreeMap<&'a str, Vec<Observation>>;

/// All observations of each job, in the order of time.
pub fn observations(evidence: &Evidence) -> Observations<'_> {
    let reads = evidence.ops().filter(|op| is_linearizable(op.request));
    let asked: HashMap<RecordIndex, u64> = reads.filter_map(|op| Some((op.returned?, op.from_ns))).collect();

    let mut jobs: BTreeMap<&str, Vec<Observation>> = BTreeMap::new();
    for (at, record) in evidence.records() {
        let seen = match &record.body {
            Body::Ok(Reply::Get(job_view)) | Body::Note(Note::Watched(job_view)) => {
                status_of(job_view).map(|status| (status, record.index.map(|index| (index, END_OF_ENTRY))))
            }
            Body::Note(Note::Event(event)) => status_after(event).map(|status| (status, Some(event.at))),
            _ => None,
        };

        if let Some((status, position)) = seen {
            jobs.entry(&record.key).or_default().push(Observation {
                at,
                status,
                position,
                asked_ns: asked.get(&at).copied(),
            });
        }
    }
    jobs
}

/// The first observation in which a job has ended.
pub fn first_end<'a>(observations: &'a Observations<'_>, job: &str) -> Option<&'a Observation> {
    observations.get(job)?.iter().find(|observation| observation.status.state.is_terminal())
}

/// The first observation in which a job is no longer pending.
pub fn first_not_pending<'a>(observations: &'a Observations<'_>, job: &str) -> Option<&'a Observation> {
    observations.get(job)?.iter().find(|observation| observation.status.state != JobState::Pending)
}

/// The status that a read shows, if the job exists.
pub fn status_of(job_view: &JobView) -> Option<JobStatus> {
    job_view.state.map(|state| JobStatus { state, attempt: job_view.attempt })
}

/// The status of a job after an event.
pub fn status_after(event: &Event) -> Option<JobStatus> {
    let state = match event.kind.as_str() {
        "job_submitted" | "job_requeued" => JobState::Pending,
        "job_scheduled" => JobState::Scheduled,
        "job_started" => JobState::Running,
        "job_ended" => event.state?,
        _ => return None,
    };
    Some(JobStatus { state, attempt: event.attempt })
}

/// The job's id, if this record shows that the job exists.
pub fn exists(record: &Record) -> Option<&str> {
    let exists = match &record.body {
        Body::Ok(Reply::Get(job_view)) | Body::Note(Note::Watched(job_view)) => job_view.state.is_some(),
        Body::Note(Note::Event(event)) => status_after(event).is_some(),
        Body::Note(Note::Witness(_)) => true,
        _ => false,
    };
    exists.then_some(record.key.as_str())
}

/// The state in which the job had ended, if that is why a cancel was refused.
pub fn refused_as_ended<'a>(op: &Op<'a>) -> Option<&'a str> {
    let (Request::Cancel, Outcome::Fail(failure)) = (op.request, op.outcome) else { return None };
    failure.message.rsplit_once("has already ended: ").map(|(_, state)| state)
}

/// Whether the cluster must answer this request from its newest state.
pub fn is_linearizable(request: &Request) -> bool {
    !matches!(request, Request::Get(how) | Request::List(how) if how.stale)
}
