//! The command with which an agent stores the [usage history](crate::history) of an attempt.

use crate::{
    apply::Result,
    command::SaveHistory,
    format::{extensions::Extensions, invalid::check},
    model::{
        files::unknown_bundle,
        history::{AttemptHistory, MAX_GPU_ID_BYTES},
        outcome::{Outcome, Refusal},
    },
    state::State,
};

impl State {
    /// Replaces an attempt's history by a longer one. The attempt may have ended, because its result does not wait for
    /// a slow save.
    pub(in crate::apply) fn save_history(&mut self, save: &SaveHistory) -> Result {
        let id = save.attempt;
        let id_bytes: usize = save.summary.gpus.iter().map(|gpu| gpu.len() + 1).sum();
        check(id_bytes <= MAX_GPU_ID_BYTES, "gpus", "at most 3,200 bytes")?;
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
