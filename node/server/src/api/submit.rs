//! Submits jobs. [`handlers`] converts each request to a [`Submission`], and [`submit`] commits it. [`stream`] does so
//! for many jobs at once.
//!
//! An array's entries (one input string for each task) follow in further commands, because they may not fit into one.

mod handlers;
mod stream;

use std::sync::Arc;

use hodei_api_types::{
    convert::{from_proto::FieldError, limits, submissions::check_entries},
    summary::misfit_warning,
};
use hodei_common::blocking::Budget;
use hodei_proto::v1::{Position, QueueJobResponse};
use hodei_raft::{Handle, View};
use hodei_scheduler::{
    explain::Subject,
    misfit::{fits_nothing, misfit},
};
use hodei_state::{
    array::{DERIVED_IDS_LEVEL, Entries, MAX_PART_BYTES, join_entries},
    command::{AddEntries, Command, CreatePipeline, Envelope, Submission, SubmitJob},
    extensions::Extensions,
    files::StoredBundle,
    ids::{Caller, JobId},
    job::JobState,
    limit::NewJob,
    outcome::{Outcome, Refusal},
    spec::Body,
    validate::MAX_INLINE_BODY,
};
use sha2::{Digest as _, Sha256};
use tokio::time::{Duration, Instant};
use tonic::Status;

pub use self::stream::Submissions;
use super::{Call, request::find};
use crate::{
    definitions::{check_level, image},
    describe, error,
};

/// How long a submission waits to be applied locally, in order to compute a warning.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Commits a submission. A retry creates no second job, but adds any array entries that are still missing.
pub fn submit(
    handle: &Handle,
    call: Call,
    submission: Submission,
) -> impl Future<Output = Result<QueueJobResponse, Status>> + Send {
    submit_with(handle, call, submission, None)
}

/// As [`submit`], and also commits `inline_bundle`, a bundle that arrived with the request.
pub(super) fn submit_with(
    handle: &Handle,
    call: Call,
    mut submission: Submission,
    inline_bundle: Option<StoredBundle>,
) -> impl Future<Output = Result<QueueJobResponse, Status>> + Send {
    submission.started_by = call.sender;
    submission.drop_hints_above(handle.inspect(hodei_state::State::feature_level));
    let SubmitJob { job: id, ref spec, ref idempotency_key, .. } = submission.job;
    let validation = handle.inspect(|state| {
        image::check_job(state, spec, &submission.services)?;
        check_id(state, &submission)?;
        let warnings =
            [charge_warning(state, call.caller, &submission), limit_warning(state, call.caller, &submission)];
        let warnings: Vec<_> = warnings.into_iter().flatten().collect();
        Ok::<_, Status>((warnings, seems_to_fit_nothing(state, call.caller, &submission)))
    });

    // Convert the submission before the `async` block, so that the future holds only the much smaller command.
    // Thousands of these futures may be pending at once.
    let key = idempotency_key.clone();
    let numeric_limits: Vec<_> =
        submission.queuing.limits.iter().filter(|name| limits::is_number(name)).cloned().collect();
    let entries = std::mem::take(&mut submission.entries);
    let upstream_tasks = std::mem::take(&mut submission.upstream_tasks);
    let mut uploads = submission.files.as_ref().map(|files| files.bundles.clone());
    let mut command = submission.into_command();
    if let Some((uploads, inline_bundle)) = uploads.as_mut().zip(inline_bundle) {
        // The caller has just sent this bundle, so it needs no access check.
        uploads.retain(|digest| *digest != inline_bundle.info.digest);
        command = command.with_bundle(&inline_bundle);
    }

    async move {
        let (mut warnings, seems_to_fit_nothing) = validation?;
        if !numeric_limits.is_empty() {
            // This node's own state may lack a limit that was just set.
            limits::check_names(&Box::pin(call.view(handle, false)).await?.state, &numeric_limits)?;
        }
        if let Some(uploads) = uploads {
            Box::pin(call.check_uploads(handle, uploads)).await?;
        }
        for (array, number) in upstream_tasks {
            Box::pin(find::prepare_task(handle, call, array, number)).await?;
        }

        hodei_state::failpoint!("submit::before-commit");
        let (outcome, position) = call.propose(handle, command).await?;
        hodei_state::failpoint!("submit::before-answer");

        match outcome {
            Outcome::Submitted { job, existing } => {
                // Boxed, so that the many submissions without entries keep a small future.
                if !entries.is_empty() {
                    let entries_result = Box::pin(add_entries(handle, call, job, 0, &entries)).await;
                    if let Err(status) = entries_result {
                        return Err(Box::pin(abort_incomplete_array(handle, call, job, status)).await);
                    }
                }
                if seems_to_fit_nothing {
                    warnings.extend(Box::pin(fit_warning(handle, job, position)).await);
                }
                Ok(QueueJobResponse { id: job.to_string(), existing, position: Some(position), warnings })
            }
            Outcome::Refused(Refusal::PayloadMismatch { job }) if job != id => {
                Err(error::key_mismatch(&key.unwrap_or_default(), job))
            }
            Outcome::Refused(refusal) => Err(error::refusal(&refusal)),
            other => Err(error::internal(format!("unexpected outcome of a submission: {other:?}"))),
        }
    }
}

/// A warning if the job names a team that it cannot be charged to.
fn charge_warning(state: &hodei_state::State, owner: Caller, submission: &Submission) -> Option<String> {
    let team = submission.charged_team.as_ref().filter(|team| !state.may_charge(owner, team))?;
    submission.team.is_none().then(|| format!("the job is not charged to {team}, which is not one of your teams"))
}

/// A warning if the job alone exceeds a limit.
fn limit_warning(state: &hodei_state::State, owner: Caller, submission: &Submission) -> Option<String> {
    let Submission { job, queuing, team, charged_team, machines, pipeline, services, .. } = submission;
    let team = team.clone().or_else(|| state.pipeline((*pipeline)?)?.team());
    let team = team.or_else(|| state.team_to_charge(owner, charged_team.clone(), *pipeline));
    let job = NewJob { owner, queuing, team: team.as_ref(), machines: *machines, spec: &job.spec, services };
    limits::warning(state, &state.blocking_limit_for_new(job)?)
}

/// Whether the job may fit no worker or pool. This quick check spares most submissions the slower [`fit_warning`].
fn seems_to_fit_nothing(state: &hodei_state::State, owner: Caller, submission: &Submission) -> bool {
    if !submission.expects_worker() {
        return false;
    }

    let Submission { job, team, charged_team, machines, pipeline, is_exclusive, .. } = submission;
    let team = team.clone().or_else(|| state.pipeline((*pipeline)?)?.team());
    let charged_team = state.team_to_charge(owner, charged_team.clone(), *pipeline);

    let subject = Subject::Spec {
        spec: &job.spec,
        services: &submission.services,
        owner: Some(owner),
        team: team.as_deref(),
        charged_team: charged_team.as_deref(),
        machines: 1,
        is_exclusive: *is_exclusive,
    };
    // Gangs and fractions of a GPU always get the full check, because the core adds constraints to them.
    machines.is_some() || submission.gpu_fraction.is_some() || fits_nothing(state, subject)
}

/// A warning if a job fits no worker or pool. Waits until the job is applied, since a lagging state may lack workers.
pub(super) async fn fit_warning(handle: &Handle, job: JobId, submitted: Position) -> Option<String> {
    handle.wait_applied(submitted.index, Instant::now() + APPLY_TIMEOUT).await.ok()?;
    let state = handle.view().state;
    // A running array counts as waiting while it has unstarted tasks.
    let has_open_tasks = state.array(job).is_some_and(|array| !array.is_exhausted());
    let unfinished = state.job(job).filter(|job| !job.state.is_terminal());
    unfinished.filter(|job| has_open_tasks || state.display_state(job) == JobState::Pending)?;
    misfit(&state, Subject::Job(job)).as_ref().map(misfit_warning)
}

/// Applies `create` and then `jobs` to a copy of the state, to detect a refusal before anything is written or
/// cancelled.
pub(super) async fn dry_run(
    handle: &Handle,
    call: Call,
    create: Option<&CreatePipeline>,
    jobs: Arc<Vec<Submission>>,
) -> Result<(), Status> {
    let apply_on = async |view| {
        let create = create.cloned();
        let jobs = Arc::clone(&jobs);
        let applying = Budget::Expansion.run(move || apply_to_copy(view, call.caller, create, &jobs));
        applying.await.map_err(error::unavailable)?
    };

    if apply_on(handle.view()).await.is_ok() {
        return Ok(());
    }
    // The refusal may be due to a stale local state, so try again on the latest state.
    apply_on(call.view(handle, false).await?).await
}

/// Applies the commands of a [`dry_run`] to a private copy of the state. Fails with the first refusal.
fn apply_to_copy(
    View { mut state, position }: View,
    caller: Caller,
    create: Option<CreatePipeline>,
    jobs: &[Submission],
) -> Result<(), Status> {
    let level = state.feature_level();
    let has_pipeline = create.is_some();
    let mut index = position.index;

    let mut apply = |mut command: Command| {
        check_level(&state, command.feature_level())?;
        // As in a real proposal, a large body is replaced by a reference to a payload.
        if let Some(body) = command.body_mut()
            && let Body::Inline(bytes) = body
            && bytes.len() > MAX_INLINE_BODY
        {
            *body = Body::Payload { digest: Sha256::digest(&bytes).into(), len: bytes.len() as u64 };
        }

        index += 1;
        match state.apply(index, 0, state.stamp(), &Envelope { caller, command }) {
            Outcome::Refused(refusal) => Err(error::refusal(&refusal)),
            outcome => Ok(outcome),
        }
    };

    if let Some(create) = create {
        let outcome = apply(Command::CreatePipeline(Box::new(create)))?;
        if matches!(outcome, Outcome::PipelineCreated { existing: true, .. }) {
            return Ok(());
        }
    }

    for mut submission in jobs.iter().cloned() {
        submission.drop_hints_above(level);
        let id = submission.job.job;
        let entries = std::mem::take(&mut submission.entries);
        let name_in_pipeline = submission.job.spec.name.clone().filter(|_| has_pipeline);
        let with_job_name = |status: Status| match &name_in_pipeline {
            Some(name) => error::with_prefix(&format!("jobs.{name}"), &status),
            None => status,
        };

        apply(submission.into_command()).map_err(with_job_name)?;
        for command in entry_commands(id, 0, &entries) {
            apply(command).map_err(with_job_name)?;
        }
    }
    Ok(())
}

/// Rejects a job id of the form that the cluster reserves for ids that it derives itself, such as those of array tasks.
/// From [`DERIVED_IDS_LEVEL`] on, `apply` does this check.
fn check_id(state: &hodei_state::State, submission: &Submission) -> Result<(), Status> {
    if state.feature_level() >= DERIVED_IDS_LEVEL || state.pipeline_progress(submission.pipeline).is_some() {
        return Ok(());
    }
    Ok(state.check_not_derived(submission.job.job).map_err(FieldError::from)?)
}

/// Handles a failure to add an array's entries. If the failure is permanent, cancels the array, which can never start.
async fn abort_incomplete_array(handle: &Handle, call: Call, job: JobId, status: Status) -> Status {
    if !error::is_permanent(&status) {
        return error::outcome_unknown(format!("some entries are missing: {}", status.message()));
    }

    let cancel = Command::CancelJob { job, reason: "its entries were refused".to_owned() };
    if let Err(error) = call.commit(handle, cancel).await {
        tracing::warn!(%job, %error, "an array without all of its entries is not cancelled yet");
    }
    status
}

/// Adds entries to an array, starting at position `first`. Returns how many are still missing.
async fn add_entries(
    handle: &Handle,
    call: Call,
    array: JobId,
    first: u32,
    entries: &[String],
) -> Result<(u32, Position), Status> {
    check_entries(entries, first as usize)?;
    let View { state, position } = call.view(handle, false).await?;

    // Skip the entries that an earlier request has stored.
    let stored = state.array(array).and_then(|array| array.entries).unwrap_or_default().count;
    let known = (stored.saturating_sub(first) as usize).min(entries.len());
    let mut position = describe::position(position);
    for command in entry_commands(array, first as usize + known, &entries[known..]) {
        position = call.commit(handle, command).await?.1;
    }

    call.wait_applied(handle, position).await?;
    let missing = handle.inspect(|state| state.array(array).map_or(0, hodei_state::array::Array::missing_entries));
    Ok((missing, position))
}

/// The commands that add these entries from the position `at` on.
fn entry_commands(array: JobId, mut at: usize, mut entries: &[String]) -> impl Iterator<Item = Command> {
    std::iter::from_fn(move || {
        let part = part(entries)?;
        let [first, count] = [at, part.len()].map(|number| u32::try_from(number).unwrap_or(u32::MAX));
        at += part.len();
        entries = &entries[part.len()..];

        let body = Body::Inline(join_entries(part.iter().map(String::as_str)));
        let entries = Entries { first, count, body, extensions: Extensions::default() };
        Some(Command::AddEntries(Box::new(AddEntries { array, entries })))
    })
}

/// The longest prefix of `entries` that fits into one command; `None` if that prefix is empty.
fn part(entries: &[String]) -> Option<&[String]> {
    let mut bytes = 0;
    let fits = |entry: &&String| {
        bytes += entry.len() + 1;
        bytes <= MAX_PART_BYTES
    };
    let count = entries.iter().take_while(fits).count();
    (count > 0).then(|| &entries[..count])
}
