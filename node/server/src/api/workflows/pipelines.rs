//! `PipelineService`: manages pipelines, and holds and starts jobs. [`crate::api::submit`] submits jobs to them.

mod list;
mod restored;
mod retry;
mod run;
mod start;

use std::{collections::BTreeMap, sync::Arc};

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::pipelines;
use hodei_proto::v1::{
    CancelPipelineRequest, CancelPipelineResponse, CreatePipelineRequest, CreatePipelineResponse, GetPipelineRequest,
    GetPipelineResponse, HoldJobRequest, HoldJobResponse, PipelineJob, RemovePipelineRequest, RemovePipelineResponse,
    StartJobRequest, StartJobResponse,
};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    command::Command,
    extensions::Extensions,
    ids::PipelineId,
    job::Job,
    outcome::Outcome,
    pipeline::{Pipeline, PipelineState},
};
use tokio::sync::Semaphore;
use tonic::Status;

pub use self::{
    run::{RunOptions, StoredFileOptions},
    start::start_job,
};
use crate::{
    api::{
        Call,
        request::{find, paging, pin},
        storage::{files::Files, retention},
    },
    describe, error,
    members::peers::warnings::Warnings,
    size,
};

/// A pipeline with more jobs is shown without dependencies, because its graph would be unreadable.
const MAX_GRAPH_JOBS: u32 = 1_000;
const MAX_NAMED_ROLLBACKS: usize = 100;

#[derive(Clone)]
pub struct Pipelines {
    pub(in crate::api) handle: Handle,
    pub(in crate::api) files: Files,
    pub(in crate::api) warnings: Arc<Warnings>,
    large_runs: Arc<Semaphore>,
}

impl Pipelines {
    pub fn new(files: Files, warnings: Arc<Warnings>) -> Self {
        let large_runs = Arc::new(Semaphore::new(run::MAX_LARGE_RUNS));
        Self { handle: files.handle.clone(), files, warnings, large_runs }
    }

    /// Creates a pipeline without jobs. The client chooses the id, so the request is idempotent.
    #[boxed]
    pub async fn create_pipeline(
        &self,
        call: Call,
        request: CreatePipelineRequest,
    ) -> Result<CreatePipelineResponse, Status> {
        let create = pipelines::create(request)?;
        match call.commit(&self.handle, Command::CreatePipeline(Box::new(create))).await? {
            (Outcome::PipelineCreated { pipeline, existing }, position) => {
                Ok(CreatePipelineResponse { id: pipeline.to_string(), existing, position: Some(position) })
            }
            (other, _) => Err(error::internal(format!("unexpected outcome of creating a pipeline: {other:?}"))),
        }
    }

    /// Shows a pipeline with its jobs, newest first, in pages.
    #[boxed]
    pub async fn get_pipeline(&self, call: Call, request: GetPipelineRequest) -> Result<GetPipelineResponse, Status> {
        let limit = paging::parse_limit(request.limit)?;
        let before = paging::parse_log_position(&request.page_token)?;
        let View { state, position } = call.view(&self.handle, false).await?;
        let pipeline = find::pipeline(&state, &request.pipeline, call.caller)?;

        let token = |job: &&Job| format!("{}.{}", job.submitted_index, job.submitted_offset);
        let rows = state.pipeline_jobs(pipeline.id, before);
        // A client that requests a single job only wants the pipeline's counters.
        let wants_graph = pipeline.jobs.all <= MAX_GRAPH_JOBS && limit > 1;
        let graph = if wants_graph { run::graph(&self.handle, &state, pipeline).await? } else { BTreeMap::new() };
        let describe = |job: &&Job| {
            let depends_on = graph.get(&job.id).cloned().unwrap_or_default();
            call.redact(&state, PipelineJob { depends_on, ..pipelines::job(&state, job) })
        };
        let (jobs, next_page_token) = size::page(rows, limit, describe, token);

        let mut shown = pipelines::pipeline(&state, pipeline);
        if pipeline.has_ended() {
            state.pipeline_result(pipeline).name().clone_into(&mut shown.result);
        }
        if let Ok(Some(mut source)) = run::source(&self.handle, &state, pipeline.id).await {
            shown.schedule = source.env.remove(hodei_state::schedule::NAME_VARIABLE).unwrap_or_default();
            shown.params = source.params;
            shown.template = source.template;
            shown.bundles = source.bundles;
            shown.warnings = source.warnings;
        }

        Ok(GetPipelineResponse {
            pipeline: Some(call.redact(&state, shown)),
            jobs,
            position: Some(describe::position(position)),
            next_page_token,
        })
    }

    pub async fn remove_pipeline(
        &self,
        call: Call,
        request: RemovePipelineRequest,
    ) -> Result<RemovePipelineResponse, Status> {
        retention::remove_pipeline(&self.files, call, request).await
    }

    /// Cancels a pipeline with all jobs that have not ended. A pipeline that has ended stays as it is.
    ///
    /// # Errors
    /// Bad input, no such pipeline, no quorum. If only some of the jobs are cancelled, the outcome counts as unknown.
    #[boxed]
    pub async fn cancel_pipeline(
        &self,
        call: Call,
        mut request: CancelPipelineRequest,
    ) -> Result<CancelPipelineResponse, Status> {
        let View { state, position } = pin::pipeline(&self.handle, call, &mut request.pipeline).await?;
        let found = find::pipeline(&state, &request.pipeline, call.caller)?;
        let pipeline = found.id;

        let answer = |position, had_ended| CancelPipelineResponse {
            id: pipeline.to_string(),
            position,
            had_ended,
            rollbacks: remaining_rollbacks(&self.handle.view().state, pipeline),
        };
        let has_ended = |found: &Pipeline| found.is_complete() && found.state != PipelineState::Cancelled;
        if has_ended(found) {
            return Ok(answer(Some(describe::position(position)), true));
        }

        let mut has_begun = false;
        loop {
            // Each command cancels a part of the jobs, until nothing is left to do.
            let extensions = if request.all {
                Extensions::default().with(Command::CANCEL_ALL, &true)
            } else {
                Extensions::default()
            };
            let command = Command::CancelPipeline { pipeline, reason: request.reason.clone(), extensions };
            match call.commit(&self.handle, command).await {
                Ok((Outcome::Unchanged, position)) if has_begun => {
                    // The answer names the rollbacks that the cancel has spared.
                    if found.has_rollback_rules() {
                        let applied = self.handle.wait_applied(position.index, call.deadline).await;
                        applied.map_err(|cause| error::outcome_unknown(error::read(cause).message()))?;
                    }
                    return Ok(answer(Some(position), false));
                }
                Ok((Outcome::Unchanged, position)) => {
                    // The first command had nothing to cancel. The pipeline may have ended since the read above.
                    call.wait_applied(&self.handle, position).await?;
                    let had_ended = self.handle.inspect(|state| state.pipeline(pipeline).is_some_and(has_ended));
                    return Ok(answer(Some(position), had_ended));
                }
                Ok(_) => has_begun = true,
                Err(status) if has_begun => return Err(error::outcome_unknown(status.message())),
                Err(status) => return Err(status),
            }
        }
    }

    /// Cancels a pipeline as a newer run would, for a caller that has no such run to submit.
    pub async fn cancel_as_replaced(&self, call: Call, mut request: CancelPipelineRequest) -> Result<(), Status> {
        let View { state, .. } = pin::pipeline(&self.handle, call, &mut request.pipeline).await?;
        let pipeline = find::pipeline(&state, &request.pipeline, call.caller)?.id;
        self.cancel_replaced(call, pipeline, request.reason).await
    }

    /// Takes a pending job out of the queue until it is started.
    ///
    /// # Errors
    /// No such job, the job does not wait, no quorum.
    pub async fn hold_job(&self, call: Call, request: HoldJobRequest) -> Result<HoldJobResponse, Status> {
        let (_, job) = find::job_to_change(&self.handle, call, request.job.as_ref()).await?;
        let (outcome, position) =
            call.commit(&self.handle, Command::HoldJob { job, extensions: Extensions::default() }).await?;
        let changed = outcome != Outcome::Unchanged;
        Ok(HoldJobResponse { id: job.to_string(), changed, position: Some(position) })
    }

    /// See [`start_job`].
    #[boxed]
    pub async fn start_job(&self, call: Call, request: StartJobRequest) -> Result<StartJobResponse, Status> {
        start_job(&self.handle, call, request).await
    }
}

/// The names of the rollbacks that run although the pipeline is cancelled.
fn remaining_rollbacks(state: &State, id: PipelineId) -> Vec<String> {
    let Some(pipeline) = state.pipeline(id) else { return Vec::new() };
    let rollbacks = state.remaining_rollbacks(pipeline).take(MAX_NAMED_ROLLBACKS);
    let mut names: Vec<_> = rollbacks.filter_map(|job| state.spec(job)?.name).collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use hodei_state::{command::CreatePipeline, ids::Caller};

    use super::*;
    use hodei_test_support::fixture::{ADMIN, Replica};

    #[test]
    fn a_pipeline_is_found_by_id_name_and_last_digits() {
        let replica = Replica::new();
        for (id, name) in [(0x10_abcd, "nightly"), (0x20_abcd, "nightly"), (0x30_beef, "release")] {
            let create = CreatePipeline {
                pipeline: PipelineId(id),
                name: name.to_owned(),
                description: None,
                idempotency_key: None,
                digest: [0; 32],
                extensions: Extensions::default(),
            };
            replica.done(Caller::Admin(ADMIN), Command::CreatePipeline(Box::new(create)));
        }
        let state = replica.state();
        let found = |text: &str| {
            find::pipeline(&state, text, Caller::Admin(ADMIN))
                .map(|pipeline| pipeline.id.0)
                .map_err(|status| status.code())
        };
        assert_eq!(found("nightly"), Ok(0x20_abcd), "the newest");
        assert_eq!(found("last"), Ok(0x30_beef));
        assert_eq!(found("BEEF"), Ok(0x30_beef));
        assert_eq!(found(&PipelineId(0x10_abcd).to_string()), Ok(0x10_abcd));
        assert_eq!(found("abcd"), Err(tonic::Code::InvalidArgument), "two end like this");
        for unknown in ["eef", "weekly", "", "00000000-0000-0000-0000-000000000009"] {
            assert_eq!(found(unknown), Err(tonic::Code::NotFound), "{unknown}");
        }
    }
}
