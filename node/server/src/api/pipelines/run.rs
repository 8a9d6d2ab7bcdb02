//! Runs pipeline files.
//!
//! ```text
//! file ─ pipelinefile::parse ─ CreatePipeline ─ SubmitOnTerms for each job, many at once ─ StartPipeline
//! ```
//!
//! Nothing runs before the last command. All ids follow from that of the pipeline and the names of its jobs, so a repeated
//! request goes on where the last one ended. The file is kept with the pipeline, for the graph and for another run.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use hodei_objects::{
    convert::{from_proto, submissions},
    jobfile::{BadJobFile, Dialect},
    pipelinefile::{self, Plan, PlannedJob},
};
use hodei_proto::v1::{
    CancelPipelineRequest, JobValues, PipelineSource, Position, RetryPipelineRequest, RunPipelineRequest,
    RunPipelineResponse,
};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    command::{Command, CreatePipeline, StartPipeline, SubmitOnTerms},
    ids::{JobId, PipelineId},
    job::JobState,
    more::More,
    needs::{Comparison, Needs, When, planned_job},
    outcome::Outcome,
    pipeline::Pipeline,
    spec::{Body, Constraint},
    validate,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::{Pipelines, find_pipeline};
use crate::{
    api::{Call, image, submit::submit, templates},
    error,
};

/// The size limit of a file, in bytes.
const LONGEST_FILE: usize = 1 << 20;
/// The size limit of what is kept of it, with parameters and values. It has to fit into one command.
const LONGEST_SOURCE: usize = 3 << 19;
/// The most submissions under way.
const AT_ONCE: usize = 512;

impl Pipelines {
    /// Runs a pipeline file, or only checks it.
    ///
    /// # Errors
    /// Bad input, a refusal of the state, no quorum. If only some of the jobs are submitted, the outcome counts as unknown:
    /// the same request goes on.
    pub async fn run_pipeline(&self, call: Call, request: RunPipelineRequest) -> Result<RunPipelineResponse, Status> {
        self.run(call, request, false).await
    }

    /// Runs the pipeline file of a schedule, which an earlier release may have stored.
    ///
    /// # Errors
    /// As for [`Pipelines::run_pipeline`].
    pub async fn run_stored(&self, call: Call, request: RunPipelineRequest) -> Result<RunPipelineResponse, Status> {
        self.run(call, request, true).await
    }

    async fn run(
        &self,
        call: Call,
        request: RunPipelineRequest,
        is_stored: bool,
    ) -> Result<RunPipelineResponse, Status> {
        let RunPipelineRequest { id, mut file, params, idempotency_key, check_only, template } = request;
        if !template.is_empty() {
            if !file.is_empty() {
                return Err(error::invalid("template", "either a file or a template"));
            }
            let View { state, .. } = call.view(&self.handle, false).await?;
            file = templates::file(&self.handle, &state, &template).await?;
        }
        if file.len() > LONGEST_FILE {
            return Err(error::invalid("file", "at most 1 MiB"));
        }
        let parse = if is_stored || !template.is_empty() { pipelinefile::parse_stored } else { pipelinefile::parse };
        let plan = parse(&file, &params).map_err(bad_file)?;
        if check_only {
            return Ok(RunPipelineResponse { jobs: count(plan.jobs.len()), ..RunPipelineResponse::default() });
        }
        let id = from_proto::id(&id, "id")?;
        let source = PipelineSource { file, params, ..PipelineSource::default() };
        let key = Some(idempotency_key).filter(|key| !key.is_empty());
        self.start(call, Run { id, key, plan, source, retry_of: None }).await
    }

    /// Runs what did not succeed in a pipeline, as a new pipeline.
    ///
    /// # Errors
    /// No such pipeline, it has no file or has not ended, nothing is left to do; otherwise as [`Pipelines::run_pipeline`].
    pub async fn retry_pipeline(
        &self,
        call: Call,
        request: RetryPipelineRequest,
    ) -> Result<RunPipelineResponse, Status> {
        let id = from_proto::id(&request.id, "id")?;
        let View { state, .. } = call.view(&self.handle, false).await?;
        let old = find_pipeline(&state, &request.pipeline)?;
        let Some(mut source) = source(&self.handle, &state, old.id).await? else {
            let why = if old.planned().is_some() { "has not started" } else { "was not run from a file" };
            return Err(error::failed_precondition(format!("pipeline {} {why}", old.id)));
        };
        if !old.is_at_rest() {
            return Err(error::failed_precondition(format!("pipeline {} has not ended", old.id)));
        }
        let plan = pipelinefile::parse_source(&source).map_err(bad_file)?;
        source.done.resize(plan.jobs.len().div_ceil(8), 0);
        let uses_values = uses_values(&plan);
        for (at, job) in plan.jobs.iter().enumerate() {
            let id = planned_job(old.id, &job.name);
            if state.job(id).is_some_and(|job| job.state == JobState::Succeeded) {
                source.done[at / 8] |= 1 << (at % 8);
                if let Some(values) = state.values(id).filter(|_| uses_values).cloned() {
                    source.values.insert(job.name.clone(), JobValues { values });
                }
            }
        }
        let done = done(&source, &plan);
        let plan = plan.rest(&done).map_err(bad_file)?;
        if plan.jobs.is_empty() {
            return Err(error::failed_precondition(format!("all jobs of pipeline {} have succeeded", old.id)));
        }
        let retry_of = Some(old.id);
        self.start(call, Run { id, key: None, plan, source, retry_of }).await
    }

    async fn start(&self, call: Call, run: Run) -> Result<RunPipelineResponse, Status> {
        let Run { id, key, plan, source, retry_of } = run;
        // Check everything before anything is written.
        let (state, jobs) = (self.handle.view().state, prepared(id, &plan)?);
        jobs.iter().try_for_each(|job| job.spec().map_or(Ok(()), |spec| image::check_job(&state, spec)))?;
        // The dialect is not part of the request, so a repetition after an upgrade has the same digest.
        let mut source = PipelineSource { is_current_dialect: false, ..source };
        let digest = Sha256::digest(source.encode_to_vec()).into();
        source.is_current_dialect = plan.dialect == Dialect::Current;
        let file = source.encode_to_vec();
        if file.len() > LONGEST_SOURCE {
            let why = "expected less than 1.5 MiB of file, parameters, and values of jobs that have succeeded";
            return Err(error::failed_precondition(why));
        }
        let create = CreatePipeline {
            pipeline: id,
            name: plan.name.clone(),
            description: Some(plan.description.clone()).filter(|text| !text.is_empty()),
            idempotency_key: key,
            digest,
            more: More::default().with(CreatePipeline::PLANNED, &retry_of),
        };
        validate::pipeline(&create).map_err(from_proto::Bad::from)?;
        let (outcome, position) = call.commit(&self.handle, Command::CreatePipeline(Box::new(create))).await?;
        let Outcome::PipelineCreated { pipeline, existing } = outcome else {
            return Err(error::internal(format!("the creation of a pipeline came to {outcome:?}")));
        };
        let all = count(jobs.len());
        let answer = |position: Position| RunPipelineResponse {
            id: pipeline.to_string(),
            existing,
            jobs: all,
            position: Some(position),
        };
        if existing {
            self.handle.wait_applied(position.index, call.by).await.map_err(error::read)?;
            if self.handle.inspect(|state| state.planned(Some(pipeline)).is_none_or(|planned| planned.started)) {
                return Ok(answer(position));
            }
        }
        let jobs = if pipeline == id { jobs } else { prepared(pipeline, &plan)? };
        let one = async |job: submissions::Submission| {
            let name = job.spec().and_then(|spec| spec.name.clone()).unwrap_or_default();
            submit(&self.handle, call, job).await.map_err(|status| error::of_part(&format!("jobs.{name}"), &status))
        };
        let submitted = stream::iter(jobs).map(one).buffer_unordered(AT_ONCE);
        if let Err(status) = submitted.try_for_each(async |_| Ok(())).await {
            return Err(self.not_started(call, pipeline, status).await);
        }
        let start = StartPipeline { pipeline, jobs: all, file: Body::Inline(file), more: More::default() };
        match call.propose(&self.handle, Command::StartPipeline(Box::new(start))).await {
            Ok((Outcome::Done | Outcome::Unchanged, position)) => Ok(answer(position)),
            Ok((Outcome::Refused(refusal), _)) => Err(self.not_started(call, pipeline, error::refusal(&refusal)).await),
            Ok((other, _)) => Err(error::internal(format!("the start of a pipeline came to {other:?}"))),
            Err(status) => Err(self.not_started(call, pipeline, status).await),
        }
    }

    /// The error of a pipeline that has not started. If it never can, it is cancelled.
    async fn not_started(&self, call: Call, pipeline: PipelineId, status: Status) -> Status {
        if !error::is_lasting(&status) {
            let why = format!("pipeline {pipeline} has not started: {}; the same request goes on", status.message());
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

struct Run {
    id: PipelineId,
    key: Option<String>,
    plan: Plan,
    source: PipelineSource,
    retry_of: Option<PipelineId>,
}

fn count(jobs: usize) -> u32 {
    u32::try_from(jobs).unwrap_or(u32::MAX)
}

/// The file of a pipeline as it was stored; `None` if it has none.
async fn source(handle: &Handle, state: &State, pipeline: PipelineId) -> Result<Option<PipelineSource>, Status> {
    let Some(body) = state.pipeline_file(pipeline) else { return Ok(None) };
    let bytes = handle.body(body).await.map_err(error::internal)?;
    PipelineSource::decode(bytes).map(Some).map_err(error::internal)
}

/// Whether a job refers to values that others write.
fn uses_values(plan: &Plan) -> bool {
    plan.jobs.iter().any(PlannedJob::reads_values)
}

/// The jobs of a whole plan that had succeeded before, with their values.
fn done(source: &PipelineSource, plan: &Plan) -> BTreeMap<String, BTreeMap<String, String>> {
    let is_done = |at: usize| source.done.get(at / 8).is_some_and(|bits| bits & (1 << (at % 8)) != 0);
    let done = plan.jobs.iter().enumerate().filter(|(at, _)| is_done(*at)).map(|(_, job)| &job.name);
    let values = |job: &String| source.values.get(job).map(|values| values.values.clone()).unwrap_or_default();
    done.map(|job| (job.clone(), values(job))).collect()
}

/// For each job of a pipeline with a file: the names of the jobs that have to end first.
pub(super) async fn graph(
    handle: &Handle,
    state: &State,
    pipeline: &Pipeline,
) -> Result<BTreeMap<JobId, Vec<String>>, Status> {
    let Some(source) = source(handle, state, pipeline.id).await? else { return Ok(BTreeMap::new()) };
    let plan = pipelinefile::parse_source(&source).map_err(bad_file)?;
    let done = done(&source, &plan);
    let plan = plan.rest(&done).map_err(bad_file)?;
    let rest: Vec<_> = plan.jobs.iter().filter(|job| !job.after_rest).map(|job| job.name.clone()).collect();
    let names = |job: &PlannedJob| {
        let needs = job.needs.iter().filter_map(|at| plan.jobs.get(*at as usize)).map(|job| job.name.clone());
        let all: BTreeSet<_> = needs.chain(rest.iter().filter(|_| job.after_rest).cloned()).collect();
        all.into_iter().collect()
    };
    Ok(plan.jobs.iter().map(|job| (planned_job(pipeline.id, &job.name), names(job))).collect())
}

/// The submissions of a plan's jobs.
fn prepared(pipeline: PipelineId, plan: &Plan) -> Result<Vec<submissions::Submission>, Status> {
    let uses_values = uses_values(plan);
    let ids: Vec<_> = plan.jobs.iter().map(|job| planned_job(pipeline, &job.name)).collect();
    let id = |at: u32| ids.get(at as usize).copied().unwrap_or_default();
    let one = |job: &PlannedJob| {
        let own = planned_job(pipeline, &job.name);
        let submission = job
            .submission(own, &id)
            .map_err(|bad| error::invalid(format!("jobs.{}.{}", job.name, bad.field), bad.expected))?;
        let mut jobs: Vec<_> = job.needs.iter().map(|at| id(*at)).collect();
        jobs.sort_unstable();
        let comparisons = job.comparisons.iter().map(|comparison| Comparison {
            job: id(comparison.job),
            key: comparison.key.clone(),
            default: comparison.default.clone(),
            is_equal: comparison.is_equal,
            other: comparison.other.clone(),
        });
        let needs = Needs {
            jobs,
            after_rest: job.after_rest,
            when: match job.when {
                pipelinefile::When::Success => When::Success,
                pipelinefile::When::Failure => When::Failure,
                pipelinefile::When::Always => When::Always,
                pipelinefile::When::Never => When::Never,
            },
            comparisons: comparisons.collect(),
            allow_failure: job.allow_failure,
            uses_values: job.uses_values,
        };
        Ok(planned(submission, pipeline, &needs, uses_values))
    };
    plan.jobs.iter().map(one).collect()
}

/// Makes the submission of a plain job one of a job in this pipeline.
fn planned(
    submission: submissions::Submission,
    pipeline: PipelineId,
    needs: &Needs,
    uses_values: bool,
) -> submissions::Submission {
    let submissions::Submission { job, key, command, entries } = submission;
    let (mut submitted, more) = match command {
        Command::SubmitJob(submitted) => (*submitted, More::default()),
        Command::SubmitOnTerms(on_terms) => (on_terms.job, on_terms.more),
        other => return submissions::Submission { job, key, command: other, entries },
    };
    if uses_values {
        // Earlier agents do not read what a job writes for others.
        let (attribute, operator, value) = ("label.hodei.agent".to_owned(), ">=".to_owned(), "2".to_owned());
        let constraint = Constraint { attribute, operator, value };
        submitted.spec.extras.get_or_insert_default().constraints.push(constraint);
    }
    let command = SubmitOnTerms {
        job: submitted,
        pipeline: Some(pipeline),
        description: None,
        hold: false,
        more: more.with(SubmitOnTerms::NEEDS, needs),
    };
    submissions::Submission { job, key, command: Command::SubmitOnTerms(Box::new(command)), entries }
}

/// The error about a pipeline file or a job file.
#[must_use]
pub fn bad_file(bad: BadJobFile) -> Status {
    match bad {
        BadJobFile::Field { field, problem } => match problem.strip_prefix("expected ") {
            Some(expected) => error::invalid(field, expected),
            None => error::invalid(field, format!("another value: {problem}")),
        },
        BadJobFile::Syntax(problem) => error::invalid("file", format!("a pipeline: {problem}")),
    }
}
