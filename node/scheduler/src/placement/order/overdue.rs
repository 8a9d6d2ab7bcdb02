//! Bounds the wait of a user whose share is always the worst.
//!
//! A user's next job is **overdue** when it has been ready for eight hours, and the user has run nothing for one hour.
//! The oldest overdue job goes before all shares until it starts. Age alone would not do: an old backlog would then
//! shut out every newcomer. This way, it gains one start, and then needs another idle hour.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{State, ids::Millis, job::Job};

use super::{MAX_FAMILIES, QueueItem, shares::Shares};

const MIN_READY_MS: u64 = 8 * 3_600_000;
const MIN_IDLE_MS: u64 = 3_600_000;
/// Maximum number of a user's classes that are searched for one whose jobs could start.
const MAX_CLASSES_PER_USER: usize = 32;

/// An overdue job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Overdue {
    pub(crate) item: QueueItem,
    /// See [`start_count`].
    starts: u64,
}

/// The overdue jobs, beginning with the one that goes first. That remains `previous` until it starts, even if another
/// job of its user has backfilled meanwhile. `can_run` says whether workers could run a job if they were idle.
pub(crate) fn jobs(shares: &Shares<'_>, previous: Option<Overdue>, can_run: impl Fn(&Job) -> bool) -> Vec<Overdue> {
    let state = shares.state;
    let eligible_job = |(position, _): QueueItem| {
        let job = state.queued_job(position)?;
        (!state.is_filler_at(job, position) && state.blocking_limit_of(job).is_none() && can_run(job)).then_some(job)
    };

    let mut overdue = Vec::new();
    for user in idle_users(shares) {
        let Some((item, job)) = next_job(state, user.heads, eligible_job) else { continue };
        let ready_at = ready_at(shares, job);
        if ready_at.plus(MIN_READY_MS) <= shares.now.stamp {
            overdue.push((ready_at, Overdue { item, starts: start_count(state, job) }));
        }
    }
    overdue.sort_by_key(|(ready_at, overdue)| (*ready_at, overdue.item));

    let still_waits = |&Overdue { item: item @ (position, class), starts }: &Overdue| {
        state.indexes().queue.head(class) == Some(position)
            && eligible_job(item).is_some_and(|job| start_count(state, job) == starts)
    };
    let first = previous.filter(still_waits);
    let others = overdue.into_iter().map(|(_, overdue)| overdue).filter(|overdue| Some(*overdue) != first);
    first.into_iter().chain(others).collect()
}

#[derive(Default)]
struct IdleUser {
    /// The first job of each of the user's families.
    heads: BTreeSet<QueueItem>,
    has_old_job: bool,
}

/// The users who may have an overdue job.
fn idle_users(shares: &Shares<'_>) -> impl Iterator<Item = IdleUser> {
    let state = shares.state;
    let mut users = BTreeMap::<_, IdleUser>::new();
    for item @ (position, _) in state.indexes().queue.family_heads().take(MAX_FAMILIES) {
        let Some(job) = state.queued_job(position).filter(|job| shares.idle_ms(job.owner) >= MIN_IDLE_MS) else {
            continue;
        };
        let user = users.entry(job.owner.user()).or_default();
        user.heads.insert(item);
        user.has_old_job |= state.queued_at(job).plus(MIN_READY_MS) <= shares.now.stamp;
    }
    users.into_values().filter(|user| user.has_old_job)
}

/// The first eligible job in the families with these heads.
fn next_job<'a>(
    state: &State,
    mut heads: BTreeSet<QueueItem>,
    eligible_job: impl Fn(QueueItem) -> Option<&'a Job>,
) -> Option<(QueueItem, &'a Job)> {
    for _ in 0..MAX_CLASSES_PER_USER {
        let item @ (position, class) = heads.pop_first()?;
        if let Some(job) = eligible_job(item) {
            return Some((item, job));
        }

        // A worker that ends too soon for this job may suit one with a shorter timeout, or with none.
        let mut later = state.indexes().queue.heads_in(class.family, Some(position)).take(MAX_CLASSES_PER_USER);
        heads.extend(later.find(|(_, other)| other.timeout_ms() < class.timeout_ms()));
    }
    None
}

/// Since when a job has waited for nothing but its turn.
fn ready_at(shares: &Shares<'_>, job: &Job) -> Millis {
    let state = shares.state;
    let options = state.job_options(job.id);
    let start_time = options.and_then(|options| options.start_at).map(|at| Millis(at.0));

    let last_attempts = state.attempt(job.id, job.attempt).into_iter().chain(state.round(job.id));
    let attempt_ends = last_attempts.filter_map(|attempt| Some(attempt.end.as_ref()?.at));
    let upstream_ends = state.dependencies(job.id).filter_map(|upstream| state.job(upstream)?.finished_at);
    let last_end = attempt_ends.chain(upstream_ends).max().map(|at| state.as_timer(at));

    // The state forgets the settled dependencies of a pipeline file. But those jobs had the same owner, so they ended
    // no later than the owner's last job.
    let is_in_pipeline = options.is_some_and(|options| options.pipeline.is_some());
    let idle_since = is_in_pipeline.then(|| Millis(shares.now.stamp.0.saturating_sub(shares.idle_ms(job.owner))));

    [start_time, job.not_before, last_end, idle_since].into_iter().flatten().fold(state.queued_at(job), Millis::max)
}

/// A number that grows whenever the job, one of its tasks or one of its rounds starts.
fn start_count(state: &State, job: &Job) -> u64 {
    let tasks = state.array(job.id).map_or(0, |array| array.next_position);
    [job.attempt, tasks, state.next_round(job.id)].into_iter().map(u64::from).sum()
}
