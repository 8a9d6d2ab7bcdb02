//! The notes: everything in a history that is not an operation of a client.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    operation::{AttemptView, Capacity, JobState, JobView},
    training::Training,
};

/// Something that was observed or done. "The process" is the field `proc` of the record, "the key" its field `key`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", content = "val", rename_all = "snake_case")]
pub enum Note {
    /// Describes the run. Occurs once.
    Run(Run),
    /// The nodes that must serve from now on.
    Cluster(Members),
    /// The resources that a worker has from now on; the key is the worker's id.
    Worker(Capacity),
    /// A fault begins or ends; the key is the same in both notes.
    Fault(Fault),
    /// A file of a stopped node was damaged; the key tells damages apart.
    Damage(Damage),
    /// What the node did about the damage; the key is that of the damage.
    DamageEnd(DamageEnd),
    /// The status that a node reports. The record names the node.
    Poll(Poll),
    /// A message of a stream that watches a job; the key is the job.
    Watched(JobView),
    /// The process opens a stream of events, or resumes its stream, perhaps on another node.
    Subscribe(Subscribe),
    /// An event that the process's stream delivered; the key is the job, if the event is about one.
    Event(Event),
    /// The process's stream has delivered all matching events up to this position.
    Through(StreamProgress),
    /// A mark that a witnessed job wrote; the key is the job, and the time is that of the mark.
    Witness(Mark),
    /// The process begins to read the log of an attempt, or resumes it, perhaps on another node; the key is the job.
    LogFrom(LogFrom),
    /// The next part of a log that the process has read.
    Log(LogPart),
    /// The node told the process that the attempt's log ends here.
    LogEnd(LogEnd),
    /// The process has finished with a log: it has read the whole log from one node (`node`), or has given up.
    LogRead(LogRead),
    /// A step in the life of a pipeline that passes files; the key is the pipeline.
    Flow(Flow),
    /// A checkpoint is written, saved, restored or read; the key is the job.
    Training(Training),
    /// The processes, directories and other things of jobs that were found on the machine.
    Inventory(Inventory),
    /// A failure that the driver of the run noticed.
    Violation(Violation),
    /// The end of a run: how many records each file has. Nothing is recorded after it.
    Seal(Seal),
}

/// See [`Note::Run`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Run {
    pub scenario: String,
    pub seed: u64,
    /// The names of the checkers that this run must exercise. If one has nothing to examine, the verdict is unknown.
    pub requires: Vec<String>,
    /// The promises that this run must test, such as `S8`. If the history does not exercise one, the verdict is
    /// unknown.
    pub promises: Vec<String>,
    /// How long a client waits for an answer.
    pub deadline_ms: u64,
    /// How many operations must succeed at least.
    pub least_operations: usize,
    /// Kinds of fault that must occur.
    pub least_faults: Vec<String>,
    /// Whether a fault must hit the leader.
    pub hits_leader: bool,
    pub changes_leader: bool,
    /// The kinds of item that an inventory must find while jobs run. If this is empty, they are processes and
    /// directories.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub inventories: Vec<String>,
    /// Whether the history must end with a [`Seal`]. If the seal is missing, the history was cut off.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sealed: bool,
}

/// See [`Note::Cluster`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Members {
    pub nodes: Vec<u64>,
}

/// See [`Note::Fault`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// The planned kind of fault, such as `isolate_leader`.
    pub kind: String,
    /// The kind that was injected instead, if this machine does not support the planned kind.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub instead: String,
    pub phase: Phase,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<String>,
    /// Nodes that have no majority while the fault lasts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub minority: Vec<u64>,
    /// The effect that checkers must take into account.
    #[serde(default, skip_serializing_if = "Effect::is_other")]
    pub effect: Effect,
    /// The affected nodes stay away as long as the fault lasts, and the others must work without them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub permanent: bool,
    /// The fault had no effect, such as a failpoint that no process reached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missed: bool,
    /// The fault may lose acknowledged jobs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_lose: bool,
    /// The parameters of the fault as text, for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

impl Fault {
    /// The kind of fault that was actually injected.
    pub fn actual_kind(&self) -> &str {
        if self.instead.is_empty() { &self.kind } else { &self.instead }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The fault begins. A fault without a duration has a `begin` and an `end` at the same time.
    Begin,
    /// The fault is healed.
    End,
}

/// The effects of a fault that checkers must take into account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// The fault has no effect that checkers treat specially.
    #[default]
    Other,
    /// Whole machines are frozen, with the jobs on them (`workers`).
    Freeze,
    /// One node is cut off in one direction only.
    OneWay,
    /// Nodes are cut off from clients, too. Connections break, and clients notice that only when they use them.
    Unplugged,
    /// Messages of clients are delayed, too. An answer that a node sends in time may arrive after the deadline.
    Delayed,
    /// The fault is never healed. No time bound holds, but work must continue.
    Lasting,
}

impl Effect {
    fn is_other(&self) -> bool {
        *self == Self::Other
    }
}

/// See [`Note::Damage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Damage {
    /// The path below the node's data directory.
    pub file: String,
    /// The kind of damage: `flip`, `truncate`, `zero` or `stale`.
    pub how: String,
    /// The offset of the damage in the file.
    #[serde(default)]
    pub offset: u64,
}

/// See [`Note::DamageEnd`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DamageEnd {
    /// How the node reacted, as the driver saw it.
    pub class: DamageClass,
    /// The exit code, if the node ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// The error code that the node printed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
}

/// How a node reacted to damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DamageClass {
    /// The node serves, with the same state as the others.
    Repaired,
    /// The node runs, but neither votes nor serves.
    Quarantined,
    Exited,
    /// The node serves, and may serve wrong data.
    Silent,
}

/// See [`Note::Poll`]. Fields that the node does not report have their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Poll {
    /// How often the node's process was started.
    pub start: u64,
    pub term: u64,
    /// The leader that the node knows of.
    pub leader: Option<u64>,
    /// The last entry of the node's log: term and index.
    pub last_log: Option<(u64, u64)>,
    /// The last entry that the node knows to be committed: term and index.
    pub committed: Option<(u64, u64)>,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The term of the last applied entry.
    pub applied_term: Option<u64>,
    /// The hash of the state after the last applied entry.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hash: String,
    /// The feature level of the state. Hashes can be compared only between equal levels.
    pub feature_level: u32,
}

/// The position of an event: the log index of its entry, and its number within the entry, from 0.
pub type EventPosition = (u64, u32);

/// See [`Note::Subscribe`]. An absent or empty filter lets everything through.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Subscribe {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<EventPosition>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
    /// Only events of these kinds or groups of kinds, such as `job`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kinds: Vec<String>,
}

/// See [`Note::Event`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// The event's position in the log of events.
    pub at: EventPosition,
    /// The kind of event, such as `job_submitted` or `worker_drained`.
    pub kind: String,
    /// The number of the job's attempt; 0 if the event is about no attempt.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub attempt: u32,
    /// The worker that the event is about.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub worker: String,
    /// The state in which the job ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<JobState>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_zero(value: &u32) -> bool {
    *value == 0
}

/// See [`Note::Through`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StreamProgress {
    /// The position up to which the stream is complete.
    pub at: EventPosition,
}

/// See [`Note::Witness`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mark {
    pub mark: MarkKind,
    /// The number of the attempt that wrote this mark.
    pub attempt: u32,
    pub fence: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub worker: String,
    /// How many lines the attempt had printed when it wrote this mark.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lines: Option<u64>,
    /// Whether the attempt runs in a warm process that has run an earlier attempt.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reused: bool,
}

/// The kinds of mark that a witnessed job writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MarkKind {
    /// The attempt begins.
    Start,
    /// The attempt still runs.
    Beat,
    /// The attempt is done.
    End,
}

/// See [`Note::LogFrom`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogFrom {
    pub attempt: u32,
    /// The first sequence number that the reader asked for.
    pub sequence: u64,
    /// Whether the reader pauses on purpose. Checkers then ignore when it gets the log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub slow: bool,
}

/// See [`Note::Log`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogPart {
    pub attempt: u32,
    /// The sequence number of the first entry.
    pub sequence: u64,
    pub part: Part,
}

/// Consecutive entries of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Part {
    /// Consecutive seeded lines with correct checksums (see `history::seeded`).
    Lines {
        /// The output stream: 1 for stdout, 2 for stderr.
        stream: u32,
        /// The number of the first line. Each stream counts from 0.
        first: u64,
        count: u64,
    },
    /// A gap record, which stands for lost lines.
    Gap {
        /// How many lines are lost; 0 if the number is unknown.
        lost: u64,
    },
    /// The agent's line about a freeze or a thaw.
    Remark,
    /// An entry that is not a seeded line of this attempt, or a corrupt line.
    Damaged {
        /// The beginning of the entry.
        text: String,
    },
}

/// See [`Note::LogEnd`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogEnd {
    pub attempt: u32,
    /// Whether the reader was told that the log is complete.
    pub complete: bool,
    /// The attempt was lost, so the cluster does not know how much it printed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// Nodes that have parts of the log and could not be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<u64>,
    /// The reader was told that all `missing` nodes have left the cluster for good.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gone: bool,
    /// How many lines at the end of the log were lost with the `missing` nodes, as the reader was told.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entries_lost: Option<u64>,
}

/// See [`Note::LogRead`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogRead {
    pub attempt: u32,
    /// Why the log could not be read to its end. Absent if it could.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// See [`Note::Flow`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Flow {
    /// The pipeline was acknowledged.
    Submitted {
        asked_ns: u64,
        /// How many outputs of the pipeline are read.
        outputs: usize,
        /// Whether retention must keep the outputs readable. That is so if there is an archive, or no retention.
        is_kept: bool,
        /// The id of the pipeline's array.
        #[serde(default)]
        array: String,
        /// The ids of the array's dependency, of its dependent, and then of its tasks.
        #[serde(default)]
        jobs: Vec<String>,
    },
    /// A task of the pipeline's array has ended. Tasks have no events, so this note records the worker
    /// of each attempt.
    TaskEnded { task: String, attempts: Vec<AttemptView> },
    /// The owner is about to remove the pipeline, so its outputs may be missing from now on.
    Released,
    /// An output was read. `is_last` marks the final reads at the end of the run, which must succeed.
    Read { output: String, expected: String, found: Found, is_last: bool },
}

/// The answer to a read of an output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Found {
    /// The text, or a summary of the files.
    Content(String),
    Removed,
    /// The last error before the client gave up.
    Error(String),
}

/// See [`Note::Inventory`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Inventory {
    pub found: Vec<InventoryItem>,
    /// Attempts (`job/attempt`) that still run, according to the cluster.
    pub live: Vec<String>,
    /// Whether the inventory was taken while jobs ran. Such an inventory only proves that the search finds items, so
    /// its items do not count as leftovers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub busy: bool,
}

/// Something on the machine that belongs to an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InventoryItem {
    /// `process`, `directory`, `watchdog`, `guardian`, `cgroup` or `container`.
    pub what: String,
    /// The item's process id or name.
    pub id: String,
    /// The attempt (`job/attempt`) that owns the item. Empty if the owner is unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
}

impl InventoryItem {
    /// The kinds of item that every running attempt has. If [`Run::inventories`] is empty, only the first two are
    /// expected.
    pub(crate) const KINDS: [&str; 4] = ["process", "directory", "watchdog", "guardian"];
}

/// See [`Note::Violation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Violation {
    pub what: String,
}

/// See [`Note::Seal`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Seal {
    /// How many records each file has. The seal itself counts, too.
    pub files: BTreeMap<String, usize>,
}
