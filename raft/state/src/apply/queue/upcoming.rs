//! Predicts the state after a submission that is about to be proposed.
//!
//! An idle cluster schedules on this state, so that the job's assignment goes into the same log entry as its
//! submission. The log keeps their order, and `apply` checks the assignment like any other. If the submission is
//! refused, so is the assignment.

use crate::command::{Command, Envelope};
use crate::model::ids::Millis;
use crate::state::State;

impl State {
    /// Whether a job that is submitted now may be assigned at once: a worker has a free slot, and no job waits for one.
    pub fn can_assign_immediately(&self) -> bool {
        !self.indexes.available.is_empty() && self.indexes.queue.is_empty()
    }

    /// The state after the next entry of the log, which has this index, stamp and content. `None` if the entry does
    /// more than submit jobs.
    #[must_use]
    pub fn after_submissions(&self, index: u64, at: Millis, commands: &[Envelope]) -> Option<Self> {
        let submits =
            |envelope: &Envelope| matches!(envelope.command, Command::SubmitJob(_) | Command::SubmitWithOptions(_));
        if !commands.iter().all(submits) {
            return None;
        }

        let mut next = self.clone();
        for (offset, command) in (0..).zip(commands) {
            next.apply(index, offset, at, command);
        }
        Some(next)
    }
}
