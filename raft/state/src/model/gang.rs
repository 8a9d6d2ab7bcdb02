//! Gangs: jobs that run on several workers at once.
//!
//! A gang is an array ([`crate::array`]) whose tasks, its **members**, start and end together. A member's number is its **rank**.
//! The attempts of all members with the same number are a **round**. Each has a lease and a log like any other attempt.
//!
//! ```text
//! gang in the queue ── StartRound ──► all members live ── one does not succeed ──► the others are taken back
//!        ▲                                   │ all succeed                              │ the last one ends
//!        └──── another round ──────── the round is judged by its Cause ◄────────────────┘
//! ```
//!
//! Only the gang is ever in the queue, and only while no member is live. So two rounds never overlap. A member whose attempt
//! has ended is pending until the round is judged. Then all members end, or none does, and they succeed only together.
//!
//! A gang is one job. It takes one place of a limit, returns the files of all members, and has a required output if any member has.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{
    fit,
    job::{Attempt, EndedBy, Reason, TakenBack},
    provider::Pool,
    registry::SessionRef,
    score::Choice,
    spec::{Constraint, JobSpec},
};
use crate::format::invalid::{Invalid, check};

pub const MAX_MACHINES: u32 = 64;
/// The ports of rounds. They lie below those of outgoing connections, of Kubernetes and the default of `torchrun`.
pub(crate) const PORTS: Range<u16> = 20_000..29_000;

/// The scheduler's decision for one member. The fields are those of `Assign`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub on: SessionRef,
    pub heartbeat: u64,
    pub choice: Choice,
}

/// Why an agent cannot attach a member to rank 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoAccess {
    /// The state has no such attempt, or not yet.
    Unknown,
    /// The attempt is on another worker, or is no member.
    Foreign,
    /// The attempt or that of rank 0 has ended.
    Ended,
}

/// What the end of a member's attempt says about its round. The first kind that occurs in a round decides, because a member that
/// disappears makes the others fail, and their results may arrive first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    Declined,
    /// Its worker was drained, or it was preempted.
    TakenBack,
    Lost,
    /// It has timed out, has run out of memory or could not start.
    Killed,
    FirstFailure,
    /// It has ended without success after the round was over.
    Stopped,
    Succeeded,
}

impl Cause {
    pub(crate) fn of(attempt: &Attempt) -> Self {
        let Some(end) = &attempt.end else { return Self::Stopped };
        match end.reason {
            Reason::TakenBack { why: TakenBack::RoundEnded, .. } => Self::Stopped,
            _ if end.by == EndedBy::Declined => Self::Declined,
            _ if attempt.own_take_back().is_some() => Self::TakenBack,
            _ if end.reason.is_success() => Self::Succeeded,
            Reason::WorkerLost { .. } => Self::Lost,
            Reason::Timeout { .. }
            | Reason::OutOfMemory
            | Reason::ExitedAfterKill { .. }
            | Reason::CouldNotStart { .. } => Self::Killed,
            _ if attempt.taken_back.is_none() => Self::FirstFailure,
            _ => Self::Stopped,
        }
    }
}

/// Checks the size and the spec of a gang.
///
/// # Errors
/// The first field that a gang cannot have.
pub fn check_spec(machines: u32, spec: &JobSpec) -> Result<(), Invalid> {
    check((2..=MAX_MACHINES).contains(&machines), "machines", "2 to 64")?;
    check(fit::image(spec).is_none(), "image", "no image, because the job has machines")?;
    check(fit::pools(spec).next().is_none(), "pool", "no pool, because the job has machines")
}

/// Adds the constraint that keeps a gang from the workers of pools, so that no pool orders machines for a part of it.
pub fn keep_off_pools(spec: &mut JobSpec) {
    let attribute = format!("label.{}", Pool::LABEL);
    let operator = "not_exists".to_owned();
    let constraint = Constraint { attribute, operator, value: String::new() };
    let constraints = &mut spec.extras.get_or_insert_default().constraints;
    if !constraints.contains(&constraint) {
        constraints.insert(0, constraint);
    }
}
