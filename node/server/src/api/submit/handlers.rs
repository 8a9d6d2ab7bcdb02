//! The handlers of all requests that submit a job. Each converts its request to a [`Submission`], and commits that.
//!
//! | request | handler |
//! | --- | --- |
//! | `QueueJob`, `QueueJobs` | [`Jobs::queue_job`], [`Jobs::queue_jobs`] |
//! | `SubmitJob` of `JobExecutionService` | [`Jobs::submit_job`] |
//! | `SubmitJob` of `PipelineService` | [`Pipelines::submit_job`] |
//! | `POST /jobs` | [`Jobs::submit_request`], [`Jobs::submit_request_with_files`] |

use std::{future::ready, sync::Arc};

use async_recursion::async_recursion as boxed;
use futures::FutureExt as _;
use hodei_api_types::convert;
use hodei_proto::v1::{
    AddEntriesRequest, AddEntriesResponse, CheckJobRequest, CheckJobResponse, JobSubmission, QueueJobRequest,
    QueueJobResponse, SubmitJobRequest,
};
use hodei_raft::{Handle, View};
use hodei_state::{command::Submission, ids::PipelineId};
use tonic::Status;

use super::{Submissions, add_entries, dry_run, submit};
use crate::{
    api::{
        AccessCheck, Call,
        jobs::Jobs,
        request::{find, pin},
        storage::files::Files,
        workflows::pipelines::Pipelines,
    },
    error,
    members::peers::warnings::Warnings,
    notifier,
};

impl Jobs {
    /// Submits a job. The client chooses the job's id, so the request is idempotent.
    pub fn queue_job(
        &self,
        call: Call,
        request: QueueJobRequest,
    ) -> impl Future<Output = Result<QueueJobResponse, Status>> + Send {
        // Not an `async fn`, to keep the future small: thousands may be pending at once.
        let request = SubmitJobRequest { job: Some(request), ..SubmitJobRequest::default() };
        match parse_submission(&self.warnings, request, None) {
            Ok(submission) => submit(&self.handle, call, submission).left_future(),
            Err(status) => ready(Err(status)).right_future(),
        }
    }

    /// Submits each job of a request stream.
    pub fn queue_jobs<R>(&self, call: Call, rights: AccessCheck, requests: R) -> Submissions<R> {
        Submissions::new(self.clone(), call, rights, requests)
    }

    /// Submits a job with features that earlier releases would silently ignore in `QueueJob`.
    ///
    /// # Errors
    /// A feature that this node does not know; otherwise as for other submissions.
    pub async fn submit_job(&self, call: Call, request: JobSubmission) -> Result<QueueJobResponse, Status> {
        let JobSubmission { mut job, pipeline, description, hold, features, after_same_name } = request;
        let known = |feature: &String| convert::submissions::FEATURES.contains(&feature.as_str());
        if let Some(unknown) = features.iter().find(|feature| !known(feature)) {
            let message = format!("this node does not know the feature {unknown}: it runs an earlier release");
            return Err(error::failed_precondition(message));
        }

        let pipeline_id = resolve_pipeline(&self.handle, call, &pipeline).await?;
        Box::pin(self.files.reuse_uploads_of_job(call, job.as_mut())).await?;
        let request = SubmitJobRequest { job, pipeline, description, hold, after_same_name };
        submit(&self.handle, call, parse_submission(&self.warnings, request, pipeline_id)?).await
    }

    /// Submits a job, optionally held or as part of a pipeline. The request is idempotent.
    #[boxed]
    pub async fn submit_request(&self, call: Call, request: SubmitJobRequest) -> Result<QueueJobResponse, Status> {
        submit_request(&self.files, &self.warnings, call, request).await
    }

    /// As [`Jobs::submit_request`], with input files in the request. `files` has their paths and contents. They are
    /// packed into a bundle, which is unpacked after the job's other uploads.
    #[boxed]
    pub async fn submit_request_with_files(
        &self,
        call: Call,
        mut request: SubmitJobRequest,
        files: Vec<(String, Vec<u8>)>,
    ) -> Result<QueueJobResponse, Status> {
        let pipeline = resolve_pipeline(&self.handle, call, &request.pipeline).await?;
        let packed = self.files.add_small_files(call, request.job.get_or_insert_default(), files).await?;
        self.files.submit_with_bundle(call, parse_submission(&self.warnings, request, pipeline)?, packed).await
    }

    /// Adds entries to an array.
    pub async fn add_entries(&self, call: Call, mut request: AddEntriesRequest) -> Result<AddEntriesResponse, Status> {
        let View { state, .. } = pin::job(&self.handle, call, &mut request.array).await?;
        let array = find::job(&state, request.array.as_ref(), call.caller)?;
        let (missing, position) = add_entries(&self.handle, call, array, request.first, &request.entries).await?;
        Ok(AddEntriesResponse { missing, position: Some(position) })
    }
}

impl Pipelines {
    /// As [`Jobs::submit_request`].
    #[boxed]
    pub async fn submit_job(&self, call: Call, request: SubmitJobRequest) -> Result<QueueJobResponse, Status> {
        submit_request(&self.files, &self.warnings, call, request).await
    }

    /// Applies a submission to a copy of the state.
    #[boxed]
    pub async fn check_job(&self, call: Call, request: CheckJobRequest) -> Result<CheckJobResponse, Status> {
        let request = request.submission.unwrap_or_default();
        let state = call.view(&self.handle, false).await?.state;

        // A repeated submission is answered with its first job, whatever has changed since.
        let key = request.job.as_ref().map_or("", |job| &job.idempotency_key);
        if state.job_with_key(call.caller, key).is_none() {
            let pipeline = Some(&request.pipeline).filter(|selector| !selector.is_empty());
            let pipeline = pipeline.map(|selector| find::pipeline(&state, selector, call.caller)).transpose()?;
            let pipeline = pipeline.map(|pipeline| pipeline.id);

            let submission = parse_submission(&self.warnings, request, pipeline)?;
            dry_run(&self.handle, call, None, Arc::new(vec![submission])).await?;
        }
        Ok(CheckJobResponse {})
    }
}

async fn submit_request(
    files: &Files,
    warnings: &Warnings,
    call: Call,
    mut request: SubmitJobRequest,
) -> Result<QueueJobResponse, Status> {
    Box::pin(files.reuse_uploads_of_job(call, request.job.as_mut())).await?;
    let pipeline = resolve_pipeline(&files.handle, call, &request.pipeline).await?;
    submit(&files.handle, call, parse_submission(warnings, request, pipeline)?).await
}

/// Validates and converts a user's request, and checks that the nodes are configured for it.
fn parse_submission(
    warnings: &Warnings,
    request: SubmitJobRequest,
    pipeline: Option<PipelineId>,
) -> Result<Submission, Status> {
    request.job.iter().flat_map(|job| &job.spec).try_for_each(convert::files::check_shell_syntax)?;
    let submission = convert::submissions::submission(request, pipeline)?;
    if submission.notify.is_some() {
        notifier::check_configured(warnings)?;
    }
    Ok(submission)
}

/// Resolves a submission's pipeline, if it names one. A full id is not looked up, because the pipeline may be gone by
/// the time a submission is retried.
async fn resolve_pipeline(handle: &Handle, call: Call, selector: &str) -> Result<Option<PipelineId>, Status> {
    if selector.is_empty() {
        return Ok(None);
    }
    if let Ok(id) = selector.parse() {
        return Ok(Some(id));
    }

    let mut selector = selector.to_owned();
    let View { state, .. } = pin::pipeline(handle, call, &mut selector).await?;
    Ok(Some(find::pipeline(&state, &selector, call.caller)?.id))
}
