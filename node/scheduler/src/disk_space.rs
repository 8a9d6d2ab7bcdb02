//! Chooses finished work to remove early, when nodes run out of disk space for logs and files.
//!
//! The oldest work is removed first, until enough bytes are freed. The archive uses the same order. Work is kept if
//! removing it would free nothing, if the newer work that is removed frees enough, or if unfinished work needs its
//! outputs.
//!
//! Bytes are counted as if one node stored everything. A node that is still short of space afterwards asks again.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{
    MAX_REMOVALS, State,
    command::Command,
    files::{BundleInfo, Digest},
    ids::{JobId, Millis, PipelineId},
    index::BundleUse,
    job::Attempt,
};

use crate::retention::{archived_before, remove_pipeline};

/// An upper bound on the disk overhead of a log line.
const BYTES_PER_LINE: u64 = 32;
/// The size that is assumed for a log whose real size was never reported, because its attempt was lost.
const UNKNOWN_LOG_BYTES: u64 = 4_096;

/// A request to free disk space.
#[derive(Clone, Copy, Debug)]
pub struct SpaceRequest {
    pub bytes: u64,
    /// Only work that finished before this time may be removed.
    pub ended_before: Millis,
    /// Whether jobs and pipelines must be archived before they may be removed.
    pub awaits_archive: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Job(JobId),
    Pipeline(PipelineId),
}

/// The removals that free the requested space, or as much of it as possible. The caller proposes each command
/// repeatedly until it changes nothing. Reads all finished jobs.
#[must_use]
pub fn free_disk_space(state: &State, request: SpaceRequest) -> Vec<Command> {
    let archived = archived_before(state).filter(|_| request.awaits_archive);
    let cutoff = archived.map_or(request.ended_before, |archived| archived.min(request.ended_before));

    // Choose the oldest work until its removal frees enough.
    let mut meter = DiskMeter::new(state);
    let mut freed = 0_u64;
    let mut chosen = Vec::new();
    for (at, work) in finished_work(state) {
        if freed >= request.bytes {
            break;
        }
        let Some(DiskUsage { frees, holds }) = meter.measure(work) else { continue };
        freed = freed.saturating_add(frees);
        chosen.push((at, work, holds));
    }

    // The last job or pipeline chosen may free far more than needed. So go through the choices, newest first, and spare
    // any work without which enough is still freed. Work that finished at or after `cutoff` may not be removed yet.
    let mut jobs = Vec::new();
    let mut commands = Vec::new();
    let mut surplus = freed.saturating_sub(request.bytes);
    let mut has_postponed_work = false;
    for (finished_at, work, held_bytes) in chosen.into_iter().rev() {
        if held_bytes <= surplus {
            surplus -= held_bytes;
        } else if finished_at >= cutoff {
            has_postponed_work = true;
        } else {
            match work {
                Work::Job(id) => jobs.push(id),
                Work::Pipeline(id) => commands.push(remove_pipeline(id)),
            }
        }
    }
    jobs.reverse();
    commands.reverse();

    // Take any missing bytes from running arrays, unless the postponed work will free space later.
    if !has_postponed_work {
        jobs.extend(tasks_of_running_arrays(state, request.bytes.saturating_sub(freed), cutoff));
    }
    commands.extend(jobs.chunks(MAX_REMOVALS).map(|jobs| Command::RemoveJobs { jobs: jobs.to_vec() }));
    commands
}

/// All finished jobs and non-empty pipelines with their finish times, oldest first.
fn finished_work(state: &State) -> Vec<(Millis, Work)> {
    let pipelines = state.indexes().finished_pipelines.iter().filter(|(is_empty, ..)| !is_empty);
    let mut finished: Vec<_> = pipelines.map(|&(_, at, id)| (at, Work::Pipeline(id))).collect();
    finished.extend(state.indexes().finished.iter().map(|&(at, id)| (at, Work::Job(id))));
    finished.sort_unstable();
    finished
}

/// Finished tasks of running arrays whose logs add up to `bytes_left`, successful tasks first. Removing them is
/// the last resort: nothing else stops an array's logs from filling the disks.
fn tasks_of_running_arrays(state: &State, mut bytes_left: u64, cutoff: Millis) -> impl Iterator<Item = JobId> {
    let array_runs =
        |task| state.task(task).and_then(|(array, _)| state.job(array)).is_some_and(|array| !array.state.is_terminal());
    // The outputs of a removed task stay with its array, but would never be archived.
    let has_unarchived_outputs = |task| state.awaits_archive(task) && state.output_totals(task).is_some();
    let is_removable = move |task| array_runs(task) && !has_unarchived_outputs(task);

    let tasks = state.indexes().ended_tasks.iter().filter(move |(_, at, task)| *at < cutoff && is_removable(*task));
    let with_logs = tasks.map(|(.., task)| (*task, log_bytes(state, *task))).filter(|(_, bytes)| *bytes > 0);
    with_logs.map_while(move |(task, bytes)| {
        let is_needed = bytes_left > 0;
        bytes_left = bytes_left.saturating_sub(bytes);
        is_needed.then_some(task)
    })
}

fn log_bytes(state: &State, job: JobId) -> u64 {
    let bytes = |attempt: &Attempt| match attempt.end.as_ref().and_then(|end| end.log.as_ref()) {
        Some(log) => log.bytes.saturating_add(log.lines.saturating_mul(BYTES_PER_LINE)),
        None => state.log_location(job, attempt.id.attempt).last.map_or(0, |_| UNKNOWN_LOG_BYTES),
    };
    state.attempts(job).map(bytes).fold(0, u64::saturating_add)
}

/// The disk space of a job or pipeline.
struct DiskUsage {
    /// The bytes that its removal frees. A shared upload counts only for the last job that uses it.
    frees: u64,
    /// The bytes that it references, including all of its shared uploads.
    holds: u64,
}

/// Measures the disk usage of work. It must see the work in the order of removal, to account for shared uploads.
struct DiskMeter<'a> {
    state: &'a State,
    pinned: BTreeSet<Digest>,
    /// See [`State::intermediate_bundles`].
    intermediate: BTreeSet<(JobId, Digest)>,
    /// The log bytes of each array's finished tasks.
    task_logs: BTreeMap<JobId, u64>,
    /// For each upload, how many of the jobs that use it have been measured.
    upload_users: BTreeMap<Digest, u32>,
    /// The bundles with parts that the measured work frees, and how often they list each part.
    freed_lists: BTreeSet<Digest>,
    freed_part_uses: BTreeMap<Digest, u32>,
}

impl<'a> DiskMeter<'a> {
    fn new(state: &'a State) -> Self {
        let mut task_logs = BTreeMap::<JobId, u64>::new();
        for &(.., task) in &state.indexes().ended_tasks {
            let Some((array, _)) = state.task(task) else { continue };
            let sum = task_logs.entry(array).or_default();
            *sum = sum.saturating_add(log_bytes(state, task));
        }
        Self {
            state,
            pinned: state.pinned_bundles(),
            intermediate: state.intermediate_bundles(),
            task_logs,
            upload_users: BTreeMap::new(),
            freed_lists: BTreeSet::new(),
            freed_part_uses: BTreeMap::new(),
        }
    }

    /// Sums the logs and the bundles of a job or pipeline. Returns `None` if it uses no disk space, or if it must
    /// be kept because other jobs depend on it.
    fn measure(&mut self, work: Work) -> Option<DiskUsage> {
        let state = self.state;
        let jobs: Vec<_> = match work {
            Work::Job(id) => vec![id],
            Work::Pipeline(id) => state.pipeline_jobs(id, None).map(|job| job.id).collect(),
        };
        if jobs.iter().any(|job| state.has_dependents(*job) || state.has_unfinished_consumer(*job)) {
            return None;
        }

        // `bytes` is what the removal frees. `shared` has the sizes of the uploads and parts that other jobs would still use.
        let mut bytes = 0_u64;
        let mut shared = BTreeMap::new();
        for job in jobs {
            let intermediate = self.intermediate.range((job, [0; 32])..=(job, [u8::MAX; 32]));
            let intermediate = intermediate.filter_map(|(_, digest)| state.bundle(digest)).map(|bundle| bundle.info);
            let outputs = state.outputs(job, None).map(|output| output.bundle).chain(intermediate);
            let mut freed: Vec<_> = outputs.filter(|bundle| !self.pinned.contains(&bundle.digest)).collect();
            let logs = [log_bytes(state, job), self.task_logs.get(&job).copied().unwrap_or(0)];
            bytes = logs.into_iter().fold(bytes, u64::saturating_add);

            for digest in state.uploads(job).iter().filter(|digest| !self.pinned.contains(*digest)) {
                let upload_users = self.upload_users.entry(*digest).or_default();
                *upload_users += 1;
                let Some(bundle) = state.bundle(digest) else { continue };
                let is_last_user = state.indexes().files.uses.get(&(*digest, BundleUse::Upload)) == Some(upload_users);
                if is_last_user {
                    freed.push(bundle.info);
                    shared.remove(digest);
                } else {
                    shared.insert(*digest, bundle.info.size);
                }
            }

            for bundle in freed {
                bytes = bytes.saturating_add(self.free(bundle, &mut shared));
            }
        }

        let holds = shared.into_values().fold(bytes, u64::saturating_add);
        (holds > 0).then_some(DiskUsage { frees: bytes, holds })
    }

    /// The bytes that the deletion of a bundle frees. Adds the parts that other bundles still have to `shared`.
    fn free(&mut self, bundle: BundleInfo, shared: &mut BTreeMap<Digest, u64>) -> u64 {
        let state = self.state;
        let Some(row) = state.bundle(&bundle.digest).filter(|row| row.has_parts()) else { return bundle.size };
        if !self.freed_lists.insert(bundle.digest) {
            return 0;
        }

        let mut bytes = 0;
        for part in state.pieces(row).map(|part| part.info).filter(|part| !self.pinned.contains(&part.digest)) {
            let uses = self.freed_part_uses.entry(part.digest).or_default();
            *uses += 1;
            if state.indexes().files.uses.get(&(part.digest, BundleUse::Part)) == Some(uses) {
                bytes += part.size;
                shared.remove(&part.digest);
            } else {
                shared.insert(part.digest, part.size);
            }
        }
        bytes
    }
}
