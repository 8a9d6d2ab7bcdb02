//! Keeps the outcomes of unsafe commands for their repeats ([`crate::request`]).

use crate::format::extensions::Extensions;
use crate::model::{
    ids::{Caller, Millis, RequestId},
    outcome::{Outcome, Refusal},
    registry::IDEMPOTENCY_KEY_TTL_MS,
    request::{OUTCOME_RETENTION_MS, PIN_LEVEL, PIN_STEP, RequestOutcome},
};
use crate::state::State;

/// Maximum number of expired outcomes deleted per command.
const OUTCOMES_PER_COMMAND: usize = 64;
/// Beyond this number of outcomes, a claimed idempotency key is kept only as long as other outcomes.
const MAX_LASTING_OUTCOMES: usize = 100_000;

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

    /// Checks that no job, pipeline or other request has used an idempotency key. The caller has ruled out a repeat.
    pub(crate) fn check_key_unused(&self, caller: Caller, key: &str) -> Result<(), Refusal> {
        let has_job =
            |job| self.job(job).is_some() || self.tombstones.get(&job).is_some_and(|kept| kept.until > self.stamp());
        let is_used = self.job_with_key(caller, key).is_some_and(has_job)
            || self.pipeline_with_key(caller, key).is_some_and(|pipeline| self.pipelines.contains(&pipeline))
            || self.pinned_selector(caller, RequestId::of_key(key)).is_some();
        if is_used && self.feature_level() >= PIN_LEVEL { Err(Refusal::KeyReused) } else { Ok(()) }
    }

    pub(crate) fn put_request_outcome(&mut self, caller: Caller, id: RequestId, outcome: Outcome, claims_key: bool) {
        self.remove_request_outcome(caller, id);

        let is_lasting = claims_key && self.request_outcomes.len() < MAX_LASTING_OUTCOMES;
        let retained_from = self.stamp().plus(if is_lasting { IDEMPOTENCY_KEY_TTL_MS } else { 0 });
        let row = RequestOutcome { outcome, retained_from, extensions: Extensions::default() };
        self.indexes.request_outcomes.insert((retained_from, caller, id));
        self.request_outcomes.put((caller, id), row, &mut self.dirty);
    }

    /// Deletes a batch of the outcomes whose retention has ended. A jump of the cluster's clock does not count as
    /// elapsed time.
    pub(in crate::state) fn delete_expired_outcomes(&mut self, stamp: Millis) {
        for _ in 0..OUTCOMES_PER_COMMAND {
            let Some(&(retained_from, caller, id)) = self.indexes.request_outcomes.get_min() else { return };
            if stamp < self.as_timer(retained_from).plus(OUTCOME_RETENTION_MS) {
                return;
            }
            self.remove_request_outcome(caller, id);
        }
    }

    pub(in crate::state) fn rebuild_request_outcomes(&mut self) {
        for (&(caller, id), row) in self.request_outcomes.iter() {
            self.indexes.request_outcomes.insert((row.retained_from, caller, id));
        }
    }

    fn remove_request_outcome(&mut self, caller: Caller, id: RequestId) {
        let Some(row) = self.request_outcomes.get(&(caller, id)) else { return };
        self.indexes.request_outcomes.remove(&(row.retained_from, caller, id));
        self.request_outcomes.remove(&(caller, id), &mut self.dirty);
    }
}
