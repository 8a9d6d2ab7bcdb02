//! `JobExecutionService`: starts, shows, marks, cancels, retries and watches jobs. [`crate::api::submit`] submits them.
//! `HistoryService`: shows their past.

mod events;
mod glob;
mod history;
mod list;
mod mark;
mod start;
mod summaries;
mod tasks;
mod timeline;
mod update;
pub mod wait;
mod watch;

use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use hodei_api_types::{
    convert::{self, from_proto, to_proto},
    files::check_retry,
};
use hodei_common::background::Background;
use hodei_proto::v1::{
    self, CancelJobRequest, CancelJobResponse, EventPosition, ExecutionEvent, ExecutionEventStreamRequest,
    ExecutionEventStreamResponse, GetJobRequest, GetJobResponse, JobSelector, ListJobsRequest, ListJobsResponse,
    ListTasksRequest, ListTasksResponse, RetryJobRequest, RetryJobResponse, SetPriorityRequest, SetPriorityResponse,
    WatchJobsRequest, WatchJobsResponse,
};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    checkpoint::Resume,
    command::{Command, SetPriority, StartJob},
    dependencies::ANCESTRY_LEVEL,
    extensions::Extensions,
    ids::JobId,
    job::{Job, JobState},
    outcome::{Outcome, Refusal},
    spec::Body,
};
use tonic::Status;

use self::summaries::SummaryOptions;
pub use self::{list::Filter, summaries::Summaries};
use super::storage::files::Files;
use super::{
    Call, ResponseStream,
    request::{find, pin, privacy},
};
use crate::{archive::Archive, audit, describe, error, members::peers::warnings::Warnings};

#[derive(Clone)]
pub struct Jobs {
    pub(super) handle: Handle,
    pub(super) background: Background,
    archive: Option<Archive>,
    pub(super) files: Files,
    summaries: Arc<Summaries>,
    pub(super) warnings: Arc<Warnings>,
}

impl Jobs {
    /// `background` owns the tasks that write to response streams.
    pub fn new(files: Files, summaries: Summaries, warnings: Arc<Warnings>, background: Background) -> Self {
        let summaries = Arc::new(summaries);
        Self { handle: files.handle.clone(), background, archive: files.archive.clone(), files, summaries, warnings }
    }

    /// Changes the priority of a job that has not ended.
    ///
    /// # Errors
    /// No such job, it has ended, no quorum.
    #[boxed]
    pub async fn set_priority(
        &self,
        call: Call,
        mut request: SetPriorityRequest,
    ) -> Result<SetPriorityResponse, Status> {
        let View { state, .. } = pin::job(&self.handle, call, &mut request.job).await?;
        let job = find::job(&state, request.job.as_ref(), call.caller)?;

        let set = SetPriority { job, priority: request.priority, extensions: Extensions::default() };
        let (outcome, position) = call.commit(&self.handle, Command::SetPriority(set)).await?;
        let changed = outcome != Outcome::Unchanged;
        Ok(SetPriorityResponse { id: job.to_string(), changed, position: Some(position) })
    }

    /// Shows a job with its attempts.
    #[boxed]
    pub async fn get_job(&self, call: Call, request: GetJobRequest) -> Result<GetJobResponse, Status> {
        let View { state, position } = call.view(&self.handle, request.stale).await?;
        let job = self.describe_selected_job(call, &state, &request).await?;

        let mut job = call.redact(&state, job);
        if let Some(job) = &mut job {
            job.log_held_back = self.is_held_back(&state, job);
        }
        if request.summary {
            let options = SummaryOptions { stale: request.stale, live: request.live };
            self.summaries.add(&View { state, position }, job.as_mut_slice(), options).await;
        }
        Ok(GetJobResponse { job, position: Some(describe::position(position)) })
    }

    /// Describes the job or the task that a request selects, from the state or the archive. The result is not redacted.
    async fn describe_selected_job(
        &self,
        call: Call,
        state: &State,
        request: &GetJobRequest,
    ) -> Result<Option<v1::Job>, Status> {
        if let Some((array, number)) = find::open_task(state, request.job.as_ref(), call.caller) {
            return Ok(describe::unstarted_task(&self.handle, state, array, number, call.env_reader()).await);
        }

        let is_live_in_state = |id: JobId| state.job(id).is_some_and(|job| !job.state.is_terminal());
        let id = match find::job_or_archived(state, request.job.as_ref(), call, self.archive.as_ref()).await? {
            find::JobLocation::InState(id) => id,
            // The job has ended according to the archive, but the cluster was restored from an earlier backup.
            // Show the job from the state, where it is held and may run again.
            find::JobLocation::Archived(archived) if is_live_in_state(archived.id) => archived.id,
            find::JobLocation::Archived(archived) => {
                // A stale read must not return data that is newer than the log position that it reports.
                let is_newer_than_state = archived.job.finished_at_ms.unsigned_abs() >= state.stamp().0;
                if request.stale && is_newer_than_state && !hodei_state::armed!("bug::stale-read-from-archive") {
                    let message = format!("this node does not know job {} yet", archived.id);
                    return Err(error::not_found(error::code::UNKNOWN_JOB, message));
                }
                return Ok(Some(archived.job));
            }
        };

        if request.brief {
            return Ok(describe::brief_job(state, id));
        }
        Ok(describe::job_with_entry(&self.handle, state, id, call.env_reader()).await)
    }

    /// Whether output of the job or of its tasks waits on a worker, because the nodes lack disk space.
    fn is_held_back(&self, state: &State, job: &v1::Job) -> bool {
        let Ok(id) = job.id.parse::<JobId>() else { return false };
        let belongs_to_job = |held: JobId| held == id || state.task(held).is_some_and(|(array, _)| array == id);
        self.warnings.held_logs().into_iter().any(belongs_to_job)
    }

    /// Reads a job locally, once this node has applied the log index `since`. With the index of the caller's last
    /// response, this gives read-your-writes without contacting other nodes.
    ///
    /// # Errors
    /// No such job; this node does not catch up in time.
    #[boxed]
    pub async fn get_job_since(&self, call: Call, id: &str, since: u64) -> Result<v1::Job, Status> {
        self.handle.wait_applied(since, call.deadline).await.map_err(error::read)?;
        let request =
            GetJobRequest { job: Some(JobSelector { text: id.to_owned() }), stale: true, ..Default::default() };
        let gone = || error::not_found(error::code::UNKNOWN_JOB, "the job was removed");
        self.get_job(call, request).await?.job.ok_or_else(gone)
    }

    /// Lists jobs, newest first, in pages.
    pub async fn list_jobs(&self, call: Call, request: ListJobsRequest) -> Result<ListJobsResponse, Status> {
        self.page(call, list::Query::parse(request)?).await
    }

    /// As [`Jobs::list_jobs`], with an additional filter.
    #[boxed]
    pub async fn find_jobs(
        &self,
        call: Call,
        request: ListJobsRequest,
        filter: Filter,
    ) -> Result<ListJobsResponse, Status> {
        self.page(call, list::Query::parse(request)?.with_filter(filter)).await
    }

    async fn page(&self, call: Call, query: list::Query) -> Result<ListJobsResponse, Status> {
        let view = call.view(&self.handle, query.stale).await?;
        let options = query.wants_summaries.then_some(SummaryOptions { stale: query.stale, live: false });
        let mut page = list::page(&self.handle, call, view.clone(), query).await?;

        if let Some(options) = options {
            self.summaries.add(&view, &mut page.jobs, options).await;
        }
        Ok(page)
    }

    /// The host name of a worker, as far as this node knows it.
    pub fn hostname(&self, worker: &str) -> Option<String> {
        Some(self.handle.view().state.worker(worker.parse().ok()?)?.hostname.clone())
    }

    /// Lists the tasks of an array, in pages.
    #[boxed]
    pub async fn list_tasks(&self, call: Call, request: ListTasksRequest) -> Result<ListTasksResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let archive = self.archive.as_ref();
        let state = view.state.clone();
        let page = match (find::job_or_archived(&state, request.array.as_ref(), call, archive).await?, archive) {
            (find::JobLocation::Archived(array), Some(archive)) => {
                (tasks::archived_page(archive, &array, call, &request).await?, privacy::ownership(&state, &array.job))
            }
            _ => {
                let array = find::job(&state, request.array.as_ref(), call.caller)?;
                (tasks::page(&self.handle, view, array, &request).await?, state.job_ownership(array))
            }
        };

        Ok(call.redact(&state, page).0)
    }

    /// Cancels a job, an array or a task.
    #[boxed]
    pub async fn cancel_job(&self, call: Call, mut request: CancelJobRequest) -> Result<CancelJobResponse, Status> {
        let View { state, .. } = pin::job(&self.handle, call, &mut request.job).await?;
        let (command, is_array) =
            if let Some((array, number)) = find::open_task(&state, request.job.as_ref(), call.caller) {
                let extensions = Extensions::default().with(Command::ONE_TASK, &(number, request.reason));
                (Command::CancelTasks { array, extensions }, state.machines(array) > 1)
            } else {
                let job = find::job(&state, request.job.as_ref(), call.caller)?;
                let is_array = state.array(job).is_some() || state.gang_of(job).is_some();
                (Command::CancelJob { job, reason: request.reason }, is_array)
            };

        match call.commit(&self.handle, command).await? {
            (Outcome::CancelAccepted { job, state }, position) => {
                // An array is stored as pending until it ends. If it is still pending after the cancellation, some of
                // its tasks are running, so report that.
                let state = if is_array && state == JobState::Pending { JobState::Running } else { state };
                let id = job.to_string();
                let state = to_proto::state(state).into();
                Ok(CancelJobResponse { id, state, position: Some(position) })
            }
            (other, _) => Err(error::internal(format!("unexpected outcome of a cancellation: {other:?}"))),
        }
    }

    pub async fn remove_job(&self, call: Call, request: v1::RemoveJobRequest) -> Result<v1::RemoveJobResponse, Status> {
        super::storage::retention::remove_job(&self.files, call, request).await
    }

    /// Submits a job again as a new one.
    #[boxed]
    pub async fn retry_job(&self, call: Call, mut request: RetryJobRequest) -> Result<RetryJobResponse, Status> {
        let job: JobId = from_proto::id(&request.id, "id")?;
        let View { state, .. } = pin::job(&self.handle, call, &mut request.job).await?;
        let of = find::job(&state, request.job.as_ref(), call.caller)?;
        check_dependency(&state, job, of)?;
        check_retry(&state, job, of)?;

        let memory_mb = request.memory_mb;
        let command = self.retry_command(&state, job, of, &request).await?;
        match call.commit(&self.handle, command).await? {
            (Outcome::Submitted { job, existing }, position) => {
                let id = job.to_string();
                audit::record_created(&id);

                let newer = state.retry_with_newer_checkpoint(of, job).filter(|_| request.resume() != v1::Resume::None);
                Ok(RetryJobResponse {
                    id,
                    retry_of: of.to_string(),
                    existing,
                    position: Some(position),
                    memory_mb,
                    newer_checkpoint_job_id: newer.map_or_default(|newer| newer.to_string()),
                })
            }
            (other, _) => Err(error::internal(format!("unexpected outcome of a retry: {other:?}"))),
        }
    }

    /// The command that runs a job again, with the changes that the request asks for.
    async fn retry_command(
        &self,
        state: &State,
        id: JobId,
        of: JobId,
        request: &RetryJobRequest,
    ) -> Result<Command, Status> {
        let &RetryJobRequest { memory_mb, timeout_ms, .. } = request;
        let resume = convert::checkpoints::resume(request.resume)?;
        let changes_spec = memory_mb.is_some() || timeout_ms.is_some();
        if !changes_spec && resume == Resume::Newest {
            return Ok(Command::RetryJob { job: id, of });
        }

        let (Some(old), Some(mut spec)) = (state.job(of), state.spec(of)) else {
            return Err(error::refusal(&Refusal::UnknownJob { job: of }));
        };

        // `StartJob` does not check the job's state. Checking here is safe, because a terminal state never changes.
        let is_complete = old.state == JobState::Succeeded && state.outputs_to_recreate(of).next().is_none();
        if !old.state.is_terminal() || is_complete {
            return Err(error::refusal(&Refusal::NothingToRetry { job: of, state: old.state }));
        }
        if memory_mb == Some(0) {
            return Err(error::invalid("memory_mb", "more than zero"));
        }

        spec.resources.memory_mb = memory_mb.unwrap_or(spec.resources.memory_mb);
        spec.timeout_ms = timeout_ms.or(spec.timeout_ms);
        spec.body = Body::Inline(self.handle.body(&spec.body).await.map_err(error::internal)?.to_vec());

        let mut extensions = Extensions::default();
        if resume != Resume::Newest {
            extensions = extensions.with(StartJob::RESUME, &resume);
        }
        let start = StartJob {
            job: of,
            request: id,
            rerun_if_ended: true,
            spec: changes_spec.then_some(spec),
            constraints: Vec::new(),
            extensions,
        };
        Ok(Command::StartJob(Box::new(start)))
    }

    /// Streams past events from a position and, with `follow`, new events as they happen.
    ///
    /// # Errors
    /// Bad input, compacted events, no quorum.
    #[boxed]
    pub async fn execution_event_stream(
        &self,
        call: Call,
        request: ExecutionEventStreamRequest,
    ) -> Result<ResponseStream<ExecutionEventStreamResponse>, Status> {
        let View { state, position } = call.view(&self.handle, false).await?;
        events::check_position(&request, position.index)?;
        let query = events::Query::parse(&state, request, call)?;
        events::serve(&self.handle, &self.background, state, query)
    }

    /// Up to `limit` events, newest first. With `before`, only events before that position.
    #[boxed]
    pub async fn newest_events(
        &self,
        call: Call,
        request: ExecutionEventStreamRequest,
        before: Option<EventPosition>,
        limit: usize,
    ) -> Result<Vec<ExecutionEvent>, Status> {
        let View { state, .. } = call.view(&self.handle, false).await?;
        let query = events::Query::parse(&state, request, call)?;
        let before = before.map(|at| hodei_state::events::EventPosition { index: at.index, offset: at.offset });
        Ok(events::newest(&state, &query, before, limit))
    }

    /// Sends each job immediately and after every change, until all of them have ended.
    #[boxed]
    pub async fn watch_jobs(
        &self,
        call: Call,
        request: WatchJobsRequest,
    ) -> Result<ResponseStream<WatchJobsResponse>, Status> {
        let selectors = request.jobs;
        if selectors.is_empty() || selectors.len() > watch::MAX_JOBS {
            return Err(error::invalid("jobs", "1 to 1,000 jobs"));
        }

        let View { state, .. } = call.view(&self.handle, false).await?;
        let jobs = selectors.iter().map(|selector| find::job(&state, Some(selector), call.caller));
        let jobs = jobs.collect::<Result<_, _>>()?;
        Ok(watch::serve(&self.handle, &self.background, call, jobs))
    }
}

/// Below feature level 4, a retry loses the job's dependencies. So reject the retry of a skipped job until the upstream
/// job that caused the skip has succeeded.
fn check_dependency(state: &State, id: JobId, of: JobId) -> Result<(), Status> {
    let loses_dependencies = state.feature_level() < ANCESTRY_LEVEL && state.job(id).is_none();
    let is_standalone = state.pipeline_progress(state.job_options(of).and_then(|options| options.pipeline)).is_none();
    let failed =
        state.skipped_for(of).filter(|_| loses_dependencies && is_standalone).and_then(|failed| state.job(failed));

    match failed.filter(|failed| failed.state != JobState::Succeeded) {
        Some(Job { id: failed, .. }) => Err(error::failed_precondition(format!(
            "job {of} depends on job {failed}, which has not succeeded; retry that one first and wait for it"
        ))),
        None => Ok(()),
    }
}
