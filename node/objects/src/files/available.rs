//! Refuses work whose files are gone before any part of it is created.

use std::collections::BTreeSet;

use hodei_state::{
    State,
    files::{Digest, JobFiles},
    ids::{JobId, NodeId},
};
use tonic::Status;

use crate::{convert::files::hex, error};

/// Checks that the cluster has the uploads of these jobs, and the outputs that they need of jobs that have ended.
///
/// # Errors
/// An upload is unknown, or no member holds a bundle and no archive could.
pub fn check_available(state: &State, jobs: impl IntoIterator<Item = JobFiles>) -> Result<(), Status> {
    let (mut uploads, mut upstream) = (BTreeSet::new(), BTreeSet::new());
    for JobFiles { bundles, inputs, .. } in jobs {
        state.check_bundles(&bundles).map_err(|refusal| error::refusal(&refusal))?;
        uploads.extend(bundles);
        upstream.extend(inputs.iter().filter(|input| !input.optional).map(|input| input.job));
    }
    if !lacks_bundles(state) {
        return Ok(());
    }
    if let Some(lost) = uploads.iter().find(|digest| is_lost(state, digest)) {
        let message = format!("no node has the upload {} any more; send the files again", hex(lost));
        return Err(error::failed_precondition(message));
    }
    match upstream.into_iter().find(|job| state.outputs(*job, None).any(|output| is_lost(state, &output.bundle.digest)))
    {
        Some(job) => Err(error::failed_precondition(format!(
            "no node has the outputs of job {job} any more; run that job again"
        ))),
        None => Ok(()),
    }
}

/// Checks that a retry can take over the outputs of these jobs, and of the successful tasks of these arrays.
///
/// # Errors
/// No member holds one of the bundles, and no archive could.
pub fn check_taken_over(state: &State, jobs: impl IntoIterator<Item = JobId>) -> Result<(), Status> {
    if !lacks_bundles(state) {
        return Ok(());
    }
    let has_lost = |job: &JobId| {
        state.outputs(*job, None).any(|output| output.has_succeeded && is_lost(state, &output.bundle.digest))
    };
    match jobs.into_iter().find(has_lost) {
        Some(job) => Err(error::failed_precondition(format!(
            "no node has the outputs of job {job} any more, so a retry cannot take them over; submit the work again"
        ))),
        None => Ok(()),
    }
}

/// Checks that the new job `id` can run an ended one again. A repeated request passes, to get the answer of the first one.
///
/// # Errors
/// As [`check_available`] and [`check_taken_over`].
pub fn check_retry(state: &State, id: JobId, of: JobId) -> Result<(), Status> {
    if state.job(id).is_some() || state.job(of).is_none_or(|job| !job.state.is_terminal()) {
        return Ok(());
    }
    check_available(state, state.retried_files(of))?;
    // If all tasks have succeeded, all run again.
    let is_resumed = state.array(of).is_some_and(|array| array.tasks.succeeded < array.tasks.all);
    check_taken_over(state, is_resumed.then_some(of))
}

/// Whether any bundle is gone for good. That is rare, and only then are the outputs of tasks looked at.
fn lacks_bundles(state: &State) -> bool {
    state.archive_mark().is_none() && state.count_bundles_held(<[NodeId]>::is_empty) > 0
}

fn is_lost(state: &State, digest: &Digest) -> bool {
    state.bundle(digest).is_some_and(|bundle| state.holders(bundle).is_empty())
}
