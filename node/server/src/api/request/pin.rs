//! Makes all tries of a changing request act on the job, pipeline or template version that its first try selected
//! ([`hodei_state::request`]).
//!
//! Such a handler begins with [`job`], [`pipeline`] or [`template`], which read the state and replace the request's name
//! by a selector that never changes its meaning. Other objects need no pin: requests change workers by id, an enrolled
//! user keeps all former names, and the remaining objects are identified by their names.

use hodei_proto::v1::JobSelector;
use hodei_raft::{Handle, View};
use hodei_state::{
    SelectError, State,
    command::Command,
    extensions::Extensions,
    ids::{JobId, PipelineId},
    outcome::Outcome,
    request::PIN_LEVEL,
};
use tonic::Status;

use super::find;
use crate::{api::Call, definitions::templates, error};

/// Pins the selector of a job or task, and returns the latest state.
pub async fn job(handle: &Handle, call: Call, selector: &mut Option<JobSelector>) -> Result<View, Status> {
    let text = &mut selector.get_or_insert_default().text;
    if find::array_part(text).parse::<JobId>().is_ok() {
        return call.view(handle, false).await;
    }

    let select = |state: &State, name: &str| match find::select_job(state, name, call.caller) {
        Ok(job) => Some(job.to_string()),
        Err(SelectError::NoJob { array, number, .. }) => Some(format!("{array}[{number}]")),
        Err(_) => None,
    };
    Box::pin(replace_name(handle, call.for_step("job"), text, select)).await
}

/// Pins the selector of a pipeline, and returns the latest state.
pub async fn pipeline(handle: &Handle, call: Call, text: &mut String) -> Result<View, Status> {
    if text.trim_start_matches("pipe_").parse::<PipelineId>().is_ok() {
        return call.view(handle, false).await;
    }

    let select = |state: &State, name: &str| Some(find::pipeline(state, name, call.caller).ok()?.id.to_string());
    Box::pin(replace_name(handle, call.for_step("pipeline"), text, select)).await
}

/// Pins the version of a template, and returns the latest state.
pub async fn template(handle: &Handle, call: Call, reference: &mut String) -> Result<View, Status> {
    if reference.contains('@') {
        return call.view(handle, false).await;
    }

    let select = |state: &State, name: &str| Some(format!("{name}@{}", templates::find(state, name).ok()?.version));
    Box::pin(replace_name(handle, call.for_step("template"), reference, select)).await
}

/// Replaces `text` by what `select` has returned for the first try. A name that selects nothing stays, so that the
/// handler reports it. So does the name in a request without an id, whose repeats cannot be recognized.
async fn replace_name(
    handle: &Handle,
    call: Call,
    text: &mut String,
    select: impl FnOnce(&State, &str) -> Option<String>,
) -> Result<View, Status> {
    let call = call.for_step(text);
    let view = call.view(handle, false).await?;
    let Some(request) = call.request_id().filter(|_| view.state.feature_level() >= PIN_LEVEL) else { return Ok(view) };
    if let Some(pinned) = view.state.pinned_selector(call.caller, request) {
        pinned.clone_into(text);
        return Ok(view);
    }

    let Some(selector) = select(&view.state, text) else { return Ok(view) };
    drop(view);

    // An earlier try may still be under way, so the outcome decides.
    match call.commit(handle, Command::PinSelector { selector, extensions: Extensions::default() }).await? {
        (Outcome::Pinned { selector }, _) => *text = selector,
        (other, _) => return Err(error::internal(format!("unexpected outcome of pinning a name: {other:?}"))),
    }
    call.view(handle, false).await
}
