//! Resolves a selector (an id, a name or a suffix of an id) to a job or a worker, and a worker to its jobs.

use std::collections::BTreeMap;

use super::{
    State,
    index::{NameScope, hash_name, position, reverse_digits},
};
use crate::model::{
    array::TaskState,
    ids::{Caller, JobId, WorkerId},
    job::Job,
    pipeline::Pipeline,
    registry::Worker,
    team::team_id,
};

/// Maximum number of candidates that are listed for an ambiguous selector.
const MAX_CANDIDATES: usize = 20;
/// Maximum number of a user's newest jobs that are searched for `last`.
const MAX_SEARCHED_FOR_LAST: usize = 100_000;
/// Maximum number of a user's jobs with the same name that are searched for unfinished ones.
const MAX_SEARCHED_BY_NAME: usize = 10_000;

/// Why a selector does not resolve to one worker.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectWorkerError {
    /// No worker has this id, suffix or host name.
    #[error("no such worker")]
    Unknown,
    /// Several workers have this suffix or host name. Lists at most 20 of them.
    #[error("{} or more workers match this name", .0.len())]
    Ambiguous(Vec<WorkerId>),
    #[error("expected a worker's id, at least four of its last hex digits, or its host's name")]
    Malformed,
}

/// Why a selector does not resolve to one job.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    /// No job has this id, name or suffix.
    #[error("no such job")]
    Unknown,
    /// Several jobs have this suffix. Lists at most 20 of them, newest id first.
    #[error("{} or more job ids end with these digits", .0.len())]
    Ambiguous(Vec<JobId>),
    #[error("expected a job's id, its name, at least four of its last hex digits, or `last`")]
    Malformed,
    /// The selector names a task without a job: the task has not started yet, or its job was removed.
    #[error("task {number} has no job")]
    NoJob {
        array: JobId,
        number: u32,
        /// The state of the task; `None` if the array has no such task.
        state: Option<TaskState>,
    },
}

impl State {
    /// Finds a job. Tries, in this order: a full id, `last`, an exact name, a unique id suffix of at least four hex
    /// digits, and a task such as `scan[7]`. A full id may have the prefix that the HTTP API uses.
    ///
    /// # Errors
    /// If the selector matches no job, or several.
    pub fn find_job(&self, selector: &str, caller: Caller) -> Result<JobId, SelectError> {
        if let Ok(id) = selector.parse::<JobId>() {
            return if self.jobs.contains(&id) { Ok(id) } else { Err(SelectError::Unknown) };
        }
        let prefixed_id = ["job_", "exec_"].iter().find_map(|prefix| selector.strip_prefix(prefix)?.parse().ok());
        if let Some(id) = prefixed_id.filter(|id| self.jobs.contains(id)) {
            return Ok(id);
        }

        if selector == "last" {
            return self.find_last(caller).ok_or(SelectError::Unknown);
        }
        if selector.is_empty() {
            return Err(SelectError::Malformed);
        }

        match self.find_by_name(selector, caller) {
            Some(job) => Ok(job),
            None if is_suffix(selector) => self.find_by_suffix(selector),
            None => self.find_task(selector, caller),
        }
    }

    /// The newest job that the caller has started, also for another owner. If there is none, the newest one that a
    /// schedule or another user has started for the caller.
    fn find_last(&self, caller: Caller) -> Option<JobId> {
        let is_submitted_by_owner = |job: &&Job| self.started_by(job.id).is_none() && !self.is_scheduled_job(job.id);
        let own = self.own_jobs(caller).take(MAX_SEARCHED_FOR_LAST).find(is_submitted_by_owner);

        let mut started = self.indexes.started_by.range((caller, (0, 0))..=(caller, (u64::MAX, u32::MAX)));
        let for_another_owner = started.next_back().and_then(|(_, position)| self.submitted_at_position(*position));

        let newest = own.into_iter().chain(for_another_owner).max_by_key(|job| position(job));
        newest.or_else(|| self.own_jobs(caller).next()).map(|job| job.id)
    }

    /// The pipeline that `last` means, by the same rule as for jobs.
    pub fn last_pipeline(&self, caller: Caller) -> Option<&Pipeline> {
        // The jobs of a file are submitted together, so any of them tells who has started the pipeline.
        let starter = |pipeline: &Pipeline| {
            let job = pipeline.progress().and_then(|_| self.pipeline_jobs(pipeline.id, None).next());
            job.and_then(|job| self.started_by(job.id)).unwrap_or(pipeline.owner)
        };

        let all = || self.pipelines_newest_first(None).filter(|pipeline| !pipeline.is_abandoned());
        let started = all().find(|pipeline| starter(pipeline) == caller && !self.is_scheduled_pipeline(pipeline.id));
        started.or_else(|| all().find(|pipeline| pipeline.owner == caller))
    }

    fn started_by(&self, job: JobId) -> Option<Caller> {
        self.job_options(job)?.started_by()
    }

    fn find_task(&self, selector: &str, caller: Caller) -> Result<JobId, SelectError> {
        let parts = selector.strip_suffix(']').and_then(|text| text.rsplit_once('['));
        let (array, digits) = parts.ok_or(SelectError::Unknown)?;
        // Reject other spellings of the number, such as `+7` or `07`.
        let number = digits.parse().ok().filter(|number: &u32| number.to_string() == digits);
        let number = number.ok_or(SelectError::Unknown)?;

        let array = self.find_job(array, caller)?;
        let tasks = self.array(array).ok_or(SelectError::Unknown)?;
        let state = tasks.position(number).map(|position| self.task_state(array, position));
        self.task_job(array, number).map(|job| job.id).ok_or(SelectError::NoJob { array, number, state })
    }

    /// Finds a worker. Tries, in this order: a full id, a host name, and an id suffix of at least four hex digits.
    /// Removed workers are considered only if no other worker matches. Unless the selector is an id, this reads all
    /// workers.
    ///
    /// # Errors
    /// If the selector matches no worker, or several.
    pub fn find_unique_worker(&self, selector: &str) -> Result<WorkerId, SelectWorkerError> {
        if let Ok(id) = selector.strip_prefix("worker_").unwrap_or(selector).parse::<WorkerId>() {
            return self.workers.contains(&id).then_some(id).ok_or(SelectWorkerError::Unknown);
        }
        if selector.is_empty() {
            return Err(SelectWorkerError::Malformed);
        }

        let suffix = is_suffix(selector).then(|| selector.to_ascii_lowercase());
        let has_hostname = |worker: &Worker| worker.hostname == selector;
        let has_suffix =
            |worker: &Worker| suffix.as_ref().is_some_and(|suffix| format!("{:032x}", worker.id.0).ends_with(suffix));

        for is_removed in [false, true] {
            for matches in [&has_hostname as &dyn Fn(&Worker) -> bool, &has_suffix] {
                let matching =
                    self.workers().filter(|worker| worker.removed_at.is_some() == is_removed && matches(worker));
                let candidates: Vec<_> = matching.take(MAX_CANDIDATES).map(|worker| worker.id).collect();
                match candidates[..] {
                    [] => {}
                    [only] => return Ok(only),
                    _ => return Err(SelectWorkerError::Ambiguous(candidates)),
                }
            }
        }
        Err(SelectWorkerError::Unknown)
    }

    /// Like [`Self::find_unique_worker`], but a host name means the host's connected worker, if it has exactly one.
    ///
    /// # Errors
    /// If the selector matches no worker, or several.
    pub fn find_worker(&self, selector: &str) -> Result<WorkerId, SelectWorkerError> {
        let found = self.find_unique_worker(selector);
        if !matches!(found, Err(SelectWorkerError::Ambiguous(_))) {
            return found;
        }

        let mut connected = self.workers().filter(|worker| worker.gateway.is_some() && worker.hostname == selector);
        match (connected.next(), connected.next()) {
            (Some(only), None) => Ok(only.id),
            _ => found,
        }
    }

    /// Like [`Self::find_worker`], but also finds a provisioned worker whose agent has never connected.
    ///
    /// # Errors
    /// If the selector matches no worker, or several.
    pub fn find_worker_or_order(&self, selector: &str) -> Result<WorkerId, SelectWorkerError> {
        let found = self.find_worker(selector);
        let digits = selector.strip_prefix("worker_").unwrap_or(selector).replace('-', "").to_ascii_lowercase();
        if found != Err(SelectWorkerError::Unknown) || !is_suffix(&digits) {
            return found;
        }

        let ids = self.provisioned_workers().map(|worker| worker.id);
        let candidates: Vec<_> =
            ids.filter(|id| format!("{:032x}", id.0).ends_with(&digits)).take(MAX_CANDIDATES).collect();
        match candidates[..] {
            [] => Err(SelectWorkerError::Unknown),
            [only] => Ok(only),
            _ => Err(SelectWorkerError::Ambiguous(candidates)),
        }
    }

    /// The jobs with a live attempt on a worker that were submitted before a log position, newest first. An array is
    /// listed in place of its tasks.
    pub fn jobs_placed_on(&self, worker: WorkerId, before: Option<(u64, u32)>) -> impl Iterator<Item = &Job> {
        let listed = |job: JobId| self.job(self.task(job).map_or(job, |(array, _)| array));
        let jobs = self.live_attempts(worker).filter_map(|attempt| listed(attempt.id.job));
        let by_age = jobs.map(|job| (position(job), job)).filter(|(at, _)| before.is_none_or(|before| *at < before));
        by_age.collect::<BTreeMap<_, _>>().into_values().rev()
    }

    /// The caller's newest job with this name. If there is none, falls back to the newest such job of any user or,
    /// under private rights, of the caller's teams.
    fn find_by_name(&self, name: &str, caller: Caller) -> Option<JobId> {
        let own = self.own_named(name, caller).next();
        let of_teams = || {
            let teams = self.teams().filter(|team| team.has_member(caller));
            let newest = teams.filter_map(|team| {
                let mut jobs = self.named(name, NameScope::Of(team_id(&team.name)));
                jobs.find(|job| self.team_of(job.id).as_ref() == Some(&team.name))
            });
            newest.max_by_key(|job| position(job))
        };
        own.or_else(|| if self.is_private() { of_teams() } else { self.newest_named(name) }).map(|job| job.id)
    }

    /// The caller's unfinished jobs with this name, newest first.
    pub fn live_named<'a>(&'a self, name: &str, caller: Caller) -> impl Iterator<Item = &'a Job> {
        self.own_named(name, caller).take(MAX_SEARCHED_BY_NAME).filter(|job| !job.state.is_terminal())
    }

    /// The caller's jobs, newest first.
    pub fn own_jobs(&self, caller: Caller) -> impl Iterator<Item = &Job> {
        let positions = self.indexes.owners.get(&caller).into_iter().flat_map(|positions| positions.iter().rev());
        positions.filter_map(|position| self.job(*self.indexes.submitted.get(position)?))
    }

    /// The caller's jobs with this name, newest first.
    pub fn own_named<'a>(&'a self, name: &str, caller: Caller) -> impl Iterator<Item = &'a Job> {
        let of_user = caller.user().map(|user| self.named(name, NameScope::Of(user)));
        of_user.into_iter().flatten().filter(move |job| job.owner == caller)
    }

    /// The newest job with this name, regardless of its owner.
    pub fn newest_named(&self, name: &str) -> Option<&Job> {
        self.named(name, NameScope::All).next()
    }

    /// The jobs with this name, newest first. Hash collisions may add jobs from outside `scope`, so callers must
    /// filter.
    fn named<'a>(&'a self, name: &str, scope: NameScope) -> impl Iterator<Item = &'a Job> {
        let hash = hash_name(name, scope);
        let same_hash = self.indexes.names.range((hash, (0, 0))..=(hash, (u64::MAX, u32::MAX))).rev();
        let jobs = same_hash.filter_map(|(_, position)| self.job(*self.indexes.submitted.get(position)?));
        jobs.filter(move |job| self.spec(job.id).is_some_and(|spec| spec.name.as_deref() == Some(name)))
    }

    fn find_by_suffix(&self, suffix: &str) -> Result<JobId, SelectError> {
        // The index stores ids with reversed digits, so the ids with this suffix form one range.
        let digits = u128::from_str_radix(suffix, 16).map_err(|_| SelectError::Malformed)?;
        let free_bits = 128 - 4 * u32::try_from(suffix.len()).map_err(|_| SelectError::Malformed)?;
        let first = reverse_digits(digits);
        let last = first | 1u128.checked_shl(free_bits).map_or(u128::MAX, |bit| bit - 1);

        let mut candidates: Vec<JobId> = self
            .indexes
            .suffixes
            .range(first..=last)
            .take(MAX_CANDIDATES)
            .map(|&reversed| JobId(reverse_digits(reversed)))
            .collect();
        candidates.sort_unstable_by(|a, b| b.cmp(a));

        match candidates[..] {
            [] => Err(SelectError::Unknown),
            [only] => Ok(only),
            _ => Err(SelectError::Ambiguous(candidates)),
        }
    }
}

/// Whether a selector can be a suffix of an id.
fn is_suffix(text: &str) -> bool {
    (4..=32).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
