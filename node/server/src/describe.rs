//! Describes jobs to clients, by combining their rows with the payloads that hold their commands.
//!
//! An environment that was captured from the submitter's shell may hold personal tokens. So a description includes its
//! values only if `reader` is the job's owner ([`State::may_use_env`]). `reader` is `None` for descriptions that are
//! archived or forwarded, and for API keys of scope `read`.

use std::{io, mem::take};

use hodei_api_types::convert::{checkpoints, names, pipelines, submissions, to_proto};
use hodei_proto::v1::{AttemptUsage, Job, JobEnd, JobSpec, JobState, OutputTotals, Position, Reason, TaskOf};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    array::{entry_at, split_entries},
    captured,
    ids::{Caller, JobId, Millis},
    job::Job as Row,
    retention::Shortage,
};

/// An array's description omits its entries if they exceed this many bytes.
const MAX_SHOWN_ENTRIES: u64 = 256 << 10;
/// The name for captured environment values in `Job.omitted`.
const ENV: &str = "env";

/// A job as clients see it. The command is absent if its payload is not on this node.
pub async fn job(handle: &Handle, state: &State, job: JobId, reader: Option<Caller>) -> Option<Job> {
    let row = state.job(job)?;
    let submission = state.submission(row);
    let execution = match &submission {
        Some(submission) => handle
            .execution(&submission.job.spec)
            .await
            .inspect_err(|error| tracing::warn!(%job, %error, "cannot read the payload of a job"))
            .ok(),
        None => None,
    };

    let spec = submission.map(|submission| submissions::to_wire(submission, execution.as_ref()));
    let mut wire = with_spec(state, row, spec);
    if !reader.is_some_and(|reader| state.may_use_env(reader, job)) {
        omit_captured_values(&mut wire);
    }
    Some(wire)
}

/// Describes a job without its command and values, so that no payload has to be read.
pub fn brief_job(state: &State, job: JobId) -> Option<Job> {
    let row = state.job(job)?;
    let spec = state.submission(row).map(|submission| submissions::to_wire(submission, None));
    let mut wire = with_spec(state, row, spec);
    wire.values.clear();
    Some(wire)
}

fn with_spec(state: &State, row: &Row, spec: Option<JobSpec>) -> Job {
    let mut wire = to_proto::job(row, state.attempts(row.id), spec);
    wire.reason = wire.reason.take().map(|reason| names::reason(state, reason));
    for attempt in &mut wire.attempts {
        *attempt = names::attempt(state, take(attempt));
        attempt.usage = usage(state, row.id, attempt.number);
    }
    if wire.spec.as_ref().is_some_and(|spec| spec.files.is_some()) {
        add_saved_files(&mut wire, state, row.id);
    }
    wire.submitted_by = Some(to_proto::named_identity(state, &row.owner));
    if let Some((shown, cancel)) = wire.cancel.as_mut().zip(row.cancel.as_ref()) {
        state.name_of(cancel.by).unwrap_or_default().clone_into(&mut shown.by_name);
    }
    pipelines::add_job_options(&mut wire, state, row);
    wire
}

/// Adds a job's checkpoints, and the outputs of its attempts.
fn add_saved_files(wire: &mut Job, state: &State, job: JobId) {
    wire.checkpoints = checkpoints::to_wire(state, &state.newest_and_previous_checkpoint(job));
    wire.unconfirmed_checkpoint = checkpoints::to_wire(state, state.unconfirmed_checkpoint(job).as_slice()).pop();
    state.checkpoint_error(job).unwrap_or_default().clone_into(&mut wire.checkpoint_error);

    for (number, bundle) in state.attempt_outputs(job) {
        if let Some(attempt) = wire.attempts.iter_mut().find(|attempt| attempt.number == number) {
            attempt.outputs = Some(OutputTotals { files: bundle.files.into(), bytes: bundle.unpacked });
        }
    }
}

/// The resource usage of an ended attempt, if it was measured.
pub fn usage(state: &State, job: JobId, attempt: u32) -> Option<AttemptUsage> {
    let usage = state.attempt_usage(job, attempt)?;
    Some(AttemptUsage { cpu_ms: usage.cpu_ms, peak_memory_kib: usage.peak_memory_kib })
}

fn omit_captured_values(job: &mut Job) {
    let Some(spec) = job.spec.as_mut().filter(|spec| !spec.captured_env.is_empty()) else { return };
    let names = captured::names(&spec.captured_env, &spec.env);
    spec.env.retain(|name, _| !names.contains(name));
    spec.captured_env = names.into_iter().collect();
    job.omitted.push(ENV.to_owned());
}

/// Like [`job`], but adds a task's entry (its input item), or all entries of an array up to [`MAX_SHOWN_ENTRIES`]. Job
/// lists omit entries, because they can be long. They also omit the names of related objects, which this adds.
pub async fn job_with_entry(handle: &Handle, state: &State, id: JobId, reader: Option<Caller>) -> Option<Job> {
    let mut wire = job(handle, state, id, reader).await?;
    wire.names = names::related_to(state, &wire);
    if let Some((array, number)) = state.task(id) {
        wire.task = Some(task_of(handle, state, array, number).await);
    }

    if let Some(array) = wire.spec.as_mut().and_then(|spec| spec.array.as_mut())
        && let Some(entries) = entries_if_small(handle, state, id).await
    {
        array.entries = entries;
        wire.omitted.retain(|field| field != pipelines::OMITTED_ENTRIES);
    }
    Some(wire)
}

/// All entries of an array, unless there are none, or they exceed [`MAX_SHOWN_ENTRIES`] or cannot be read.
async fn entries_if_small(handle: &Handle, state: &State, array: JobId) -> Option<Vec<String>> {
    let mut all = Vec::new();
    let mut bytes = 0;
    while all.len() < state.array(array)?.tasks.all as usize {
        let (part, _) = state.entries_at(array, u32::try_from(all.len()).ok()?)?;
        bytes += part.bytes();
        if bytes > MAX_SHOWN_ENTRIES {
            return None;
        }
        all.extend(split_entries(&handle.body(&part.body).await.ok()?).take(part.count as usize));
    }
    Some(all)
}

/// A task that has not started. It has no job yet, so its id is the selector `ARRAY[NUMBER]`.
pub async fn unstarted_task(
    handle: &Handle,
    state: &State,
    array: JobId,
    number: u32,
    reader: Option<Caller>,
) -> Option<Job> {
    let whole = job(handle, state, array, reader).await?;
    let never_starts = state.job(array)?.state.is_terminal() || state.array(array)?.is_exhausted();

    Some(Job {
        id: format!("{array}[{number}]"),
        name: whole.name,
        state: if never_starts { JobState::Cancelled } else { JobState::Pending }.into(),
        reason: never_starts.then(|| Reason { kind: "cancelled".into(), ..Reason::default() }),
        spec: whole.spec.map(|spec| JobSpec { array: None, ..spec }),
        omitted: whole.omitted.into_iter().filter(|field| field == ENV).collect(),
        submitted_by: whole.submitted_by,
        submitted_at_ms: whole.submitted_at_ms,
        task: Some(task_of(handle, state, array, number).await),
        ..Job::default()
    })
}

async fn task_of(handle: &Handle, state: &State, array: JobId, number: u32) -> TaskOf {
    let entry = entry(handle, state, array, number).await;
    let entry = entry.inspect_err(|error| tracing::warn!(%array, %error, "cannot read the entry of a task"));
    TaskOf { array_id: array.to_string(), number, entry: entry.ok().flatten() }
}

/// The entry of a task; `None` if its array has no entries.
pub async fn entry(handle: &Handle, state: &State, array: JobId, number: u32) -> io::Result<Option<String>> {
    let position = state.array(array).and_then(|array| array.position(number));
    let Some((entries, at)) = position.and_then(|position| state.entries_at(array, position)) else { return Ok(None) };

    let body = handle.body(&entries.body).await?;
    let missing = || io::Error::new(io::ErrorKind::InvalidData, format!("task {number} has no entry"));
    Ok(Some(entry_at(&body, at).ok_or_else(missing)?.to_owned()))
}

/// The message at the end of a job's log stream, with the job as it is now.
pub async fn job_end(handle: &Handle, id: JobId) -> Option<JobEnd> {
    let View { state, position } = handle.view();
    let job = job(handle, &state, id, None).await?;
    Some(JobEnd { job: Some(job), position: Some(self::position(position)) })
}

/// The position of the state that an answer was read from.
pub fn position(position: hodei_raft::Position) -> Position {
    Position { term: position.term, index: position.index }
}

/// A notice that jobs were removed before their retention period ended, for users who miss their results. `None` unless
/// that has happened within the last day.
pub fn early_removal(state: &State, now: Millis) -> Option<String> {
    let (at, shortage) = state.retention_policy().last_early_removal.filter(|(at, _)| now < at.plus(86_400_000))?;
    let reason = match shortage {
        Shortage::Space => "the nodes' log_space was used up, or their disks were full",
        Shortage::Memory => "the nodes were short of memory",
    };

    let minutes = now.0.saturating_sub(at.0) / 60_000;
    Some(format!("the oldest jobs were removed early, last {minutes} minutes ago, because {reason}"))
}
