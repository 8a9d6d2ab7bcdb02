//! Which commands a full cluster refuses. Nodes check this before they propose, because the state does not know how
//! much memory they have.

use crate::command::{Command, Envelope};
use crate::model::{ids::Millis, schedule::run_id};
use crate::state::State;

/// Approximate memory of a job with its spec.
const JOB_BYTES: u64 = 2_000;
/// Approximate memory of any other row with its indexes, such as an attempt, a dependency or a file.
const ROW_BYTES: u64 = 150;
/// The memory counted for the tombstone of a removed job. It is only a quarter of the real size, so that a full cluster
/// accepts jobs again once its old jobs are removed.
const TOMBSTONE_BYTES: u64 = 80;

impl State {
    /// Estimates the memory of all tables. If any tombstone has expired, tombstones are not counted. They are deleted
    /// only when commands are applied, so a cluster that refused commands because of them would stay full.
    pub fn estimated_memory_bytes(&self, now: Millis) -> u64 {
        let tombstones = &self.indexes.tombstones;
        let none_expired = tombstones.get_min().is_some_and(|(until, _)| now < *until);
        let tombstone_bytes = if none_expired { tombstones.len() as u64 * TOMBSTONE_BYTES } else { 0 };
        let other_rows = (self.row_count() - self.jobs.len() - self.tombstones.len()) as u64;
        self.counts().jobs() * JOB_BYTES + other_rows * ROW_BYTES + self.indexes.entry_bytes + tombstone_bytes
    }

    /// Whether the command would add a job or a pipeline that the cluster has not accepted yet. These count as
    /// accepted: a repeated request, the jobs of a pipeline file whose pipeline exists, and the due run of a schedule.
    pub fn adds_work(&self, Envelope { caller, command }: &Envelope) -> bool {
        let (id, is_new) = match command {
            Command::SubmitJob(submit) => (submit.job.0, self.known_submission(*caller, submit).is_none()),
            Command::SubmitWithOptions(submit) => {
                let is_from_file = self.pipeline_progress(submit.pipeline).is_some();
                (submit.job.job.0, !is_from_file && self.known_submission(*caller, &submit.job).is_none())
            }
            Command::RetryJob { job, .. } => (job.0, self.job(*job).is_none()),
            Command::StartJob(start) => {
                let has_ended = self.job(start.job).is_some_and(|job| job.state.is_terminal());
                let is_repeated =
                    self.job_options(start.job).is_some_and(|options| options.start_request == Some(start.request));
                (
                    start.request.0,
                    start.rerun_if_ended && has_ended && !is_repeated && self.job(start.request).is_none(),
                )
            }
            Command::CreatePipeline(create) => (create.pipeline.0, self.known_creation(*caller, create).is_none()),
            _ => return false,
        };

        is_new && !self.schedules().any(|schedule| schedule.due.is_some_and(|at| run_id(&schedule.name, at) == id))
    }
}
