//! Runs pipeline files.
//!
//! ```text
//! file ─ pipelinefile::parse ─ CreatePipeline ─ SubmitWithOptions for each job, many at once ─ StartPipeline
//! ```
//!
//! Nothing runs before the last command. Job ids are derived from the pipeline's id and the jobs' names, so a repeated
//! request resumes an interrupted one. The file is stored with the pipeline, to show its graph and to retry it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use async_recursion::async_recursion as boxed;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hodei_api_types::{
    convert::{
        files::{digests, of_spec},
        from_proto, limits,
        users::{with_charged_team, with_team},
    },
    files::{check_available, check_inherited_outputs},
    jobfile::Dialect,
    pipelinefile::{self, PlannedJob, Run, Version},
};
use hodei_common::blocking::{Budget, spawn_blocking};
use hodei_proto::v1::{
    CancelPipelineRequest, PipelineSource, Position, RunPipelineRequest, RunPipelineResponse, TemplateParam,
};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    command::{Command, CreatePipeline, StartPipeline, Submission},
    dependencies::{ROLLBACK_LEVEL, SHARED_DEPENDENCIES_LEVEL, planned_job_id},
    extensions::Extensions,
    files::FILES_LEVEL,
    ids::{Caller, JobId, PipelineId},
    outcome::Outcome,
    pipeline::Pipeline,
    spec::Body,
    template::Edition,
    validate,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;

use super::Pipelines;
use crate::{
    api::{
        Call,
        request::pin,
        submit::{dry_run, submit},
    },
    definitions::{self, bad_file, check_level, check_size, image, templates},
    error, notifier,
};

/// A node submits only [`MAX_LARGE_RUNS`] pipelines at once that have more jobs or bytes than this.
const LARGE_RUN_JOBS: usize = 10_000;
const LARGE_RUN_BYTES: usize = 16 << 20;
pub(super) const MAX_LARGE_RUNS: usize = 2;
/// Limits the stored source, which is the file with its parameters and values. It must fit into one command.
const MAX_SOURCE_BYTES: usize = 3 << 19;
const MAX_CONCURRENT_SUBMISSIONS: usize = 512;
/// How many jobs get a dry run before a pipeline is created. If a later job is refused, the pipeline is cancelled.
const MAX_DRY_RUN_JOBS: usize = 1_000;
const MAX_WARNINGS: usize = 10;
/// From this feature level on, the warnings about a file are stored with its pipeline.
const STORED_WARNINGS_LEVEL: u32 = 8;
const MAX_STORED_WARNINGS: usize = 100;

/// Options for running a file that is stored in a template or a schedule.
#[derive(Clone, Copy)]
pub struct StoredFileOptions {
    /// See [`templates::author`].
    pub author: Option<Caller>,
    pub edition: Edition,
    /// Only check whether the run would be accepted, and write nothing.
    pub is_dry_run: bool,
}

/// The choices for a run that [`RunPipelineRequest`] lacks.
#[derive(Default)]
pub struct RunOptions {
    /// Variables for each job that does not set them itself, also in a retry.
    pub env: BTreeMap<String, String>,
    /// The only pool for jobs that name none, also in a retry. Empty allows all pools.
    pub pool: String,
    /// Only check whether the run would be accepted, and write nothing.
    pub is_dry_run: bool,
}

/// The attributes of a new pipeline that do not come from its file. An empty team name means none.
pub(super) struct NewPipeline<'a> {
    pub id: PipelineId,
    pub idempotency_key: Option<String>,
    pub team: &'a str,
    pub charged_team: &'a str,
}

impl Pipelines {
    /// Runs a pipeline file, or only checks it.
    ///
    /// # Errors
    /// Bad input, a refused command, no quorum. If only some jobs were submitted, the outcome is unknown, and
    /// repeating the request resumes the submission.
    #[boxed]
    pub async fn run_pipeline(&self, call: Call, request: RunPipelineRequest) -> Result<RunPipelineResponse, Status> {
        self.run(call, request, RunOptions::default(), None).await
    }

    /// As [`Self::run_pipeline`], with further options.
    #[boxed]
    pub async fn run_with_options(
        &self,
        call: Call,
        request: RunPipelineRequest,
        options: RunOptions,
    ) -> Result<RunPipelineResponse, Status> {
        // With `HODEI_SCHEDULE`, the pipeline would pass for the run of a schedule.
        if let Some(name) = options.env.keys().find(|name| name.starts_with("HODEI_")) {
            return Err(error::invalid(format!("env.{name}"), "a name that does not start with HODEI_"));
        }
        self.run(call, request, options, None).await
    }

    /// The parameters that a pipeline file declares. Unlike a check, this needs no values for them.
    ///
    /// # Errors
    /// The file is too large, or its top level is invalid.
    #[boxed]
    pub async fn declared_params(file: String) -> Result<Vec<TemplateParam>, Status> {
        check_size(&file)?;
        definitions::params(&file).await
    }

    /// Runs the pipeline file of a schedule, which an earlier release may have stored. Each job gets the variables
    /// `env`, also in a retry.
    pub async fn run_scheduled(
        &self,
        call: Call,
        request: RunPipelineRequest,
        env: BTreeMap<String, String>,
        stored: StoredFileOptions,
    ) -> Result<RunPipelineResponse, Status> {
        self.run(call, request, RunOptions { env, ..RunOptions::default() }, Some(stored)).await
    }

    /// Parses the request's file or template, and starts it as a pipeline unless the request is `check_only`.
    /// `stored` is set if the file comes from a schedule.
    async fn run(
        &self,
        call: Call,
        request: RunPipelineRequest,
        options: RunOptions,
        mut stored: Option<StoredFileOptions>,
    ) -> Result<RunPipelineResponse, Status> {
        let RunOptions { env, pool, is_dry_run } = options;
        let RunPipelineRequest {
            id,
            mut file,
            params,
            idempotency_key,
            check_only,
            mut template,
            mut bundles,
            mut team,
            charged_team,
            labels,
            replace,
            notify,
            dry_run: checks_state,
        } = request;
        let is_dry_run = is_dry_run || checks_state;
        let is_scheduled = stored.is_some();

        // Reject malformed digests.
        digests(&bundles)?;
        self.reuse_first_uploads(call, &idempotency_key, &mut bundles).await?;

        // Load the template, unless a schedule has already done so.
        if !template.is_empty() && stored.is_none() {
            if !file.is_empty() {
                return Err(error::invalid("template", "either a file or a template"));
            }

            // `template` stays as the caller wrote it, because only a version that the caller names counts as reviewed.
            let mut pinned = template.clone();
            let View { state, .. } = pin::template(&self.handle, call, &mut pinned).await?;
            team = templates::team_of_run(&state, call.viewer(), &template, team)?;
            let version = templates::find(&state, &pinned)?;
            file = templates::text(&self.handle, version).await?;
            let author = templates::author(version, &template);
            templates::check_reviewed(&state, call.caller, &template, version)?;
            stored = Some(StoredFileOptions { author, edition: version.edition(), is_dry_run: false });
            template = format!("{}@{}", template.split('@').next().unwrap_or_default(), version.version);
        }

        check_size(&file)?;
        let edition = stored.map_or(Edition::Current, |stored| stored.edition);
        let source = PipelineSource {
            file,
            params,
            env,
            pool,
            template,
            bundles,
            labels,
            replace,
            notify,
            ..Default::default()
        };
        let cluster_warnings = Arc::clone(&self.warnings);
        let expand_and_check = move || {
            let run = expand(source, edition)?;
            // A schedule was checked when it was put. Its runs continue even if the nodes have lost their command since.
            if run.plan.has_notifications() && !is_scheduled {
                notifier::check_configured(&cluster_warnings)?;
            }
            Ok::<_, Status>(run)
        };

        if check_only && !checks_state {
            let checking = Budget::Expansion.run(move || check_run(&expand_and_check()?));
            return checking.await.map_err(error::unavailable)?;
        }
        let run = Budget::Expansion.run(expand_and_check).await.map_err(error::unavailable)??;
        let warnings = run.source.warnings.clone();

        if is_dry_run {
            let author = stored.and_then(|stored| stored.author);
            stored = Some(StoredFileOptions { author, edition, is_dry_run });
        }

        let new = NewPipeline {
            id: from_proto::id(&id, "id")?,
            idempotency_key: Some(idempotency_key).filter(|key| !key.is_empty()),
            team: &team,
            charged_team: &charged_team,
        };
        let answer = self.start(call, new, run, stored).await?;
        Ok(RunPipelineResponse { warnings: [warnings, answer.warnings].concat(), ..answer })
    }

    /// If the idempotency key matches an earlier request, replaces `bundles` with that request's equivalent uploads.
    async fn reuse_first_uploads(
        &self,
        call: Call,
        idempotency_key: &str,
        bundles: &mut [String],
    ) -> Result<(), Status> {
        if bundles.is_empty() || idempotency_key.is_empty() {
            return Ok(());
        }

        let View { state, .. } = call.view(&self.handle, false).await?;
        let Some(first_pipeline) = state.pipeline_with_key(call.caller, idempotency_key) else { return Ok(()) };
        let Some(first_source) = source(&self.handle, &state, first_pipeline).await? else { return Ok(()) };
        let first_uploads = digests(&first_source.bundles)?;
        self.files.reuse_uploads(call, bundles, &first_uploads).await
    }

    /// Cancels a pipeline that the next run of its schedule replaces, as `--replace` would. A pipeline that is rolling
    /// back is not cancelled, and one that is deploying is cancelled afterwards.
    ///
    /// # Errors
    /// The pipeline's file cannot be read now, no quorum.
    pub async fn cancel_replaced(&self, call: Call, id: PipelineId, reason: String) -> Result<(), Status> {
        let state = self.handle.view().state;
        let pipeline = state.pipeline(id);
        let is_handling_failure = pipeline.is_some_and(|pipeline| state.is_handling_failure(pipeline));

        if pipeline.is_some_and(Pipeline::has_rollback_rules) {
            if !is_handling_failure {
                let extensions = Extensions::default().with(Command::AS_REPLACED, &());
                call.commit(&self.handle, Command::CancelPipeline { pipeline: id, reason, extensions }).await?;
            }
            return Ok(());
        }

        // The pipeline was created below `ROLLBACK_LEVEL`. Its failure handlers may finish only if its file has
        // version 2.
        if is_handling_failure {
            let source = source(&self.handle, &state, id).await?;
            let version = Budget::Expansion.run(move || Some(pipelinefile::parse_graph(&source?).ok()?.version));
            if version.await.map_err(error::unavailable)? == Some(Version::Second) {
                return Ok(());
            }
        }

        let request = CancelPipelineRequest { pipeline: id.to_string(), reason, all: false };
        self.cancel_pipeline(call, request).await.map(drop)
    }

    /// Creates a pipeline, submits its jobs and starts it.
    pub(super) async fn start(
        &self,
        call: Call,
        new: NewPipeline<'_>,
        run: Run,
        stored: Option<StoredFileOptions>,
    ) -> Result<RunPipelineResponse, Status> {
        let run = Arc::new(run);
        let started = self.create_and_start(call, new, &run, stored).await;

        // Freeing 100,000 jobs takes too long for an async thread.
        drop(spawn_blocking(move || drop(run)));
        started
    }

    async fn create_and_start(
        &self,
        call: Call,
        new: NewPipeline<'_>,
        run: &Arc<Run>,
        stored: Option<StoredFileOptions>,
    ) -> Result<RunPipelineResponse, Status> {
        let NewPipeline { id, idempotency_key, team, charged_team } = new;
        let _permit = admit(&self.large_runs, run)?;

        // Check everything before anything is written.
        call.check_uploads(&self.handle, digests(&run.source.bundles)?).await?;
        let state = self.state_for_checks(call, run).await?;
        let level = state.feature_level();
        let has_limits = state.limits().next().is_some();
        let author = stored.and_then(|stored| stored.author);
        let jobs = with_run(run, move |run| checked_jobs(run, &state, id, call.caller, author)).await?;
        let job_count = count(jobs.len());

        let (file, digest) = encode_source(run, team, level)?;
        let mut create = run.create_command(id, idempotency_key, digest, level);
        create.extensions = with_team(create.extensions, CreatePipeline::TEAM, team)?;
        create.extensions = with_charged_team(create.extensions, charged_team)?;
        validate::pipeline(&create).map_err(from_proto::FieldError::from)?;

        if stored.is_some_and(|stored| stored.is_dry_run) {
            dry_run(&self.handle, call, Some(&create), Arc::new(jobs)).await?;
            return Ok(RunPipelineResponse { jobs: job_count, ..RunPipelineResponse::default() });
        }
        let first_jobs = jobs.iter().take(MAX_DRY_RUN_JOBS).cloned().collect();
        dry_run(&self.handle, call, Some(&create), Arc::new(first_jobs)).await?;

        let (outcome, position) = call.commit(&self.handle, Command::CreatePipeline(Box::new(create))).await?;
        let Outcome::PipelineCreated { pipeline, existing } = outcome else {
            return Err(error::internal(format!("unexpected outcome of creating a pipeline: {outcome:?}")));
        };
        let answer = |position: Position, warnings| RunPipelineResponse {
            id: pipeline.to_string(),
            existing,
            jobs: job_count,
            position: Some(position),
            warnings,
            retry: None,
        };

        // Wait until this node has applied the command, if the steps below need the pipeline's row: to resume an
        // existing pipeline, or to warn about jobs that exceed a limit of the pipeline's team.
        if existing || has_limits {
            call.wait_applied(&self.handle, position).await?;
        }

        // For a repeated request, resume the submission if it was interrupted.
        let jobs = if existing {
            // A concurrent retry of the same pipeline may have other jobs, and then has another digest.
            let can_resume = |state: &State| {
                state.pipeline(pipeline).is_some_and(|row| is_resumable(row, call.caller) && row.digest == digest)
            };
            if !self.handle.inspect(can_resume) {
                return Ok(answer(position, Vec::new()));
            }
            let original_level = self.handle.inspect(|state| level_at_creation(state, pipeline, level));
            with_run(run, move |run| Ok(run.submissions(pipeline, original_level)?)).await?
        } else {
            jobs
        };

        let warnings = match self.submit_jobs(call, jobs).await {
            Ok(warnings) => warnings,
            Err(status) => return Err(self.abort_start(call, pipeline, status).await),
        };

        let start =
            StartPipeline { pipeline, jobs: job_count, file: Body::Inline(file), extensions: Extensions::default() };
        match call.propose(&self.handle, Command::StartPipeline(Box::new(start))).await {
            Ok((Outcome::Done | Outcome::Unchanged, position)) => Ok(answer(position, warnings)),
            Ok((Outcome::Refused(refusal), _)) => Err(self.abort_start(call, pipeline, error::refusal(&refusal)).await),
            Ok((other, _)) => Err(error::internal(format!("unexpected outcome of starting a pipeline: {other:?}"))),
            Err(status) => Err(self.abort_start(call, pipeline, status).await),
        }
    }

    /// Returns a state that is recent enough to validate `run`, and checks its feature level.
    async fn state_for_checks(&self, call: Call, run: &Run) -> Result<State, Status> {
        let mut state = self.handle.view().state;
        if run.plan.jobs.iter().any(|job| of_spec(&job.spec).is_some()) {
            // Another node may have just received the upload.
            state = call.view(&self.handle, false).await?.state;
            check_level(&state, FILES_LEVEL)?;
        }

        if run.plan.feature_level() > state.feature_level() {
            state = call.view(&self.handle, false).await?.state;
            check_level(&state, run.plan.feature_level())?;
        }

        if state.has_restricted_secrets() {
            // Access to a secret may have just been granted through another node.
            state = call.view(&self.handle, false).await?.state;
        }
        Ok(state)
    }

    /// Submits the jobs of a pipeline. Returns warnings about them.
    async fn submit_jobs(&self, call: Call, jobs: Vec<Submission>) -> Result<Vec<String>, Status> {
        let submit_one = async |submission: Submission| {
            let part = format!("jobs.{}", submission.job.spec.name.as_deref().unwrap_or_default());
            let answer =
                submit(&self.handle, call, submission).await.map_err(|status| error::with_prefix(&part, &status))?;
            Ok::<_, Status>(answer.warnings.first().map(|warning| format!("{part}: {warning}")))
        };
        let submitted = stream::iter(jobs).map(submit_one).buffer_unordered(MAX_CONCURRENT_SUBMISSIONS);
        let warnings: BTreeSet<_> = submitted.try_filter_map(async |warning| Ok(warning)).try_collect().await?;
        Ok(warnings.into_iter().take(MAX_WARNINGS).collect())
    }

    /// Handles a failure between a pipeline's creation and its start. If it is permanent, cancels the pipeline.
    async fn abort_start(&self, call: Call, pipeline: PipelineId, status: Status) -> Status {
        if !error::is_permanent(&status) {
            let message =
                format!("pipeline {pipeline} has not started: {}; repeat the request to resume", status.message());
            return error::outcome_unknown(message);
        }

        let reason = "one of its jobs was refused".to_owned();
        let request = CancelPipelineRequest { pipeline: pipeline.to_string(), reason, all: true };
        if let Err(error) = self.cancel_pipeline(call, request).await {
            tracing::warn!(%pipeline, %error, "a pipeline that cannot start is not cancelled yet");
        }
        status
    }
}

/// Whether the pipeline is the caller's, and its submission was interrupted before the pipeline started.
pub(super) fn is_resumable(pipeline: &Pipeline, caller: Caller) -> bool {
    pipeline.owner == caller && pipeline.progress().is_some_and(|progress| !progress.started)
}

/// Bounds the memory of large pipelines, whose jobs stay in memory until all are submitted. A request does not wait
/// for a permit, because it would hold that memory meanwhile.
fn admit<'a>(large_runs: &'a Semaphore, run: &Run) -> Result<Option<SemaphorePermit<'a>>, Status> {
    let jobs = &run.plan.jobs;
    let bytes = || jobs.iter().map(|job| job.spec.encoded_len()).sum::<usize>();
    let is_large = jobs.len() > LARGE_RUN_JOBS || bytes() > LARGE_RUN_BYTES;

    let permit = is_large.then(|| large_runs.try_acquire()).transpose();
    permit.map_err(|_| error::unavailable("this node is busy with other large pipelines; retry later"))
}

/// Parses and expands the file of `source`, and adds the file's warnings to the source. Blocking.
fn expand(mut source: PipelineSource, edition: Edition) -> Result<Run, Status> {
    let mut plan = pipelinefile::parse_stored(&source.file, &source.params, edition).map_err(bad_file)?;
    source.warnings = std::mem::take(&mut plan.warnings);
    Run::new(plan, source).map_err(bad_file)
}

/// Runs `work`, which reads all jobs of `run`, within the budget.
async fn with_run<T: Send + 'static>(
    run: &Arc<Run>,
    work: impl FnOnce(&Run) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let run = Arc::clone(run);
    Budget::Expansion.run(move || work(&run)).await.map_err(error::unavailable)?
}

/// The submissions of a run, if their files, images and secrets are valid. Blocking.
fn checked_jobs(
    run: &Run,
    state: &State,
    id: PipelineId,
    owner: Caller,
    author: Option<Caller>,
) -> Result<Vec<Submission>, Status> {
    let jobs = run.submissions(id, state.feature_level())?;
    check_available(state, jobs.iter().filter_map(|job| job.files.clone()))?;
    check_inherited_outputs(state, run.inherited_jobs())?;
    limits::check_names(state, &run.plan.limits)?;
    for job in &jobs {
        limits::check_names(state, &job.queuing.limits)?;
        image::check_job(state, &job.job.spec, &job.services)?;
        templates::check_secret_users(state, job, owner, author)?;
    }
    Ok(jobs)
}

/// Validates a run without the state, using placeholders for its id and digest. Blocking.
fn check_run(run: &Run) -> Result<RunPipelineResponse, Status> {
    // Parsing has checked the jobs, but without the uploads.
    if !run.source.bundles.is_empty() {
        run.submissions(PipelineId(1), FILES_LEVEL)?;
    }
    validate::pipeline(&run.create_command(PipelineId(1), None, [0; 32], FILES_LEVEL))
        .map_err(from_proto::FieldError::from)?;

    let warnings = run.source.warnings.clone();
    Ok(RunPipelineResponse { jobs: count(run.plan.jobs.len()), warnings, ..RunPipelineResponse::default() })
}

/// Returns the source to store with a pipeline, and the digest that identifies a repeated request.
fn encode_source(run: &Run, team: &str, level: u32) -> Result<(Vec<u8>, [u8; 32]), Status> {
    // The digest omits the fields that earlier releases do not store, so it is stable across an upgrade.
    let mut source = PipelineSource {
        is_current_dialect: false,
        is_second_version: false,
        template: String::new(),
        warnings: Vec::new(),
        ..run.source.clone()
    };
    let digest = Sha256::new().chain_update(source.encode_to_vec()).chain_update(team).finalize().into();

    source.is_current_dialect = run.plan.dialect == Dialect::Current;
    source.is_second_version = run.plan.version == Version::Second;
    source.template.clone_from(&run.source.template);
    if level >= STORED_WARNINGS_LEVEL {
        source.warnings = run.source.warnings.iter().take(MAX_STORED_WARNINGS).cloned().collect();
    }

    let encoded = source.encode_to_vec();
    if encoded.len() > MAX_SOURCE_BYTES {
        let message = "expected less than 1.5 MiB of file, parameters, and values of jobs that have succeeded";
        return Err(error::failed_precondition(message));
    }
    Ok((encoded, digest))
}

/// The feature level at which to build the remaining jobs of an existing pipeline. The cluster may have been upgraded
/// since the pipeline's creation, but all jobs of a pipeline must express dependencies and rollbacks in the same way.
fn level_at_creation(state: &State, pipeline: PipelineId, level: u32) -> u32 {
    match state.pipeline(pipeline) {
        Some(pipeline) if pipeline.has_rollback_rules() => level.max(ROLLBACK_LEVEL),
        Some(pipeline) if pipeline.shares_dependencies() => level.min(ROLLBACK_LEVEL - 1),
        _ => level.min(SHARED_DEPENDENCIES_LEVEL - 1),
    }
}

pub(super) fn count(jobs: usize) -> u32 {
    u32::try_from(jobs).unwrap_or(u32::MAX)
}

/// The file of a pipeline as it was stored; `None` if it has none.
pub(super) async fn source(
    handle: &Handle,
    state: &State,
    pipeline: PipelineId,
) -> Result<Option<PipelineSource>, Status> {
    let Some(body) = state.pipeline_file(pipeline) else { return Ok(None) };
    let bytes = handle.body(body).await.map_err(error::internal)?;
    PipelineSource::decode(bytes).map(Some).map_err(error::internal)
}

/// Maps each job of a pipeline to the names of its upstream jobs. Empty if the pipeline has no file.
pub(super) async fn graph(
    handle: &Handle,
    state: &State,
    pipeline: &Pipeline,
) -> Result<BTreeMap<JobId, Vec<String>>, Status> {
    let Some(source) = source(handle, state, pipeline.id).await? else { return Ok(BTreeMap::new()) };
    let id = pipeline.id;
    Budget::Expansion.run(move || graph_of_source(id, source)).await.map_err(error::unavailable)?
}

fn graph_of_source(pipeline: PipelineId, source: PipelineSource) -> Result<BTreeMap<JobId, Vec<String>>, Status> {
    let plan = pipelinefile::parse_graph(&source).map_err(bad_file)?;
    let plan = Run::new(plan, source).map_err(bad_file)?.plan;

    let rest: Vec<_> = plan.jobs.iter().filter(|job| !job.after_rest).map(|job| job.name.clone()).collect();
    let names = |job: &PlannedJob| {
        let upstream = job.dependencies.iter().filter_map(|at| plan.jobs.get(*at as usize));
        let mut all: BTreeSet<_> = upstream.map(|job| job.name.clone()).collect();
        if job.after_rest {
            all.extend(rest.iter().cloned());
        }
        all.into_iter().collect()
    };
    Ok(plan.jobs.iter().map(|job| (planned_job_id(pipeline, &job.name), names(job))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_runs_are_refused_while_others_are_submitted() {
        let run = |script_bytes: usize| {
            let (script, parts) = ("x".repeat(script_bytes), Vec::from_iter(0..100));
            let file = format!("name = 'p'\njobs.a = {{run = '{script}', matrix = {{part = {parts:?}}}}}");
            expand(PipelineSource { file, ..PipelineSource::default() }, Edition::Current).unwrap()
        };
        let (small, large) = (run(1), run(200_000));
        let large_runs = Semaphore::new(1);

        let first = admit(&large_runs, &large).unwrap();
        assert_eq!(admit(&large_runs, &large).unwrap_err().code(), tonic::Code::Unavailable);
        assert!(admit(&large_runs, &small).is_ok());

        drop(first);
        assert!(admit(&large_runs, &large).is_ok());
    }
}
