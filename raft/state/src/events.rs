//! The newest events of the cluster, in the order of the log. Readers can follow them, and resume after the last event
//! that they have seen.
//!
//! Events are part of the state: `apply` writes them, so every node stores the same events at the same positions. The
//! position of an event is the log index of its entry and its number among the events of that entry.
//!
//! # Storage
//!
//! Submissions must stay cheap, so many events share a row. A row is filled with events, across log entries, until the
//! next one does not fit. Each event stores only the differences of its index and time from those of the event before
//! it. The newest row is open: events are appended to it in place, and it is hashed only when it is full or when its
//! hash is needed. The division into rows depends only on the log, never on when a node was restarted or asked for a
//! hash.
//!
//! At least the newest [`KEPT`] events are kept; whole rows are dropped, so there can be a few more. The position of
//! the newest dropped event is stored, so that a reader gets an error exactly if it has missed events.

use std::{ops::Bound, sync::Arc};

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::{
    codec::{self, CodecError, MAX_ROW},
    ids::{Caller, JobId, KeyId, Millis, NodeId, PipelineId, Role, SessionId, TokenId, WallTime, WorkerId},
    job::{JobState, Reason, StartFailure, TakenBack},
    provider::{Failure, ProviderState},
    row_key::RowKey,
    schedule::RunResult,
    table::{Dirty, TWICE, hash_row, start},
};

/// Minimum number of events that are kept. It must be the same on all nodes.
pub const KEPT: u64 = 20_000;

/// The position of an event. Positions are ordered like the events: by log index, then by offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EventPosition {
    /// Log index.
    pub index: u64,
    /// Number of the event within its log entry: 0, 1, 2 …
    pub offset: u32,
}

/// An event with its position and time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Occurred {
    /// The position of the event. A reader resumes after it.
    pub position: EventPosition,
    /// The stamp of its entry.
    pub at: Millis,
    pub event: Event,
}

/// The kinds of events. An event does not repeat what can be looked up in the state, so that it stays small. New kinds
/// go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The cluster was initialised.
    ClusterInitialised,
    /// A node enrolled. The event [`Event::TokenUsed`] of the same entry names the token.
    NodeJoined { node: NodeId },
    /// A node started and reported its address.
    NodeStarted { node: NodeId },
    /// A node was removed for good.
    NodeRemoved { node: NodeId, by: Caller },
    /// The cluster's feature level was raised.
    FeatureLevelRaised { level: u32, by: Caller },
    /// A token was created.
    TokenCreated { token: TokenId, role: Role, by: Caller },
    /// A token was used to register a party.
    TokenUsed { token: TokenId, issued: Caller },
    /// A token was revoked.
    TokenRevoked { token: TokenId, by: Caller },
    /// A job was submitted.
    JobSubmitted { job: JobId, by: Caller },
    /// A job was assigned to a worker.
    JobScheduled { job: JobId, attempt: u32, worker: WorkerId },
    /// The process of a job was reported to run.
    JobStarted { job: JobId, attempt: u32, worker: WorkerId },
    /// Somebody requested to cancel a job.
    JobCancelRequested { job: JobId, by: Caller },
    /// An attempt's lease expired. The next event says what happened to the job.
    AttemptLost { job: JobId, attempt: u32, worker: WorkerId },
    /// An attempt ended, and the job is in the queue again.
    JobRequeued { job: JobId, attempt: u32, worker: WorkerId, end: End },
    /// A job ended. `worker` is `None` if the job was not assigned when it ended.
    JobEnded { job: JobId, attempt: u32, worker: Option<WorkerId>, state: JobState, end: End },
    /// Finished jobs were removed.
    JobsRemoved { jobs: u32, by: Caller },
    /// A new agent process took over its worker.
    WorkerRegistered { worker: WorkerId, session: SessionId },
    /// A worker's stream was connected to this node.
    WorkerAttached { worker: WorkerId, node: NodeId },
    /// A worker's stream broke.
    WorkerDetached { worker: WorkerId },
    /// A worker's agent process ended its session.
    WorkerClosed { worker: WorkerId },
    /// A worker is being drained.
    WorkerDrained { worker: WorkerId, by: Caller, deadline: Option<Millis>, requeue: bool },
    /// The deadline of a worker's drain has passed. Its live attempts are taken back.
    WorkerDrainOverdue { worker: WorkerId },
    /// A worker is no longer drained.
    WorkerUndrained { worker: WorkerId, by: Caller },
    /// A worker was removed for good.
    WorkerRemoved { worker: WorkerId, by: Caller, force: bool },
    /// A worker is set aside because it lost this many sessions and attempts, or it stays set aside for longer than
    /// before.
    WorkerSetAside { worker: WorkerId, until: Millis, sessions: u32, attempts: u32 },
    /// A worker is no longer set aside: the time is over (`by` is `None`), or somebody ended it early.
    WorkerSetAsideEnded { worker: WorkerId, by: Option<Caller> },
    /// An attempt is preempted for a job of higher priority.
    JobPreempted { job: JobId, attempt: u32, worker: WorkerId, for_job: JobId },
    /// An attempt was given this version of a secret.
    SecretUsed { job: JobId, attempt: u32, worker: WorkerId, name: String, version: u64 },
    /// A node lost Raft data and continues under a new id.
    NodeReplaced { node: NodeId, replacement: NodeId },
    /// A node continues alone, because all others were lost for good. What only the lost nodes knew is lost too.
    ClusterRecovered { survivor: NodeId },
    /// A user or an administrator was revoked. Level 2, like all variants below.
    PersonRevoked { person: Caller, by: Caller },
    /// A provider was added or changed.
    ProviderPut { name: String, by: Caller },
    /// Somebody said whether a provider may make workers.
    ProviderStateSet { name: String, state: ProviderState, by: Caller },
    /// An engine fails, or works again (`failure` is `None`).
    ProviderHealth { name: String, failure: Option<Failure> },
    /// A provider was removed.
    ProviderRemoved { name: String, by: Caller },
    /// A pool was added or changed.
    PoolPut { name: String, by: Caller },
    /// A pool was removed.
    PoolRemoved { name: String, by: Caller },
    /// A worker is being made.
    WorkerWanted { worker: WorkerId, pool: String },
    /// A worker could not be made, or ended early.
    WorkerNotMade { worker: WorkerId, failure: Failure },
    /// A worker that the cluster made gets no more jobs and is removed.
    WorkerReleased { worker: WorkerId },
    /// A pipeline was created.
    PipelineCreated { pipeline: PipelineId, by: Caller },
    /// The first job of a pipeline was started.
    PipelineStarted { pipeline: PipelineId },
    /// A pipeline was cancelled.
    PipelineCancelled { pipeline: PipelineId, by: Caller },
    /// A job was held: it is not in the queue.
    JobHeld { job: JobId, by: Caller },
    /// A held job entered the queue.
    JobReleased { job: JobId, by: Caller },
    /// An API key was created.
    KeyCreated { key: KeyId, by: Caller },
    /// An API key was revoked.
    KeyRevoked { key: KeyId, by: Caller },
    /// A limit was set. Level 3, like all variants below.
    LimitPut { name: String, by: Caller },
    /// What was set of a limit was removed.
    LimitRemoved { name: String, by: Caller },
    /// Somebody changed the priority of a job.
    PriorityChanged { job: JobId, priority: i32, by: Caller },
    /// A schedule was added or replaced.
    SchedulePut { name: String, by: Caller },
    /// A schedule was removed.
    ScheduleRemoved { name: String, by: Caller },
    /// A schedule pauses, or goes on.
    SchedulePaused { name: String, paused: bool, by: Caller },
    /// What became of a schedule's run.
    ScheduleRan { name: String, at: WallTime, result: RunResult },
    /// A template got a version.
    TemplatePut { name: String, version: u32, by: Caller },
    /// A template was removed.
    TemplateRemoved { name: String, by: Caller },
}

/// Why an attempt ended, in short. The job's row has the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// The process exited with this code.
    Exited(i32),
    /// This signal ended the process.
    Signaled(i32),
    /// See [`Reason::OutOfMemory`].
    OutOfMemory,
    /// See [`Reason::WorkerLost`].
    WorkerLost,
    /// See [`Reason::NotProvisioned`].
    NotProvisioned,
    /// See [`Reason::Cancelled`].
    Cancelled,
    /// See [`Reason::Timeout`].
    Timeout,
    /// See [`Reason::CouldNotStart`].
    CouldNotStart(StartFailure),
    /// See [`Reason::TakenBack`].
    TakenBack(TakenBack),
    /// See [`Reason::Skipped`]. Whether a job that it needs has failed. Level 3.
    Skipped(bool),
    /// See [`Reason::OutputsMissing`]. Level 4.
    OutputsMissing,
}

impl From<&Reason> for End {
    fn from(reason: &Reason) -> Self {
        match reason {
            Reason::Exited { code } | Reason::ExitedAfterKill { code } => Self::Exited(*code),
            Reason::Signaled { signal } => Self::Signaled(*signal),
            Reason::OutOfMemory => Self::OutOfMemory,
            Reason::WorkerLost { .. } => Self::WorkerLost,
            Reason::NotProvisioned { .. } => Self::NotProvisioned,
            Reason::Cancelled { .. } => Self::Cancelled,
            Reason::Timeout { .. } => Self::Timeout,
            Reason::CouldNotStart { cause, .. } => Self::CouldNotStart(*cause),
            Reason::TakenBack { why, .. } => Self::TakenBack(*why),
            Reason::Skipped { failed } => Self::Skipped(failed.is_some()),
            Reason::OutputsMissing { .. } => Self::OutputsMissing,
        }
    }
}

impl Event {
    /// The job that the event is about.
    #[must_use]
    pub fn job(&self) -> Option<JobId> {
        match self {
            Self::JobSubmitted { job, .. }
            | Self::JobScheduled { job, .. }
            | Self::JobStarted { job, .. }
            | Self::JobCancelRequested { job, .. }
            | Self::AttemptLost { job, .. }
            | Self::JobRequeued { job, .. }
            | Self::JobPreempted { job, .. }
            | Self::SecretUsed { job, .. }
            | Self::JobHeld { job, .. }
            | Self::JobReleased { job, .. }
            | Self::PriorityChanged { job, .. }
            | Self::JobEnded { job, .. } => Some(*job),
            _ => None,
        }
    }

    /// The worker that the event is about.
    #[must_use]
    pub fn worker(&self) -> Option<WorkerId> {
        match self {
            Self::JobScheduled { worker, .. }
            | Self::JobStarted { worker, .. }
            | Self::AttemptLost { worker, .. }
            | Self::JobRequeued { worker, .. }
            | Self::WorkerRegistered { worker, .. }
            | Self::WorkerAttached { worker, .. }
            | Self::WorkerDetached { worker }
            | Self::WorkerClosed { worker }
            | Self::WorkerDrained { worker, .. }
            | Self::WorkerDrainOverdue { worker }
            | Self::WorkerUndrained { worker, .. }
            | Self::WorkerRemoved { worker, .. }
            | Self::WorkerSetAside { worker, .. }
            | Self::WorkerSetAsideEnded { worker, .. }
            | Self::JobPreempted { worker, .. }
            | Self::SecretUsed { worker, .. }
            | Self::WorkerWanted { worker, .. }
            | Self::WorkerNotMade { worker, .. }
            | Self::WorkerReleased { worker }
            | Self::TokenUsed { issued: Caller::Agent(worker), .. } => Some(*worker),
            Self::JobEnded { worker, .. } => *worker,
            _ => None,
        }
    }
}

/// Some of the requested events were already dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("events up to {}.{} are no longer retained", newest_dropped.index, newest_dropped.offset)]
pub struct Compacted {
    /// The position of the newest dropped event. A reader that resumes after this position misses nothing.
    pub newest_dropped: EventPosition,
}

/// A full row. No event is appended to it any more.
#[derive(Debug)]
struct Row {
    hash: u128,
    bytes: Box<[u8]>,
    count: u32,
}

/// The newest row, to which events are appended.
#[derive(Clone, Debug)]
struct OpenRow {
    /// The position of its first event.
    key: EventPosition,
    bytes: Vec<u8>,
    count: u32,
    /// Position and time of its newest event.
    newest: (EventPosition, Millis),
}

/// The table of events, stored as described in the module's text.
#[derive(Clone, Debug, Default)]
pub(crate) struct Events {
    /// Full rows, by the position of their first event.
    rows: OrdMap<EventPosition, Arc<Row>>,
    sum: u128,
    /// The newest row. Clones of the state share it until an event is appended.
    open: Option<Arc<OpenRow>>,
    kept: u64,
    /// The entry that is being applied.
    index: u64,
}

impl Events {
    /// Sets the log entry to which the following events belong.
    pub(crate) fn begin(&mut self, index: u64) {
        self.index = index;
    }

    /// Appends an event and drops the oldest rows if enough events remain. Returns the position of the newest dropped
    /// event, if any was dropped.
    pub(crate) fn append(&mut self, event: &Event, at: Millis, dirty: &mut Dirty) -> Option<EventPosition> {
        let index = self.index;
        let mut open = self.open.take().unwrap_or_else(|| Arc::new(self.reopen(index)));
        self.kept += 1;
        if Arc::make_mut(&mut open).push(index, at, event) {
            dirty.insert(row_key(open.key));
            self.open = Some(open);
            return None;
        }
        let mut next = OpenRow::new(open.following(index));
        let fits = next.push(index, at, event);
        debug_assert!(fits, "an event fits a row of its own");
        self.seal(&open);
        dirty.insert(row_key(next.key));
        self.open = Some(Arc::new(next));
        self.drop_oldest(dirty)
    }

    /// The row to which a rebuilt replica appends: its newest row, or a new one if there is none.
    fn reopen(&mut self, index: u64) -> OpenRow {
        let Some((key, row)) = self.rows.get_max().map(|(key, row)| (*key, Arc::clone(row))) else {
            return OpenRow::new(EventPosition { index, offset: 0 });
        };
        self.rows.remove(&key);
        self.sum = self.sum.wrapping_sub(row.hash);
        let Occurred { position, at, .. } = row.newest(key);
        OpenRow { key, bytes: row.bytes.to_vec(), count: row.count, newest: (position, at) }
    }

    /// Moves the open row to the full rows.
    fn seal(&mut self, open: &OpenRow) {
        let hash = hash_row(row_key(open.key), &open.bytes);
        self.sum = self.sum.wrapping_add(hash);
        let row = Row { hash, bytes: open.bytes.as_slice().into(), count: open.count };
        self.rows.insert(open.key, Arc::new(row));
    }

    fn drop_oldest(&mut self, dirty: &mut Dirty) -> Option<EventPosition> {
        let mut dropped = None;
        while let Some((key, row)) = self.rows.get_min() {
            let (key, row) = (*key, Arc::clone(row));
            if self.kept - u64::from(row.count) < KEPT {
                break;
            }
            dropped = Some(row.newest(key).position);
            self.sum = self.sum.wrapping_sub(row.hash);
            self.kept -= u64::from(row.count);
            self.rows.remove(&key);
            dirty.insert(row_key(key));
        }
        dropped
    }

    /// Loads a stored row. `None`: the row belongs to another table. An error says what is wrong with the row.
    pub(crate) fn load(&mut self, row: RowKey, bytes: &[u8]) -> Option<Result<(), String>> {
        let RowKey::Events(index, offset) = row else { return None };
        Some(self.load_events(EventPosition { index, offset }, bytes))
    }

    fn load_events(&mut self, key: EventPosition, bytes: &[u8]) -> Result<(), String> {
        let count = decode(key, bytes).map_err(|error| error.to_string())?.len();
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        if count == 0 {
            return Err(CodecError::Empty.to_string());
        }
        if self.rows.contains_key(&key) {
            return Err(TWICE.to_owned());
        }
        let hash = hash_row(row_key(key), bytes);
        self.sum = self.sum.wrapping_add(hash);
        self.kept += u64::from(count);
        self.rows.insert(key, Arc::new(Row { hash, bytes: bytes.into(), count }));
        Ok(())
    }

    /// The encoded rows from `from` on. `from` may be a row of any table.
    pub(crate) fn encoded_from(&self, from: RowKey) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
        let own = if let RowKey::Events(index, offset) = from { Some(EventPosition { index, offset }) } else { None };
        let first = self.rows.get_min().map(|(key, _)| row_key(*key));
        let sealed = start(own, first, from).map(|start| self.rows.range((start, Bound::Unbounded)));
        let sealed = sealed.into_iter().flatten().map(|(key, row)| (row_key(*key), row.bytes.to_vec()));
        let open = self.open.iter().map(|open| (row_key(open.key), open.bytes.clone()));
        sealed.chain(open.filter(move |(key, _)| *key >= from))
    }

    pub(crate) fn hash(&self) -> u128 {
        let open = self.open.as_ref().map_or(0, |open| hash_row(row_key(open.key), &open.bytes));
        self.sum.wrapping_add(open)
    }

    pub(crate) fn newest(&self) -> Option<EventPosition> {
        if let Some(open) = &self.open {
            return Some(open.newest.0);
        }
        let (key, row) = self.rows.get_max()?;
        Some(row.newest(*key).position)
    }

    pub(crate) fn kept(&self) -> u64 {
        self.kept
    }

    /// Events after a position, oldest first. The cost depends on the number of rows that are read.
    pub(crate) fn after(&self, position: EventPosition) -> impl Iterator<Item = Occurred> + '_ {
        // The row that holds the position begins at or before it.
        let first = self.rows.range(..=position).next_back().map_or(position, |(key, _)| *key);
        let sealed = self.rows.range(first..).map(|(key, row)| (*key, &row.bytes[..]));
        let rows = sealed.chain(self.open.iter().map(|open| (open.key, &open.bytes[..])));
        let events = rows.flat_map(|(key, bytes)| decode(key, bytes).expect("only rows that decode are kept"));
        events.skip_while(move |occurred| occurred.position <= position)
    }
}

impl Row {
    fn newest(&self, key: EventPosition) -> Occurred {
        let mut events = decode(key, &self.bytes).expect("only rows that decode are kept");
        events.pop().expect("a row holds an event")
    }
}

impl OpenRow {
    fn new(key: EventPosition) -> Self {
        Self { key, bytes: codec::begin(), count: 0, newest: (key, Millis(0)) }
    }

    /// The position that the next event of this entry gets. Log indexes never fall. If one did, its event would be
    /// counted as part of the newest entry.
    fn following(&self, index: u64) -> EventPosition {
        let (newest, _) = self.newest;
        if self.count == 0 {
            self.key
        } else if index > newest.index {
            EventPosition { index, offset: 0 }
        } else {
            EventPosition { index: newest.index, offset: newest.offset.saturating_add(1) }
        }
    }

    /// Appends an event. Returns `false` if the row is full.
    fn push(&mut self, index: u64, at: Millis, event: &Event) -> bool {
        let position = self.following(index);
        let (newest, then) = self.newest;
        if self.count == 20 && crate::armed!("bug::event-skipped") {
            self.newest = (position, at.max(then));
            self.count += 1;
            return true;
        }
        let end = self.bytes.len();
        codec::append(&mut self.bytes, &(position.index - newest.index, at.0.saturating_sub(then.0)));
        codec::append(&mut self.bytes, event);
        if self.bytes.len() > MAX_ROW {
            self.bytes.truncate(end);
            return false;
        }
        self.newest = (position, at.max(then));
        self.count += 1;
        true
    }
}

fn row_key(key: EventPosition) -> RowKey {
    RowKey::Events(key.index, key.offset)
}

fn decode(key: EventPosition, bytes: &[u8]) -> Result<Vec<Occurred>, CodecError> {
    let mut rest = codec::body(bytes)?;
    let mut events: Vec<Occurred> = Vec::new();
    let (mut position, mut at) = (key, Millis(0));
    while !rest.is_empty() {
        let (entries, millis): (u64, u64) = codec::next(&mut rest)?;
        at = at.plus(millis);
        position = match entries {
            _ if events.is_empty() => key,
            0 => EventPosition { offset: position.offset.saturating_add(1), ..position },
            more => EventPosition { index: position.index.saturating_add(more), offset: 0 },
        };
        events.push(Occurred { position, at, event: codec::next(&mut rest)? });
    }
    Ok(events)
}

#[cfg(test)]
mod tests;
