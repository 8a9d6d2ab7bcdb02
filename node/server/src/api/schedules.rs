//! `ScheduleService`: jobs and pipelines that start again and again. [`Schedules::start`] starts a run, for a person or for
//! the leader's loop.

use std::time::{SystemTime, UNIX_EPOCH};

use hodei_objects::{convert::queueing, cron::Times, jobfile, pipelinefile};
use hodei_proto::v1::{
    self, CancelPipelineRequest, GetScheduleRequest, GetScheduleResponse, ListSchedulesRequest, ListSchedulesResponse,
    PauseScheduleRequest, PutScheduleRequest, QueueJobRequest, RemoveScheduleRequest, RemoveScheduleResponse,
    RunPipelineRequest, RunScheduleRequest, RunScheduleResponse, ScheduledWork, SubmitJobRequest, TestScheduleRequest,
    TestScheduleResponse,
};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    command::{Command, Envelope, Fired, Named, PauseSchedule, PutSchedule},
    ids::{Caller, JobId, Millis, PipelineId},
    more::More,
    schedule::{Run, RunResult, Schedule, run_id},
    spec::Body,
};
use prost::Message as _;
use tonic::Status;

use super::{
    Call,
    pipelines::{Pipelines, bad_file},
    submit::submit,
    templates,
};
use crate::{audit, error};

/// The most times that a test shows.
const MOST_TIMES: u32 = 100;

/// Manages schedules, and starts their runs.
#[derive(Clone)]
pub struct Schedules {
    handle: Handle,
    pipelines: Pipelines,
}

/// What the clock of this node says. The leader's loop asks a majority instead.
fn now() -> Millis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Millis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

fn find<'a>(state: &'a State, name: &str) -> Result<&'a Schedule, Status> {
    let unknown = || error::not_found(error::code::UNKNOWN_SCHEDULE, format!("no schedule {name}"));
    state.schedule(name).ok_or_else(unknown)
}

impl Schedules {
    /// `handle` reads and changes the state. `pipelines` starts those that schedules name.
    #[must_use]
    pub fn new(handle: Handle, pipelines: Pipelines) -> Self {
        Self { handle, pipelines }
    }

    /// Adds a schedule, or replaces it. What it starts is checked now, with the values that it gives.
    ///
    /// # Errors
    /// Bad input, a refusal of the state, no quorum.
    pub async fn put_schedule(&self, call: Call, request: PutScheduleRequest) -> Result<GetScheduleResponse, Status> {
        let PutScheduleRequest { name, cron, timezone, missed, overlap, work } = request;
        let times = Times::checked(&cron, &timezone)?;
        let work = work.ok_or_else(|| error::invalid("work", "a file or a template"))?;
        let next = times.after(now()).ok_or_else(|| error::invalid("cron", "a time that comes"))?;
        self.check(call, &work).await?;
        let put = PutSchedule {
            name: name.clone(),
            cron,
            timezone: if timezone.is_empty() { "UTC".to_owned() } else { timezone },
            missed: queueing::missed(&missed)?,
            overlap: queueing::overlap(&overlap)?,
            next: Some(next),
            work: Body::Inline(work.encode_to_vec()),
            more: More::default(),
        };
        self.change(call, &name, Command::PutSchedule(Box::new(put))).await
    }

    async fn check(&self, call: Call, work: &ScheduledWork) -> Result<(), Status> {
        let ScheduledWork { file, template, params } = work;
        let file = match (file.as_str(), template.as_str()) {
            ("", "") => return Err(error::invalid("work", "a file or a template")),
            ("", template) => {
                let View { state, .. } = call.view(&self.handle, false).await?;
                &templates::file(&self.handle, &state, template).await?
            }
            (_, "") => file,
            _ => return Err(error::invalid("work", "either a file or a template")),
        };
        if !template.is_empty() || pipelinefile::is_pipeline(file) {
            return pipelinefile::parse(file, params).map(drop).map_err(bad_file);
        }
        if !params.is_empty() {
            return Err(error::invalid("params", "none for a job file; pipeline files have parameters"));
        }
        job(JobId(1), "", file).map(drop)
    }

    async fn change(&self, call: Call, name: &str, command: Command) -> Result<GetScheduleResponse, Status> {
        let (_, position) = call.commit(&self.handle, command).await?;
        self.handle.wait_applied(position.index, call.by).await.map_err(error::read)?;
        self.shown(self.handle.view(), name).await
    }

    async fn shown(&self, View { state, position }: View, name: &str) -> Result<GetScheduleResponse, Status> {
        let mut shown = queueing::schedule(find(&state, name)?);
        shown.work = Some(self.work(&state, name).await?);
        Ok(GetScheduleResponse { schedule: Some(shown), position: Some(crate::api::position(position)) })
    }

    async fn work(&self, state: &State, name: &str) -> Result<ScheduledWork, Status> {
        let body = state.scheduled_work(name).ok_or_else(|| error::internal("a schedule without work"))?;
        let bytes = self.handle.body(body).await.map_err(error::internal)?;
        ScheduledWork::decode(bytes).map_err(error::internal)
    }

    /// Lists the schedules.
    ///
    /// # Errors
    /// No quorum.
    pub async fn list_schedules(&self, call: Call, _: ListSchedulesRequest) -> Result<ListSchedulesResponse, Status> {
        let View { state, position } = call.view(&self.handle, false).await?;
        let mut schedules: Vec<_> = state.schedules().map(queueing::schedule).collect();
        schedules.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(ListSchedulesResponse { schedules, position: Some(crate::api::position(position)) })
    }

    /// A schedule with what it starts.
    ///
    /// # Errors
    /// No such schedule, no quorum.
    pub async fn get_schedule(&self, call: Call, request: GetScheduleRequest) -> Result<GetScheduleResponse, Status> {
        self.shown(call.view(&self.handle, false).await?, &request.name).await
    }

    /// Starts a run now, for the caller.
    ///
    /// # Errors
    /// No such schedule, its job or pipeline is refused, no quorum.
    pub async fn run_schedule(&self, call: Call, request: RunScheduleRequest) -> Result<RunScheduleResponse, Status> {
        let View { state, .. } = call.view(&self.handle, false).await?;
        let name = find(&state, &request.name)?.name.clone();
        audit::about(|| Some(name.clone()));
        let at = u64::try_from(request.at_ms).ok().filter(|at| *at > 0).map_or_else(now, Millis);
        let result = self.start(call, &state, &name, at).await?;
        let position = self.note(call, &name, Run { at, result }, None).await?;
        Ok(RunScheduleResponse { run: Some(queueing::run(&name, Run { at, result })), position: Some(position) })
    }

    /// Notes what became of a run.
    ///
    /// # Errors
    /// The schedule is gone, no quorum.
    pub async fn note(
        &self,
        call: Call,
        name: &str,
        Run { at, result }: Run,
        problem: Option<String>,
    ) -> Result<v1::Position, Status> {
        let fired = Fired { name: name.to_owned(), at, result, problem, more: More::default() };
        let envelope =
            Envelope { caller: Caller::Node(self.handle.node_id()), command: Command::Fired(Box::new(fired)) };
        let reply = self.handle.propose(envelope, call.by).await.map_err(error::propose)?;
        match reply.outcome {
            hodei_state::outcome::Outcome::Refused(refusal) => Err(error::refusal(&refusal)),
            _ => Ok(crate::api::position(reply.position)),
        }
    }

    /// Submits the run of a schedule for a time. If it was submitted before, this changes nothing.
    ///
    /// # Errors
    /// As for the submission of a job or a pipeline.
    pub async fn start(&self, call: Call, state: &State, name: &str, at: Millis) -> Result<RunResult, Status> {
        let id = run_id(name, at);
        if state.job(JobId(id)).is_some() {
            return Ok(RunResult::Job);
        }
        let ScheduledWork { file, template, params } = self.work(state, name).await?;
        if template.is_empty() && !pipelinefile::is_pipeline(&file) {
            let request = job(JobId(id), name, &file)?;
            return submit(&self.handle, call, request).await.map(|_| RunResult::Job);
        }
        let id = PipelineId(id).to_string();
        let request = RunPipelineRequest { id, file, template, params, ..RunPipelineRequest::default() };
        self.pipelines.run_stored(call, request).await.map(|_| RunResult::Pipeline)
    }

    /// Cancels a run.
    ///
    /// # Errors
    /// No quorum.
    pub async fn cancel(&self, call: Call, name: &str, run: Run) -> Result<(), Status> {
        let (id, reason) = (run_id(name, run.at), format!("replaced by the next run of schedule {name}"));
        if run.result == RunResult::Pipeline {
            let request = CancelPipelineRequest { pipeline: PipelineId(id).to_string(), reason, all: false };
            return self.pipelines.cancel_pipeline(call, request).await.map(drop);
        }
        call.commit(&self.handle, Command::CancelJob { job: JobId(id), reason }).await.map(drop)
    }

    /// Pauses a schedule, or lets it go on.
    ///
    /// # Errors
    /// No such schedule, no quorum.
    pub async fn pause_schedule(
        &self,
        call: Call,
        request: PauseScheduleRequest,
    ) -> Result<GetScheduleResponse, Status> {
        let PauseScheduleRequest { name, paused } = request;
        let View { state, .. } = call.view(&self.handle, false).await?;
        let schedule = find(&state, &name)?;
        let next = Times::new(&schedule.cron, &schedule.timezone)?.after(now());
        let pause = PauseSchedule { name: name.clone(), paused, next, more: More::default() };
        self.change(call, &name, Command::PauseSchedule(pause)).await
    }

    /// Removes a schedule. What it has started goes on.
    ///
    /// # Errors
    /// No such schedule, no quorum.
    pub async fn remove_schedule(
        &self,
        call: Call,
        request: RemoveScheduleRequest,
    ) -> Result<RemoveScheduleResponse, Status> {
        let command = Command::RemoveSchedule(Named { name: request.name, more: More::default() });
        let (_, position) = call.commit(&self.handle, command).await?;
        Ok(RemoveScheduleResponse { position: Some(position) })
    }

    /// Shows when a schedule would be due.
    ///
    /// # Errors
    /// Bad input.
    #[allow(clippy::unused_async, reason = "all handlers are")]
    pub async fn test_schedule(&self, _: Call, request: TestScheduleRequest) -> Result<TestScheduleResponse, Status> {
        let TestScheduleRequest { cron, timezone, from_ms, count } = request;
        let times = Times::checked(&cron, &timezone)?;
        if count > MOST_TIMES {
            return Err(error::invalid("count", "at most 100"));
        }
        let from = u64::try_from(from_ms).ok().filter(|from| *from > 0).map_or_else(now, Millis);
        let count = if count == 0 { 5 } else { count };
        Ok(TestScheduleResponse { times: times.next(from, count as usize) })
    }
}

/// The submission of a job file. A job without a name gets that of its schedule.
fn job(id: JobId, schedule: &str, file: &str) -> Result<hodei_objects::convert::submissions::Submission, Status> {
    let mut file = jobfile::parse(file).map_err(bad_file)?;
    let idempotency_key = file.idempotency_key.take().unwrap_or_default();
    let mut spec = file.into_spec();
    if spec.name.is_empty() {
        schedule.clone_into(&mut spec.name);
    }
    let job = QueueJobRequest { id: id.to_string(), spec: Some(spec), idempotency_key };
    let request = SubmitJobRequest { job: Some(job), ..SubmitJobRequest::default() };
    Ok(hodei_objects::convert::submissions::submission(request, None)?)
}
