//! Chooses what to remove early, when nodes run out of disk space for logs and files. In this order:
//!
//! 1. uploads that no job has used
//! 2. the uploads of ended jobs, oldest first
//! 3. archived work, oldest first
//! 4. work without results: the oldest of the user who has most of it
//! 5. work with results, in the same way, only if the administrator has chosen that
//!
//! [`Holdings`] says what is never removed. Bytes are counted as if one node stored everything. A node that is still
//! short of space afterwards asks again.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{
    MAX_REMOVALS, State,
    command::{Command, RetentionCommand},
    extensions::Extensions,
    ids::{JobId, Millis},
    retention::SPACE_LEVEL,
};

use crate::{
    holdings::{Holdings, Removal, UNUSED_UPLOAD_GRACE_MS, Work, WorkId, largest_owner_first, log_bytes},
    retention::{archived_before, removals},
};

/// Uploads stay unless they make up this part of the request. Otherwise a cluster full of old logs would allow no retry.
const MIN_UPLOADS_DIVISOR: u64 = 10;

/// A request to free disk space.
#[derive(Clone, Copy, Debug)]
pub struct SpaceRequest {
    pub bytes: u64,
    pub now: Millis,
    /// Only work that finished before this time may be removed.
    pub ended_before: Millis,
    /// Whether jobs and pipelines must be archived before they may be removed.
    pub awaits_archive: bool,
}

/// The next commands that free space. The caller proposes each repeatedly until it changes nothing. Reads all finished
/// jobs.
#[must_use]
pub fn free_disk_space(state: &State, request: SpaceRequest) -> Vec<Command> {
    let holdings = Holdings::of(state, request.now);
    if !holdings.unused_uploads.is_empty() {
        let until = request.now.minus(UNUSED_UPLOAD_GRACE_MS);
        let release = |bundles: &[_]| {
            RetentionCommand::ReleaseUploads { bundles: bundles.to_vec(), until, extensions: Extensions::default() }
                .into()
        };
        return holdings.unused_uploads.chunks(MAX_REMOVALS).map(release).collect();
    }

    let commands = remove_uploads(state, &holdings, request);
    if !commands.is_empty() {
        return commands;
    }
    remove_work(state, &holdings, request)
}

/// The bytes of each job or array that are not kept.
fn removable_bytes(holdings: &Holdings<'_>, only_uploads: bool) -> BTreeMap<JobId, u64> {
    let mut bytes = BTreeMap::<_, u64>::new();
    for item in holdings.items.iter().filter(|item| !item.is_kept && (item.is_upload || !only_uploads)) {
        if let Some(job) = item.job {
            let sum = bytes.entry(job).or_default();
            *sum = sum.saturating_add(item.bytes);
        }
    }
    bytes
}

fn size(work: &Work, bytes: &BTreeMap<JobId, u64>) -> u64 {
    work.jobs.iter().filter_map(|job| bytes.get(job)).fold(0, |sum, bytes| sum.saturating_add(*bytes))
}

fn remove_uploads(state: &State, holdings: &Holdings<'_>, request: SpaceRequest) -> Vec<Command> {
    let is_eligible =
        |(work, removal): &&(Work, Removal)| *removal != Removal::Nothing && work.ended_at < request.ended_before;
    let eligible = || holdings.work.iter().filter(is_eligible).map(|(work, _)| work);

    let bytes = removable_bytes(holdings, true);
    let sized: Vec<_> = eligible().map(|work| (size(work, &bytes), work)).collect();
    let total = sized.iter().fold(0, |sum: u64, (bytes, _)| sum.saturating_add(*bytes));
    if state.feature_level() < SPACE_LEVEL || total <= request.bytes / MIN_UPLOADS_DIVISOR {
        return Vec::new();
    }

    // A shared upload counts for its newest job, and all its jobs must lose it.
    let chosen = take_enough(sized, request.bytes).into_iter().flat_map(|work| &work.jobs);
    let digests: BTreeSet<_> = chosen.flat_map(|job| state.uploads(*job)).collect();
    let is_affected = |job: &JobId| state.uploads(*job).iter().any(|digest| digests.contains(digest));
    let jobs: Vec<_> = eligible().flat_map(|work| work.jobs.iter().copied()).filter(is_affected).collect();

    let remove =
        |jobs: &[_]| RetentionCommand::RemoveUploads { jobs: jobs.to_vec(), extensions: Extensions::default() }.into();
    jobs.chunks(MAX_REMOVALS).map(remove).collect()
}

fn remove_work(state: &State, holdings: &Holdings<'_>, request: SpaceRequest) -> Vec<Command> {
    let archived = archived_before(state).filter(|_| request.awaits_archive);
    let cutoff = archived.map_or(request.ended_before, |archived| archived.min(request.ended_before));

    let bytes = removable_bytes(holdings, false);
    let with = |wanted| {
        let work = holdings.work.iter().filter(move |(_, removal)| *removal == wanted);
        work.map(|(work, _)| (work.owner, size(work, &bytes), work))
    };
    let mut candidates: Vec<_> = with(Removal::Archived).map(|(_, size, work)| (size, work)).collect();
    candidates.extend(largest_owner_first(with(Removal::WithoutResults)));
    candidates.extend(largest_owner_first(with(Removal::WithResults)));

    let chosen = take_enough(candidates, request.bytes);
    let freed = chosen.iter().fold(0, |sum: u64, work| sum.saturating_add(size(work, &bytes)));
    let (due, postponed): (Vec<_>, Vec<_>) = chosen.into_iter().partition(|work| work.ended_at < cutoff);

    // Take any missing bytes from running arrays, unless the postponed work will free space later.
    let missing = if postponed.is_empty() { request.bytes.saturating_sub(freed) } else { 0 };
    removals(due.iter().map(|work| work.id).chain(tasks_of_running_arrays(state, missing, cutoff).map(WorkId::Job)))
}

/// The first candidates that free `wanted` bytes. The last one may free far more, so those before it are spared if
/// enough is freed without them.
fn take_enough(candidates: Vec<(u64, &Work)>, wanted: u64) -> Vec<&Work> {
    let mut freed = 0_u64;
    let mut chosen = Vec::new();
    for (bytes, work) in candidates.into_iter().filter(|(bytes, _)| *bytes > 0) {
        if freed >= wanted {
            break;
        }
        freed = freed.saturating_add(bytes);
        chosen.push((bytes, work));
    }

    let mut surplus = freed.saturating_sub(wanted);
    let mut needed = Vec::new();
    for (bytes, work) in chosen.into_iter().rev() {
        match surplus.checked_sub(bytes) {
            Some(rest) => surplus = rest,
            None => needed.push(work),
        }
    }
    needed.reverse();
    needed
}

/// Finished tasks of running arrays whose logs add up to `bytes_left`, successful tasks first. Removing them is
/// the last resort: nothing else stops an array's logs from filling the disks.
fn tasks_of_running_arrays(state: &State, mut bytes_left: u64, cutoff: Millis) -> impl Iterator<Item = JobId> {
    let array_runs =
        |task| state.task(task).and_then(|(array, _)| state.job(array)).is_some_and(|array| !array.state.is_terminal());
    // The final outputs of a removed task stay with its array, but would never be archived.
    let has_unarchived_outputs = |task| state.awaits_archive(task) && state.output_totals(task).is_some();
    let has_earlier_outputs =
        |task| state.attempt_outputs(task).len() > usize::from(state.output_totals(task).is_some());
    let is_removable = move |task| array_runs(task) && !has_unarchived_outputs(task) && !has_earlier_outputs(task);

    let tasks = state.indexes().ended_tasks.iter().filter(move |(_, at, task)| *at < cutoff && is_removable(*task));
    let with_logs = tasks.map(|(.., task)| (*task, log_bytes(state, *task))).filter(|(_, bytes)| *bytes > 0);
    with_logs.map_while(move |(task, bytes)| {
        let is_needed = bytes_left > 0;
        bytes_left = bytes_left.saturating_sub(bytes);
        is_needed.then_some(task)
    })
}
