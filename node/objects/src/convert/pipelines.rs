//! Converts pipelines, and jobs that belong to one or are held.

use hodei_proto::v1;
use hodei_state::{
    State,
    array::{Array, TaskCounts},
    command::{CreatePipeline, StartJob},
    ids::{JobId, PipelineId},
    job::{Job, JobState},
    more::More,
    pipeline::{Hold, Pipeline, PipelineState},
    spec::{Extras, JobSpec},
    validate,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{
    files,
    from_proto::{self, Bad, id, optional},
    submissions,
    to_proto::{self, ms, named, optional_ms},
    users::{with_charged_team, with_team},
};

/// The most jobs to look at for a pipeline.
const MOST_LOOKED_AT: usize = 1_000;

/// The command for a new pipeline. Its digest is over what was received, except the id and the idempotency key.
///
/// # Errors
/// The first field that is wrong.
pub fn create(request: v1::CreatePipelineRequest) -> Result<CreatePipeline, Bad> {
    let pipeline: PipelineId = id(&request.id, "id")?;
    let content = v1::CreatePipelineRequest {
        name: request.name.clone(),
        description: request.description.clone(),
        team: request.team.clone(),
        charged_team: request.charged_team.clone(),
        labels: request.labels.clone(),
        ..v1::CreatePipelineRequest::default()
    };
    let mut more = with_team(More::default(), CreatePipeline::TEAM, &request.team)?;
    more = with_charged_team(more, &request.charged_team)?;
    if !request.labels.is_empty() {
        more = more.with(CreatePipeline::LABELS, &request.labels);
    }
    let create = CreatePipeline {
        pipeline,
        digest: Sha256::digest(content.encode_to_vec()).into(),
        name: request.name,
        description: optional(request.description),
        idempotency_key: optional(request.idempotency_key),
        more,
    };
    validate::pipeline(&create)?;
    Ok(create)
}

/// The command that starts a job.
///
/// # Errors
/// The first field that is wrong.
pub fn start(request: v1::StartJobRequest, job: JobId) -> Result<StartJob, Bad> {
    let v1::StartJobRequest { id: request, job: _, again, spec, constraints } = request;
    let request: JobId = id(&request, "id")?;
    let is_plain = spec.as_ref().is_none_or(|spec| spec.array.is_none() && spec.depends_on.is_empty());
    if !is_plain {
        return Err(Bad::new("spec", "a spec without array and depends_on, which cannot be changed"));
    }
    let spec = spec.map(from_proto::spec).transpose()?;
    let constraints: Vec<_> = constraints.into_iter().map(from_proto::constraint).collect();
    let extras = Extras { constraints: constraints.clone(), ..Extras::default() };
    validate::supported(&JobSpec { extras: Some(Box::new(extras)), ..JobSpec::default() })?;
    if let Some(spec) = &spec {
        validate::supported(spec)?;
    }
    Ok(StartJob { job, request, again, spec, constraints, more: More::default() })
}

#[must_use]
pub fn state(state: &State, pipeline: &Pipeline) -> v1::PipelineState {
    match state.pipeline_state(pipeline) {
        PipelineState::Created => v1::PipelineState::Created,
        PipelineState::Active => v1::PipelineState::Active,
        PipelineState::Succeeded => v1::PipelineState::Succeeded,
        PipelineState::Failed => v1::PipelineState::Failed,
        PipelineState::Cancelled => v1::PipelineState::Cancelled,
    }
}

#[must_use]
pub fn pipeline(state: &State, pipeline: &Pipeline) -> v1::Pipeline {
    let wire = self::state(state, pipeline);
    let has_ended = pipeline.is_at_rest() && !matches!(wire, v1::PipelineState::Created | v1::PipelineState::Active);
    v1::Pipeline {
        id: pipeline.id.to_string(),
        name: pipeline.name.clone(),
        description: pipeline.description.clone().unwrap_or_default(),
        state: wire.into(),
        created_by: Some(named(state, &pipeline.owner)),
        created_at_ms: ms(pipeline.created_at),
        updated_at_ms: ms(pipeline.updated_at),
        jobs: pipeline.jobs.all,
        jobs_ended: pipeline.jobs.ended,
        jobs_failed: pipeline.jobs.failed,
        jobs_running: if pipeline.is_at_rest() { 0 } else { running(state, pipeline) },
        limits: if pipeline.waits_for_limits() { state.awaited_limits(pipeline) } else { pipeline.limits() },
        waits_for_limits: pipeline.waits_for_limits(),
        last_started: pipeline.last.and_then(|job| state.job(job)).map(|job| self::job(state, job)),
        retry_of: pipeline
            .planned()
            .and_then(|planned| planned.retry_of)
            .map(|old| old.to_string())
            .unwrap_or_default(),
        started_at_ms: optional_ms(pipeline.started_at),
        ended_at_ms: optional_ms(Some(pipeline.updated_at).filter(|_| has_ended)),
        has_file: pipeline.planned().is_some(),
        team: pipeline.team().unwrap_or_default(),
        labels: pipeline.labels().unwrap_or_default(),
        replace: pipeline.replace().unwrap_or_default(),
        ..v1::Pipeline::default()
    }
}

/// How many jobs of a pipeline have a worker.
fn running(state: &State, pipeline: &Pipeline) -> u32 {
    let jobs = state.pipeline_jobs(pipeline.id, None).take(MOST_LOOKED_AT);
    let runs = |job: &&Job| matches!(state.shown_state(job), JobState::Scheduled | JobState::Running);
    u32::try_from(jobs.filter(runs).count()).unwrap_or(u32::MAX)
}

/// Converts a job of a pipeline, in short.
#[must_use]
pub fn job(state: &State, job: &Job) -> v1::PipelineJob {
    v1::PipelineJob {
        id: job.id.to_string(),
        name: state.spec(job.id).and_then(|spec| spec.name).unwrap_or_default(),
        state: to_proto::state(state.shown_state(job)).into(),
        held: state.hold(job).is_some(),
        submitted_at_ms: ms(job.submitted_at),
        started_at_ms: optional_ms(job.started_at),
        finished_at_ms: optional_ms(job.finished_at),
        depends_on: Vec::new(),
        reason: job.reason.as_deref().map(to_proto::reason),
        array: state.array(job.id).map(|array| array_status(array, job.state.is_terminal())),
        allowed_failure: state.is_allowed_failure(job),
    }
}

/// The name under which the entries of an array are in `Job.omitted`.
pub const ENTRIES: &str = "array.entries";

/// Adds to a converted job what it is subject to besides its spec.
pub fn add_terms(wire: &mut v1::Job, state: &State, job: &Job) {
    wire.runs_alone = true;
    wire.outputs = files::totals(state, job.id);
    let Some(terms) = state.terms(job.id) else { return };
    let pipeline = terms.pipeline.and_then(|pipeline| state.pipeline(pipeline));
    let is_planned = pipeline.is_some_and(|pipeline| pipeline.planned().is_some());
    wire.runs_alone = !is_planned
        && state.task(job.id).is_none()
        && terms.attended().is_none_or(|attended| !attended.input)
        && pipeline.is_none_or(|pipeline| pipeline.state != PipelineState::Cancelled);
    wire.pipeline_id = terms.pipeline.map(|pipeline| pipeline.to_string()).unwrap_or_default();
    wire.description = terms.description.clone().unwrap_or_default();
    let hold = |Hold { by, since, fresh }| v1::JobHold { by: Some(named(state, &by)), since_ms: ms(since), fresh };
    wire.hold = state.hold(job).map(hold);
    wire.state = to_proto::state(state.shown_state(job)).into();
    wire.open_needs = if job.state.is_terminal() { 0 } else { state.open_dependencies(job.id) };
    wire.has_dependencies = state.dependencies(job.id).next().is_some();
    // The dependencies of a pipeline file's job are in that file. Below feature level 4, the state does not keep those of others.
    if !is_planned && !wire.has_dependencies && terms.dependent().is_some() {
        wire.omitted.push("depends_on".to_owned());
    }
    wire.values = state.values(job.id).cloned().unwrap_or_default();
    wire.start_by_ms = optional_ms(terms.start_by);
    submissions::show_deferred(wire);
    let task = state.task(job.id);
    wire.omitted.extend(task.map(|_| "task".to_owned()));
    wire.task = task.map(|(array, number)| v1::TaskOf { array_id: array.to_string(), number, entry: None });
    let Some(array) = state.array(job.id) else { return };
    wire.array = Some(array_status(array, job.state.is_terminal()));
    if array.entries.is_some() {
        wire.omitted.push(ENTRIES.to_owned());
    }
}

/// How many tasks of an array are in which state.
#[must_use]
pub fn array_status(array: &Array, has_ended: bool) -> v1::ArrayStatus {
    let TaskCounts { all, waiting, live, succeeded, failed, cancelled } = array.tasks;
    let (waiting, live) = if array.is_gang() && live > 0 { (0, waiting + live) } else { (waiting, live) };
    // What will never be started counts as cancelled.
    let (open, never) =
        if has_ended || array.starts_no_more() { (0, array.tasks.open()) } else { (array.tasks.open(), 0) };
    v1::ArrayStatus {
        tasks: all,
        open,
        waiting,
        running: live,
        succeeded,
        failed,
        cancelled: cancelled + never,
        entries_missing: array.missing_entries(),
    }
}
