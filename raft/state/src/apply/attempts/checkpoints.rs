//! Records checkpoints, and passes them on to later attempts and retries ([`crate::checkpoint`]).

use crate::{
    apply::Result,
    command::{SaveCheckpoint, validate::MAX_MEMORY_MB},
    format::invalid::truncate,
    model::{
        agent,
        array::TaskState,
        checkpoint::{
            Checkpoint, CheckpointOptions, Checkpoints, Doubt, MAX_LOSS_RESETS, NO_FALLBACK_LEVEL, PROBATION_LEVEL,
            Resume, TRIAL_MS,
        },
        files::{Bundle, unknown_bundle},
        ids::JobId,
        job::{Attempt, Job, JobState, Reason, RetriesUsed},
        outcome::{Outcome, Refusal},
        pipeline::JobOptions,
        spec::JobSpec,
    },
    state::State,
};

/// An agent's error message is cut to this length.
const MAX_ERROR_BYTES: usize = 512;

/// How an attempt has ended, as far as its checkpoint's probation depends on it.
pub(in crate::apply) struct TrialEnd<'a> {
    pub(in crate::apply) reason: &'a Reason,
    /// Whether the job was cancelled or evicted.
    pub(in crate::apply) was_stopped: bool,
    pub(in crate::apply) can_retry: bool,
    /// The run time without the uploads, if the agent has reported it.
    pub(in crate::apply) ran_ms: Option<u64>,
}

impl State {
    pub(in crate::apply) fn save_checkpoint(&mut self, save: &SaveCheckpoint) -> Result {
        let id = save.attempt;
        let attempt = self.known_attempt(id)?;
        let has_ended = !attempt.is_live() && !crate::armed!("bug::late-save-accepted");
        if has_ended || attempt.worker != save.worker {
            return Err(Refusal::StaleFence { attempt: id });
        }
        let Some(key) = self.checkpoint_key(id.job).filter(|_| self.checkpoint_writer(id.job) == id.job) else {
            return Err(Refusal::Forbidden { reason: format!("job {} saves no checkpoints", id.job) });
        };

        let doubt = save.extensions.get(SaveCheckpoint::DOUBT)?;
        let left_by = save.extensions.get(SaveCheckpoint::LEFT_BY)?;
        let is_failing = save.error.is_some() && save.extensions.has(SaveCheckpoint::FAILING);
        let is_on_trial = self.elapsed_ms(attempt) < TRIAL_MS;

        let mut row = self.checkpoints.get(&key).cloned().unwrap_or_default();
        if (id.attempt, save.sequence) <= row.reported {
            return Ok(Outcome::Unchanged);
        }
        row.reported = (id.attempt, save.sequence);
        row.error = save.error.as_deref().map(|error| truncate(error, MAX_ERROR_BYTES));
        row.extensions.remove(Checkpoints::FAILING);
        row = row.with(Checkpoints::FAILING, is_failing.then_some(&()));

        if let Some(digest) = save.digest {
            let new = Checkpoint { digest, job: id.job, attempt: id.attempt, saved_at: self.stamp() };
            if self.is_checkpoint_lost(&new) {
                return Err(unknown_bundle(&digest));
            }
            self.claim_upload(&digest);

            if doubt == Some(Doubt::Unconfirmed) && !crate::armed!("bug::unconfirmed-restored") {
                row.extensions.set(Checkpoints::UNCONFIRMED, &new);
            } else {
                let is_lost = |old: &Checkpoint| self.is_checkpoint_lost(old);
                if self.feature_level() >= NO_FALLBACK_LEVEL {
                    row.push(new, left_by, is_lost);
                } else {
                    row.record(new, doubt.is_some(), is_on_trial, is_lost);
                }
                if !is_on_trial && self.feature_level() >= PROBATION_LEVEL {
                    self.reset_lost_machines(id.job, &mut row);
                }
            }
        }

        self.put_checkpoints(key, row);
        self.release_parts_of((id.job, id.attempt));
        if is_failing {
            self.notify_once_of_failing_saves(self.array_or_job(id.job));
        }
        Ok(Outcome::Done)
    }

    fn elapsed_ms(&self, attempt: &Attempt) -> u64 {
        let end = attempt.end.as_ref().map_or(self.stamp(), |end| end.at);
        attempt.started_at.map_or(0, |started_at| end.0.saturating_sub(started_at.0))
    }

    /// A job that makes progress does not kill its machines, so it gets its retries for lost machines back.
    fn reset_lost_machines(&mut self, writer: JobId, row: &mut Checkpoints) {
        let resets = row.loss_resets().unwrap_or(0);
        if resets >= MAX_LOSS_RESETS || self.job(writer).is_none_or(|job| job.retries.infrastructure == 0) {
            return;
        }
        row.extensions.set(Checkpoints::LOSS_RESETS, &(resets + 1));

        let whole = self.gang_of(writer).unwrap_or(writer);
        let jobs: Vec<_> = self.gang_members(whole).chain(self.job(whole)).cloned().collect();
        for job in jobs {
            self.update_job(Job { retries: RetriesUsed { infrastructure: 0, ..job.retries }, ..job });
        }
    }

    fn notify_once_of_failing_saves(&mut self, job: JobId) {
        let options = self.options_or_default(job);
        if options.notify().is_some() && !options.extensions.has(JobOptions::NOTIFIED_OF_SAVES) {
            self.update_job_options(options.with(JobOptions::NOTIFIED_OF_SAVES, &()), None);
            self.notify_of_failing_saves(job);
        }
    }

    /// Judges the checkpoint from which an ending attempt has resumed. Returns whether the job has fallen back to an
    /// earlier one, and must be requeued without using a retry. For a gang, `attempt` is the one that ended the round.
    pub(in crate::apply) fn review_probation(&mut self, attempt: &Attempt, end: &TrialEnd<'_>) -> bool {
        if self.feature_level() >= NO_FALLBACK_LEVEL {
            return false;
        }
        let Some(key) = self.checkpoint_key(attempt.id.job) else { return false };
        let Some(old) = self.checkpoints.get(&key) else { return false };
        let mut row = old.clone();

        let writer = (self.checkpoint_writer(attempt.id.job), attempt.id.attempt);
        let is_early = end.ran_ms.unwrap_or_else(|| self.elapsed_ms(attempt)) < TRIAL_MS;
        let has_failed_early = is_early && !end.was_stopped && is_program_failure(end.reason);
        let has_fallen_back =
            has_failed_early && end.can_retry && row.fall_back(writer, |old| self.is_checkpoint_lost(old));

        if has_failed_early && !has_fallen_back {
            row.acquit_suspect();
        } else if !has_failed_early && (!is_early || end.reason.is_success() || row.has_save_by(writer)) {
            row.release_suspect();
        }

        if row != *old {
            self.put_checkpoints(key, row);
        }
        has_fallen_back
    }

    /// Stores the checkpoint options of a job that was just inserted. A retry also gets the original's checkpoints.
    pub(in crate::apply) fn attach_checkpoints(
        &mut self,
        id: JobId,
        options: CheckpointOptions,
        resume_from: Option<(JobId, Resume)>,
    ) {
        // A changed pipeline file may name other directories. The paths in the old bundles must still fit.
        let fits = |old: &CheckpointOptions| old.bundle_root().is_some() == options.bundle_root().is_some();
        let resume_from = resume_from.filter(|(original, _)| self.checkpoint_options(*original).is_none_or(fits));

        self.put_checkpoint_options(id, options);
        if let Some((original, resume)) = resume_from {
            self.inherit_checkpoints(id, original, resume);
        }
        self.update_checkpoint_demand(id);
    }

    fn inherit_checkpoints(&mut self, id: JobId, original: JobId, resume: Resume) {
        // A job whose work is complete is run again to repeat that work.
        let has_succeeded = self.job(original).is_some_and(|job| job.state == JobState::Succeeded);
        if has_succeeded && self.outputs_to_recreate(original).next().is_none() {
            return;
        }

        let is_skipped = |number| {
            let position = self.array(id).and_then(|array| array.position(number));
            position.is_some_and(|position| self.task_state(id, position) == TaskState::Succeeded)
        };
        let row_of_retry = |row: &Checkpoints| {
            if self.feature_level() >= NO_FALLBACK_LEVEL {
                row.for_retry(resume, |old| self.is_checkpoint_lost(old))
            } else {
                row.inherited(resume)
            }
        };
        let inherited: Vec<_> = self
            .checkpoint_rows(original)
            .map(|(number, row)| (number, row_of_retry(row)))
            .filter(|(number, row)| !row.kept.is_empty() && !is_skipped(*number))
            .collect();

        for (number, row) in inherited {
            self.put_checkpoints((id, number), row);
        }
    }

    /// Makes a waiting job require a worker that can restore its checkpoint. This cannot happen at the save, because
    /// the resources in a spec must not change while an attempt holds them.
    pub(in crate::apply) fn update_checkpoint_demand(&mut self, job: JobId) {
        if self.checkpoint_options(job).is_none() {
            return;
        }
        let whole = self.gang_of(job).unwrap_or(job);
        if self.is_round_live(whole) || self.job(whole).is_none_or(|job| job.state != JobState::Pending) {
            return;
        }

        let jobs: Vec<_> = self.gang_members(whole).map(|member| member.id).chain([whole]).collect();
        for id in jobs {
            let Some(old) = self.spec(id) else { continue };
            let new = self.spec_with_checkpoint(id, old.clone());
            if new != old {
                self.update_job_options(self.options_or_default(id), Some(&new));
            }
        }
    }

    /// Adds the agent version and the storage that a job's checkpoints require, if it saves any.
    pub(in crate::apply) fn spec_with_checkpoint(&self, job: JobId, mut spec: JobSpec) -> JobSpec {
        if let Some(options) = self.checkpoint_options(job) {
            let needed_mb = (self.input_bytes(job) >> 20).min(MAX_MEMORY_MB);
            spec.resources.storage_mb = spec.resources.storage_mb.max(needed_mb);

            let constraints = &mut spec.extras.get_or_insert_default().constraints;
            agent::require(constraints, options.agent_version(self.feature_level()));
            if self.checkpoint_bundles(job).any(Bundle::has_parts) {
                agent::require(constraints, agent::PARTS);
            }
        }
        spec
    }
}

/// Whether a broken checkpoint could have caused this end.
fn is_program_failure(reason: &Reason) -> bool {
    let has_exited = matches!(reason, Reason::Exited { .. } | Reason::ExitedAfterKill { .. });
    (has_exited && !reason.is_success()) || matches!(reason, Reason::Signaled { .. } | Reason::OutOfMemory)
}
