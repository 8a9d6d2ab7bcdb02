//! Indexes over the rows, so that no query has to read all of them. Indexes are never stored. They are rebuilt from the
//! rows, and the result must equal the incrementally updated indexes (`invariants` checks this).

mod admission;
mod attempts;
mod counts;
mod files;
mod fillers;
pub mod groups;
mod meters;
pub mod queue;
pub mod shared_gpus;
mod slot_memory;

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::attempts::EndedAttemptKey;
use self::{
    admission::Admission,
    files::FileIndexes,
    groups::Groups,
    meters::Meters,
    queue::{JobClass, Queue, QueuePosition, class_of},
    shared_gpus::SharedGpusByWorker,
};
use crate::model::{
    array::Array,
    ids::{
        Caller, JobId, KeyId, LogPosition, Millis, PipelineId, RequestId, SecretId, TokenId, UserId, WallTime, WorkerId,
    },
    job::{Job, JobState, RetriesUsed},
    key::ApiKey,
    pipeline::{JobOptions, Pipeline},
    registry::{Token, Worker},
    spec::JobSpec,
    start_time::deferred_until,
    team::team_id,
};

pub use self::counts::Counts;
pub use self::{
    attempts::{LiveAttempt, LiveKey, allowed_ms, stop_ms},
    counts::body_len,
    files::{BundleUse, OutputConsumer, OutputOwner},
};

/// Whether an item enters or leaves an index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    Add,
    Remove,
}

impl Change {
    fn apply(self, count: u32, amount: u32) -> u32 {
        match self {
            Self::Add => count.saturating_add(amount),
            Self::Remove => count.saturating_sub(amount),
        }
    }
}

/// The index that a job belongs to in its current state, with its key. Jobs with a live attempt belong to none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JobIndex {
    Queue(JobClass, QueuePosition),
    /// Pending jobs in backoff.
    Backoff(Millis, LogPosition),
    /// Jobs that wait only for their start time.
    Deferred(LogPosition),
    Held {
        position: LogPosition,
        by_restore: bool,
    },
    /// Ended jobs that retention removes individually, by end time.
    Finished(Millis),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes {
    /// Jobs by age.
    pub(crate) submitted: OrdMap<LogPosition, JobId>,
    /// The jobs of tasks, by age. They are kept apart from `submitted`, because job lists omit them.
    pub(crate) tasks: OrdMap<LogPosition, JobId>,
    /// Prepared tasks, by [`JobOptions::prepared_key`].
    pub(crate) prepared_tasks: OrdMap<(JobId, bool, u32), JobId>,
    /// Arrays with tasks that still have to be cancelled.
    pub stopping: OrdSet<JobId>,
    /// Running gangs, by the network port that they use.
    pub ports: OrdSet<(u16, JobId)>,
    /// Gangs with a pending member, which waits for the other members to end or for the gang to start again.
    pub paused_gangs: OrdSet<JobId>,
    /// The jobs of ended tasks: first the successful ones, then the others, each by end time. The flag is `true` for
    /// an unsuccessful task.
    pub ended_tasks: OrdSet<(bool, Millis, JobId)>,
    /// The total size of the entries of all arrays.
    pub entry_bytes: u64,
    /// Ended jobs and barriers (pseudo jobs) whose dependents have not all been updated yet.
    pub settling: OrdSet<JobId>,
    /// Unsettled dependencies, as pairs of dependent and upstream job.
    pub(crate) dependencies: OrdSet<(JobId, JobId)>,
    /// Job ids with their hex digits reversed, so that all ids with a common suffix are one range.
    pub(crate) suffixes: OrdSet<u128>,
    /// Jobs by a hash of their name in each [`NameScope`], then by age. Hashes may collide, so readers must compare the
    /// jobs.
    pub(crate) names: OrdSet<(u64, LogPosition)>,
    /// Jobs by submitter, then by age.
    pub(crate) owners: OrdMap<Caller, OrdSet<LogPosition>>,
    /// Jobs by their [`JobOptions::STARTED_BY`], then by age.
    pub(crate) started_by: OrdSet<(Caller, LogPosition)>,
    /// Idempotency keys of jobs and tombstones, scoped to the caller.
    pub(crate) idempotency_keys: OrdMap<(Caller, Arc<str>), JobId>,
    /// Pending jobs that may be scheduled.
    pub queue: Queue,
    /// Jobs that are queued or in backoff, by age.
    pub pending: OrdSet<LogPosition>,
    /// Pending jobs in backoff, by the end of the backoff.
    pub backoff: OrdSet<(Millis, LogPosition)>,
    /// Held jobs by age.
    pub held: OrdSet<LogPosition>,
    /// The subset of `held` that a restore from a backup has put on hold.
    pub(crate) restored: OrdSet<LogPosition>,
    /// Jobs that were held, by the position of their release in the log.
    pub(crate) released: OrdMap<LogPosition, JobId>,
    /// Ended jobs by end time, excluding tasks and the jobs of pipelines.
    pub finished: OrdSet<(Millis, JobId)>,
    /// Pipelines by age.
    pub(crate) pipelines: OrdMap<LogPosition, PipelineId>,
    /// Jobs of pipelines, by pipeline and then by age.
    pub(crate) by_pipeline: OrdSet<(PipelineId, LogPosition)>,
    /// Jobs of pipelines that have neither ended nor been cancelled: by pipeline, by whether they always run, then by
    /// age.
    pub(crate) cancellable: OrdSet<(PipelineId, bool, LogPosition)>,
    /// Job retries, by the retried job and then by age.
    pub(crate) retries: OrdMap<(JobId, LogPosition), JobId>,
    /// Pipeline retries, by the retried pipeline and then by age.
    pub(crate) pipeline_retries: OrdMap<(PipelineId, LogPosition), PipelineId>,
    pub admission: Admission,
    /// Idempotency keys of pipelines, scoped to the caller.
    pub(crate) pipeline_keys: OrdMap<(Caller, Arc<str>), PipelineId>,
    /// Pipelines whose jobs have all ended ([`Pipeline::retention_key`]).
    pub finished_pipelines: OrdSet<(bool, Millis, PipelineId)>,
    /// Tombstones by the time when they expire.
    pub(crate) tombstones: OrdSet<(Millis, JobId)>,
    /// The kept outcomes of unsafe commands, oldest first.
    pub(crate) request_outcomes: OrdSet<(Millis, Caller, RequestId)>,
    /// Live attempts by worker.
    pub live: OrdMap<LiveKey, LiveAttempt>,
    pub shared_gpus: SharedGpusByWorker,
    pub fillers: fillers::Fillers,
    /// Live attempts of preemptible jobs that are not being evicted yet, by priority.
    pub preemptible: OrdSet<(i32, LiveKey)>,
    /// Live attempts that are being preempted, by the job that waits for their capacity.
    pub preempted: OrdSet<(JobId, LiveKey)>,
    /// Pending jobs whose last attempt was declined because the worker lacked something that the job needs.
    pub declined: OrdSet<JobId>,
    /// Ended attempts whose log is not known to be empty.
    pub(crate) ended_logs: OrdSet<(JobId, u32)>,
    /// Ended attempts that had a process, by worker and end.
    pub(crate) ended_attempts: OrdSet<EndedAttemptKey>,
    /// Workers that take jobs and have a free slot.
    pub available: OrdSet<WorkerId>,
    /// Drained workers by the deadline after which their live attempts are evicted.
    pub drains: OrdSet<(Millis, WorkerId)>,
    /// Workers by the time of their planned drain.
    pub(crate) planned_drains: OrdSet<(WallTime, WorkerId)>,
    /// Workers that are set aside, by the time when they get jobs again.
    pub set_aside: OrdSet<(Millis, WorkerId)>,
    /// Removed workers without live attempts, by the time of their removal.
    pub(crate) removed_workers: OrdSet<(Millis, WorkerId)>,
    /// Provisioned workers that their provider has deleted, by deletion time.
    pub(crate) deleted_workers: OrdSet<(Millis, WorkerId)>,
    /// API keys by the hash of their secret.
    pub(crate) key_secrets: OrdMap<[u8; 32], KeyId>,
    /// API keys by the time when they are deleted.
    pub(crate) key_deletions: OrdSet<(Millis, KeyId)>,
    /// Tokens by the hash of their secret.
    pub(crate) token_secrets: OrdMap<[u8; 32], TokenId>,
    pub(crate) secret_names: OrdMap<Arc<str>, SecretId>,
    /// Tokens by the time when they are deleted.
    pub(crate) token_deletions: OrdSet<(Millis, TokenId)>,
    /// Identities by the hash of their public key.
    pub(crate) identity_keys: OrdSet<([u8; 32], Caller)>,
    pub(crate) counts: Counts,
    /// The bounds and the current use of limits.
    pub groups: Groups,
    pub(crate) meters: Meters,
    /// Jobs that have not started, by start deadline.
    pub start_by: OrdSet<(Millis, JobId)>,
    /// Jobs that wait for their `--start-at` time, by that time. Includes those that are also held or have open
    /// dependencies.
    pub(crate) start_times: OrdSet<(WallTime, JobId)>,
    /// Jobs that wait only for their start time.
    pub deferred: OrdSet<LogPosition>,
    /// All ended jobs and tasks, by end time.
    pub(crate) ended: OrdSet<(Millis, JobId)>,
    pub files: FileIndexes,
}

impl Indexes {
    pub(crate) fn add_job(&mut self, job: &Job, spec: &JobSpec, options: Option<&JobOptions>, stamp: Millis) {
        self.suffixes.insert(reverse_digits(job.id.0));
        self.add_job_without_suffix(job, spec, options, stamp);
    }

    /// Indexes the suffixes of all jobs. They are random, and inserting them unsorted would miss the cache each time.
    pub(crate) fn rebuild_suffixes(&mut self, jobs: impl Iterator<Item = JobId>) {
        let mut suffixes: Vec<_> = jobs.map(|job| reverse_digits(job.0)).collect();
        suffixes.sort_unstable();
        self.suffixes = suffixes.into_iter().collect();
    }

    pub(crate) fn add_job_without_suffix(
        &mut self,
        job: &Job,
        spec: &JobSpec,
        options: Option<&JobOptions>,
        stamp: Millis,
    ) {
        let position = position(job);
        if let Some(released) = options.and_then(|options| options.released) {
            self.released.insert((released.index, released.offset), job.id);
        }
        self.add_by_state(job, spec, options, stamp);

        // Tasks appear in no job list, so they need none of the remaining indexes.
        if options.is_some_and(JobOptions::is_task) {
            self.tasks.insert(position, job.id);
            self.prepared_tasks.extend(options.and_then(JobOptions::prepared_key).map(|key| (key, job.id)));
            return;
        }

        self.submitted.insert(position, job.id);
        if let Some(of) = job.retry_of.as_deref() {
            self.retries.insert((*of, position), job.id);
        }
        self.names.extend(name_hashes(job, spec, options).map(|hash| (hash, position)));
        self.owners.entry(job.owner).or_default().insert(position);
        self.started_by.extend(options.and_then(JobOptions::started_by).map(|user| (user, position)));
        if let Some(key) = &job.idempotency_key {
            self.idempotency_keys.insert((job.owner, key.as_str().into()), job.id);
        }
        if let Some(pipeline) = options.and_then(|options| options.pipeline) {
            self.by_pipeline.insert((pipeline, position));
        }
    }

    /// Removes a job. Its idempotency key stays in the index, because the tombstone has it now.
    pub(crate) fn remove_job(&mut self, job: &Job, spec: &JobSpec, options: Option<&JobOptions>, stamp: Millis) {
        let position = position(job);
        self.suffixes.remove(&reverse_digits(job.id.0));
        if let Some(released) = options.and_then(|options| options.released) {
            self.released.remove(&(released.index, released.offset));
        }
        self.remove_by_state(job, spec, options, stamp);

        // Tasks are in none of the remaining indexes.
        if options.is_some_and(JobOptions::is_task) {
            self.tasks.remove(&position);
            if let Some(key) = options.and_then(JobOptions::prepared_key) {
                self.prepared_tasks.remove(&key);
            }
            return;
        }

        self.submitted.remove(&position);
        if let Some(of) = job.retry_of.as_deref() {
            self.retries.remove(&(*of, position));
        }
        for hash in name_hashes(job, spec, options) {
            self.names.remove(&(hash, position));
        }
        if let Some(positions) = self.owners.get_mut(&job.owner) {
            positions.remove(&position);
            if positions.is_empty() {
                self.owners.remove(&job.owner);
            }
        }
        if let Some(user) = options.and_then(JobOptions::started_by) {
            self.started_by.remove(&(user, position));
        }
        if let Some(pipeline) = options.and_then(|options| options.pipeline) {
            self.by_pipeline.remove(&(pipeline, position));
        }
    }

    /// Updates the indexes for an array that was created or changed.
    pub(crate) fn set_array(&mut self, array: &Array) {
        if array.is_stopping() {
            self.stopping.insert(array.job);
        } else {
            self.stopping.remove(&array.job);
        }

        let Some(port) = array.port() else { return };
        match array.tasks.live {
            0 => self.ports.remove(&(port, array.job)),
            _ => self.ports.insert((port, array.job)),
        };
        match array.tasks.waiting {
            0 => self.paused_gangs.remove(&array.job),
            _ => self.paused_gangs.insert(array.job),
        };
    }

    /// Updates the indexes that depend on a job's state. The submitter, the position and the idempotency key of a job
    /// never change.
    pub(crate) fn change_job(
        &mut self,
        old: &Job,
        new: &Job,
        spec: &JobSpec,
        options: Option<&JobOptions>,
        stamp: Millis,
    ) {
        self.remove_by_state(old, spec, options, stamp);
        self.add_by_state(new, spec, options, stamp);
    }

    /// Adds a job to the counts and to all indexes that depend on its state.
    pub(crate) fn add_by_state(&mut self, job: &Job, spec: &JobSpec, options: Option<&JobOptions>, stamp: Millis) {
        let is_task = options.is_some_and(JobOptions::is_task);
        // Tasks share the body of their array, so it is counted only for the array.
        self.counts.add(job, if is_task { 0 } else { body_len(spec) });

        if let Some(end) = ended_task_key(job).filter(|_| is_task) {
            self.ended_tasks.insert(end);
        }
        if let Some(by) = start_by(job, options) {
            self.start_by.insert((by, job.id));
        }
        if let Some(at) = job.finished_at {
            self.ended.insert((at, job.id));
        }
        if let Some(key) = cancellable(job, options) {
            self.cancellable.insert(key);
        }
        if let Some(at) = deferred_until(job, options) {
            self.start_times.insert((at, job.id));
        }

        let index = index_of(job, spec, options, stamp);
        if matches!(index, Some(JobIndex::Queue(..) | JobIndex::Backoff(..))) {
            self.pending.insert(position(job));
        }
        match index {
            Some(JobIndex::Deferred(position)) => drop(self.deferred.insert(position)),
            Some(JobIndex::Held { position, by_restore }) => {
                self.held.insert(position);
                if by_restore {
                    self.restored.insert(position);
                }
            }
            Some(JobIndex::Queue(class, order)) => self.queue.insert(class, order),
            Some(JobIndex::Backoff(until, position)) => drop(self.backoff.insert((until, position))),
            Some(JobIndex::Finished(at)) => drop(self.finished.insert((at, job.id))),
            None => {}
        }
    }

    /// The reverse of [`Self::add_by_state`]. `job`, `spec` and `options` must be the values that were added.
    pub(crate) fn remove_by_state(&mut self, job: &Job, spec: &JobSpec, options: Option<&JobOptions>, stamp: Millis) {
        let is_task = options.is_some_and(JobOptions::is_task);
        self.counts.sub(job, if is_task { 0 } else { body_len(spec) });

        if let Some(end) = ended_task_key(job).filter(|_| is_task) {
            self.ended_tasks.remove(&end);
        }
        if let Some(at) = job.finished_at {
            self.ended.remove(&(at, job.id));
        }
        if let Some(key) = cancellable(job, options) {
            self.cancellable.remove(&key);
        }
        if job.state == JobState::Pending {
            self.pending.remove(&position(job));
        }
        if let Some(by) = start_by(job, options) {
            self.start_by.remove(&(by, job.id));
        }
        if let Some(at) = deferred_until(job, options) {
            self.start_times.remove(&(at, job.id));
        }

        match index_of(job, spec, options, stamp) {
            Some(JobIndex::Deferred(position)) => drop(self.deferred.remove(&position)),
            Some(JobIndex::Held { position, .. }) => {
                self.held.remove(&position);
                self.restored.remove(&position);
            }
            Some(JobIndex::Queue(class, order)) => self.queue.remove(class, order),
            Some(JobIndex::Backoff(until, position)) => drop(self.backoff.remove(&(until, position))),
            Some(JobIndex::Finished(at)) => drop(self.finished.remove(&(at, job.id))),
            None => {}
        }
    }

    /// Moves a job whose backoff has ended back to its queue position.
    pub(crate) fn end_backoff(&mut self, until: Millis, job: &Job, spec: &JobSpec, options: Option<&JobOptions>) {
        self.backoff.remove(&(until, position(job)));
        self.queue.insert(class_of(job, spec, options), queue_position(job, spec, options));
    }

    /// Updates the indexes for a pipeline that was created, changed or removed.
    pub(crate) fn set_pipeline(&mut self, old: Option<&Pipeline>, new: Option<&Pipeline>) {
        if let Some(old) = old {
            if let Some(key) = old.retention_key() {
                self.finished_pipelines.remove(&key);
            }
            self.admission.count(old, &mut self.groups, Change::Remove);
        }
        if let Some(new) = new {
            if let Some(key) = new.retention_key() {
                self.finished_pipelines.insert(key);
            }
            self.admission.count(new, &mut self.groups, Change::Add);
        }

        // The keys of the remaining indexes never change, so only creation and removal affect them.
        match (old, new) {
            (None, Some(pipeline)) => {
                self.pipelines.insert(pipeline.position(), pipeline.id);
                if let Some(key) = retry_key(pipeline) {
                    self.pipeline_retries.insert(key, pipeline.id);
                }
                if let Some(key) = &pipeline.idempotency_key {
                    self.pipeline_keys.insert((pipeline.owner, key.as_str().into()), pipeline.id);
                }
            }
            (Some(pipeline), None) => {
                self.pipelines.remove(&pipeline.position());
                if let Some(key) = retry_key(pipeline) {
                    self.pipeline_retries.remove(&key);
                }
                if let Some(key) = &pipeline.idempotency_key {
                    self.pipeline_keys.remove(&(pipeline.owner, key.as_str().into()));
                }
            }
            _ => {}
        }
    }

    pub(crate) fn add_api_key(&mut self, key: &ApiKey) {
        self.key_secrets.insert(key.secret_hash, key.id);
        self.key_deletions.insert((key.retained_until(), key.id));
    }

    pub(crate) fn remove_api_key(&mut self, key: &ApiKey) {
        self.key_secrets.remove(&key.secret_hash);
        self.key_deletions.remove(&(key.retained_until(), key.id));
    }

    pub(crate) fn add_token(&mut self, token: &Token) {
        self.token_secrets.insert(token.secret_hash, token.id);
        self.token_deletions.insert((token.retained_until(), token.id));
    }

    pub(crate) fn remove_token(&mut self, token: &Token) {
        self.token_secrets.remove(&token.secret_hash);
        self.token_deletions.remove(&(token.retained_until(), token.id));
    }

    pub(crate) fn set_worker(&mut self, old: Option<&Worker>, worker: &Worker) {
        self.groups.slot_memory.set_worker(old, worker);

        if let Some(due) = old.and_then(drain_deadline) {
            self.drains.remove(&(due, worker.id));
        }
        if let Some(due) = drain_deadline(worker) {
            self.drains.insert((due, worker.id));
        }

        if let Some(plan) = old.and_then(Worker::planned_drain) {
            self.planned_drains.remove(&(plan.at, worker.id));
        }
        if let Some(plan) = worker.planned_drain() {
            self.planned_drains.insert((plan.at, worker.id));
        }

        if let Some(set_aside) = old.and_then(|old| old.set_aside) {
            self.set_aside.remove(&(set_aside.until, worker.id));
        }
        if let Some(set_aside) = worker.set_aside {
            self.set_aside.insert((set_aside.until, worker.id));
        }

        if let Some(since) = worker.deletable_since() {
            self.removed_workers.insert((since, worker.id));
        }

        if worker.takes_jobs() && worker.used.slots < worker.capacity.slots {
            self.available.insert(worker.id);
        } else {
            self.available.remove(&worker.id);
        }
    }
}

/// Whether [`Indexes::add_job`] gives a job the same keys with both options, apart from those that depend on its state.
pub(crate) fn is_listed_alike(old: Option<&JobOptions>, new: &JobOptions) -> bool {
    let keys = |options: &JobOptions| {
        (options.released, options.is_task(), options.prepared_key(), options.team(), options.pipeline)
    };
    old.map_or_default(keys) == keys(new)
}

/// When a drained worker's live attempts must be evicted; `None` if there is no deadline or the eviction has begun.
fn drain_deadline(worker: &Worker) -> Option<Millis> {
    worker.drain.as_ref().filter(|drain| !drain.requeue && worker.removed_at.is_none())?.deadline
}

/// The start deadline of a job that has not started. If the job has had attempts, the deadline applies only if
/// [`crate::State::awaits_first_start`] also holds.
fn start_by(job: &Job, options: Option<&JobOptions>) -> Option<Millis> {
    let waits = job.state == JobState::Pending && job.retries == RetriesUsed::default() && job.started_at.is_none();
    options?.start_by.filter(|_| waits && deferred_until(job, options).is_none())
}

/// The key of a job in [`Indexes::cancellable`].
fn cancellable(job: &Job, options: Option<&JobOptions>) -> Option<(PipelineId, bool, LogPosition)> {
    let options = options.filter(|_| !job.state.is_terminal() && job.cancel.is_none())?;
    Some((options.pipeline?, options.runs_always(), position(job)))
}

/// The key of a pipeline in [`Indexes::pipeline_retries`].
fn retry_key(pipeline: &Pipeline) -> Option<(PipelineId, LogPosition)> {
    Some((pipeline.progress()?.retry_of?, pipeline.position()))
}

/// The key of a task in [`Indexes::ended_tasks`], which is the order in which retention removes tasks.
fn ended_task_key(job: &Job) -> Option<(bool, Millis, JobId)> {
    let has_failed = job.state != JobState::Succeeded;
    job.state.is_terminal().then(|| (has_failed, job.finished_at.unwrap_or_default(), job.id))
}

/// The set of jobs in which a name is looked up.
#[derive(Clone, Copy)]
pub(crate) enum NameScope {
    All,
    /// The jobs of the user or the team with this id.
    Of(UserId),
}

/// The hash of a job's name in the index of names.
pub(crate) fn hash_name(name: &str, scope: NameScope) -> u64 {
    let seed = match scope {
        NameScope::All => 0,
        NameScope::Of(id) => xxh3_64(&id.0.to_le_bytes()),
    };
    xxh3_64(name.as_bytes()) ^ seed
}

fn name_hashes<'a>(job: &Job, spec: &'a JobSpec, options: Option<&JobOptions>) -> impl Iterator<Item = u64> + use<'a> {
    let ids = job.owner.user().into_iter().chain(options.and_then(JobOptions::team).map(|team| team_id(&team)));
    ids.map(NameScope::Of).chain([NameScope::All]).filter_map(|scope| Some(hash_name(spec.name.as_ref()?, scope)))
}

/// The queue position of a job. The age of a job that was held counts from its release.
pub(crate) fn queue_position(job: &Job, spec: &JobSpec, options: Option<&JobOptions>) -> QueuePosition {
    let released = options.and_then(|options| options.released);
    let (index, offset) = released.map_or_else(|| position(job), |released| (released.index, released.offset));
    let priority = options.and_then(|options| options.priority).unwrap_or(spec.priority);
    (std::cmp::Reverse(priority), index, offset)
}

/// The log position of a job's submission.
pub fn position(job: &Job) -> LogPosition {
    (job.submitted_index, job.submitted_offset)
}

fn index_of(job: &Job, spec: &JobSpec, options: Option<&JobOptions>, stamp: Millis) -> Option<JobIndex> {
    if let Some(hold) = options.and_then(|options| options.hold).filter(|_| job.state == JobState::Pending) {
        return Some(JobIndex::Held { position: position(job), by_restore: hold.is_from_restore() });
    }

    match (job.state, job.not_before) {
        (JobState::Pending, _) if options.is_some_and(|options| options.blockers > 0) => None,
        (JobState::Pending, _) if deferred_until(job, options).is_some() => Some(JobIndex::Deferred(position(job))),
        (JobState::Pending, Some(until)) if until > stamp => Some(JobIndex::Backoff(until, position(job))),
        (JobState::Pending, _) => {
            Some(JobIndex::Queue(class_of(job, spec, options), queue_position(job, spec, options)))
        }
        (JobState::Scheduled | JobState::Running, _) => None,
        // Retention removes these jobs together with their pipeline or array.
        (_, _) if options.is_some_and(|options| options.pipeline.is_some() || options.is_task()) => None,
        // This job has ended before its upstream jobs. Its dependents wait for those jobs through its row, so retention
        // must not remove it yet.
        (_, _) if options.is_some_and(JobOptions::has_open_ancestors) => None,
        (_, _) => Some(JobIndex::Finished(job.finished_at.unwrap_or_default())),
    }
}

/// An id with its 32 hex digits in reverse order.
pub(crate) fn reverse_digits(id: u128) -> u128 {
    const LOW: u128 = 0x0f0f_0f0f_0f0f_0f0f_0f0f_0f0f_0f0f_0f0f;
    let bytes = id.swap_bytes();
    ((bytes & LOW) << 4) | ((bytes >> 4) & LOW)
}
