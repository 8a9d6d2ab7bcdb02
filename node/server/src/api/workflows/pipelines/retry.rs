//! Retries a pipeline: finds its latest run, plans a new run from that run's stored source, and starts it.

use async_recursion::async_recursion as boxed;
use hodei_api_types::{
    convert::{checkpoints, from_proto},
    pipelinefile::{self, Plan, PlannedJob, Repair, Run},
};
use hodei_common::blocking::Budget;
use hodei_proto::v1::{PipelineSource, RetryPipelineRequest, RetryPlan, RunPipelineResponse};
use hodei_raft::View;
use hodei_state::{
    State,
    checkpoint::Resume,
    dependencies::{REPAIR_LEVEL, planned_job_id},
    ids::Caller,
    pipeline::{Pipeline, PipelineState},
    template::Edition,
};
use tonic::Status;

use super::{
    Pipelines,
    run::{NewPipeline, StoredFileOptions, count, is_resumable, source},
};
use crate::{
    api::{
        Call,
        request::{find, pin},
    },
    audit,
    definitions::{bad_file, check_level, check_size},
    describe, error, notifier,
};

/// Maximum number of failure handlers that a retry warns about.
const MAX_HANDLERS_NAMED: usize = 100;
/// Maximum number of job names in each list of a request or an answer.
const MAX_JOBS_NAMED: usize = 1_000;

impl Pipelines {
    /// Reruns a pipeline's unsuccessful jobs, or all of its jobs, as a new pipeline.
    ///
    /// If an earlier retry is still running or has left nothing to do, a plain request returns that retry. Otherwise
    /// the new pipeline continues from the latest retry.
    ///
    /// # Errors
    /// The pipeline is unknown, has no file, has not ended or has nothing to rerun; or as [`Pipelines::run_pipeline`].
    #[boxed]
    pub async fn retry_pipeline(
        &self,
        mut call: Call,
        mut request: RetryPipelineRequest,
    ) -> Result<RunPipelineResponse, Status> {
        let mut id = from_proto::id(&request.id, "id")?;
        let View { state, position } = pin::pipeline(&self.handle, call, &mut request.pipeline).await?;
        let mut old = find::pipeline(&state, &request.pipeline, call.caller)?;
        audit::record_object(|| Some(old.id.to_string()));
        check_repair(&state, call.caller, old, &request)?;
        if !request.dry_run {
            call.claim(&self.handle, None).await?;
        }

        if state.is_private() {
            // The retry runs as the pipeline's owner, so the owner's code never runs under the caller's account.
            call.check_read(&state, "pipeline", old.id, Some(old.ownership()))?;
            if state.is_revoked(old.owner) {
                return Err(error::failed_precondition(format!("the owner of pipeline {} is revoked", old.id)));
            }
            state.check_rerun(call.viewer(), &old.ownership()).map_err(|refusal| error::refusal(&refusal))?;
            call = call.on_behalf_of(old.owner);
        }

        // Follow the chain of earlier retries.
        let named = old;
        while let Some(retry) = state.retry_of_pipeline(old) {
            if is_resumable(retry, call.caller) {
                id = retry.id;
                break;
            }

            // Return the existing retry if the current request is a repeat of the one that created it, or if that retry
            // is still running or has left nothing to do.
            let can_retry_again = retry.is_complete() && (request.all || has_work_left(&state, retry));
            if retry.id == id || !(can_retry_again || is_repair(&request)) {
                let id = retry.id.to_string();
                let position = Some(describe::position(position));
                return Ok(RunPipelineResponse {
                    id,
                    existing: true,
                    jobs: retry.jobs.all,
                    position,
                    ..RunPipelineResponse::default()
                });
            }
            check_author(call.caller, named, retry)?;
            old = retry;
        }

        let (run, warnings) = self.plan_retry(&state, old, &request).await?;
        if !request.force {
            check_group(&state, call.caller, old)?;
        }

        let retry = Some(describe_plan(&run));
        let new = NewPipeline { id, idempotency_key: None, team: "", charged_team: "" };
        let options = StoredFileOptions { author: None, edition: Edition::Current, is_dry_run: request.dry_run };
        let answer = self.start(call, new, run, Some(options)).await?;
        if !request.dry_run {
            audit::record_created(&answer.id);
        }
        Ok(RunPipelineResponse { warnings: [warnings, answer.warnings].concat(), retry, ..answer })
    }

    /// Plans the retry of `old` from its stored source. Also returns the warnings.
    async fn plan_retry(
        &self,
        state: &State,
        old: &Pipeline,
        request: &RetryPipelineRequest,
    ) -> Result<(Run, Vec<String>), Status> {
        let Some(source) = source(&self.handle, state, old.id).await? else {
            let message = if old.progress().is_some() { "has not started" } else { "was not run from a file" };
            return Err(error::failed_precondition(format!("pipeline {} {message}", old.id)));
        };
        if !old.all_jobs_ended() {
            return Err(error::failed_precondition(format!("pipeline {} has not ended", old.id)));
        }

        if request.bundles.is_empty() {
            state
                .pipeline_jobs(old.id, None)
                .try_for_each(|job| hodei_api_types::files::check_uploads(state, job.id))?;
        }

        request.file.as_deref().map(check_size).transpose()?;
        let this = self.clone();
        let state = state.clone();
        let old = old.clone();
        let request = request.clone();
        let planning = Budget::Expansion.run(move || this.expand_retry(&state, &old, source, &request));
        planning.await.map_err(error::unavailable)?
    }

    /// The blocking part of [`Self::plan_retry`].
    fn expand_retry(
        &self,
        state: &State,
        old: &Pipeline,
        mut source: PipelineSource,
        request: &RetryPipelineRequest,
    ) -> Result<(Run, Vec<String>), Status> {
        let stored_plan = pipelinefile::parse_source(&source).map_err(bad_file)?;
        let changes = self.apply_changes(&mut source, &stored_plan, request)?;
        let (plan, previous_plan) = match changes.plan {
            Some(plan) => (plan, Some(stored_plan)),
            None => (stored_plan, None),
        };

        let run = if request.all {
            Run::retry_all(state, old.id, plan, source)
        } else {
            let repair = Repair {
                from: &request.from_jobs,
                previous_plan: previous_plan.as_ref(),
                has_new_uploads: changes.has_new_uploads,
            };
            Run::retry(state, old.id, plan, source, repair)
        };
        let mut run = run.map_err(bad_file)?;
        if run.plan.jobs.is_empty() {
            return Err(error::failed_precondition(format!(
                "all jobs of pipeline {} have succeeded, or were allowed to fail; --all runs them again, and --from some of them",
                old.id
            )));
        }

        run.is_changed = previous_plan.is_some() || changes.has_new_uploads;
        run.resume = checkpoints::resume(request.resume)?;
        let can_resume = |job: &PlannedJob| state.can_resume(planned_job_id(old.id, &job.name), run.resume);
        if matches!(run.resume, Resume::Previous | Resume::Unconfirmed) && !run.plan.jobs.iter().any(can_resume) {
            let wanted = if run.resume == Resume::Previous { "a previous" } else { "an unconfirmed" };
            return Err(error::invalid("resume", format!("newest or none, because no job has {wanted} checkpoint")));
        }

        let warnings = [changes.warnings, handler_warnings(&run), run.kept.warnings.clone()].concat();
        Ok((run, warnings))
    }

    /// Puts the request's file and uploads into `source`. `previous` is the plan of the stored file.
    fn apply_changes(
        &self,
        source: &mut PipelineSource,
        previous: &Plan,
        request: &RetryPipelineRequest,
    ) -> Result<Changes, Status> {
        let mut changes = Changes::default();

        if let Some(file) = request.file.as_ref().filter(|file| **file != source.file) {
            let mut plan = pipelinefile::parse(file, &source.params).map_err(bad_file)?;
            plan.check_same_shape(previous).map_err(bad_file)?;
            if plan.has_notifications() && !previous.has_notifications() {
                notifier::check_configured(&self.warnings)?;
            }
            source.warnings.clone_from(&plan.warnings);
            changes.warnings.append(&mut plan.warnings);
            changes.plan = Some(plan);
            source.file.clone_from(file);
            source.template.clear();
        }

        if !request.bundles.is_empty() && request.bundles != source.bundles {
            if request.bundles.len() < source.bundles.len() {
                let expected =
                    "as many uploads as the pipeline has, because they replace all: give both --send and --input-file";
                return Err(error::invalid("bundles", expected));
            }
            changes.has_new_uploads = true;
            source.bundles.clone_from(&request.bundles);
        }
        Ok(changes)
    }
}

/// How a retry differs from the previous run.
#[derive(Default)]
struct Changes {
    /// The plan of a new file.
    plan: Option<Plan>,
    has_new_uploads: bool,
    warnings: Vec<String>,
}

fn has_files(request: &RetryPipelineRequest) -> bool {
    request.file.is_some() || !request.bundles.is_empty()
}

/// Whether the request asks for something that an earlier retry may not have done.
fn is_repair(request: &RetryPipelineRequest) -> bool {
    has_files(request) || !request.from_jobs.is_empty()
}

fn check_repair(state: &State, caller: Caller, old: &Pipeline, request: &RetryPipelineRequest) -> Result<(), Status> {
    if is_repair(request) {
        check_level(state, REPAIR_LEVEL)?;
    }
    if request.from_jobs.len() > MAX_JOBS_NAMED {
        return Err(error::invalid("from", "at most 1,000 jobs"));
    }
    if request.all && !request.from_jobs.is_empty() {
        return Err(error::invalid("from", "no job, because `all` repeats every job"));
    }
    if has_files(request) && old.owner.user() != caller.user() {
        return Err(error::not_allowed(format!(
            "only the owner of pipeline {} may change its file or uploads",
            old.id
        )));
    }
    Ok(())
}

/// Refuses to continue from a changed retry of a third user, whose code would run with the caller's secrets.
fn check_author(caller: Caller, named: &Pipeline, retry: &Pipeline) -> Result<(), Status> {
    if retry.is_changed() && ![caller.user(), named.owner.user()].contains(&retry.owner.user()) {
        return Err(error::failed_precondition(format!(
            "another user's retry has changed files; to run them, retry pipeline {}",
            retry.id
        )));
    }
    Ok(())
}

fn describe_plan(run: &Run) -> RetryPlan {
    RetryPlan {
        jobs: run.plan.jobs.iter().take(MAX_JOBS_NAMED).map(|job| job.name.clone()).collect(),
        job_count: count(run.plan.jobs.len()),
        kept_jobs: run.kept.jobs.iter().take(MAX_JOBS_NAMED).cloned().collect(),
        kept_job_count: count(run.kept.jobs.len()),
        kept_tasks: run.kept.tasks,
    }
}

/// Whether a completed retry leaves work for another one: it did not succeed, was itself retried, or has lost outputs.
fn has_work_left(state: &State, retry: &Pipeline) -> bool {
    if state.pipeline_state(retry) != PipelineState::Succeeded || state.retry_of_pipeline(retry).is_some() {
        return true;
    }

    let own_jobs = state.pipeline_jobs(retry.id, None).map(|job| job.id);
    let mut jobs = own_jobs.chain(state.inherited_outputs(retry.id).map(|(job, _)| job));
    state.has_lost_bundles() && jobs.any(|job| state.outputs_to_recreate(job).next().is_some())
}

/// Rejects a retry that could overwrite the work of another run of its `--replace` group, or of a schedule whose runs
/// replace each other.
fn check_group(state: &State, caller: Caller, old: &Pipeline) -> Result<(), Status> {
    let refuse = |message: String| Err(error::failed_precondition(format!("{message}; --force retries anyway")));
    if let Some(later) = state.replacement_of(old) {
        return refuse(format!(
            "the retry could overwrite the work of pipeline {}, a later one of its group",
            later.id
        ));
    }
    if let Some(later) = state.replacing_run(old).filter(|_| old.has_rollback_rules()) {
        return refuse(format!("the retry could overwrite the work of pipeline {later}, a later run of its schedule"));
    }
    if old.replace().is_some() && old.team().is_none() && old.owner.user() != caller.user() {
        return refuse(format!(
            "the group of pipeline {} is another user's, whose runs would not replace yours",
            old.id
        ));
    }
    Ok(())
}

/// Warns about failure handlers that ran, and do not declare in `undoes` which jobs they revert. Such a handler may
/// have reverted a successful job, which the retry does not repeat.
fn handler_warnings(run: &Run) -> Vec<String> {
    let warning = |handler| {
        format!(
            "handler {handler} ran without `undoes`, and this retry keeps earlier results. If the handler undid a job, repeat that job \
             with --from or --all. To avoid this warning, list such jobs in `undoes`, or give it an empty list"
        )
    };
    run.handlers_without_undoes.iter().take(MAX_HANDLERS_NAMED).map(warning).collect()
}
