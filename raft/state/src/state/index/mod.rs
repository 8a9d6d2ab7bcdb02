//! Indexes over the rows, so that no query has to read all of them. Indexes are never stored. They are rebuilt from the
//! rows, and the result must equal the indexes that single writes have updated (`invariants` checks this).

mod admission;
mod attempts;
mod counts;
mod files;
pub(crate) mod groups;
mod meters;
pub(crate) mod queue;
mod slot_memory;

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use xxhash_rust::xxh3::xxh3_64;

use self::{
    admission::Admission,
    files::FileIndexes,
    groups::Groups,
    meters::Meters,
    queue::{Class, Order, Queue, class_of},
};
use crate::model::{
    array::Array,
    ids::{Caller, JobId, KeyId, Millis, PipelineId, Position, SecretId, TokenId, UserId, WallTime, WorkerId},
    job::{Job, JobState, RetriesUsed},
    key::ApiKey,
    pipeline::{Pipeline, Terms},
    registry::{Token, Worker},
    spec::JobSpec,
    start_time::deferred_until,
    team::team_id,
};

pub use self::counts::Counts;
pub(crate) use self::{
    attempts::{Live, LiveKey, allowed_ms},
    counts::body_len,
    files::{BundleUse, Owner, Taker},
};

/// The index that contains a job because of its state. Jobs with a live attempt are in none of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JobIndex {
    Queue(Class, Order),
    /// Pending jobs in backoff.
    Backoff(Millis, Position),
    /// Jobs that wait only for their start time.
    Deferred(Position),
    /// Held jobs, and whether a restore holds them.
    Held(Position, bool),
    /// Jobs that ended at this time, without those of pipelines.
    Finished(Millis),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Indexes {
    /// Jobs by age.
    pub(crate) submitted: OrdMap<Position, JobId>,
    /// The jobs of tasks by age. They are on no list.
    pub(crate) tasks: OrdMap<Position, JobId>,
    /// Arrays with tasks that still have to be cancelled.
    pub(crate) stopping: OrdSet<JobId>,
    /// Gangs with a live round, by its port.
    pub(crate) ports: OrdSet<(u16, JobId)>,
    /// Gangs with a member that waits for the end of its round, or for the next one.
    pub(crate) paused_gangs: OrdSet<JobId>,
    /// Jobs of tasks that have ended: first those that succeeded, then by the time of their end.
    pub(crate) ended_tasks: OrdSet<(bool, Millis, JobId)>,
    /// Size of the entries of all arrays.
    pub(crate) entry_bytes: u64,
    /// Ended jobs that others need and that have not been told yet. Also what stands for parts of a pipeline.
    pub(crate) settling: OrdSet<JobId>,
    /// Jobs that wait for others, with these.
    pub(crate) needs_of: OrdSet<(JobId, JobId)>,
    /// Job ids with their hex digits reversed, so that all ids with a common suffix are one range.
    pub(crate) suffixes: OrdSet<u128>,
    /// Jobs by a hash of their name in each [`NameScope`], then by age. Hashes may collide, so readers must compare the jobs.
    pub(crate) names: OrdSet<(u64, Position)>,
    /// Jobs by submitter, then by age.
    pub(crate) owners: OrdMap<Caller, OrdSet<Position>>,
    /// Idempotency keys of jobs and tombstones, scoped to the caller.
    pub(crate) keys: OrdMap<(Caller, Arc<str>), JobId>,
    /// Pending jobs that may be scheduled.
    pub(crate) queue: Queue,
    /// Pending jobs by age, including those in backoff, without those that are held.
    pub(crate) pending: OrdSet<Position>,
    /// Pending jobs in backoff, by the end of the backoff.
    pub(crate) backoff: OrdSet<(Millis, Position)>,
    /// Held jobs by age.
    pub(crate) held: OrdSet<Position>,
    /// Those of them that a restore holds.
    pub(crate) restored: OrdSet<Position>,
    /// Jobs that were held, by the position of their release in the log.
    pub(crate) released: OrdMap<Position, JobId>,
    /// Ended jobs by the time of their end, without those of pipelines.
    pub(crate) finished: OrdSet<(Millis, JobId)>,
    /// Pipelines by age.
    pub(crate) pipelines: OrdMap<Position, PipelineId>,
    /// Jobs of pipelines, by pipeline and then by age.
    pub(crate) by_pipeline: OrdSet<(PipelineId, Position)>,
    /// Jobs of pipelines that have neither ended nor been cancelled: by pipeline, by whether they always run, then by age.
    pub(crate) cancellable: OrdSet<(PipelineId, bool, Position)>,
    /// Retries, by the job that they run again and then by age.
    pub(crate) retries: OrdMap<(JobId, Position), JobId>,
    /// The same for pipelines.
    pub(crate) pipeline_retries: OrdMap<(PipelineId, Position), PipelineId>,
    pub(crate) admission: Admission,
    /// Idempotency keys of pipelines, scoped to the caller.
    pub(crate) pipeline_keys: OrdMap<(Caller, Arc<str>), PipelineId>,
    /// Pipelines whose jobs have all ended ([`Pipeline::rest`]).
    pub(crate) at_rest: OrdSet<(bool, Millis, PipelineId)>,
    /// Tombstones by the time when they expire.
    pub(crate) tombstones: OrdSet<(Millis, JobId)>,
    /// Live attempts by worker.
    pub(crate) live: OrdMap<LiveKey, Live>,
    /// Live attempts of preemptible jobs that are not taken back yet, by priority.
    pub(crate) victims: OrdSet<(i32, LiveKey)>,
    /// Live attempts that are being preempted, by the job that waits for their capacity.
    pub(crate) preempted: OrdSet<(JobId, LiveKey)>,
    /// Pending jobs whose newest attempt was on an unfit worker.
    pub(crate) declined: OrdSet<JobId>,
    /// Ended attempts that have output, or may have.
    pub(crate) ended_logs: OrdSet<(JobId, u32)>,
    /// Workers that take jobs and have a free slot.
    pub(crate) available: OrdSet<WorkerId>,
    /// Drained workers by the deadline after which their live attempts are taken back.
    pub(crate) drains: OrdSet<(Millis, WorkerId)>,
    /// Workers that are set aside, by the time when this ends.
    pub(crate) set_aside: OrdSet<(Millis, WorkerId)>,
    /// Removed workers without live attempts, by the time of their removal.
    pub(crate) removed_workers: OrdSet<(Millis, WorkerId)>,
    /// Made workers that are gone, by the time when that was.
    pub(crate) gone: OrdSet<(Millis, WorkerId)>,
    /// API keys by the hash of their secret.
    pub(crate) key_secrets: OrdMap<[u8; 32], KeyId>,
    /// API keys by the time when they are deleted.
    pub(crate) forgotten_keys: OrdSet<(Millis, KeyId)>,
    /// Tokens by the hash of their secret.
    pub(crate) secrets: OrdMap<[u8; 32], TokenId>,
    pub(crate) secret_names: OrdMap<Arc<str>, SecretId>,
    /// Tokens by the time when they are deleted.
    pub(crate) forgotten: OrdSet<(Millis, TokenId)>,
    /// Identities by the hash of their public key.
    pub(crate) party_keys: OrdSet<([u8; 32], Caller)>,
    pub(crate) counts: Counts,
    /// What limits say, and what they count.
    pub(crate) groups: Groups,
    pub(crate) meters: Meters,
    /// Jobs that have not started, by the time until which they have to.
    pub(crate) start_by: OrdSet<(Millis, JobId)>,
    /// Deferred jobs by their start time, also those that are held or have open dependencies.
    pub(crate) start_times: OrdSet<(WallTime, JobId)>,
    /// Jobs that wait only for their start time.
    pub(crate) deferred: OrdSet<Position>,
    /// All ended jobs, tasks too, by the time of their end.
    pub(crate) ended: OrdSet<(Millis, JobId)>,
    pub(crate) files: FileIndexes,
}

impl Indexes {
    pub(crate) fn add_job(&mut self, job: &Job, spec: &JobSpec, terms: Option<&Terms>, stamp: Millis) {
        let position = position(job);
        self.suffixes.insert(reverse_digits(job.id.0));
        if let Some(released) = terms.and_then(|terms| terms.released) {
            self.released.insert((released.index, released.offset), job.id);
        }
        self.enter(job, spec, terms, stamp);
        if terms.is_some_and(Terms::is_task) {
            self.tasks.insert(position, job.id);
            return;
        }
        self.submitted.insert(position, job.id);
        if let Some(of) = job.retry_of.as_deref() {
            self.retries.insert((*of, position), job.id);
        }
        self.names.extend(name_hashes(job, spec, terms).map(|hash| (hash, position)));
        self.owners.entry(job.owner).or_default().insert(position);
        if let Some(key) = &job.idempotency_key {
            self.keys.insert((job.owner, key.as_str().into()), job.id);
        }
        if let Some(pipeline) = terms.and_then(|terms| terms.pipeline) {
            self.by_pipeline.insert((pipeline, position));
        }
    }

    /// Removes a job. Its idempotency key stays in the index, because the tombstone has it now.
    pub(crate) fn remove_job(&mut self, job: &Job, spec: &JobSpec, terms: Option<&Terms>, stamp: Millis) {
        let position = position(job);
        self.suffixes.remove(&reverse_digits(job.id.0));
        if let Some(released) = terms.and_then(|terms| terms.released) {
            self.released.remove(&(released.index, released.offset));
        }
        self.leave(job, spec, terms, stamp);
        if terms.is_some_and(Terms::is_task) {
            self.tasks.remove(&position);
            return;
        }
        self.submitted.remove(&position);
        if let Some(of) = job.retry_of.as_deref() {
            self.retries.remove(&(*of, position));
        }
        for hash in name_hashes(job, spec, terms) {
            self.names.remove(&(hash, position));
        }
        if let Some(positions) = self.owners.get_mut(&job.owner) {
            positions.remove(&position);
            if positions.is_empty() {
                self.owners.remove(&job.owner);
            }
        }
        if let Some(pipeline) = terms.and_then(|terms| terms.pipeline) {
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
    pub(crate) fn change_job(&mut self, old: &Job, new: &Job, spec: &JobSpec, terms: Option<&Terms>, stamp: Millis) {
        self.leave(old, spec, terms, stamp);
        self.enter(new, spec, terms, stamp);
    }

    fn enter(&mut self, job: &Job, spec: &JobSpec, terms: Option<&Terms>, stamp: Millis) {
        let is_task = terms.is_some_and(Terms::is_task);
        // An array has the body of its tasks.
        self.counts.add(job, if is_task { 0 } else { body_len(spec) });
        if let Some(end) = end_of_task(job).filter(|_| is_task) {
            self.ended_tasks.insert(end);
        }
        if let Some(by) = start_by(job, terms) {
            self.start_by.insert((by, job.id));
        }
        self.ended.extend(job.finished_at.map(|at| (at, job.id)));
        self.cancellable.extend(cancellable(job, terms));
        if let Some(at) = deferred_until(job, terms) {
            self.start_times.insert((at, job.id));
        }
        let index = index_of(job, spec, terms, stamp);
        if matches!(index, Some(JobIndex::Queue(..) | JobIndex::Backoff(..))) {
            self.pending.insert(position(job));
        }
        match index {
            Some(JobIndex::Deferred(position)) => drop(self.deferred.insert(position)),
            Some(JobIndex::Held(position, is_restored)) => {
                self.held.insert(position);
                self.restored.extend(is_restored.then_some(position));
            }
            Some(JobIndex::Queue(class, order)) => self.queue.insert(class, order),
            Some(JobIndex::Backoff(until, position)) => drop(self.backoff.insert((until, position))),
            None => {}
            Some(JobIndex::Finished(at)) => drop(self.finished.insert((at, job.id))),
        }
    }

    fn leave(&mut self, job: &Job, spec: &JobSpec, terms: Option<&Terms>, stamp: Millis) {
        let is_task = terms.is_some_and(Terms::is_task);
        self.counts.sub(job, if is_task { 0 } else { body_len(spec) });
        if let Some(end) = end_of_task(job).filter(|_| is_task) {
            self.ended_tasks.remove(&end);
        }
        if let Some(at) = job.finished_at {
            self.ended.remove(&(at, job.id));
        }
        if let Some(key) = cancellable(job, terms) {
            self.cancellable.remove(&key);
        }
        if job.state == JobState::Pending {
            self.pending.remove(&position(job));
        }
        if let Some(by) = start_by(job, terms) {
            self.start_by.remove(&(by, job.id));
        }
        if let Some(at) = deferred_until(job, terms) {
            self.start_times.remove(&(at, job.id));
        }
        match index_of(job, spec, terms, stamp) {
            Some(JobIndex::Deferred(position)) => drop(self.deferred.remove(&position)),
            Some(JobIndex::Held(position, _)) => {
                self.held.remove(&position);
                self.restored.remove(&position);
            }
            Some(JobIndex::Queue(class, order)) => self.queue.remove(class, order),
            Some(JobIndex::Backoff(until, position)) => drop(self.backoff.remove(&(until, position))),
            None => {}
            Some(JobIndex::Finished(at)) => drop(self.finished.remove(&(at, job.id))),
        }
    }

    /// Moves a job whose backoff has ended back to its place in the queue.
    pub(crate) fn backoff_over(&mut self, until: Millis, job: &Job, spec: &JobSpec, terms: Option<&Terms>) {
        self.backoff.remove(&(until, position(job)));
        self.queue.insert(class_of(spec, job.owner, terms), order(job, spec, terms));
    }

    /// Updates the indexes for a pipeline that was created, changed or removed. `old` is the row before.
    pub(crate) fn set_pipeline(&mut self, old: Option<&Pipeline>, new: Option<&Pipeline>) {
        if let Some(old) = old {
            old.rest().map(|rest| self.at_rest.remove(&rest));
            self.admission.count(old, &mut self.groups, false);
        }
        if let Some(new) = new {
            new.rest().map(|rest| self.at_rest.insert(rest));
            self.admission.count(new, &mut self.groups, true);
        }
        match (old, new) {
            (None, Some(pipeline)) => {
                self.pipelines.insert(pipeline.position(), pipeline.id);
                self.pipeline_retries.extend(retry_key(pipeline).map(|key| (key, pipeline.id)));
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
        self.key_secrets.insert(key.secret, key.id);
        self.forgotten_keys.insert((key.forgotten_at(), key.id));
    }

    pub(crate) fn remove_api_key(&mut self, key: &ApiKey) {
        self.key_secrets.remove(&key.secret);
        self.forgotten_keys.remove(&(key.forgotten_at(), key.id));
    }

    pub(crate) fn add_token(&mut self, token: &Token) {
        self.secrets.insert(token.secret, token.id);
        self.forgotten.insert((token.forgotten_at(), token.id));
    }

    pub(crate) fn remove_token(&mut self, token: &Token) {
        self.secrets.remove(&token.secret);
        self.forgotten.remove(&(token.forgotten_at(), token.id));
    }

    pub(crate) fn set_worker(&mut self, old: Option<&Worker>, worker: &Worker) {
        self.groups.slot_memory.set_worker(old, worker);
        if let Some(due) = old.and_then(drain_due) {
            self.drains.remove(&(due, worker.id));
        }
        if let Some(due) = drain_due(worker) {
            self.drains.insert((due, worker.id));
        }
        if let Some(set_aside) = old.and_then(|old| old.set_aside) {
            self.set_aside.remove(&(set_aside.until, worker.id));
        }
        if let Some(set_aside) = worker.set_aside {
            self.set_aside.insert((set_aside.until, worker.id));
        }
        if let Some(since) = worker.forgettable_since() {
            self.removed_workers.insert((since, worker.id));
        }
        if worker.takes_jobs() && worker.used.slots < worker.capacity.slots {
            self.available.insert(worker.id);
        } else {
            self.available.remove(&worker.id);
        }
    }
}

/// When a drained worker's live attempts must be taken back; `None` if there is no deadline or if this has already
/// happened.
fn drain_due(worker: &Worker) -> Option<Millis> {
    worker.drain.as_ref().filter(|drain| !drain.requeue && worker.removed_at.is_none())?.deadline
}

/// Until when a job has to start; `None` if it need not, or has started. [`crate::State::awaits_first_start`] decides for jobs with
/// attempts.
fn start_by(job: &Job, terms: Option<&Terms>) -> Option<Millis> {
    let waits = job.state == JobState::Pending && job.retries == RetriesUsed::default() && job.started_at.is_none();
    terms?.start_by.filter(|_| waits && deferred_until(job, terms).is_none())
}

/// The key of a job in [`Indexes::cancellable`].
fn cancellable(job: &Job, terms: Option<&Terms>) -> Option<(PipelineId, bool, Position)> {
    let terms = terms.filter(|_| !job.state.is_terminal() && job.cancel.is_none())?;
    Some((terms.pipeline?, terms.runs_always(), position(job)))
}

/// The key of a pipeline in [`Indexes::pipeline_retries`].
fn retry_key(pipeline: &Pipeline) -> Option<(PipelineId, Position)> {
    Some((pipeline.planned()?.retry_of?, pipeline.position()))
}

/// The place of an ended task among those that are removed first.
fn end_of_task(job: &Job) -> Option<(bool, Millis, JobId)> {
    let has_failed = job.state != JobState::Succeeded;
    job.state.is_terminal().then(|| (has_failed, job.finished_at.unwrap_or_default(), job.id))
}

/// Among which jobs a name is looked up.
#[derive(Clone, Copy)]
pub(crate) enum NameScope {
    All,
    /// Those of a user, or of the team with this id.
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

fn name_hashes<'a>(job: &Job, spec: &'a JobSpec, terms: Option<&Terms>) -> impl Iterator<Item = u64> + use<'a> {
    let ids = job.owner.user().into_iter().chain(terms.and_then(Terms::team).map(|team| team_id(&team)));
    ids.map(NameScope::Of).chain([NameScope::All]).filter_map(|scope| Some(hash_name(spec.name.as_ref()?, scope)))
}

/// The place of a job in the queue. The age of a job that was held counts from its release.
pub(crate) fn order(job: &Job, spec: &JobSpec, terms: Option<&Terms>) -> Order {
    let released = terms.and_then(|terms| terms.released);
    let (index, offset) = released.map_or_else(|| position(job), |released| (released.index, released.offset));
    let priority = terms.and_then(|terms| terms.priority).unwrap_or(spec.priority);
    (std::cmp::Reverse(priority), index, offset)
}

/// The position of a job's submission.
pub(crate) fn position(job: &Job) -> Position {
    (job.submitted_index, job.submitted_offset)
}

fn index_of(job: &Job, spec: &JobSpec, terms: Option<&Terms>, stamp: Millis) -> Option<JobIndex> {
    if let Some(hold) = terms.and_then(|terms| terms.hold).filter(|_| job.state == JobState::Pending) {
        return Some(JobIndex::Held(position(job), hold.is_of_restore()));
    }
    match (job.state, job.not_before) {
        (JobState::Pending, _) if terms.is_some_and(|terms| terms.open_needs > 0) => None,
        (JobState::Pending, _) if deferred_until(job, terms).is_some() => Some(JobIndex::Deferred(position(job))),
        (JobState::Pending, Some(until)) if until > stamp => Some(JobIndex::Backoff(until, position(job))),
        (JobState::Pending, _) => Some(JobIndex::Queue(class_of(spec, job.owner, terms), order(job, spec, terms))),
        (JobState::Scheduled | JobState::Running, _) => None,
        // Jobs of pipelines and of arrays are removed together with these.
        (_, _) if terms.is_some_and(|terms| terms.pipeline.is_some() || terms.is_task()) => None,
        // Later jobs may still wait for the ancestors through this one.
        (_, _) if terms.is_some_and(Terms::has_open_ancestors) => None,
        (_, _) => Some(JobIndex::Finished(job.finished_at.unwrap_or_default())),
    }
}

/// An id with its 32 hex digits in reverse order.
pub(crate) fn reverse_digits(id: u128) -> u128 {
    const LOW: u128 = 0x0f0f_0f0f_0f0f_0f0f_0f0f_0f0f_0f0f_0f0f;
    let bytes = id.swap_bytes();
    ((bytes & LOW) << 4) | ((bytes >> 4) & LOW)
}
