//! Serves logs from the archive: those of removed jobs and tasks, and those that the nodes may have lost.

use futures::{
    StreamExt as _, TryStreamExt as _, future,
    stream::{self, BoxStream},
};
use hodei_common::blocking::spawn_blocking;
use hodei_logs::merge::{self, NamedJob};
use hodei_proto::v1::{MergedLog, SubscribeLogsRequest, log_event::Kind};
use hodei_state::{State, array::TaskState, ids::JobId, team::Viewer};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::Logs;
use crate::{
    api::{
        ResponseStream,
        request::{
            answers::{Sender, produce},
            privacy::ownership,
        },
    },
    archive::{Archive, ArchivedJob},
    error,
};

const RESPONSE_BUFFER: usize = 4;
/// A placeholder id for which the nodes have no log.
const JOB_WITHOUT_LOG: JobId = JobId(0);

type Events<T> = BoxStream<'static, Result<T, Status>>;

impl Logs {
    /// The archived copy of a job that is still in the state, if the nodes may have lost its log.
    pub(super) async fn preferred(&self, state: &State, job: JobId) -> Option<ArchivedJob> {
        self.archive.as_ref()?.preferred(state, job).await
    }

    pub(super) fn serve<T: Send + 'static>(&self, events: Events<T>) -> ResponseStream<T> {
        self.spawn(|sender| async move { forward(events, &sender).await })
    }

    /// Merges the logs of several jobs. Archived logs come first, job by job. The logs on the nodes follow, by time.
    pub(super) fn merge(&self, state: State, viewer: Viewer, mut request: merge::Request) -> ResponseStream<MergedLog> {
        let is_on_nodes = |requested: &NamedJob| {
            let job = requested.job;
            state.job(job).is_some() && state.array(job).is_none() && !Archive::may_be_preferred(&state, job)
        };
        let archive = match &self.archive {
            Some(archive) if !request.jobs.iter().all(is_on_nodes) => archive.clone(),
            _ => return merge::serve(&self.hub, request),
        };

        let this = self.clone();
        self.spawn(|sender| async move {
            let is_only_job = request.jobs.len() == 1 && request.future_jobs.is_none();
            let mut on_nodes = Vec::new();
            for requested in request.jobs.clone() {
                let (mut jobs, is_fully_archived) = this.archived(&archive, &state, requested.job).await?;
                while let Some(job) = jobs.try_next().await? {
                    // Clients choose ids, so the archive may have another user's job with the same id.
                    if !state.may_read(viewer, || ownership(&state, &job.job)) {
                        continue;
                    }

                    let name = line_prefix(&job, &requested, is_only_job);
                    forward(merged_events(job, name, &request), &sender).await?;
                }

                // The nodes must not send a fully archived job again. The job is replaced instead of removed, because
                // the prefix of a task's lines depends on the number of requested jobs.
                on_nodes.push(if is_fully_archived {
                    NamedJob { job: JOB_WITHOUT_LOG, ..requested }
                } else {
                    requested
                });
            }

            drop(state);
            request.jobs = on_nodes;
            forward(ReceiverStream::new(merge::serve(&this.hub, request)).boxed(), &sender).await
        })
    }

    /// Returns the jobs or tasks of `id` whose logs are read from the archive. The flag is true if that leaves nothing
    /// to read from the nodes.
    async fn archived(
        &self,
        archive: &Archive,
        state: &State,
        id: JobId,
    ) -> Result<(Events<ArchivedJob>, bool), Status> {
        let Some(kept) = state.job(id) else { return Ok((job_or_tasks(archive, archive.job(id).await?), true)) };
        if let Some(job) = self.preferred(state, id).await {
            return Ok((job_or_tasks(archive, Some(job)), true));
        }

        let retry_of = kept.retry_of.as_deref().copied();
        let state = state.clone();
        let lacking = spawn_blocking(move || has_removed_tasks(&state, id).then_some(state)).await;
        Ok(match lacking.map_err(error::internal)? {
            Some(state) => (archive.task_jobs(id, retry_of, move |task| state.job(task).is_some()), false),
            None => (stream::empty().boxed(), false),
        })
    }

    /// Runs `send` in the background to fill a response stream, until the client disconnects or the node stops.
    fn spawn<T, F>(&self, send: impl FnOnce(Sender<T>) -> F) -> ResponseStream<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (receiver, sending) = produce(RESPONSE_BUFFER, |sender| {
            let sending = send(sender.clone());
            async move {
                tokio::select! {
                    () = sender.closed() => Ok(()),
                    sent = sending => sent,
                }
            }
        });

        let stop = self.background.stop_token().clone();
        self.background.spawn(async move {
            // Check for a stop first: it also ends the forwarded streams, which would otherwise look complete.
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = sending => {}
            }
        });
        receiver
    }
}

/// The name that prefixes an archived job's lines in a merged log. A task of a requested array gets `ARRAY[NUMBER]`, or
/// only its number if the request has no other job.
fn line_prefix(archived: &ArchivedJob, requested: &NamedJob, is_only_job: bool) -> String {
    let task = archived.job.task.as_ref().filter(|_| archived.id != requested.job);
    match task.map(|task| task.number) {
        Some(number) if is_only_job => number.to_string(),
        Some(number) => format!("{}[{number}]", requested.name),
        None => requested.name.clone(),
    }
}

async fn forward<T: Send>(mut events: Events<T>, sender: &Sender<T>) -> Result<(), Status> {
    while let Some(event) = events.try_next().await? {
        sender.send(Ok(event)).await.map_err(|_| Status::cancelled("the client is gone"))?;
    }
    Ok(())
}

/// A job, or the tasks of an array.
fn job_or_tasks(archive: &Archive, job: Option<ArchivedJob>) -> Events<ArchivedJob> {
    match job {
        Some(job) if job.job.array.is_some() => archive.task_jobs(job.id, job.retry_of(), |_| false),
        job => stream::iter(job.map(Ok)).boxed(),
    }
}

fn merged_events(job: ArchivedJob, name: String, request: &merge::Request) -> Events<MergedLog> {
    let merge::Request { follow, since_ms, tail, attempt, without_job_ends, .. } = *request;
    let subscription = SubscribeLogsRequest { follow, since_ms, tail, attempt, ..SubscribeLogsRequest::default() };
    let job_id = job.id.to_string();

    job.events(&subscription, request.filter.clone())
        .try_filter(move |event| future::ready(!(without_job_ends && matches!(event.kind, Some(Kind::JobEnd(_))))))
        .map_ok(move |event| MergedLog {
            job_id: job_id.clone(),
            name: name.clone(),
            event: Some(event),
            note: String::new(),
        })
        .boxed()
}

/// Whether retention has removed the job of a task that ran. This scans all tasks.
fn has_removed_tasks(state: &State, id: JobId) -> bool {
    let Some(array) = state.array(id) else { return false };
    (0..array.tasks.all).any(|position| {
        matches!(state.task_state(id, position), TaskState::Succeeded | TaskState::Failed | TaskState::Timeout)
            && array.number(position).is_some_and(|number| state.task_job(id, number).is_none())
    })
}
