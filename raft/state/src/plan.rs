//! The decisions of the scheduler ([`crate::plan()`]).

use std::sync::Arc;

use crate::{
    blocked::Blocked,
    command::Command,
    ids::{JobId, Millis, WorkerId},
    reserved::Reservation,
    usage::RecentUsage,
};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Commands to propose: assigns, preemptions, drains whose deadline has passed, and workers that are no longer set
    /// aside. Propose them only in the term of the [`crate::Liveness`] that the plan was based on.
    pub commands: Vec<Command>,
    /// Workers whose gateways must ask for a heartbeat, because jobs wait for it. Each plan names them again until the
    /// heartbeat has arrived.
    pub ask_heartbeat: Vec<WorkerId>,
    /// Jobs that could be assigned, but wait for a better worker to answer.
    pub awaiting_better: Vec<JobId>,
    /// Classes that found no room.
    pub(crate) blocked: Blocked,
    /// What is reserved for waiting jobs.
    pub(crate) reservations: Arc<[Reservation]>,
    /// The usage of queues and users, with what this plan assigns.
    pub(crate) recent_usage: RecentUsage,
    /// When to plan again, unless something else triggers a plan earlier: at the next end of a backoff, deadline of a
    /// drain or end of a set-aside period, soon if jobs wait for a heartbeat, or at once if this plan ended early or
    /// released a reservation.
    pub wake_at: Option<Millis>,
}

impl Plan {
    /// The jobs that the plan assigns, or for which it makes room.
    pub fn jobs(&self) -> impl Iterator<Item = JobId> {
        self.commands.iter().filter_map(subject)
    }
}

/// The job that a decision is about.
pub(crate) fn subject(command: &Command) -> Option<JobId> {
    match command {
        Command::Assign { job, .. } | Command::AssignAhead { job, .. } | Command::StartTask { array: job, .. } => {
            Some(*job)
        }
        Command::Preempt { for_job, .. } => Some(*for_job),
        _ => None,
    }
}
