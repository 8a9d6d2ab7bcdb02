//! A sequential model of one job.
//!
//! The scheduler changes a job without a client asking for it. So the state of the model is the set of all statuses
//! that the job may have by now, and an answer is right if it fits one of them.

use std::fmt::{self, Display};

use super::search::Model;
use crate::{
    check::transitions::{self, JobStatus},
    history::JobState::{self, Cancelled, Failed, Pending, Running, Scheduled, Succeeded, Timeout},
};

/// An operation on a job, with its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Submit {
        /// Whether the answer says that the job existed before.
        existing: bool,
    },
    /// A submission with an idempotency key was answered with this job's id, so the job exists.
    Known,
    /// The job was read. `None` if there was no such job.
    Read(Option<JobStatus>),
    /// A cancel was accepted, and this was the job's state after it. `None` if the outcome is unknown.
    Cancel(Option<JobState>),
}

impl Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Submit { existing: false } => f.write_str("submitted as new"),
            Self::Submit { existing: true } => f.write_str("submitted"),
            Self::Known => f.write_str("named"),
            Self::Read(None) => f.write_str("read as absent"),
            Self::Read(Some(status)) => write!(f, "read as {status}"),
            Self::Cancel(Some(state)) => write!(f, "cancelled as {state:?}"),
            Self::Cancel(None) => f.write_str("perhaps cancelled"),
        }
    }
}

const STATES: [JobState; 7] = [Pending, Scheduled, Running, Succeeded, Failed, Cancelled, Timeout];
/// Reads must show attempt numbers below this one, so that a [`Set`] fits into its integer.
pub const MAX_ATTEMPT: u32 = 8;
/// The bit of a [`Set`] that stands for a job that does not exist. Each bit below it stands for one [`Job`].
const ABSENT: usize = STATES.len() * (MAX_ATTEMPT as usize + 1) * 2;

/// A set of possible jobs, with one bit for each.
pub type Set = u128;

/// The model of a job. It computes once which states are reachable from which.
#[derive(Clone, Debug)]
pub struct JobModel {
    /// For each bit: all bits that the job can reach without a request from a client.
    reach: Vec<Set>,
}

/// A job that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Job {
    status: JobStatus,
    /// Whether a cancel was accepted.
    cancel: bool,
}

impl Job {
    fn bit(self) -> usize {
        (self.status.attempt as usize * STATES.len() + self.status.state as usize) * 2 + usize::from(self.cancel)
    }

    fn of(bit: usize) -> Self {
        let place = bit / 2;
        let cancel = bit % 2 == 1;
        let attempt = u32::try_from(place / STATES.len()).unwrap_or(MAX_ATTEMPT);
        Self { status: JobStatus { state: STATES[place % STATES.len()], attempt }, cancel }
    }

    /// Whether the cluster may take this step by itself. A job with an accepted cancel finishes its current attempt and
    /// is then `Cancelled`.
    fn may_become(self, next: Self) -> bool {
        let permitted = match (self.cancel, next.status.state) {
            (false, state) => state != Cancelled,
            (true, state) => self.status.state != Pending && matches!(state, Running | Cancelled),
        };
        self.cancel == next.cancel && permitted && transitions::follows(self.status, next.status)
    }

    /// The job after an accepted cancel. `None` if the cluster must refuse the cancel.
    fn cancelled(self) -> Option<Self> {
        let state = match self.status.state {
            Pending => Cancelled,
            state @ (Scheduled | Running | Cancelled) => state,
            Succeeded | Failed | Timeout => return None,
        };
        Some(Self { status: JobStatus { state, ..self.status }, cancel: true })
    }
}

fn jobs(set: Set) -> impl Iterator<Item = Job> {
    (0..ABSENT).filter(move |bit| set & 1 << bit != 0).map(Job::of)
}

fn set_of(jobs: impl IntoIterator<Item = Job>) -> Set {
    jobs.into_iter().fold(0, |set, job| set | 1 << job.bit())
}

impl Default for JobModel {
    fn default() -> Self {
        let mut reach: Vec<Set> = (0..ABSENT)
            .map(|from| {
                let next = (0..ABSENT).filter(|&to| Job::of(from).may_become(Job::of(to)));
                next.fold(1 << from, |set, to| set | 1 << to)
            })
            .collect();

        // Compute the transitive closure of these steps.
        loop {
            let further =
                |set: Set| (0..ABSENT).filter(|bit| set & 1 << bit != 0).fold(set, |all, bit| all | reach[bit]);
            let next: Vec<Set> = reach.iter().copied().map(further).collect();
            if next == reach {
                return Self { reach };
            }
            reach = next;
        }
    }
}

impl Model for JobModel {
    type State = Set;
    type Op = Action;

    fn first(&self) -> Set {
        1 << ABSENT
    }

    fn step(&self, state: &Set, action: &Action) -> Option<Set> {
        // Split the set into the case that the job does not exist yet, and the statuses that it may have if it does.
        let absent = *state & 1 << ABSENT;
        let existing_jobs = *state & !(1 << ABSENT);
        let new = Job { status: JobStatus { state: Pending, attempt: 0 }, cancel: false };
        let created = if absent == 0 { 0 } else { 1 << new.bit() };

        // Apply the operation, and keep only the cases that agree with its result.
        let after = match *action {
            // The client's request may have been sent twice, so the job may be new although the answer says that it
            // existed.
            Action::Submit { existing: true } => created | existing_jobs,
            Action::Submit { existing: false } => created,
            Action::Known => existing_jobs,
            Action::Read(None) => absent,
            Action::Read(Some(status)) if status.attempt >= MAX_ATTEMPT => 0,
            Action::Read(Some(status)) => existing_jobs & set_of([false, true].map(|cancel| Job { status, cancel })),
            Action::Cancel(answer) => {
                let cancelled = jobs(existing_jobs).filter_map(Job::cancelled);
                set_of(cancelled.filter(|job| answer.is_none_or(|state| state == job.status.state)))
            }
        };

        // Until the next operation, the job may take any steps by itself.
        let reachable = jobs(after).fold(after, |set, job| set | self.reach[job.bit()]);
        (reachable != 0).then_some(reachable)
    }
}
