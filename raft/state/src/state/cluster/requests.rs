//! Keeps the outcomes of unsafe commands for their repeats ([`crate::request`]).

use crate::format::extensions::Extensions;
use crate::model::{
    ids::{Caller, Millis, RequestId},
    outcome::Outcome,
    request::{OUTCOME_RETENTION_MS, PIN_STEP, RequestOutcome},
};
use crate::state::State;

/// Maximum number of expired outcomes deleted per command.
const OUTCOMES_PER_COMMAND: usize = 64;

impl State {
    pub(crate) fn request_outcome(&self, caller: Caller, id: RequestId) -> Option<&Outcome> {
        self.request_outcomes.get(&(caller, id)).map(|row| &row.outcome)
    }

    /// The selector that an earlier try of the request has pinned.
    pub fn pinned_selector(&self, caller: Caller, request: RequestId) -> Option<&str> {
        match self.request_outcome(caller, request.for_step(PIN_STEP))? {
            Outcome::Pinned { selector } => Some(selector),
            _ => None,
        }
    }

    pub(crate) fn put_request_outcome(&mut self, caller: Caller, id: RequestId, outcome: Outcome) {
        self.remove_request_outcome(caller, id);

        let row = RequestOutcome { outcome, applied_at: self.stamp(), extensions: Extensions::default() };
        self.indexes.request_outcomes.insert((row.applied_at, caller, id));
        self.request_outcomes.put((caller, id), row, &mut self.dirty);
    }

    /// Deletes a batch of the outcomes whose retention has ended. A jump of the cluster's clock does not count as
    /// elapsed time.
    pub(in crate::state) fn delete_expired_outcomes(&mut self, stamp: Millis) {
        for _ in 0..OUTCOMES_PER_COMMAND {
            let Some(&(applied_at, caller, id)) = self.indexes.request_outcomes.get_min() else { return };
            if stamp < self.as_timer(applied_at).plus(OUTCOME_RETENTION_MS) {
                return;
            }
            self.remove_request_outcome(caller, id);
        }
    }

    pub(in crate::state) fn rebuild_request_outcomes(&mut self) {
        for (&(caller, id), row) in self.request_outcomes.iter() {
            self.indexes.request_outcomes.insert((row.applied_at, caller, id));
        }
    }

    fn remove_request_outcome(&mut self, caller: Caller, id: RequestId) {
        let Some(row) = self.request_outcomes.get(&(caller, id)) else { return };
        self.indexes.request_outcomes.remove(&(row.applied_at, caller, id));
        self.request_outcomes.remove(&(caller, id), &mut self.dirty);
    }
}
