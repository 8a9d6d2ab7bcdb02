//! `UpdateJob` and `UpdateProgress`. The core checks and applies an update. This handler adds the checks that need more
//! than the state: of the job's body, and of the leader's reservations.

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::{limits, updates};
use hodei_proto::v1::{Position, UpdateJobRequest, UpdateJobResponse, UpdateProgressRequest};
use hodei_state::{
    State,
    access::OwnedObject,
    array::task_id,
    command::{Clearance, Command, SetPriority, UpdateJob},
    extensions::Extensions,
    ids::JobId,
    outcome::Outcome,
};
use tonic::Status;

use super::Jobs;
use crate::{
    api::{Call, request::find, submit::fit_warning},
    error,
};

impl Jobs {
    /// Changes a job that has not ended.
    #[boxed]
    pub async fn update_job(&self, call: Call, request: UpdateJobRequest) -> Result<UpdateJobResponse, Status> {
        let (state, selected) = find::job_to_change(&self.handle, call, request.job.as_ref()).await?;
        let job = state.gang_of(selected).unwrap_or(selected);
        let update = updates::update(job, &request)?;
        // This check comes first, because the errors of the others may reveal private content.
        call.check_owner(&state, OwnedObject::Job(job))?;

        let command = self.update_command(call, &state, update).await?;
        let (outcome, position) = call.commit(&self.handle, command).await?;

        let changed = outcome != Outcome::Unchanged;
        let mut warnings = Vec::new();
        if !updates::is_only_progress(&request) {
            warnings = self.update_warnings(job, position).await;
            warnings.extend(started_tasks_warning(&self.handle.inspect(State::clone), job, &request));
        }
        Ok(UpdateJobResponse { id: job.to_string(), changed, position: Some(position), warnings, knows_progress: true })
    }

    /// Stores the progress of a job that has not ended.
    pub async fn update_progress(
        &self,
        call: Call,
        request: UpdateProgressRequest,
    ) -> Result<UpdateJobResponse, Status> {
        let update =
            UpdateJobRequest { job: request.job, progress: Some(request.progress), ..UpdateJobRequest::default() };
        self.update_job(call, update).await
    }

    async fn update_command(&self, call: Call, state: &State, update: UpdateJob) -> Result<Command, Status> {
        // A priority alone can also be changed before an upgrade is finalized.
        let UpdateJob { job, priority, .. } = update;
        let is_only_priority = update == UpdateJob { job, priority, ..UpdateJob::default() };
        if let Some(priority) = priority.filter(|_| is_only_priority) {
            return Ok(Command::SetPriority(SetPriority { job, priority, extensions: Extensions::default() }));
        }

        if let Some(spec) = state.spec(job) {
            let execution = self.handle.execution(&spec).await.map_err(error::internal)?;
            updates::check_execution(&update, &spec, &execution)?;
        }
        let clearance = self.clearance(call, state, &update).await?;
        Ok(Command::UpdateJob(Box::new(UpdateJob { clearance, ..update })))
    }

    async fn clearance(&self, call: Call, state: &State, update: &UpdateJob) -> Result<Clearance, Status> {
        if call.is_admin() {
            return Ok(Clearance::Administrator);
        }
        let is_extension = update.timeout_ms.is_some_and(|timeout_ms| state.is_extension(update.job, timeout_ms));
        if !is_extension {
            return Ok(Clearance::Unchecked);
        }

        match self.summaries.explainer.reserving_job(update.job, call.deadline).await? {
            None => Ok(Clearance::Unreserved),
            Some(waiting) => Err(error::not_allowed(format!(
                "only an administrator may extend this job, because job {waiting} has reserved its worker or limit"
            ))),
        }
    }

    /// Warns if the updated job fits no worker, or alone exceeds a limit.
    async fn update_warnings(&self, job: JobId, position: Position) -> Vec<String> {
        let misfit = fit_warning(&self.handle, job, position).await;
        let over_limit = self.handle.inspect(|state| {
            let is_waiting = state.live_attempts_of(job).next().is_none();
            limits::warning(state, &state.blocking_limit(job).filter(|_| is_waiting)?)
        });
        misfit.into_iter().chain(over_limit).collect()
    }
}

/// Warns if started tasks lack the values that their array has just got.
fn started_tasks_warning(state: &State, job: JobId, request: &UpdateJobRequest) -> Option<String> {
    let array = state.array(job).filter(|array| !array.is_gang())?;
    let timeout_ms = state.timeout_ms(job);
    let resources = state.spec(job)?.resources;
    let sets_resources = request.cpu_millis.is_some() || request.memory_mb.is_some() || request.gpu.is_some();
    let keeps_timeout = |task: JobId| request.timeout_ms.is_some() && state.timeout_ms(task) != timeout_ms;
    let keeps_resources = |task: JobId| {
        let keeps_fraction = || state.gpu_fraction(task) != state.gpu_fraction(job);
        sets_resources && (keeps_fraction() || state.spec(task).is_some_and(|spec| spec.resources != resources))
    };

    let count = (0..array.next_position)
        .filter_map(|position| state.job(task_id(job, array.number(position)?)))
        .filter(|task| !task.state.is_terminal() && (keeps_timeout(task.id) || keeps_resources(task.id)))
        .count();
    let subject = match count {
        0 => return None,
        1 => "1 started task keeps its".to_owned(),
        _ => format!("{count} started tasks keep their"),
    };
    let caveat = if sets_resources { ", but not a running task's resources" } else { "" };
    Some(format!("{subject} old values; `job update {job} --task N` changes them{caveat}"))
}
