//! The output of a job's services. It is read from the engine while the worker exists, and later from the bundle that
//! provisioning has saved.

use async_recursion::async_recursion as boxed;
use hodei_proto::v1::{GetServiceLogsRequest, GetServiceLogsResponse};
use hodei_state::{
    State,
    ids::JobId,
    job::JobState,
    provider::{Phase, ProvisionedWorker},
};
use tonic::Status;

use super::providers::Providers;
use crate::{
    api::{
        Call,
        request::find::{self, JobLocation},
    },
    error,
};

impl Providers {
    /// The last output of one of a job's services.
    ///
    /// # Errors
    /// No such job, service or attempt; the job is private to others; the engine or the nodes with the output do not
    /// answer; no quorum.
    #[boxed]
    pub async fn get_service_logs(
        &self,
        call: Call,
        request: GetServiceLogsRequest,
    ) -> Result<GetServiceLogsResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let found = find::readable_job(&state, request.job.as_ref(), call, self.files.archive.as_ref()).await?;
        let JobLocation::InState(job) = found else {
            return Err(error::failed_precondition("the job is archived, and the output of its services is not"));
        };
        check_service(&state, job, &request.service)?;
        let attempt = select_attempt(&state, job, request.attempt)?;

        // The worker may be deleted during the query. Its output was saved before that, so it is in a newer state.
        let live = match live_worker(&state, job, attempt) {
            Some(worker) => self.inspector.service_output(worker, &request.service).await,
            None => Ok(None),
        };
        drop(state);
        let output = match live {
            Ok(Some(output)) => Some(output),
            Ok(None) => self.saved_output(call, job, attempt, &request.service).await?,
            Err(error) => Some(self.saved_output(call, job, attempt, &request.service).await?.ok_or(error)?),
        };

        let lines = output.iter().flat_map(|output| output.lines()).map(str::to_owned).collect();
        Ok(GetServiceLogsResponse { job_id: job.to_string(), attempt, is_available: output.is_some(), lines })
    }

    async fn saved_output(
        &self,
        call: Call,
        job: JobId,
        attempt: u32,
        service: &str,
    ) -> Result<Option<String>, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let Some(digest) = state.service_output(job, attempt) else { return Ok(None) };
        let content = self.files.read_small_file(&state, &digest, service).await?;
        Ok(content.map(|content| String::from_utf8_lossy(&content).into_owned()))
    }
}

fn check_service(state: &State, job: JobId, name: &str) -> Result<(), Status> {
    let names: Vec<_> = state.services(job).iter().map(|service| service.name.as_str()).collect();
    match &names[..] {
        _ if names.contains(&name) => Ok(()),
        [] => Err(error::invalid("service", "a job with services")),
        _ => Err(error::invalid("service", format!("one of the job's services: {}", names.join(", ")))),
    }
}

/// The attempt that a request means. The default is the next attempt if services were started for it, and otherwise
/// the newest one.
fn select_attempt(state: &State, job: JobId, requested: u32) -> Result<u32, Status> {
    let newest = state.job(job).map_or(0, |job| job.attempt);
    let next = newest.saturating_add(1);
    if requested > next {
        return Err(error::not_found(error::code::UNKNOWN_ATTEMPT, format!("job {job} has no attempt {requested}")));
    }
    if requested > 0 {
        return Ok(requested);
    }

    let has_next = state.service_output(job, next).is_some() || live_worker(state, job, next).is_some();
    if state.array(job).is_some() && !has_next {
        return Err(error::invalid("job", "one task of the array, because each task has its own services"));
    }
    Ok(if has_next || newest == 0 { next } else { newest })
}

/// The worker that runs an attempt's services or, for the next attempt of a waiting job, a worker that is starting them.
fn live_worker(state: &State, id: JobId, attempt: u32) -> Option<&ProvisionedWorker> {
    if let Some(attempt) = state.attempt(id, attempt) {
        return state.provisioned_worker(attempt.worker).filter(|worker| worker.gone_at.is_none());
    }

    state.job(id).filter(|job| job.state == JobState::Pending && attempt > job.attempt)?;
    let spec = state.spec(id)?;
    let containers = state.job_containers(id, &spec);
    state.provisioned_workers().find(|worker| worker.phase == Phase::Started && state.containers(worker) == containers)
}
