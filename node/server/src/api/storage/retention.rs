//! Removes ended jobs and pipelines on request, optionally from the archive too, and configures retention.
//!
//! A removal first asks the leader to archive the jobs. If archiving fails, the jobs are removed anyway, because they
//! may be filling the disks. In both cases, a note tells the caller what the archive holds.

use std::time::Duration;

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::from_proto;
use hodei_proto::v1::{
    FlushArchiveRequest, RemoveJobRequest, RemoveJobResponse, RemovePipelineRequest, RemovePipelineResponse, Retention,
    SetRetentionRequest,
};
use hodei_raft::Handle;
use hodei_state::{
    State,
    access::OwnedObject,
    command::RetentionCommand,
    extensions::Extensions,
    ids::{JobId, PipelineId},
    outcome::{Outcome, Refusal},
    retention::WhenFull,
};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

use super::files::Files;
use crate::{
    api::{
        Call,
        request::{notes, privacy},
    },
    archive::ArchivedJob,
    audit, error,
};

const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After a removal, how long to check whether the archive still has the job, in order to tell the caller.
const ARCHIVE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// A removal does not wait for an archiver that lags by more than this.
const MAX_ARCHIVE_LAG_MS: u64 = 3_600_000;
/// The maximum number of job ids in a command line that a note suggests. Notes must fit into response headers.
const MAX_SUGGESTED_IDS: usize = 50;

/// Whether the archiver is done with the jobs of a removal.
enum Archiving {
    Complete,
    /// The jobs are not archived, and waiting would not help. Holds the reason.
    Stalled(&'static str),
}

/// Removes an ended job from the state and, with `from_archive`, from the archive too.
///
/// # Errors
/// The job is unknown, is another user's, cannot be removed by itself or has not ended; the archive fails; no quorum.
#[boxed]
pub async fn remove_job(files: &Files, call: Call, request: RemoveJobRequest) -> Result<RemoveJobResponse, Status> {
    let job: JobId = from_proto::id(&request.id, "id")?;
    let from_archive = request.from_archive;
    if from_archive {
        audit::record_object(|| Some(format!("{job}, also from the archive")));
    }

    let state = call.view(&files.handle, false).await?.state;
    let is_in_state = state.job(job).is_some();
    let was_removed = state.was_removed(job);
    if is_in_state {
        call.check_owner(&state, OwnedObject::JobRemoval(job))?;
    }
    drop(state);

    let command = RetentionCommand::RemoveJob { job, extensions: Extensions::default() };
    if is_in_state {
        archive_and_remove(files, call, command, &[job], from_archive).await?;
    } else if from_archive {
        // Only the archive can have the job. The leader may be writing it there right now.
        if was_removed {
            await_running_batch(files, call).await?;
        }
        // If the archive lacks the job too, `apply` decides between "already removed" and "unknown".
        let was_archived = remove_archived(files, call, &[job]).await?;
        if !was_archived {
            remove_from_state(files, call, command).await?;
        }
    } else {
        // The job is already removed or unknown. Tell the caller if the archive has a copy.
        let removal = remove_from_state(files, call, command).await;
        let is_unknown = removal.as_ref().is_err_and(|status| status.code() == Code::NotFound);
        if is_unknown && is_archived(files, call, job).await {
            let advice = deletion_command(&[job]);
            return Err(error::failed_precondition(format!(
                "only the archive has job {job}; {advice} deletes it there"
            )));
        }
        removal?;
        note_archived_copy(files, call, &[job]).await;
    }
    Ok(RemoveJobResponse { from_archive })
}

/// As [`remove_job`], for a pipeline with all of its jobs.
#[boxed]
pub async fn remove_pipeline(
    files: &Files,
    call: Call,
    request: RemovePipelineRequest,
) -> Result<RemovePipelineResponse, Status> {
    let pipeline: PipelineId = from_proto::id(&request.id, "id")?;
    let from_archive = request.from_archive;
    if from_archive {
        audit::record_object(|| Some(format!("{pipeline}, also from the archive")));
    }

    let state = call.view(&files.handle, false).await?.state;
    call.check_owner(&state, OwnedObject::PipelineRemoval(pipeline))?;
    let jobs: Vec<_> = state.pipeline_jobs(pipeline, None).map(|job| job.id).collect();
    drop(state);

    let command = RetentionCommand::RemovePipeline { pipeline, extensions: Extensions::default() };
    archive_and_remove(files, call, command, &jobs, from_archive).await?;
    Ok(RemovePipelineResponse { from_archive })
}

/// Removes a job or a pipeline that is in the state. `jobs` are the jobs that `command` removes.
async fn archive_and_remove(
    files: &Files,
    call: Call,
    command: RetentionCommand,
    jobs: &[JobId],
    from_archive: bool,
) -> Result<(), Status> {
    // Reject live jobs before waiting. A job that ended during the wait would be removed without being archived.
    if files.handle.inspect(|state| jobs.iter().filter_map(|job| state.job(*job)).any(|job| !job.state.is_terminal())) {
        check_removable(files, &command)?;
    }
    let archiving = await_archiving(files, call, jobs, from_archive).await?;

    // Delete from the archive first. If that fails, the state still has the jobs, so the user can retry by name.
    if from_archive {
        check_removable(files, &command)?;
        remove_archived(files, call, jobs).await?;
    }
    remove_from_state(files, call, command).await?;

    match archiving {
        Archiving::Complete if from_archive => {}
        Archiving::Complete => note_archived_copy(files, call, jobs).await,
        Archiving::Stalled(_) if from_archive => remove_late_copies(files, call, jobs).await?,
        Archiving::Stalled(reason) => notes::add(&format!("removed before it was archived, because {reason}")),
    }
    Ok(())
}

fn check_removable(files: &Files, command: &RetentionCommand) -> Result<(), Status> {
    let checked = files.handle.inspect(|state| match command {
        RetentionCommand::RemoveJob { job, .. } if !state.was_removed(*job) => state.check_removable(*job),
        RetentionCommand::RemovePipeline { pipeline, .. } => state.check_pipeline_removable(*pipeline),
        _ => Ok(()),
    });
    checked.map_err(|refusal| error::refusal(&refusal))
}

/// Asks the leader to archive these jobs now, and waits until archiving completes or stalls.
async fn await_archiving(files: &Files, call: Call, jobs: &[JobId], from_archive: bool) -> Result<Archiving, Status> {
    // The reason why archiving has stalled. It is returned only after the state was checked once more.
    let mut stall = None;
    loop {
        let Some(lag_ms) = files.handle.inspect(|state| archive_lag_ms(state, jobs)) else {
            return Ok(Archiving::Complete);
        };
        if let Some(reason) = stall {
            return Ok(Archiving::Stalled(reason));
        }

        stall = match files.flusher.flush(FlushArchiveRequest { fail_fast: true }, call.deadline).await {
            Ok(answer) if answer.error.is_some() => Some("the archive is failing; see `hodei-node doctor`"),
            Ok(_) if lag_ms > MAX_ARCHIVE_LAG_MS => Some("the archive is more than an hour behind"),
            // An older leader cannot report whether it is writing these jobs, so `from_archive` must keep waiting.
            Err(status) if status.code() == Code::Unimplemented && !from_archive => {
                Some("the leader runs an earlier release")
            }
            Ok(_) | Err(_) => None,
        };
        wait_to_retry(call).await?;
    }
}

/// How far the archiver is behind `jobs`; `None` if none of them awaits archiving. Jobs are archived in the order in
/// which they ended. So the lag is the latest end time in `jobs`, minus the end time of the next job to be archived.
fn archive_lag_ms(state: &State, jobs: &[JobId]) -> Option<u64> {
    let awaited = jobs.iter().filter(|job| state.awaits_archive(**job));
    let newest = awaited.filter_map(|job| state.job(*job)?.finished_at).max()?;
    let oldest = state.ended_after(state.archive_mark()?.through).next()?.finished_at?;
    Some(newest.0.saturating_sub(oldest.0))
}

/// Waits until the leader has written its current batch of jobs to the archive. That batch may contain jobs that were
/// removed from the state after the batch began.
async fn await_running_batch(files: &Files, call: Call) -> Result<(), Status> {
    loop {
        match files.flusher.flush(FlushArchiveRequest { fail_fast: false }, call.deadline).await {
            Err(status) if status.code() != Code::Unimplemented => wait_to_retry(call).await?,
            Ok(_) | Err(_) => return Ok(()),
        }
    }
}

async fn wait_to_retry(call: Call) -> Result<(), Status> {
    if Instant::now() + ARCHIVE_POLL_INTERVAL >= call.deadline {
        return Err(error::unavailable("the archive is still being written; try again"));
    }
    sleep(ARCHIVE_POLL_INTERVAL).await;
    Ok(())
}

/// Deletes the copies that the leader archived while these jobs were being removed.
async fn remove_late_copies(files: &Files, call: Call, jobs: &[JobId]) -> Result<(), Status> {
    let unfinished = |status: Status| {
        error::unintended_effect(format!(
            "removed from the cluster, but the archive may have a copy ({}); {} deletes it",
            status.message(),
            deletion_command(jobs)
        ))
    };

    await_running_batch(files, call).await.map_err(unfinished)?;
    remove_archived(files, call, jobs).await.map_err(unfinished)?;
    Ok(())
}

/// Proposes a removal repeatedly until nothing is left, because one command may remove only a part of the jobs.
async fn remove_from_state(files: &Files, call: Call, command: RetentionCommand) -> Result<(), Status> {
    let mut has_begun = false;
    loop {
        match call.propose(&files.handle, command.clone().into()).await?.0 {
            Outcome::Unchanged | Outcome::Refused(Refusal::JobRemoved { .. }) => break,
            Outcome::Refused(Refusal::UnknownPipeline { .. }) if has_begun => break,
            Outcome::Refused(refusal) => return Err(error::refusal(&refusal)),
            _ => has_begun = true,
        }
    }
    Ok(())
}

/// Adds a note if the archive still has the removed jobs. This needs a lookup, because the copy may have expired.
async fn note_archived_copy(files: &Files, call: Call, jobs: &[JobId]) {
    let call = Call { deadline: call.deadline.min(Instant::now() + ARCHIVE_LOOKUP_TIMEOUT), ..call };
    if let Some(job) = jobs.first()
        && is_archived(files, call, *job).await
    {
        notes::add(&format!("the archive keeps its copy; {} deletes that, too", deletion_command(jobs)));
    }
}

/// The command line that deletes these removed jobs from the archive. It uses full ids, because the name of a removed
/// job would select an older job of the same name.
fn deletion_command(jobs: &[JobId]) -> String {
    if jobs.len() > MAX_SUGGESTED_IDS {
        return "`hodei-node job remove --from-archive` with the full id of each job".to_owned();
    }
    let ids: Vec<_> = jobs.iter().map(ToString::to_string).collect();
    format!("`hodei-node job remove --from-archive {}`", ids.join(" "))
}

async fn is_archived(files: &Files, call: Call, job: JobId) -> bool {
    let Some(archive) = &files.archive else { return false };
    matches!(timeout_at(call.deadline, archive.job(job)).await, Ok(Ok(Some(_))))
}

/// Deletes the records and logs of ended jobs in the archive, and returns whether it had any.
async fn remove_archived(files: &Files, call: Call, jobs: &[JobId]) -> Result<bool, Status> {
    let Some(archive) = &files.archive else {
        let has_archive = files.handle.inspect(|state| state.archive_mark().is_some());
        return if has_archive { Err(error::unavailable("this node has no [archive] table")) } else { Ok(false) };
    };

    let removing = async {
        archive.check_presence(&files.handle.view().state).await?;
        let mut had_any = false;
        for &job in jobs {
            let Some(found) = archive.any_record(job).await? else { continue };
            files.handle.inspect(|state| check_archived(state, call, job, &found))?;
            archive.remove(job).await?;
            if found.has_files() {
                notes::add(archive.file_retention_notice());
            }
            had_any = true;
        }
        Ok(had_any)
    };

    let timed_out = |_| error::unavailable("timed out deleting in the archive; try again");
    timeout_at(call.deadline, removing).await.map_err(timed_out)?
}

/// Checks that the caller may delete an archived job. The owner is taken from the archive, because another user may
/// have reused the id for a job in the state.
fn check_archived(state: &State, call: Call, job: JobId, found: &ArchivedJob) -> Result<(), Status> {
    if found.id == job && found.job.task.is_some() {
        return Err(error::invalid("job", "a whole array, not one of its tasks"));
    }

    let owner = privacy::ownership(state, &found.job).map(|ownership| ownership.owner);
    if call.is_admin() || owner == Some(call.caller) {
        return Ok(());
    }
    let owner = owner.map_or_else(|| "another user".to_owned(), |owner| state.display_name(owner));
    Err(error::not_allowed(format!("job {job} belongs to {owner}")))
}

/// Changes the retention policy, and returns the new settings.
#[boxed]
pub async fn configure(handle: &Handle, call: Call, request: SetRetentionRequest) -> Result<Retention, Status> {
    let SetRetentionRequest { age_ms, count, when_full } = request;
    let when_full = when_full.map(|name| {
        let known = [WhenFull::Refuse, WhenFull::Remove].into_iter().find(|choice| name_of(*choice) == name);
        known.ok_or_else(|| error::invalid("when_full", "refuse or remove"))
    });
    let when_full = when_full.transpose()?;

    // Two commands could leave a request half done.
    let extensions = Extensions::default();
    let command = match when_full {
        None => RetentionCommand::Configure { age_ms, count, extensions },
        Some(when_full) if age_ms.or(count).is_none() => RetentionCommand::SetWhenFull { when_full, extensions },
        Some(_) => return Err(error::invalid("when_full", "a request of its own, without an age or a count")),
    };
    call.commit(handle, command.into()).await?;
    Ok(settings(&call.view(handle, false).await?.state))
}

pub fn settings(state: &State) -> Retention {
    let policy = state.retention_policy();
    Retention { age_ms: policy.age_ms, count: policy.count, when_full: name_of(policy.when_full()).to_owned() }
}

fn name_of(when_full: WhenFull) -> &'static str {
    match when_full {
        WhenFull::Refuse => "refuse",
        WhenFull::Remove => "remove",
    }
}
