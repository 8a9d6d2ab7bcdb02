//! Runs pipeline files.
//!
//! ```text
//! file ─ pipelinefile::parse ─ CreatePipeline ─ SubmitOnTerms for each job, many at once ─ StartPipeline
//! ```
//!
//! Nothing runs before the last command. All ids follow from that of the pipeline and the names of its jobs, so a repeated
//! request goes on where the last one ended. The file is kept with the pipeline, for the graph and for another run.

use std::collections::{BTreeMap, BTreeSet};

use async_recursion::async_recursion as boxed;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hodei_api_types::{
    convert::{
        files::{digests, of_spec},
        from_proto,
        users::{with_charged_team, with_team},
    },
    files::{check_available, check_taken_over},
    jobfile::Dialect,
    pipelinefile::{self, PlannedJob, Run, Version},
};
use hodei_proto::v1::{
    CancelPipelineRequest, PipelineSource, Position, RetryPipelineRequest, RunPipelineRequest, RunPipelineResponse,
};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    command::{Command, CreatePipeline, StartPipeline, Submission},
    files::FILES_LEVEL,
    ids::{Caller, JobId, PipelineId},
    more::More,
    needs::{ROLLBACK_LEVEL, SHARED_NEEDS_LEVEL, planned_job},
    outcome::Outcome,
    pipeline::{Pipeline, PipelineState},
    spec::Body,
    validate,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::Pipelines;
use crate::{
    api::{
        Call, find,
        submit::{rehearse, submit},
    },
    audit,
    definitions::{bad_file, check_level, image, templates},
    describe, error,
};

/// The size limit of a file, in bytes.
const LONGEST_FILE: usize = 1 << 20;
/// The size limit of what is kept of it, with parameters and values. It has to fit into one command.
const LONGEST_SOURCE: usize = 3 << 19;
/// The most submissions under way.
const AT_ONCE: usize = 512;
/// The most jobs that are rehearsed before a pipeline is created. A refusal of a later one cancels the pipeline.
const MAX_REHEARSED: usize = 1_000;
/// The most jobs about which an answer warns.
const MAX_WARNINGS: usize = 10;
/// The most handlers that a retry names.
const MAX_HANDLERS_NAMED: usize = 100;

/// What is known of a file that a template or a schedule holds.
#[derive(Clone, Copy)]
pub struct Stored {
    /// See [`templates::author`].
    pub author: Option<Caller>,
    /// Whether it is never read by the rules of release 0.3.0.
    pub has_current_dialect: bool,
    /// Whether the run is only rehearsed: it is refused as it would be, and nothing is written.
    pub is_rehearsal: bool,
}

impl Pipelines {
    /// Runs a pipeline file, or only checks it.
    ///
    /// # Errors
    /// Bad input, a refusal of the state, no quorum. If only some of the jobs are submitted, the outcome counts as unknown:
    /// the same request goes on.
    #[boxed]
    pub async fn run_pipeline(&self, call: Call, request: RunPipelineRequest) -> Result<RunPipelineResponse, Status> {
        self.run(call, request, BTreeMap::new(), None).await
    }

    /// Runs the pipeline file of a schedule, which an earlier release may have stored. Each job gets the variables
    /// `env`, also in a retry.
    ///
    /// # Errors
    /// As for [`Pipelines::run_pipeline`].
    pub async fn run_scheduled(
        &self,
        call: Call,
        request: RunPipelineRequest,
        env: BTreeMap<String, String>,
        stored: Stored,
    ) -> Result<RunPipelineResponse, Status> {
        self.run(call, request, env, Some(stored)).await
    }

    async fn run(
        &self,
        call: Call,
        request: RunPipelineRequest,
        env: BTreeMap<String, String>,
        mut stored: Option<Stored>,
    ) -> Result<RunPipelineResponse, Status> {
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
        } = request;
        digests(&bundles)?;
        if !bundles.is_empty() && !idempotency_key.is_empty() {
            let View { state, .. } = call.view(&self.handle, false).await?;
            if let Some(known) = state.pipeline_with_key(call.caller, &idempotency_key)
                && let Some(known) = source(&self.handle, &state, known).await?
            {
                self.files.reuse_uploads(call, &mut bundles, &digests(&known.bundles)?).await?;
            }
        }
        // A schedule has chosen the version already.
        if !template.is_empty() && stored.is_none() {
            if !file.is_empty() {
                return Err(error::invalid("template", "either a file or a template"));
            }
            let View { state, .. } = call.view(&self.handle, false).await?;
            team = templates::team_of_run(&state, call.viewer(), &template, team)?;
            let version = templates::find(&state, &template)?;
            file = templates::text(&self.handle, version).await?;
            let author = templates::author(version, &template);
            let has_current_dialect = version.current_dialect().is_some();
            stored = Some(Stored { author, has_current_dialect, is_rehearsal: false });
            template = format!("{}@{}", template.split('@').next().unwrap_or_default(), version.version);
        }
        if file.len() > LONGEST_FILE {
            return Err(error::invalid("file", "at most 1 MiB"));
        }
        let may_be_legacy = stored.is_some_and(|stored| !stored.has_current_dialect);
        let parse = if may_be_legacy { pipelinefile::parse_stored } else { pipelinefile::parse };
        let mut plan = parse(&file, &params).map_err(bad_file)?;
        let warnings = std::mem::take(&mut plan.warnings);
        let source =
            PipelineSource { file, params, env, template, bundles, labels, replace, ..PipelineSource::default() };
        let run = Run::new(plan, source).map_err(bad_file)?;
        if check_only {
            // The file was checked without them.
            if !run.source.bundles.is_empty() {
                run.submissions(PipelineId(1), FILES_LEVEL)?;
            }
            validate::pipeline(&run.creation(PipelineId(1), None, [0; 32], FILES_LEVEL))
                .map_err(from_proto::Bad::from)?;
            return Ok(RunPipelineResponse {
                jobs: count(run.plan.jobs.len()),
                warnings,
                ..RunPipelineResponse::default()
            });
        }
        let id = from_proto::id(&id, "id")?;
        let key = Some(idempotency_key).filter(|key| !key.is_empty());
        let answer = self.start(call, (id, key), (&team, &charged_team), run, stored).await?;
        Ok(RunPipelineResponse { warnings: [warnings, answer.warnings].concat(), ..answer })
    }

    /// Runs what did not succeed in a pipeline, or all of it, as a new pipeline. Answers with an earlier retry that runs or leaves
    /// nothing to do, and continues from any other.
    ///
    /// # Errors
    /// No such pipeline, it has no file or has not ended, nothing is left to do; otherwise as [`Pipelines::run_pipeline`].
    #[boxed]
    pub async fn retry_pipeline(
        &self,
        mut call: Call,
        request: RetryPipelineRequest,
    ) -> Result<RunPipelineResponse, Status> {
        let mut id = from_proto::id(&request.id, "id")?;
        let View { state, position } = call.view(&self.handle, false).await?;
        let mut old = find::pipeline(&state, &request.pipeline, call.caller)?;
        audit::about(|| Some(old.id.to_string()));
        if state.is_private() {
            // The code runs under no other account than its owner's.
            call.check_read(&state, "pipeline", old.id, Some(old.ownership()))?;
            if state.is_revoked(old.owner) {
                return Err(error::failed_precondition(format!("the owner of pipeline {} is revoked", old.id)));
            }
            state.check_rerun(call.viewer(), &old.ownership()).map_err(|refusal| error::refusal(&refusal))?;
            call = call.on_behalf_of(old.owner);
        }
        while let Some(retry) = state.retry_of_pipeline(old) {
            if retry.planned().is_some_and(|planned| !planned.started) && retry.owner == call.caller {
                // Its submission was interrupted, and goes on.
                id = retry.id;
                break;
            }
            let has_work = || {
                let own = state.pipeline_jobs(retry.id, None).map(|job| job.id);
                let mut jobs = own.chain(state.taken_over(retry.id).map(|(job, _)| job));
                state.lacks_bundles() && jobs.any(|job| state.outputs_to_remake(job).next().is_some())
            };
            let is_spent = retry.is_complete()
                && (request.all
                    || state.pipeline_state(retry) != PipelineState::Succeeded
                    || state.retry_of_pipeline(retry).is_some()
                    || has_work());
            if retry.id == id || !is_spent {
                let id = retry.id.to_string();
                let position = Some(describe::position(position));
                return Ok(RunPipelineResponse {
                    id,
                    existing: true,
                    jobs: retry.jobs.all,
                    position,
                    warnings: Vec::new(),
                });
            }
            old = retry;
        }
        let Some(source) = source(&self.handle, &state, old.id).await? else {
            let why = if old.planned().is_some() { "has not started" } else { "was not run from a file" };
            return Err(error::failed_precondition(format!("pipeline {} {why}", old.id)));
        };
        if !old.is_at_rest() {
            return Err(error::failed_precondition(format!("pipeline {} has not ended", old.id)));
        }
        let plan = pipelinefile::parse_source(&source).map_err(bad_file)?;
        let run = if request.all {
            Run::retry_all(&state, old.id, plan, source)
        } else {
            Run::retry(&state, old.id, plan, source)
        };
        let run = run.map_err(bad_file)?;
        if run.plan.jobs.is_empty() {
            return Err(error::failed_precondition(format!(
                "all jobs of pipeline {} have succeeded, or were allowed to fail; --all runs them again",
                old.id
            )));
        }
        if !request.force {
            check_group(&state, call.caller, old)?;
        }
        let warnings = handler_warnings(&run);
        let answer =
            self.start(call, (id, None), ("", ""), run, None).await.inspect(|retry| audit::created(&retry.id))?;
        Ok(RunPipelineResponse { warnings: [warnings, answer.warnings].concat(), ..answer })
    }

    /// Cancels a pipeline for the sake of the next run of its schedule, as `--replace` would.
    ///
    /// # Errors
    /// Its file cannot be read now, no quorum.
    pub async fn cancel_replaced(&self, call: Call, id: PipelineId, reason: String) -> Result<(), Status> {
        let state = self.handle.view().state;
        let pipeline = state.pipeline(id);
        let is_handling_failure = pipeline.is_some_and(|it| state.is_handling_failure(it));
        if pipeline.is_some_and(Pipeline::has_rollback_rules) {
            if !is_handling_failure {
                let more = More::default().with(Command::AS_REPLACED, &());
                call.commit(&self.handle, Command::CancelPipeline { pipeline: id, reason, more }).await?;
            }
            return Ok(());
        }
        if is_handling_failure {
            let plan = source(&self.handle, &state, id).await?.and_then(|it| pipelinefile::parse_graph(&it).ok());
            if plan.is_some_and(|plan| plan.version == Version::Second) {
                return Ok(());
            }
        }
        let request = CancelPipelineRequest { pipeline: id.to_string(), reason, all: false };
        self.cancel_pipeline(call, request).await.map(drop)
    }

    async fn start(
        &self,
        call: Call,
        (id, key): (PipelineId, Option<String>),
        (team, charged_team): (&str, &str),
        run: Run,
        stored: Option<Stored>,
    ) -> Result<RunPipelineResponse, Status> {
        // Check everything before anything is written.
        call.check_uploads(&self.handle, digests(&run.source.bundles)?).await?;
        let mut state = self.handle.view().state;
        if run.plan.jobs.iter().any(|job| of_spec(&job.spec).is_some()) {
            // Another node may have taken the upload a moment ago.
            state = call.view(&self.handle, false).await?.state;
            check_level(&state, FILES_LEVEL)?;
        }
        if run.plan.feature_level() > state.feature_level() {
            state = call.view(&self.handle, false).await?.state;
            check_level(&state, run.plan.feature_level())?;
        }
        if state.has_restricted_secrets() {
            // Another node may have allowed a secret a moment ago.
            state = call.view(&self.handle, false).await?.state;
        }
        let level = state.feature_level();
        let jobs = run.submissions(id, level)?;
        check_available(&state, jobs.iter().filter_map(|job| job.files.clone()))?;
        check_taken_over(&state, run.taken_over())?;
        for spec in jobs.iter().map(|submission| &submission.job.spec) {
            image::check_job(&state, spec)?;
            templates::check_secret_users(&state, spec, call.caller, stored.and_then(|stored| stored.author))?;
        }
        // Earlier releases store neither dialect nor template, and a repetition after an upgrade must have the same digest.
        let mut source = PipelineSource { is_current_dialect: false, template: String::new(), ..run.source.clone() };
        let digest = Sha256::new().chain_update(source.encode_to_vec()).chain_update(team).finalize().into();
        source.is_current_dialect = run.plan.dialect == Dialect::Current;
        source.template.clone_from(&run.source.template);
        let file = source.encode_to_vec();
        if file.len() > LONGEST_SOURCE {
            let why = "expected less than 1.5 MiB of file, parameters, and values of jobs that have succeeded";
            return Err(error::failed_precondition(why));
        }
        let mut create = run.creation(id, key, digest, level);
        create.more = with_team(create.more, CreatePipeline::TEAM, team)?;
        create.more = with_charged_team(create.more, charged_team)?;
        validate::pipeline(&create).map_err(from_proto::Bad::from)?;
        if stored.is_some_and(|stored| stored.is_rehearsal) {
            return rehearse(&self.handle, call, Some(&create), &jobs).await.map(|()| RunPipelineResponse::default());
        }
        rehearse(&self.handle, call, Some(&create), &jobs[..jobs.len().min(MAX_REHEARSED)]).await?;
        let (outcome, position) = call.commit(&self.handle, Command::CreatePipeline(Box::new(create))).await?;
        let Outcome::PipelineCreated { pipeline, existing } = outcome else {
            return Err(error::internal(format!("unexpected outcome of creating a pipeline: {outcome:?}")));
        };
        let all = count(jobs.len());
        let answer = |position: Position, warnings| RunPipelineResponse {
            id: pipeline.to_string(),
            existing,
            jobs: all,
            position: Some(position),
            warnings,
        };
        let mut own_level = level;
        // The limits of its team count for the warnings about its jobs.
        if existing || state.limits().next().is_some() {
            self.handle.wait_applied(position.index, call.by).await.map_err(error::read)?;
        }
        if existing {
            let is_unfinished = |known: &Pipeline| {
                known.owner == call.caller && known.planned().is_some_and(|planned| !planned.started)
            };
            if !self.handle.inspect(|state| state.pipeline(pipeline).is_some_and(is_unfinished)) {
                return Ok(answer(position, Vec::new()));
            }
            // Its jobs follow the rules by which it was created.
            own_level = self.handle.inspect(|state| match state.pipeline(pipeline) {
                Some(known) if known.has_rollback_rules() => level.max(ROLLBACK_LEVEL),
                Some(known) if known.shares_needs() => level.min(ROLLBACK_LEVEL - 1),
                _ => level.min(SHARED_NEEDS_LEVEL - 1),
            });
        }
        let jobs = if existing { run.submissions(pipeline, own_level)? } else { jobs };
        let one = async |submission: Submission| {
            let part = format!("jobs.{}", submission.job.spec.name.as_deref().unwrap_or_default());
            let answer =
                submit(&self.handle, call, submission).await.map_err(|status| error::of_part(&part, &status))?;
            Ok(answer.warnings.first().map(|warning| format!("{part}: {warning}")))
        };
        let submitted = stream::iter(jobs).map(one).buffer_unordered(AT_ONCE);
        let warnings = match submitted.try_filter_map(async |warning| Ok(warning)).try_collect::<BTreeSet<_>>().await {
            Ok(warnings) => warnings.into_iter().take(MAX_WARNINGS).collect(),
            Err(status) => return Err(self.not_started(call, pipeline, status).await),
        };
        for name in &run.held {
            // A job that has ended already refuses this, and will not run.
            if let Err(status) = call
                .propose(&self.handle, Command::HoldJob { job: planned_job(pipeline, name), more: More::default() })
                .await
            {
                return Err(self.not_started(call, pipeline, status).await);
            }
        }
        let start = StartPipeline { pipeline, jobs: all, file: Body::Inline(file), more: More::default() };
        match call.propose(&self.handle, Command::StartPipeline(Box::new(start))).await {
            Ok((Outcome::Done | Outcome::Unchanged, position)) => Ok(answer(position, warnings)),
            Ok((Outcome::Refused(refusal), _)) => Err(self.not_started(call, pipeline, error::refusal(&refusal)).await),
            Ok((other, _)) => Err(error::internal(format!("unexpected outcome of starting a pipeline: {other:?}"))),
            Err(status) => Err(self.not_started(call, pipeline, status).await),
        }
    }

    /// The error of a pipeline that has not started. If it never can, it is cancelled.
    async fn not_started(&self, call: Call, pipeline: PipelineId, status: Status) -> Status {
        if !error::is_lasting(&status) {
            let why =
                format!("pipeline {pipeline} has not started: {}; repeat the request to resume", status.message());
            return error::outcome_unknown(why);
        }
        let reason = "one of its jobs was refused".to_owned();
        let request = CancelPipelineRequest { pipeline: pipeline.to_string(), reason, all: true };
        if let Err(error) = self.cancel_pipeline(call, request).await {
            tracing::warn!(%pipeline, %error, "a pipeline that cannot start is not cancelled yet");
        }
        status
    }
}

fn count(jobs: usize) -> u32 {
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

/// For each job of a pipeline with a file: the names of the jobs that have to end first.
pub(super) async fn graph(
    handle: &Handle,
    state: &State,
    pipeline: &Pipeline,
) -> Result<BTreeMap<JobId, Vec<String>>, Status> {
    let Some(source) = source(handle, state, pipeline.id).await? else { return Ok(BTreeMap::new()) };
    let plan = pipelinefile::parse_graph(&source).map_err(bad_file)?;
    let plan = Run::new(plan, source).map_err(bad_file)?.plan;
    let rest: Vec<_> = plan.jobs.iter().filter(|job| !job.after_rest).map(|job| job.name.clone()).collect();
    let names = |job: &PlannedJob| {
        let needs = job.needs.iter().filter_map(|at| plan.jobs.get(*at as usize)).map(|job| job.name.clone());
        let all: BTreeSet<_> = needs.chain(rest.iter().filter(|_| job.after_rest).cloned()).collect();
        all.into_iter().collect()
    };
    Ok(plan.jobs.iter().map(|job| (planned_job(pipeline.id, &job.name), names(job))).collect())
}

/// Refuses a retry that could overwrite the work of other runs of its `--replace` group, or of its schedule if they replace each other.
fn check_group(state: &State, caller: Caller, old: &Pipeline) -> Result<(), Status> {
    let refuse = |why: String| Err(error::failed_precondition(format!("{why}; --force retries anyway")));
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

/// Names the handlers of which only the user knows whether they undid work that a retry keeps.
fn handler_warnings(run: &Run) -> Vec<String> {
    let version = if run.plan.version == Version::Second { "" } else { ", and the file `version = 2`" };
    let warning = |handler| {
        format!(
            "handler {handler} ran without `undoes`. If it undid a job, only --all repeats that job. For later runs, give it \
             `undoes = [\"JOB\"]` or `undoes = []`{version}"
        )
    };
    run.unclear_handlers.iter().take(MAX_HANDLERS_NAMED).map(warning).collect()
}
