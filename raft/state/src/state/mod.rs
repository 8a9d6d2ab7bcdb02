//! The replicated state: its tables, the indexes derived from them, and the functions that read them.
//!
//! [`rows`] and [`index`] hold the data, [`store`] writes it, and [`restore`] loads it. The other directories have the
//! functions of one topic each, under the same names as in `model/`.

mod cluster;
pub mod index;
pub(crate) mod jobs;
mod restore;
pub(crate) mod rows;
pub(crate) mod scheduling;
pub(crate) mod security;
mod select;
mod store;
pub mod workers;
mod workflows;

use std::{collections::BTreeMap, iter};

use self::{
    index::{
        Counts,
        queue::{JobClass, QueuePosition, class_of},
    },
    rows::RowKey,
};
use crate::model::{
    events::{EventPosition, EventRecord, EventsCompacted},
    flapping::SetAsidePolicy,
    ids::{JobId, Millis, WorkerId},
    job::{Attempt, AttemptUsage, Job},
    registry::{Cluster, Worker, WorkerState},
    score::{Backfill, DEFAULT_HALF_LIFE_MS, Weights},
    spec::{Body, JobSpec},
};

pub use rows::State;
pub use select::{SelectError, SelectWorkerError};

/// Maximum number of jobs that [`State::backoff_ended`] returns.
const MAX_BACKOFF_ENDED: usize = 1_024;

/// A row that cannot be decoded or contradicts other rows. The storage or snapshot that contains it must not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("row {key:?}: {reason}")]
pub struct CorruptRow {
    pub key: RowKey,
    pub reason: String,
}

/// The result of [`State::take_changes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Keys of changed rows, in key order.
    pub keys: Vec<RowKey>,
}

impl State {
    /// The state of a cluster that is not initialised.
    pub fn new() -> Self {
        Self::default()
    }

    /// The data derived from the rows, for the scheduler to read.
    pub fn indexes(&self) -> &index::Indexes {
        &self.indexes
    }

    pub fn worker_count(&self) -> usize {
        self.workers.len()
    }

    pub fn pipeline_count(&self) -> usize {
        self.pipelines.len()
    }

    /// Returns the keys of the rows that were written or removed since the last call, in key order. The node writes
    /// these rows to disk in the background, and wakes their subscribers.
    pub fn take_changes(&mut self) -> Changes {
        Changes { keys: std::mem::take(&mut self.dirty).into_iter().collect() }
    }

    /// All rows in key order, encoded as in a snapshot.
    pub fn rows(&self) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
        self.rows_from(RowKey::Meta)
    }

    /// One row, encoded.
    pub fn row(&self, key: RowKey) -> Option<Vec<u8>> {
        self.rows_from(key).next().filter(|(found, _)| *found == key).map(|(_, bytes)| bytes)
    }

    /// The newest applied stamp: the only time that the state knows.
    pub fn stamp(&self) -> Millis {
        self.meta.get(&()).map_or(Millis(0), |meta| meta.stamp)
    }

    /// The cluster; `None` before it is initialised.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.get(&())
    }

    /// The feature level that every member can read; 0 before the cluster is initialised.
    pub fn feature_level(&self) -> u32 {
        self.cluster().map_or(0, |cluster| cluster.feature_level)
    }

    /// The weights by which the scheduler chooses among workers.
    pub fn weights(&self) -> Weights {
        self.cluster().map_or_else(Weights::default, |cluster| cluster.weights)
    }

    /// The policy that decides whether a job may start on capacity that is reserved for a job ahead of it in the queue.
    pub fn backfill(&self) -> Backfill {
        self.cluster().and_then(Cluster::backfill).unwrap_or_default()
    }

    /// The half-life with which past usage decays in fair share.
    pub fn half_life_ms(&self) -> u64 {
        self.cluster().and_then(Cluster::half_life_ms).unwrap_or(DEFAULT_HALF_LIFE_MS)
    }

    /// The policy for withholding jobs from workers that keep losing sessions or attempts.
    pub fn set_aside_policy(&self) -> SetAsidePolicy {
        self.cluster().map_or_else(SetAsidePolicy::default, |cluster| cluster.set_aside)
    }

    pub fn job(&self, job: JobId) -> Option<&Job> {
        self.jobs.get(&job)
    }

    /// A job's spec, with its current priority. Each call decodes the spec, so call this once and keep the result.
    pub fn spec(&self, job: JobId) -> Option<JobSpec> {
        let priority = self.job_options.get(&job).and_then(|options| options.priority);
        self.specs.get(&job).map(|spec| with_priority(spec, priority))
    }

    pub fn attempt(&self, job: JobId, attempt: u32) -> Option<&Attempt> {
        self.attempts.get(&(job, attempt))
    }

    /// The resource usage of an ended attempt, if its agent has reported it.
    pub fn attempt_usage(&self, job: JobId, attempt: u32) -> Option<&AttemptUsage> {
        self.attempt_usage.get(&(job, attempt))
    }

    /// The attempts of a job, oldest first.
    pub fn attempts(&self, job: JobId) -> impl DoubleEndedIterator<Item = &Attempt> {
        self.attempts.range((job, 0)..=(job, u32::MAX)).map(|(_, attempt)| attempt)
    }

    /// Jobs that were submitted before a position (log index and offset), newest first.
    pub fn jobs_newest_first(&self, before: Option<(u64, u32)>) -> impl Iterator<Item = &Job> {
        let before = before.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        let range = (std::ops::Bound::Unbounded, before);
        self.indexes.submitted.range(range).rev().filter_map(|(_, id)| self.jobs.get(id))
    }

    /// Pending jobs in the order of the queue: by priority, then by age. Jobs in backoff follow, ordered by the end of
    /// their backoff, and then jobs that wait for their start time. Held jobs are not in the queue.
    pub fn pending(&self) -> impl Iterator<Item = &Job> {
        let mut walk = self.indexes.queue.walk();
        let queued = iter::from_fn(move || {
            let (order, class) = walk.next()?;
            // A walk returns only the first job of each class, unless it is asked for the next one.
            walk.continue_class((order, class));
            Some(order)
        });

        let waiting = self.indexes.backoff.iter().map(|(_, position)| position).chain(&self.indexes.deferred);
        let waiting = waiting.filter_map(|position| self.submitted_at_position(*position));
        queued.filter_map(|order| self.queued_job(order)).chain(waiting)
    }

    /// Whether a job is a **filler**: it has a negative priority, and its live attempt may be preempted or, if the job
    /// waits, its next attempt. `spec` must come from [`State::spec`].
    pub fn is_filler(&self, job: &Job, spec: &JobSpec) -> bool {
        // The members of a gang count its rounds.
        spec.preemptible && self.gang_members(job.id).next().unwrap_or(job).is_filler(spec, spec.priority)
    }

    /// [`State::is_filler`] for a job at this queue position. Decodes the spec only if the priority is negative.
    pub fn is_filler_at(&self, job: &Job, (priority, ..): QueuePosition) -> bool {
        priority.0 < 0 && self.spec(job.id).is_some_and(|spec| self.is_filler(job, &spec))
    }

    /// The job at a queue position. It is looked up by the log position of its submission or, if it was held, of its
    /// last release.
    pub fn queued_job(&self, (_, index, offset): QueuePosition) -> Option<&Job> {
        let released = || self.indexes.released.get(&(index, offset)).and_then(|id| self.jobs.get(id));
        self.submitted_at_position((index, offset)).or_else(released)
    }

    pub fn submitted_at_position(&self, position: (u64, u32)) -> Option<&Job> {
        let plain = self.indexes.submitted.get(&position);
        plain.or_else(|| self.indexes.tasks.get(&position)).and_then(|id| self.jobs.get(id))
    }

    /// The live attempts on a worker, whichever session owns them.
    pub fn live_attempts(&self, worker: WorkerId) -> impl Iterator<Item = &Attempt> {
        self.indexes
            .live
            .range((worker, JobId(0), 0)..=(worker, JobId(u128::MAX), u32::MAX))
            .filter_map(|(&(_, job, attempt), _)| self.attempt(job, attempt))
    }

    /// All live attempts, ordered by worker.
    pub fn all_live_attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.indexes.live.keys().filter_map(|&(_, job, attempt)| self.attempt(job, attempt))
    }

    pub fn worker(&self, worker: WorkerId) -> Option<&Worker> {
        self.workers.get(&worker)
    }

    /// All workers, including those that are terminated or removed.
    pub fn workers(&self) -> impl DoubleEndedIterator<Item = &Worker> {
        self.workers.iter().map(|(_, worker)| worker)
    }

    /// Workers that are neither terminated nor removed.
    pub fn known_workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers().filter(|worker| worker.state != WorkerState::Terminated && worker.removed_at.is_none())
    }

    /// The position of the newest dropped event. All kept events come after it.
    pub fn newest_dropped_event(&self) -> EventPosition {
        self.meta.get(&()).map_or_else(EventPosition::default, |meta| meta.dropped)
    }

    /// The position of the newest event. If there are no events, the default position, which comes before all events.
    pub fn newest_event(&self) -> EventPosition {
        self.events.newest().unwrap_or_default()
    }

    /// Events after a position, oldest first, as far as this node has applied the log.
    ///
    /// # Errors
    /// If some of these events were already dropped.
    pub fn events_after(
        &self,
        position: EventPosition,
    ) -> Result<impl Iterator<Item = EventRecord> + '_, EventsCompacted> {
        let newest_dropped = self.newest_dropped_event();
        if position < newest_dropped {
            return Err(EventsCompacted { newest_dropped });
        }
        Ok(self.events.after(position))
    }

    /// Numbers of jobs and attempts. Costs O(1).
    pub fn counts(&self) -> Counts {
        self.indexes.counts
    }

    /// The jobs whose backoff has ended by `now`, the leader's time. They are not in the queue yet, because the state's
    /// time advances only with the next log entry.
    pub fn backoff_ended(&self, now: Millis) -> BTreeMap<QueuePosition, JobClass> {
        let due = self.indexes.backoff.iter().take_while(|(until, _)| *until <= now).take(MAX_BACKOFF_ENDED);
        due.filter_map(|&(_, position)| {
            let job = self.submitted_at_position(position)?;
            let spec = self.spec(job.id)?;
            Some((self.queue_position(job, &spec), class_of(job, &spec, self.job_options(job.id))))
        })
        .collect()
    }

    /// When the next backoff ends.
    pub fn next_backoff(&self) -> Option<Millis> {
        self.indexes.backoff.get_min().map(|&(until, _)| until)
    }
}

/// Digests of the payload files that rows refer to. A digest is repeated for each row that refers to it.
pub fn payload_digests(state: &State) -> impl Iterator<Item = [u8; 32]> + '_ {
    let digest = |body: &Body| match body {
        Body::Payload { digest, .. } => Some(*digest),
        Body::Inline(_) => None,
    };

    let of_specs = state.specs.payload_digests();
    let of_entries = state.entries.iter().filter_map(move |(_, entries)| digest(&entries.body));
    let of_schedules = state.scheduled_work.iter().filter_map(move |(_, work)| digest(&work.body));
    let of_templates = state.template_versions.iter().filter_map(move |(_, version)| digest(&version.file));
    let of_pipelines = state.pipeline_files.iter().filter_map(move |(_, file)| digest(&file.body));
    of_specs.chain(of_entries).chain(of_pipelines).chain(of_schedules).chain(of_templates)
}

/// Applies a priority that was changed after submission.
fn with_priority(spec: JobSpec, priority: Option<i32>) -> JobSpec {
    JobSpec { priority: priority.unwrap_or(spec.priority), ..spec }
}
