//! Converts pipelines, and jobs that belong to one or are held.

use hodei_proto::v1;
use hodei_state::{
    State,
    array::{Array, TaskCounts},
    command::{CreatePipeline, StartJob},
    extensions::Extensions,
    ids::{JobId, PipelineId},
    job::{Job, JobState, Reason},
    pipeline::{Hold, Pipeline, PipelineState},
    spec::{Extras, JobSpec},
    validate,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{
    files,
    from_proto::{self, FieldError, id, optional},
    notifications, submissions,
    to_proto::{self, ms, named_identity, optional_ms},
    users::{with_charged_team, with_team},
};

/// The maximum number of a pipeline's jobs to scan when counting them by state.
const MAX_JOBS_SCANNED: usize = 1_000;

/// The command that creates a pipeline. Its digest covers the request, except the id and the idempotency key.
pub fn create(request: v1::CreatePipelineRequest) -> Result<CreatePipeline, FieldError> {
    let pipeline: PipelineId = id(&request.id, "id")?;
    let content = v1::CreatePipelineRequest {
        name: request.name.clone(),
        description: request.description.clone(),
        team: request.team.clone(),
        charged_team: request.charged_team.clone(),
        labels: request.labels.clone(),
        ..v1::CreatePipelineRequest::default()
    };

    let mut extensions = with_team(Extensions::default(), CreatePipeline::TEAM, &request.team)?;
    extensions = with_charged_team(extensions, &request.charged_team)?;
    if !request.labels.is_empty() {
        extensions = extensions.with(CreatePipeline::LABELS, &request.labels);
    }

    let create = CreatePipeline {
        pipeline,
        digest: Sha256::digest(content.encode_to_vec()).into(),
        name: request.name,
        description: optional(request.description),
        idempotency_key: optional(request.idempotency_key),
        extensions,
    };
    validate::pipeline(&create)?;
    Ok(create)
}

/// The command that starts a job.
pub fn start(request: v1::StartJobRequest, job: JobId) -> Result<StartJob, FieldError> {
    let v1::StartJobRequest { id: request, job: _, again, spec, constraints } = request;
    let request: JobId = id(&request, "id")?;
    let is_plain = spec.as_ref().is_none_or(|spec| spec.array.is_none() && spec.depends_on.is_empty());
    if !is_plain {
        return Err(FieldError::new("spec", "a spec without array and depends_on, which cannot be changed"));
    }
    let spec = spec.map(from_proto::spec).transpose()?;

    // Validate the extra constraints by wrapping them in an otherwise empty spec.
    let constraints: Vec<_> = constraints.into_iter().map(from_proto::constraint).collect();
    let extras = Extras { constraints: constraints.clone(), ..Extras::default() };
    validate::supported(&JobSpec { extras: Some(Box::new(extras)), ..JobSpec::default() })?;
    if let Some(spec) = &spec {
        validate::supported(spec)?;
    }

    Ok(StartJob { job, request, rerun_if_ended: again, spec, constraints, extensions: Extensions::default() })
}

pub fn state(state: &State, pipeline: &Pipeline) -> v1::PipelineState {
    match state.pipeline_state(pipeline) {
        PipelineState::Created => v1::PipelineState::Created,
        PipelineState::Active => v1::PipelineState::Active,
        PipelineState::Succeeded => v1::PipelineState::Succeeded,
        PipelineState::Failed => v1::PipelineState::Failed,
        PipelineState::Cancelled => v1::PipelineState::Cancelled,
    }
}

pub fn pipeline(state: &State, pipeline: &Pipeline) -> v1::Pipeline {
    let wire = self::state(state, pipeline);
    let has_ended =
        pipeline.all_jobs_ended() && !matches!(wire, v1::PipelineState::Created | v1::PipelineState::Active);
    let (jobs_skipped, jobs_cancelled) = skipped_and_cancelled(state, pipeline).unzip();

    v1::Pipeline {
        id: pipeline.id.to_string(),
        name: pipeline.name.clone(),
        description: pipeline.description.clone().unwrap_or_default(),
        state: wire.into(),
        created_by: Some(named_identity(state, &pipeline.owner)),
        created_at_ms: ms(pipeline.created_at),
        updated_at_ms: ms(pipeline.updated_at),
        jobs: pipeline.jobs.all,
        jobs_ended: pipeline.jobs.ended,
        jobs_failed: pipeline.jobs.failed,
        jobs_skipped,
        jobs_cancelled,
        jobs_running: if pipeline.all_jobs_ended() { 0 } else { running(state, pipeline) },
        limits: if pipeline.waits_for_limits() { state.awaited_limits(pipeline) } else { pipeline.limits() },
        waits_for_limits: pipeline.waits_for_limits(),
        last_started: pipeline.last_started.and_then(|job| state.job(job)).map(|job| self::job(state, job)),
        retry_of: pipeline.progress().and_then(|planned| planned.retry_of).map_or_default(|old| old.to_string()),
        started_at_ms: optional_ms(pipeline.started_at),
        ended_at_ms: optional_ms(has_ended.then_some(pipeline.updated_at)),
        has_file: pipeline.progress().is_some(),
        team: pipeline.team().unwrap_or_default(),
        labels: pipeline.labels().unwrap_or_default(),
        replace: pipeline.replace().unwrap_or_default(),
        notify: notifications::to_wire(pipeline.notify()),
        changed: pipeline.is_changed(),
        ..v1::Pipeline::default()
    }
}

/// How many jobs of a pipeline have a worker.
fn running(state: &State, pipeline: &Pipeline) -> u32 {
    let jobs = state.pipeline_jobs(pipeline.id, None).take(MAX_JOBS_SCANNED);
    let runs = |job: &&Job| matches!(state.display_state(job), JobState::Scheduled | JobState::Running);
    u32::try_from(jobs.filter(runs).count()).unwrap_or(u32::MAX)
}

/// How many jobs of a pipeline were skipped, and how many were cancelled. `None` if there are too many jobs to tell.
fn skipped_and_cancelled(state: &State, pipeline: &Pipeline) -> Option<(u32, u32)> {
    if pipeline.jobs.failed == 0 {
        return Some((0, 0));
    }
    if pipeline.jobs.all as usize > MAX_JOBS_SCANNED {
        return None;
    }

    let mut skipped = 0;
    let mut cancelled = 0;
    for job in state.pipeline_jobs(pipeline.id, None).filter(|job| job.state == JobState::Cancelled) {
        if matches!(job.reason.as_deref(), Some(Reason::Skipped { .. })) {
            skipped += 1;
        } else {
            cancelled += 1;
        }
    }
    Some((skipped, cancelled))
}

/// Converts a job to its short form in a pipeline.
pub fn job(state: &State, job: &Job) -> v1::PipelineJob {
    v1::PipelineJob {
        id: job.id.to_string(),
        name: state.spec(job.id).and_then(|spec| spec.name).unwrap_or_default(),
        state: to_proto::state(state.display_state(job)).into(),
        held: state.hold(job).is_some(),
        submitted_at_ms: ms(job.submitted_at),
        started_at_ms: optional_ms(job.started_at),
        finished_at_ms: optional_ms(job.finished_at),
        depends_on: Vec::new(),
        reason: job.reason.as_deref().map(|reason| to_proto::named_reason(state, reason)),
        array: state.array(job.id).map(|array| array_status(array, job.state.is_terminal())),
        allowed_failure: state.is_allowed_failure(job),
    }
}

/// The value in `Job.omitted` that marks an array's entries as omitted.
pub const OMITTED_ENTRIES: &str = "array.entries";

/// Fills in the fields that [`to_proto::job`] leaves empty because they need the state: the job's outputs, pipeline,
/// hold, dependencies and tasks.
pub fn add_job_options(wire: &mut v1::Job, state: &State, job: &Job) {
    wire.runs_alone = true;
    wire.times_out_at_ms = state.times_out_at(job.id).map_or(0, ms);
    wire.outputs = files::totals(state, job.id);
    let Some(options) = state.job_options(job.id) else { return };

    // `runs_alone` tells clients whether the job can be retried on its own.
    let pipeline = options.pipeline.and_then(|pipeline| state.pipeline(pipeline));
    let is_from_file = pipeline.is_some_and(|pipeline| pipeline.progress().is_some());
    let is_pipeline_cancelled = pipeline.is_some_and(|pipeline| pipeline.state == PipelineState::Cancelled);
    let has_stdin = options.interactive().is_some_and(|interactive| interactive.has_stdin);
    let task = state.task(job.id);
    wire.runs_alone = !is_from_file && task.is_none() && !has_stdin && !is_pipeline_cancelled;

    wire.pipeline_id = options.pipeline.map_or_default(|pipeline| pipeline.to_string());
    wire.default_timeout_ms = options.default_timeout().unwrap_or_default();
    wire.description = options.description.clone().unwrap_or_default();
    let hold = |Hold { by, since, never_queued }| v1::JobHold {
        by: Some(named_identity(state, &by)),
        since_ms: ms(since),
        fresh: never_queued,
    };
    wire.hold = state.hold(job).map(hold);
    wire.state = to_proto::state(state.display_state(job)).into();

    wire.open_needs = if job.state.is_terminal() { 0 } else { state.open_dependencies(job.id) };
    wire.has_dependencies = state.dependencies(job.id).next().is_some();
    // Below feature level 4, the state does not keep a job's `depends_on` list, so tell the client that it is missing.
    // This is unnecessary for a job from a pipeline file, because the file lists its dependencies.
    if !is_from_file && !wire.has_dependencies && options.dependency_state().is_some() {
        wire.omitted.push("depends_on".to_owned());
    }

    wire.values = state.values(job.id).cloned().unwrap_or_default();
    wire.start_by_ms = optional_ms(options.start_by);
    submissions::show_deferred(wire);

    // Array entries are not included. `omitted` names the fields that are therefore incomplete.
    if task.is_some() {
        wire.omitted.push("task".to_owned());
    }
    wire.task = task.map(|(array, number)| v1::TaskOf { array_id: array.to_string(), number, entry: None });

    let Some(array) = state.array(job.id) else { return };
    wire.array = Some(array_status(array, job.state.is_terminal()));
    if array.entries.is_some() {
        wire.omitted.push(OMITTED_ENTRIES.to_owned());
    }
}

/// Counts an array's tasks by state.
pub fn array_status(array: &Array, has_ended: bool) -> v1::ArrayStatus {
    let TaskCounts { all, waiting, live, succeeded, failed, cancelled } = array.tasks;
    // While any rank of a gang is live, its waiting ranks count as running too.
    let (waiting, live) = if array.is_gang() && live > 0 { (0, waiting + live) } else { (waiting, live) };

    // Tasks that will never start count as cancelled.
    let (open, abandoned) =
        if has_ended || array.is_exhausted() { (0, array.tasks.unstarted()) } else { (array.tasks.unstarted(), 0) };

    v1::ArrayStatus {
        tasks: all,
        open,
        waiting,
        running: live,
        succeeded,
        failed,
        cancelled: cancelled + abandoned,
        entries_missing: array.missing_entries(),
    }
}
