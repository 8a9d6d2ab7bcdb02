//! Chooses what to remove early, because nodes have no space for logs and files.
//!
//! The oldest work goes first, which is also the first that an archive gets, and only until the bytes are reached. Work stays if its
//! removal would free nothing, if newer work that must go frees enough, or if unfinished work needs its outputs. Bytes count as if one node had them all: if too few go, the
//! nodes ask again.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{
    MAX_REMOVALS, State,
    command::Command,
    files::Digest,
    ids::{JobId, Millis, PipelineId},
    index::BundleUse,
    job::Attempt,
};

use crate::retention::{archived_before, remove_pipeline};

/// What a line takes on the disk besides its text, or a little more.
const BYTES_PER_LINE: u64 = 32;
/// A guess for the log of a lost attempt.
const UNKNOWN_LOG_BYTES: u64 = 4_096;

/// The space to free.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    pub bytes: u64,
    /// Work that has ended at this time or later stays.
    pub ended_before: Millis,
    /// Whether work stays until the archive has it.
    pub awaits_archive: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Job(JobId),
    Pipeline(PipelineId),
}

/// The removals that free the room, as far as anything may go. Each is repeated until it changes nothing. Reads all ended jobs.
#[must_use]
pub fn make_room(state: &State, room: Room) -> Vec<Command> {
    let archived = archived_before(state).filter(|_| room.awaits_archive);
    let before = archived.map_or(room.ended_before, |archived| archived.min(room.ended_before));
    let pipelines = state.indexes().at_rest.iter().filter(|(is_empty, ..)| !is_empty);
    let mut ended: Vec<_> = pipelines.map(|&(_, at, id)| (at, Work::Pipeline(id))).collect();
    ended.extend(state.indexes().finished.iter().map(|&(at, id)| (at, Work::Job(id))));
    ended.sort_unstable();

    let mut scale = Scale::new(state);
    let mut freed = 0_u64;
    let mut chosen = Vec::new();
    for (at, work) in ended {
        if freed >= room.bytes {
            break;
        }
        let Some(Weight { frees, holds }) = scale.weigh(work) else { continue };
        freed = freed.saturating_add(frees);
        chosen.push((at, work, holds));
    }
    let mut jobs = Vec::new();
    let mut commands = Vec::new();
    let mut surplus = freed.saturating_sub(room.bytes);
    let mut is_more_to_come = false;
    for (at, work, holds) in chosen.into_iter().rev() {
        match work {
            _ if holds <= surplus => surplus -= holds,
            _ if at >= before => is_more_to_come = true,
            Work::Job(id) => jobs.push(id),
            Work::Pipeline(id) => commands.push(remove_pipeline(id)),
        }
    }
    jobs.reverse();
    commands.reverse();
    if !is_more_to_come {
        jobs.extend(tasks_of_running_arrays(state, room.bytes.saturating_sub(freed), before));
    }
    commands.extend(jobs.chunks(MAX_REMOVALS).map(|jobs| Command::RemoveJobs { jobs: jobs.to_vec() }));
    commands
}

/// The last resort, because nothing else stops an array's logs from filling the disks. Tasks that succeeded go first. Their outputs
/// stay with the array, and would never get into an archive that lacks the task.
fn tasks_of_running_arrays(state: &State, mut left: u64, before: Millis) -> impl Iterator<Item = JobId> {
    let runs =
        |task| state.task(task).and_then(|(array, _)| state.job(array)).is_some_and(|it| !it.state.is_terminal());
    let may_go = move |task| runs(task) && !(state.awaits_archive(task) && state.output_totals(task).is_some());
    let tasks = state.indexes().ended_tasks.iter().filter(move |(_, at, task)| *at < before && may_go(*task));
    let with_logs = tasks.map(|(.., task)| (*task, log_bytes(state, *task))).filter(|(_, bytes)| *bytes > 0);
    with_logs.map_while(move |(task, bytes)| {
        let is_needed = left > 0;
        left = left.saturating_sub(bytes);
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

/// Bytes of work. An upload that several jobs name is freed by the last of them, and held by each.
struct Weight {
    frees: u64,
    holds: u64,
}

/// Weighs work in the order of its removal.
struct Scale<'a> {
    state: &'a State,
    pinned: BTreeSet<Digest>,
    task_logs: BTreeMap<JobId, u64>,
    /// How many of the jobs that name an upload were weighed.
    senders: BTreeMap<Digest, u32>,
}

impl<'a> Scale<'a> {
    fn new(state: &'a State) -> Self {
        let mut task_logs = BTreeMap::<JobId, u64>::new();
        for (array, task) in
            state.indexes().ended_tasks.iter().filter_map(|&(.., task)| Some((state.task(task)?.0, task)))
        {
            let sum = task_logs.entry(array).or_default();
            *sum = sum.saturating_add(log_bytes(state, task));
        }
        Self { state, pinned: state.pinned_bundles(), task_logs, senders: BTreeMap::new() }
    }

    /// `None`: it must stay, or has nothing on the disks.
    fn weigh(&mut self, work: Work) -> Option<Weight> {
        let state = self.state;
        let jobs: Vec<_> = match work {
            Work::Job(id) => vec![id],
            Work::Pipeline(id) => state.pipeline_jobs(id, None).map(|job| job.id).collect(),
        };
        if jobs.iter().any(|job| state.is_needed(*job) || state.has_unfinished_taker(*job)) {
            return None;
        }
        let mut bytes = 0_u64;
        let mut shared = BTreeMap::new();
        for job in jobs {
            let outputs = state.outputs(job, None).map(|output| output.bundle);
            let outputs = outputs.filter(|bundle| !self.pinned.contains(&bundle.digest)).map(|bundle| bundle.size);
            let logs = [log_bytes(state, job), self.task_logs.get(&job).copied().unwrap_or(0)];
            bytes = outputs.chain(logs).fold(bytes, u64::saturating_add);
            for digest in state.sent(job).iter().filter(|digest| !self.pinned.contains(*digest)) {
                let senders = self.senders.entry(*digest).or_default();
                *senders += 1;
                let size = state.bundle(digest).map_or(0, |bundle| bundle.info.size);
                if state.indexes().files.uses.get(&(*digest, BundleUse::Sent)) == Some(senders) {
                    bytes = bytes.saturating_add(size);
                    shared.remove(digest);
                } else {
                    shared.insert(digest, size);
                }
            }
        }
        let holds = shared.into_values().fold(bytes, u64::saturating_add);
        (holds > 0).then_some(Weight { frees: bytes, holds })
    }
}
