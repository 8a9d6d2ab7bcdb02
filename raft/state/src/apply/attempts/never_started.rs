//! Finds the attempts that were on their way to an agent when it was killed.
//!
//! The next agent process cannot report these attempts, because they never arrived. But it can declare that its report
//! covers every attempt that may have had a process. All other attempts can then end before their leases expire, and
//! without using a retry.

use std::collections::BTreeSet;

use crate::command::{Command, OpenSession};
use crate::model::ids::AttemptRef;
use crate::state::State;

/// Maximum number of undelivered attempts that are declined when an agent restarts. Usually only a few are in flight.
const MAX_FREED: usize = 1_000;

impl State {
    /// Commands that decline the previous session's attempts that never had a process. By naming the previous session,
    /// the agent declares that `open` lists all other attempts. Propose the commands after the new session is open, so
    /// that no job returns to the killed agent.
    ///
    /// The declaration is trusted only if the boot id is unchanged. Otherwise the agent's data directory could be a
    /// stale copy that misses a running process. It is also ignored for an attempt whose start is recorded, and for an
    /// attempt from before a recovery, whose result may be lost.
    #[must_use]
    pub fn decline_never_started(&self, open: &OpenSession) -> Vec<Command> {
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
