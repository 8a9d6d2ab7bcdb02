//! Finds the attempts that were on their way to an agent when it was killed.
//!
//! The next agent cannot name them, because they never arrived. But it can say that it names every attempt that may
//! have had a process. Then the others need not wait for their leases, and cost their jobs nothing.

use std::collections::BTreeSet;

use crate::command::{Command, OpenSession};
use crate::model::ids::AttemptRef;
use crate::state::State;

/// Maximum number of attempts that are freed in this way. An agent has few others on their way to it.
const MAX_FREED: usize = 1_000;

impl State {
    /// Commands that decline the attempts of the last session that never had a process, if the new session names that
    /// session, and with it all other attempts. Propose them once the new session is open, so that no job returns to
    /// the agent that was killed.
    ///
    /// That word counts only on the machine on which the last session ran, and since its last start. Elsewhere, the
    /// agent's data directory could be a copy that is older than a process that still runs. It does not count against
    /// the start of a process that is known here, nor for an attempt from before a recovery, whose end may be lost.
    #[must_use]
    pub fn never_started(&self, open: &OpenSession) -> Vec<Command> {
        let last = self.worker(open.on.worker).filter(|last| open.previous == Some(last.session));
        let Some(last) = last.filter(|last| !last.boot_id.is_empty() && last.boot_id == open.info.boot_id) else {
            return Vec::new();
        };
        let by = last.session_ref();
        let named: BTreeSet<_> = open.adopted.iter().chain(&open.dead).collect();
        let own = self.live_attempts(last.id).filter(|attempt| attempt.session == last.session);
        let never_started = own.filter(|attempt| {
            attempt.started_at.is_none() && !named.contains(&attempt.id) && !self.is_from_before_recovery(attempt)
        });
        let decline = |attempt: AttemptRef| {
            let reason = "its agent was killed before it got the job".to_string();
            Command::JobDeclined { attempt, by, reason }
        };
        never_started.take(MAX_FREED).map(|attempt| decline(attempt.id)).collect()
    }
}
