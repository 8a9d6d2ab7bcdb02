//! Retention: chooses which finished jobs to remove. The leader proposes the removal as `RemoveJobs`. The jobs of a
//! pipeline are removed together with it, by `RemovePipelines`. `RemoveFiles` removes bundles and outputs that are no
//! longer referenced.

use hodei_state::{
    MAX_ALL_ENTRIES, MAX_REMOVALS, State,
    command::Command,
    extensions::Extensions,
    ids::{JobId, Millis, PipelineId},
    index::Counts,
    job::Job,
    pipeline::{MAX_PIPELINES, Pipeline, PipelineState},
    retention::Policy,
};

use crate::holdings::{WorkId, ended_work, largest_owner_first, owner_of};

/// How long a submission in several parts may take. An array or pipeline that is still incomplete then is cancelled.
const SUBMISSION_TIMEOUT_MS: u64 = 3_600_000;
/// The first feature level at which arrays and pipelines can be submitted in several parts.
const MULTIPART_LEVEL: u32 = 3;
/// Beyond this number of pipelines, finished ones are removed.
const MAX_KEPT_PIPELINES: usize = MAX_PIPELINES / 10 * 9;

/// How long finished jobs are kept. Jobs older than `age_ms` are removed, and so are the oldest jobs beyond `count`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Maximum time since the job's end, in milliseconds.
    pub age_ms: u64,
    /// Maximum number of finished jobs.
    pub count: u64,
    /// Whether jobs stay until the archive has them.
    pub awaits_archive: bool,
}

impl Retention {
    /// Reads the retention policy from the cluster's settings.
    pub fn of(state: &State) -> Self {
        let Policy { age_ms, count, .. } = state.retention_policy();
        Self { age_ms, count, awaits_archive: state.archive_mark().is_some() }
    }
}

/// The next removal, if any: at most 1,000 finished jobs or file rows, or one finished pipeline. Work is removed in the
/// order in which it finished. The cost depends only on the number of removed jobs.
#[must_use]
pub fn retention(state: &State, now: Millis, keep: Retention) -> Option<Command> {
    if let Some(command) = cancel_abandoned(state, now) {
        return Some(command);
    }
    if state.indexes().files.has_garbage(now) {
        return Some(Command::RemoveFiles { extensions: Extensions::default() });
    }

    let removal = next_removal(state, now, keep)?;
    if keep.awaits_archive { only_archived(state, removal) } else { Some(removal) }
}

/// If there are too many jobs or pipelines, the commands that remove the oldest repeats of frequent schedules
/// ([`State::is_old_repeat`]). They go before those of [`retention`], so that a schedule does not displace other work.
/// This may read the ids of all finished work, so the leader calls it once per pass.
#[must_use]
pub fn remove_repeats(state: &State, keep: Retention) -> Vec<Command> {
    let indexes = state.indexes();
    if !indexes.settling.is_empty() {
        // Dependent jobs must first read the results of some finished jobs.
        return Vec::new();
    }

    let mut removals = Vec::new();
    let mut excess = excess_jobs(state, keep);
    let excess_pipelines = state.pipeline_count().saturating_sub(MAX_KEPT_PIPELINES);
    for &(_, _, id) in &indexes.finished_pipelines {
        if excess == 0 && removals.len() >= excess_pipelines {
            break;
        }
        if state.is_old_repeat(id.0) {
            let job_count = state.pipeline_row(id).map_or(0, |pipeline| pipeline.jobs.all);
            excess = excess.saturating_sub(u64::from(job_count));
            removals.push(remove_pipeline(id));
        }
    }

    let repeats = indexes.finished.iter().map(|(_, job)| *job).filter(|job| state.is_old_repeat(job.0));
    let jobs: Vec<JobId> = repeats.take(usize::try_from(excess).unwrap_or(usize::MAX)).collect();
    removals.extend(jobs.chunks(MAX_REMOVALS).map(|batch| Command::RemoveJobs { jobs: batch.to_vec() }));

    if keep.awaits_archive {
        return removals.into_iter().filter_map(|removal| only_archived(state, removal)).collect();
    }
    removals
}

/// If several users together have too many jobs, the commands that remove the oldest of the user who has most. They go
/// after those of [`remove_repeats`], and cost as much.
#[must_use]
pub fn remove_from_largest_owner(state: &State, keep: Retention) -> Vec<Command> {
    let mut excess = excess_jobs(state, keep);
    if excess == 0 || !state.indexes().settling.is_empty() {
        return Vec::new();
    }

    // As in `remove_tasks`, the successful tasks of large arrays go before older jobs.
    let ended_tasks = &state.indexes().ended_tasks;
    let has_surplus = ended_tasks.len() as u64 > keep.count / 2;
    let task = |&(has_failed, at, id): &(bool, Millis, JobId)| {
        (if has_surplus && !has_failed { Millis(0) } else { at }, (owner_of(state, id), 1, WorkId::Job(id)))
    };
    let others =
        ended_work(state).into_iter().map(|work| (work.ended_at, (work.owner, work.jobs.len() as u64, work.id)));
    let mut items: Vec<_> = ended_tasks.iter().map(task).chain(others).collect();
    if items.windows(2).all(|pair| pair[0].1.0 == pair[1].1.0) {
        return Vec::new();
    }
    items.sort_by_key(|(at, _)| *at);

    let due = largest_owner_first(items.into_iter().map(|(_, item)| item)).into_iter().map_while(|(jobs, id)| {
        let is_due = excess > 0;
        excess = excess.saturating_sub(jobs);
        is_due.then_some(id)
    });
    let commands = removals(due).into_iter();
    commands
        .filter_map(|command| if keep.awaits_archive { only_archived(state, command) } else { Some(command) })
        .collect()
}

pub(super) fn removals(work: impl Iterator<Item = WorkId>) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut jobs = Vec::new();
    for id in work {
        match id {
            WorkId::Job(id) => jobs.push(id),
            WorkId::Pipeline(id) => commands.push(remove_pipeline(id)),
        }
    }

    commands.extend(jobs.chunks(MAX_REMOVALS).map(|batch| Command::RemoveJobs { jobs: batch.to_vec() }));
    commands
}

/// The number of finished jobs beyond the count limit.
fn excess_jobs(state: &State, keep: Retention) -> u64 {
    let Counts { succeeded, failed, cancelled, timeout, .. } = state.counts();
    let ended = succeeded + failed + cancelled + timeout;
    ended.saturating_sub(keep.count)
}

/// Restricts a removal to work that finished before the first unarchived job. It compares times, not ids, because
/// removing an array or a pipeline also removes jobs that finished at the same time.
fn only_archived(state: &State, mut removal: Command) -> Option<Command> {
    let cutoff = archived_before(state)?;
    let is_archived = |at: Millis| at < cutoff;

    let is_any_left = match &mut removal {
        Command::RemoveJobs { jobs } => {
            jobs.retain(|job| state.job(*job).and_then(|job| job.finished_at).is_some_and(is_archived));
            !jobs.is_empty()
        }
        Command::RemovePipelines { pipelines, .. } => {
            pipelines.retain(|id| state.pipeline_row(*id).is_some_and(|pipeline| is_archived(pipeline.updated_at)));
            !pipelines.is_empty()
        }
        _ => true,
    };

    is_any_left.then_some(removal)
}

/// The finish time of the first job that is not archived yet, or `None` if there is no archive.
pub(super) fn archived_before(state: &State) -> Option<Millis> {
    let mark = state.archive_mark().filter(|_| !hodei_state::armed!("bug::archive-not-awaited"))?;
    let first_unarchived = state.ended_after(mark.through).next();
    Some(first_unarchived.and_then(|job| job.finished_at).unwrap_or(Millis(u64::MAX)))
}

/// The command that removes the oldest jobs or pipeline beyond the age or count limit.
fn next_removal(state: &State, now: Millis, keep: Retention) -> Option<Command> {
    if !state.indexes().settling.is_empty() {
        // Remove nothing yet: dependent jobs must first read the results of some finished jobs.
        return None;
    }

    let excess = excess_jobs(state, keep);
    if let Some(command) = remove_tasks(state, excess, keep).or_else(|| remove_near_maximum(state, now)) {
        return Some(command);
    }

    let is_old = |at: Millis| at.plus(keep.age_ms) <= now;
    let pipeline = oldest_pipeline(state);
    let task_ends = [TaskResult::Succeeded, TaskResult::Failed]
        .into_iter()
        .filter_map(|result| tasks(state, result).next())
        .map(|(at, _)| at);
    let oldest_other = task_ends.chain(pipeline.map(|(at, _)| at)).min();

    // The count limit removes a job only if no task or pipeline finished before it.
    let is_due =
        |at: Millis, index: u64| is_old(at) || (index < excess && oldest_other.is_none_or(|other| at <= other));
    let oldest_jobs = state.indexes().finished.iter().take(MAX_REMOVALS).zip(0u64..);
    let jobs: Vec<_> =
        oldest_jobs.take_while(|((at, _), index)| is_due(*at, *index)).map(|((_, job), _)| *job).collect();
    if !jobs.is_empty() {
        return Some(Command::RemoveJobs { jobs });
    }

    // Pipelines without jobs are removed by age only.
    let with_jobs = pipeline.filter(|(at, _)| excess > 0 || is_old(*at));
    let without_jobs = oldest_empty_pipeline(state, now).filter(|(at, _)| is_old(*at));
    with_jobs.or(without_jobs).map(|(_, id)| remove_pipeline(id))
}

/// The oldest finished pipeline that has jobs, with its finish time.
fn oldest_pipeline(state: &State) -> Option<(Millis, PipelineId)> {
    state.indexes().finished_pipelines.get_min().filter(|(is_empty, ..)| !is_empty).map(|&(_, at, id)| (at, id))
}

/// The oldest pipeline without jobs. Returns `None` if it is a tombstone: a removed pipeline whose row must stay until
/// its idempotency key expires.
fn oldest_empty_pipeline(state: &State, now: Millis) -> Option<(Millis, PipelineId)> {
    let &(_, at, id) = state.indexes().finished_pipelines.range((true, Millis(0), PipelineId(0))..).next()?;
    let is_tombstone = state.pipeline_row(id).is_some_and(Pipeline::is_tombstone);
    (!is_tombstone || state.pipeline_key_expiry(at) <= now).then_some((at, id))
}

fn remove_pipeline(id: PipelineId) -> Command {
    Command::RemovePipelines { pipelines: vec![id], extensions: Extensions::default() }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskResult {
    Succeeded,
    Failed,
}

/// The finished tasks with this result, oldest first.
fn tasks(state: &State, result: TaskResult) -> impl Iterator<Item = (Millis, JobId)> {
    let failed = result == TaskResult::Failed;
    let range = (failed, Millis(0), JobId(0))..=(failed, Millis(u64::MAX), JobId(u128::MAX));
    state.indexes().ended_tasks.range(range).map(|&(_, at, job)| (at, job))
}

/// The command that removes up to `excess` finished tasks. Their arrays still record each task's final state.
fn remove_tasks(state: &State, excess: u64, keep: Retention) -> Option<Command> {
    let at_most = |count: u64| usize::try_from(count.min(excess)).unwrap_or(usize::MAX).min(MAX_REMOVALS);

    // One large array must not displace all history. So while tasks use more than half of the count limit, successful
    // tasks are removed first.
    let surplus = (state.indexes().ended_tasks.len() as u64).saturating_sub(keep.count / 2);
    let mut due: Vec<_> = tasks(state, TaskResult::Succeeded).take(at_most(surplus)).collect();

    // Otherwise remove the tasks that finished before every other job and pipeline.
    if due.is_empty() {
        let job = state.indexes().finished.get_min().map(|(at, _)| *at);
        let pipeline = oldest_pipeline(state).map(|(at, _)| at);
        let oldest_other = job.into_iter().chain(pipeline).min();
        let is_older = |(at, _): &(Millis, JobId)| oldest_other.is_none_or(|other| *at <= other);
        let older = |result| tasks(state, result).take_while(is_older).take(at_most(excess));
        due = older(TaskResult::Succeeded).chain(older(TaskResult::Failed)).collect();
        due.sort_by_key(|(at, _)| *at);
        due.truncate(at_most(excess));
    }

    (!due.is_empty()).then(|| Command::RemoveJobs { jobs: due.into_iter().map(|(_, job)| job).collect() })
}

/// Removes the oldest finished pipeline or array when the cluster nears its maximum number of pipelines or its maximum
/// size of array entries. So finished work never causes a submission to be rejected.
fn remove_near_maximum(state: &State, now: Millis) -> Option<Command> {
    remove_for_pipeline_count(state, now).or_else(|| remove_for_entry_bytes(state))
}

/// Removes the oldest finished pipeline if the cluster has over nine tenths of its maximum number of pipelines.
fn remove_for_pipeline_count(state: &State, now: Millis) -> Option<Command> {
    if state.pipeline_count() <= MAX_KEPT_PIPELINES {
        return None;
    }

    let first_from = |is_empty| state.indexes().finished_pipelines.range((is_empty, Millis(0), PipelineId(0))..).next();
    let with_jobs = first_from(false);
    let without_jobs = first_from(true);
    let &(is_empty, finished_at, id) = with_jobs.into_iter().chain(without_jobs).min_by_key(|(_, at, _)| *at)?;

    // Spare a recent pipeline without jobs, because its jobs may still be on their way.
    let may_get_jobs = is_empty && now < finished_at.plus(SUBMISSION_TIMEOUT_MS);
    if may_get_jobs { None } else { Some(remove_pipeline(id)) }
}

/// Removes the oldest finished array with entries if all entries use over three quarters of their maximum size. An
/// array in a pipeline is removed with the whole pipeline.
fn remove_for_entry_bytes(state: &State) -> Option<Command> {
    if state.indexes().entry_bytes <= MAX_ALL_ENTRIES / 4 * 3 {
        return None;
    }

    let removals = state.arrays().filter(|array| array.entries.is_some()).filter_map(|array| {
        let job = array.job;
        let at = state.job(array.job)?.finished_at?;
        match state.job_options(job)?.pipeline {
            Some(id) => state.pipeline_row(id)?.all_jobs_ended().then(|| (at, remove_pipeline(id))),
            None => {
                state.indexes().finished.contains(&(at, job)).then(|| (at, Command::RemoveJobs { jobs: vec![job] }))
            }
        }
    });
    removals.min_by_key(|(at, _)| *at).map(|(_, command)| command)
}

/// Cancels work that a client or node has abandoned halfway: arrays with missing entries, pipelines with missing jobs,
/// and partly cancelled pipelines.
fn cancel_abandoned(state: &State, now: Millis) -> Option<Command> {
    if state.feature_level() < MULTIPART_LEVEL {
        return None;
    }

    let is_late = |begun: Millis| state.as_timer(begun).plus(SUBMISSION_TIMEOUT_MS) <= now;
    let waits = |job: &Job| !job.state.is_terminal() && job.cancel.is_none() && is_late(job.submitted_at);
    let arrays = state.arrays().filter(|array| array.missing_entries() > 0);
    if let Some(job) = arrays.filter_map(|array| state.job(array.job)).find(|job| waits(job)) {
        return Some(Command::CancelJob {
            job: job.id,
            reason: "not all of its entries came within an hour".to_string(),
        });
    }

    let is_abandoned = |pipeline: &&Pipeline| match pipeline.state {
        PipelineState::Created => {
            is_late(pipeline.updated_at) && pipeline.progress().is_some_and(|progress| !progress.started)
        }
        PipelineState::Cancelled => !pipeline.all_jobs_ended() && !state.jobs_to_cancel(pipeline, false, 1).is_empty(),
        _ => false,
    };
    let pipeline = state.pipelines_newest_first(None).find(is_abandoned)?.id;
    let reason = "not all of its jobs came within an hour, or its cancellation was interrupted".to_string();
    Some(Command::CancelPipeline { pipeline, reason, extensions: Extensions::default() })
}
