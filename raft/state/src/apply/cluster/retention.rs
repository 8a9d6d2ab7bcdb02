//! Removal on request, the removal of uploads, and the settings of retention.

use crate::{
    apply::{Context, MAX_REMOVALS, Result},
    command::RetentionCommand,
    format::invalid::check,
    model::{
        files::{Bundle, Digest},
        ids::{JobId, Millis, PipelineId},
        outcome::{Outcome, Refusal},
        retention::Policy,
    },
    state::{State, index::OutputOwner},
};

impl State {
    pub(in crate::apply) fn change_retention(&mut self, context: Context, command: &RetentionCommand) -> Result {
        let old = self.retention_policy();
        let new = match *command {
            RetentionCommand::Configure { age_ms, count, extensions: _ } => {
                check(age_ms.is_none_or(|age| age >= 1_000), "age", "a second or more")?;
                check(count != Some(0), "count", "1 or more")?;
                Policy { age_ms: age_ms.unwrap_or(old.age_ms), count: count.unwrap_or(old.count), ..old }
            }
            RetentionCommand::NoteShortage { of, extensions: _ } => {
                Policy { last_early_removal: Some((self.stamp(), of)), ..old }
            }
            RetentionCommand::SetWhenFull { when_full, extensions: _ } => old.with(Policy::WHEN_FULL, &when_full),
            RetentionCommand::ReleaseUploads { ref bundles, until, extensions: _ } => {
                return self.release_uploads(bundles, until);
            }
            RetentionCommand::RemoveUploads { ref jobs, extensions: _ } => return self.remove_uploads(jobs),
            RetentionCommand::RemoveJob { job, extensions: _ } => {
                self.check_removable(job)?;
                return self.remove_on_request(|state| state.remove_jobs(context, &[job]));
            }
            RetentionCommand::RemovePipeline { pipeline, extensions: _ } => {
                self.check_pipeline_removable(pipeline)?;
                return self.remove_on_request(|state| state.remove_pipelines(context, &[pipeline]));
            }
        };

        self.put_retention_policy(new);
        Ok(Outcome::Done)
    }

    fn release_uploads(&mut self, digests: &[Digest], until: Millis) -> Result {
        check(digests.len() <= MAX_REMOVALS, "bundles", "at most 1,000 at once")?;

        let mut outcome = Outcome::Unchanged;
        for digest in digests {
            if let Some(bundle) = self.bundle(digest).filter(|it| it.unclaimed > 0 && it.uploaded_at <= until) {
                self.put_bundle(Bundle { unclaimed: 0, ..bundle.clone() });
                outcome = Outcome::Done;
            }
        }
        Ok(outcome)
    }

    fn remove_uploads(&mut self, jobs: &[JobId]) -> Result {
        check(jobs.len() <= MAX_REMOVALS, "jobs", "at most 1,000 at once")?;

        let mut outcome = Outcome::Unchanged;
        for &job in jobs {
            if self.job(job).is_some_and(|job| job.state.is_terminal()) && !self.uploads(job).is_empty() {
                self.delete_uploads(job);
                outcome = Outcome::Done;
            }
        }
        Ok(outcome)
    }

    /// Checks that a job can be removed now.
    ///
    /// # Errors
    /// If the job is unknown, belongs to an array or a pipeline, has not ended, or is still needed.
    pub fn check_removable(&self, id: JobId) -> Result<()> {
        let job = self.known_job(id)?;
        check(self.task(id).is_none(), "job", "a whole array, not one of its tasks")?;
        let is_standalone = self.job_options(id).is_none_or(|options| options.pipeline.is_none());
        check(is_standalone, "job", "a job outside of a pipeline; `pipeline remove` removes a pipeline with its jobs")?;
        check(job.state.is_terminal(), "job", "a job that has ended; cancel it first")?;
        check(self.first_dependent(id).is_none(), "job", "a job whose dependents know of its end; try again")?;
        Ok(check(self.archive_allows_removal(id), "job", USED_AND_NOT_ARCHIVED)?)
    }

    /// Checks that a pipeline can be removed now.
    ///
    /// # Errors
    /// If the pipeline is unknown, or one of its jobs has not ended or must be archived first.
    pub fn check_pipeline_removable(&self, id: PipelineId) -> Result<()> {
        let pipeline = self.pipelines.get(&id).ok_or(Refusal::UnknownPipeline { pipeline: id })?;
        check(pipeline.all_jobs_ended(), "pipeline", "a pipeline whose jobs have all ended; cancel it first")?;
        let is_retried = self.indexes.files.has_consumers(OutputOwner::Run(id));
        let is_removable = |job| if is_retried { !self.awaits_archive(job) } else { self.archive_allows_removal(job) };
        Ok(check(self.pipeline_jobs(id, None).all(|job| is_removable(job.id)), "pipeline", USED_AND_NOT_ARCHIVED)?)
    }

    /// Whether a job can be removed as far as the archive is concerned. If other jobs have used its outputs, it must be
    /// archived first, or their records would be incomplete.
    fn archive_allows_removal(&self, job: JobId) -> bool {
        !self.awaits_archive(job) || !self.indexes.files.has_consumers(OutputOwner::Job(job))
    }

    /// Runs a removal that a user has requested. Removing unarchived jobs normally counts them as lost in the archive's
    /// progress record. This removal is intended, so that record is restored afterwards.
    fn remove_on_request(&mut self, remove: impl FnOnce(&mut Self) -> Result) -> Result {
        let mark = self.archive_mark().cloned();
        let outcome = remove(self)?;
        if self.archive_mark() != mark.as_ref() {
            self.set_archive_mark(mark);
        }
        self.remove_files();
        Ok(outcome)
    }
}

const USED_AND_NOT_ARCHIVED: &str =
    "one that the archive has, because other jobs have used its outputs; try again later";
