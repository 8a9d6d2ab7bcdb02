//! Retention: chooses which finished jobs to remove. The leader proposes the removal as `RemoveJobs`. The jobs of a
//! pipeline are removed together with it, by `RemovePipelines`. Bundles and outputs go when nothing needs them, by `RemoveFiles`.

use hodei_state::{
    IDEMPOTENCY_KEY_TTL_MS, MAX_ALL_ENTRIES, MAX_REMOVALS, State,
    command::Command,
    ids::{JobId, Millis, PipelineId},
    index::Counts,
    job::Job,
    more::More,
    pipeline::{MAX_PIPELINES, Pipeline, PipelineState},
    retention::Policy,
};

/// How long an array waits for its entries, and a pipeline for its jobs: one hour.
const SUBMISSION_TIMEOUT_MS: u64 = 3_600_000;
/// The feature level from which on there are such arrays and pipelines.
const UNFINISHED_LEVEL: u32 = 3;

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
    /// By the cluster's settings.
    #[must_use]
    pub fn of(state: &State) -> Self {
        let Policy { age_ms, count, .. } = state.retention_policy();
        Self { age_ms, count, awaits_archive: state.archive_mark().is_some() }
    }
}

/// The next removal: at most 1,000 ended jobs or rows of files, or one pipeline whose jobs have all ended. `None`: there is
/// nothing to remove. What ended first goes first. The cost depends only on the number of removed jobs.
#[must_use]
pub fn retention(state: &State, now: Millis, keep: Retention) -> Option<Command> {
    if let Some(command) = unfinished(state, now) {
        return Some(command);
    }
    if state.indexes().files.has_garbage(now) {
        return Some(Command::RemoveFiles { more: More::default() });
    }
    let removal = due(state, now, keep)?;
    if keep.awaits_archive { only_archived(state, removal) } else { Some(removal) }
}

/// The part of a removal that ended before the first job that the archive lacks. Times are compared, not ids, because an array
/// or a pipeline takes jobs with it that ended at the same time.
fn only_archived(state: &State, mut removal: Command) -> Option<Command> {
    let lacks = archived_before(state)?;
    let is_archived = |at: Millis| at < lacks;
    let is_left = match &mut removal {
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
    is_left.then_some(removal)
}

/// The end of the first job that the archive lacks. `None`: there is no archive.
pub(super) fn archived_before(state: &State) -> Option<Millis> {
    let lacking = state
        .ended_after(state.archive_mark().filter(|_| !hodei_state::armed!("bug::archive-not-awaited"))?.through)
        .next();
    Some(lacking.and_then(|job| job.finished_at).unwrap_or(Millis(u64::MAX)))
}

/// The jobs or the pipeline that are next by age and number.
fn due(state: &State, now: Millis, keep: Retention) -> Option<Command> {
    let Counts { succeeded, failed, cancelled, timeout, .. } = state.counts();
    if !state.indexes().settling.is_empty() {
        // Some ended jobs are still needed.
        return None;
    }
    let ended = succeeded + failed + cancelled + timeout;
    let too_many = ended.saturating_sub(keep.count);
    if let Some(command) = ended_tasks(state, too_many, keep).or_else(|| crowded_out(state, now)) {
        return Some(command);
    }
    let is_old = |at: Millis| at.plus(keep.age_ms) <= now;
    // Pipelines without jobs are removed by age only.
    let at_rest = &state.indexes().at_rest;
    let pipeline = at_rest.get_min().filter(|(empty, ..)| !empty).map(|&(_, at, id)| (at, id));
    let empty = at_rest.range((true, Millis(0), PipelineId(0))..).next().map(|&(_, at, id)| (at, id));
    // The row of a removed pipeline stays as long as its idempotency key counts.
    let shell = |id| state.pipeline_row(id).is_some_and(Pipeline::is_empty_shell);
    let empty = empty.filter(|(at, id)| !shell(*id) || at.plus(IDEMPOTENCY_KEY_TTL_MS) <= now);
    let task = [false, true].into_iter().filter_map(|failed| tasks(state, failed).next()).map(|(at, _)| at).min();
    let next_other = task.into_iter().chain(pipeline.map(|(at, _)| at)).min();
    let jobs: Vec<_> = state
        .indexes()
        .finished
        .iter()
        .take(MAX_REMOVALS)
        .zip(0u64..)
        .take_while(|((at, _), place)| {
            is_old(*at) || (*place < too_many && next_other.is_none_or(|other| *at <= other))
        })
        .map(|((_, job), _)| *job)
        .collect();
    if !jobs.is_empty() {
        return Some(Command::RemoveJobs { jobs });
    }
    let due = pipeline.filter(|(at, _)| too_many > 0 || is_old(*at)).or(empty.filter(|(at, _)| is_old(*at)));
    due.map(|(_, id)| remove_pipeline(id))
}

pub(super) fn remove_pipeline(id: PipelineId) -> Command {
    Command::RemovePipelines { pipelines: vec![id], more: More::default() }
}

/// The ended tasks that have failed, or those that have succeeded, oldest first.
fn tasks(state: &State, failed: bool) -> impl Iterator<Item = (Millis, JobId)> {
    let range = (failed, Millis(0), JobId(0))..=(failed, Millis(u64::MAX), JobId(u128::MAX));
    state.indexes().ended_tasks.range(range).map(|&(_, at, job)| (at, job))
}

/// Removes the jobs of tasks when they are the oldest of too many; their arrays remember how they have ended. So that one
/// large array does not displace all history, tasks that succeeded go first while tasks take more than half of the count.
fn ended_tasks(state: &State, too_many: u64, keep: Retention) -> Option<Command> {
    let at_most = |count: u64| usize::try_from(count.min(too_many)).unwrap_or(usize::MAX).min(MAX_REMOVALS);
    let surplus = (state.indexes().ended_tasks.len() as u64).saturating_sub(keep.count / 2);
    let mut due: Vec<_> = tasks(state, false).take(at_most(surplus)).collect();
    if due.is_empty() {
        let job = state.indexes().finished.get_min().map(|(at, _)| *at);
        let pipeline = state.indexes().at_rest.get_min().filter(|(empty, ..)| !empty).map(|(_, at, _)| *at);
        let oldest_other = job.into_iter().chain(pipeline).min();
        let is_older = |(at, _): &(Millis, JobId)| oldest_other.is_none_or(|other| *at <= other);
        let older = |failed| tasks(state, failed).take_while(is_older).take(at_most(too_many));
        due = older(false).chain(older(true)).collect();
        due.sort_by_key(|(at, _)| *at);
        due.truncate(at_most(too_many));
    }
    (!due.is_empty()).then(|| Command::RemoveJobs { jobs: due.into_iter().map(|(_, job)| job).collect() })
}

/// Removes the oldest ended pipeline, or array with entries, if the cluster nears its limit for these. So what has ended
/// never keeps new work out.
fn crowded_out(state: &State, now: Millis) -> Option<Command> {
    if state.pipeline_count() > MAX_PIPELINES / 10 * 9 {
        let oldest = |empty| state.indexes().at_rest.range((empty, Millis(0), PipelineId(0))..).next();
        let oldest = oldest(false).into_iter().chain(oldest(true)).min_by_key(|(_, at, _)| *at);
        // A pipeline that is being submitted has no jobs at first.
        if let Some((.., id)) = oldest.filter(|(empty, at, _)| !empty || at.plus(SUBMISSION_TIMEOUT_MS) <= now) {
            return Some(remove_pipeline(*id));
        }
    }
    if state.indexes().entry_bytes <= MAX_ALL_ENTRIES / 4 * 3 {
        return None;
    }
    let removals = state.arrays().filter(|array| array.entries.is_some()).filter_map(|array| {
        let job = array.job;
        let at = state.job(array.job)?.finished_at?;
        match state.terms(job)?.pipeline {
            Some(id) => state.pipeline_row(id)?.is_at_rest().then(|| (at, remove_pipeline(id))),
            None => {
                state.indexes().finished.contains(&(at, job)).then(|| (at, Command::RemoveJobs { jobs: vec![job] }))
            }
        }
    });
    removals.min_by_key(|(at, _)| *at).map(|(_, command)| command)
}

/// Ends what a client or a node has begun and will not finish any more: arrays without all of their entries, pipelines
/// without all of their jobs, and pipelines of which only some jobs were cancelled.
fn unfinished(state: &State, now: Millis) -> Option<Command> {
    if state.feature_level() < UNFINISHED_LEVEL {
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
    let is_given_up = |pipeline: &&Pipeline| match pipeline.state {
        PipelineState::Created => {
            is_late(pipeline.updated_at) && pipeline.planned().is_some_and(|planned| !planned.started)
        }
        PipelineState::Cancelled => !pipeline.is_at_rest() && !state.to_cancel(pipeline, false, 1).is_empty(),
        _ => false,
    };
    let pipeline = state.pipelines_newest_first(None).find(is_given_up)?.id;
    let reason = "not all of its jobs came within an hour, or its cancellation was interrupted".to_string();
    Some(Command::CancelPipeline { pipeline, reason, more: More::default() })
}
