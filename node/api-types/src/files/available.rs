//! Rejects submissions and retries whose files are lost, before anything is created, and describes lost files to users.

use std::collections::BTreeSet;

use hodei_state::{
    State,
    files::{JobFiles, LOST_OUTPUTS_LEVEL},
    ids::JobId,
};
use tonic::Status;

use crate::{convert::files::hex, error};

/// Checks that the cluster still has these jobs' uploads, and the outputs that they require from finished upstream
/// jobs.
///
/// # Errors
/// An upload is unknown, or a bundle is lost: no member holds it, and it cannot be in the archive.
pub fn check_available(state: &State, jobs: impl IntoIterator<Item = JobFiles>) -> Result<(), Status> {
    let mut uploads = BTreeSet::new();
    let mut upstream = BTreeSet::new();
    for JobFiles { bundles, inputs, .. } in jobs {
        state.check_bundles(&bundles).map_err(|refusal| error::refusal(&refusal))?;
        uploads.extend(bundles);
        upstream.extend(inputs.iter().filter(|input| !input.optional).map(|input| input.job));
    }

    if !state.has_lost_bundles() {
        return Ok(());
    }

    if let Some(lost) = uploads.iter().find(|digest| state.is_bundle_lost(digest)) {
        let message = format!("no node has the upload {} any more; send the files again", hex(lost));
        return Err(error::failed_precondition(message));
    }

    let has_lost_outputs =
        |job: &JobId| state.outputs(*job, None).any(|output| state.is_bundle_lost(&output.bundle.digest));
    match upstream.into_iter().find(has_lost_outputs) {
        Some(job) => Err(error::failed_precondition(format!(
            "no node has the outputs of job {job} any more; `job retry` runs that job again"
        ))),
        None => Ok(()),
    }
}

/// Checks that a retry can inherit the outputs of these jobs or, for arrays, of their successful tasks. From
/// [`LOST_OUTPUTS_LEVEL`] on, the check always passes, because a retry recreates lost outputs.
///
/// # Errors
/// One of the outputs is lost.
pub fn check_inherited_outputs(state: &State, jobs: impl IntoIterator<Item = JobId>) -> Result<(), Status> {
    let has_lost =
        |job: &JobId| state.feature_level() < LOST_OUTPUTS_LEVEL && state.lost_outputs(*job).next().is_some();
    match jobs.into_iter().find(has_lost) {
        Some(job) => Err(error::failed_precondition(format!(
            "no node has the outputs of job {job} any more, so a retry cannot reuse them; submit the work again"
        ))),
        None => Ok(()),
    }
}

/// Checks that the cluster still has the files that a retry of the job `of` needs. `id` is the retry's id. If that job
/// already exists, the request is a duplicate, and passes so that it gets the same response as the original.
pub fn check_retry(state: &State, id: JobId, of: JobId) -> Result<(), Status> {
    if state.job(id).is_some() || state.job(of).is_none_or(|job| !job.state.is_terminal()) {
        return Ok(());
    }
    check_uploads(state, of)?;
    check_available(state, state.retried_files(of))?;

    // The retry of an array reuses the outputs of its successful tasks. If every task has succeeded, it reruns them all
    // instead, and needs no earlier outputs.
    let is_resumed = state.array(of).is_some_and(|array| array.tasks.succeeded < array.tasks.all && !array.is_gang());
    check_inherited_outputs(state, is_resumed.then_some(of))
}

/// Checks that the files that were sent with a job are still there.
pub fn check_uploads(state: &State, job: JobId) -> Result<(), Status> {
    if !state.has_lost_uploads(job) {
        return Ok(());
    }
    Err(error::failed_precondition(format!(
        "the files that job {job} got with --send or --input-file were removed to free disk space; send them again"
    )))
}

/// A bundle's name in messages: its folder if it has one, and otherwise its job.
pub fn name_of_bundle(folder: &str, job: &str) -> String {
    if folder.is_empty() { format!("job {job}") } else { format!("{folder}/") }
}

/// A message that lists lost bundles by name; `None` if `names` is empty.
pub fn describe_lost_bundles(names: &[String]) -> Option<String> {
    const MAX_NAMED: usize = 20;
    let more = if names.len() > MAX_NAMED { format!(" and {} more", names.len() - MAX_NAMED) } else { String::new() };
    let named = names[..names.len().min(MAX_NAMED)].join(", ");
    (!names.is_empty()).then(|| format!("no node has the files of {named}{more} any more"))
}
