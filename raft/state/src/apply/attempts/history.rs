//! The command with which an agent stores the [usage history](crate::history) of an attempt.

use crate::{
    apply::Result,
    command::SaveHistory,
    format::{extensions::Extensions, invalid::check},
    model::{
        files::unknown_bundle,
        history::{AttemptHistory, HistorySummary},
        outcome::{Outcome, Refusal},
    },
    state::State,
};

impl State {
    /// Replaces an attempt's history by a longer one. The attempt may have ended, because its result does not wait for
    /// a slow save.
    pub(in crate::apply) fn save_history(&mut self, save: &SaveHistory) -> Result {
        let id = save.attempt;
        let HistorySummary { gpus, gpu_phases, .. } = &save.summary;
        let ids_fit = gpus.iter().all(|gpu| gpu.len() <= HistorySummary::MAX_GPU_ID_BYTES);
        check(gpus.len() <= HistorySummary::MAX_GPUS && ids_fit, "gpus", "at most 32 ids of at most 48 bytes")?;
        check(gpu_phases.len() <= HistorySummary::MAX_GPU_PHASES, "gpu_phases", "at most 96")?;
        if self.known_attempt(id)?.worker != save.worker {
            return Err(Refusal::StaleFence { attempt: id });
        }

        let stored = self.attempt_history(id.job, id.attempt);
        if stored.is_some_and(|stored| stored.summary.duration_ms >= save.summary.duration_ms) {
            return Ok(Outcome::Unchanged);
        }

        let digest = save.bundle.info.digest;
        self.with_bundle(Some(save.bundle.clone()), None, |state| {
            state.bundle(&digest).ok_or_else(|| unknown_bundle(&digest))?;
            let history = AttemptHistory { digest, summary: save.summary.clone(), extensions: Extensions::default() };
            state.put_attempt_history(id.job, id.attempt, history);
            Ok(Outcome::Done)
        })
    }
}
