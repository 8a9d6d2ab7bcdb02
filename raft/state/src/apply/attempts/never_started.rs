//! Finds the attempts that were on their way to an agent when it was killed.
//!
//! The next agent process cannot report these attempts, because they never arrived. But it can declare that its report
//! covers every attempt that may have had a process. All other attempts can then end before their leases expire, and
//! without using a retry.

use std::collections::BTreeSet;

use crate::command::{Command, OpenSession};
use crate::model::{ids::AttemptRef, registry::SessionRef};
use crate::state::State;

/// Maximum number of undelivered attempts that are declined when an agent restarts. Usually only a few are in flight.
const MAX_FREED: usize = 1_000;
/// From this level on, `OpenSession` itself declines the attempts.
const ATOMIC_LEVEL: u32 = 8;
pub(super) const REASON: &str = "its agent was killed before it got the job";

impl State {
    /// Whether `OpenSession` itself declines the attempts that its agent never got.
    #[must_use]
    pub fn open_session_declines(&self) -> bool {
        self.feature_level() >= ATOMIC_LEVEL
    }

    /// The declines that a node must propose because `open` does not include them at this feature level. Propose them
    /// after the new session is open, so that no job returns to the killed agent. If they are lost, the leases expire.
    #[must_use]
    pub fn decline_never_started(&self, open: &OpenSession) -> Vec<Command> {
        if self.open_session_declines() {
            return Vec::new();
        }

        let decline = |(attempt, by)| Command::JobDeclined { attempt, by, reason: REASON.to_string() };
        self.never_started(open).into_iter().map(decline).collect()
    }

    /// The attempts that `open` itself declines. Call this before the worker's row gets the new session.
    pub(super) fn declined_by(&self, open: &OpenSession) -> Vec<(AttemptRef, SessionRef)> {
        if self.open_session_declines() { self.never_started(open) } else { Vec::new() }
    }

    /// The previous session's attempts that never had a process, each with that session. By naming the previous
    /// session, the agent declares that `open` lists all other attempts.
    ///
    /// The declaration is trusted only if the boot id is unchanged. Otherwise the agent's data directory could be a
    /// stale copy that misses a running process. It is also ignored for an attempt whose start is recorded, and for an
    /// attempt from before a recovery, whose result may be lost.
    fn never_started(&self, open: &OpenSession) -> Vec<(AttemptRef, SessionRef)> {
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
        never_started.take(MAX_FREED).map(|attempt| (attempt.id, by)).collect()
    }
}
