//! `StartJob`, which `PipelineService` and `JobExecutionService` both offer.

use hodei_api_types::{
    convert::{files::has_external_outputs, pipelines, submissions},
    files::check_retry,
};
use hodei_proto::v1::{StartJobRequest, StartJobResponse};
use hodei_raft::Handle;
use hodei_state::{command::Command, files::EXTERNAL_OUTPUTS_LEVEL, outcome::Outcome};
use tonic::Status;

use super::restored;
use crate::{
    api::{Call, request::find},
    audit,
    definitions::{check_level, image},
    error,
};

/// Starts a held job, or runs an ended one again if the request says so.
///
/// # Errors
/// Bad input, no such job, the job has ended, no quorum.
pub async fn start_job(handle: &Handle, call: Call, mut request: StartJobRequest) -> Result<StartJobResponse, Status> {
    let (state, job) = find::job_to_change(handle, call, request.job.as_ref()).await?;
    if let Some(spec) = &mut request.spec
        && let Some(old) = state.job(job).and_then(|job| state.submission(job))
    {
        call.check_read_job(&state, job)?;
        // Refuse if the job has captured another user's environment variables. Otherwise the caller could guess
        // their values: `apply` accepts a spec whose body is unchanged, which would confirm a correct guess.
        state.check_env(call.caller, job).map_err(|refusal| error::refusal(&refusal))?;
        submissions::check_immutable_fields(spec, old)?;
        if has_external_outputs(spec) {
            check_level(&state, EXTERNAL_OUTPUTS_LEVEL)?;
        }
    }

    let start = pipelines::start(request, job)?;
    if start.rerun_if_ended {
        check_retry(&state, start.request, job)?;
    }
    if let Some(spec) = &start.spec {
        image::check_job(&state, spec, &[])?;
    }

    // The retry of a job that was cancelled on hold is held. This request asks to start it, so it is the approval.
    let releases_retry = state.job(job).is_some_and(|old| old.cancel.is_some() && state.has_ended_on_hold(old));

    match call.commit(handle, Command::StartJob(Box::new(start))).await? {
        (Outcome::Submitted { job, .. }, mut position) => {
            if releases_retry {
                // This is refused if the request is repeated after the retry has ended, which does no harm.
                (_, position) = call.for_batch().propose(handle, restored::release(job)).await?;
            }
            restored::note_delay(&state, &[job]);
            let id = job.to_string();
            audit::record_created(&id);
            Ok(StartJobResponse { id, position: Some(position) })
        }
        (other, _) => Err(error::internal(format!("unexpected outcome of starting a job: {other:?}"))),
    }
}
