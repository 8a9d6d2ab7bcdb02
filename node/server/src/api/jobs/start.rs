//! `StartJob` and `AssignJob`, and the short wait for a worker that follows some requests.

use std::time::Duration;

use async_recursion::async_recursion as boxed;
use hodei_proto::v1::{AssignJobRequest, AssignJobResponse, StartJobRequest, StartJobResponse};
use hodei_raft::Topic;
use hodei_state::{State, ids::JobId, job::JobState};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::Jobs;
use crate::{
    api::{Call, workflows::pipelines},
    error,
};

/// How long a request waits for its job to get a worker.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(2);

impl Jobs {
    /// See [`pipelines::start_job`].
    pub async fn start_job(&self, call: Call, request: StartJobRequest) -> Result<StartJobResponse, Status> {
        pipelines::start_job(&self.handle, call, request).await
    }

    /// Releases a held job with further constraints, and waits briefly for its worker.
    #[boxed]
    pub async fn assign_job(&self, call: Call, request: AssignJobRequest) -> Result<AssignJobResponse, Status> {
        let AssignJobRequest { id, job, constraints } = request;
        let start = StartJobRequest { id, job, constraints, ..StartJobRequest::default() };
        let StartJobResponse { id, position } = self.start_job(call, start).await.map_err(without_spec)?;

        let worker_id = self.wait_for_worker(call, &id).await.unwrap_or_default();
        Ok(AssignJobResponse { id, worker_id, position })
    }

    /// Waits until a job has left the queue, and returns the id of its worker, if it has one. The wait ends after
    /// [`PLACEMENT_TIMEOUT`], or after half of the request's remaining time, so that the response is still in time.
    #[boxed]
    pub async fn wait_for_worker(&self, call: Call, job: &str) -> Option<String> {
        let id: JobId = job.parse().ok()?;
        // A job that this node does not know yet counts as queued: a follower may learn of it after the commit.
        let is_queued = |state: &State| state.job(id).is_none_or(|job| state.display_state(job) == JobState::Pending);

        let mut changes = self.handle.subscribe(Topic::Job(id));
        let placement = async { while self.handle.inspect(is_queued) && changes.changed().await.is_ok() {} };
        let time_left = call.deadline.saturating_duration_since(Instant::now());
        timeout(PLACEMENT_TIMEOUT.min(time_left / 2), placement).await.ok()?;

        self.handle.inspect(|state| Some(state.attempt(id, state.job(id)?.attempt)?.worker.to_string()))
    }
}

/// Rewords the core's refusal of a new spec, because the request has only constraints.
fn without_spec(status: Status) -> Status {
    if error::detail(&status).is_some_and(|detail| detail.field == "spec") {
        return error::failed_precondition("the job was in the queue before, so its requirements cannot change");
    }
    status
}
