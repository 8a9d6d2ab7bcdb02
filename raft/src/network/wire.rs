//! The messages between nodes, inside `RaftMessage.payload`. Their structs are frozen: see [`crate::codec`].

use bytes::Bytes;
use hodei_state::outcome::Outcome;
use serde::{Deserialize, Serialize};

use crate::codec::{EntryV1, LogIdV1, StoredMembershipV1, VoteV1};

/// Log entries from the leader. Without entries, this is a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendRequestV1 {
    /// The leader's vote.
    pub vote: VoteV1,
    /// The entry just before `entries`.
    pub prev: Option<LogIdV1>,
    /// Consecutive log entries.
    pub entries: Vec<EntryV1>,
    /// The last committed entry.
    pub commit: Option<LogIdV1>,
}

/// The follower's answer to one request. Answers have the order of the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendResponseV1 {
    /// The follower's log is durable and matches the leader's up to this entry.
    Matched(Option<LogIdV1>),
    /// The follower does not have this entry.
    Conflict(LogIdV1),
    /// The follower has voted in a later term.
    HigherVote(VoteV1),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequestV1 {
    /// The candidate's vote.
    pub vote: VoteV1,
    /// The last entry of the candidate's log.
    pub last: Option<LogIdV1>,
    /// Whether this election is part of a leadership transfer. If so, the leader's lease does not block the vote.
    pub transfer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteResponseV1 {
    /// The voter's vote after it saw the request.
    pub vote: VoteV1,
    pub granted: bool,
    /// The last entry of the voter's log.
    pub last: Option<LogIdV1>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferRequestV1 {
    /// The leader asks its successor to stand for election now.
    Stand {
        /// The leader's vote.
        from: VoteV1,
        /// The successor.
        to: u64,
        /// The last entry of the leader's log.
        last: Option<LogIdV1>,
    },
    /// A node asks the leader to transfer its leadership.
    HandOver {
        /// The successor. If `None`, the leader chooses one.
        to: Option<u64>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferResponseV1 {
    /// The transfer has begun.
    Accepted,
    /// The receiver's vote is no longer the leader's.
    VoteChanged {
        /// The vote in the request.
        expected: VoteV1,
        /// The receiver's vote.
        actual: VoteV1,
    },
    /// The receiver's log is not durable up to the end of the leader's log.
    LogNotFlushed {
        /// The last entry in the request.
        expected: Option<LogIdV1>,
        /// The last durable entry of the receiver.
        actual: Option<LogIdV1>,
    },
    /// This node does not lead.
    NotLeader {
        /// The leader, if known.
        leader: Option<u64>,
    },
    /// The transfer is impossible.
    Refused(String),
}

/// Identifies a snapshot file. Files of one node with the same id have the same bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotIdV1 {
    /// The last entry in the snapshot.
    pub last: Option<LogIdV1>,
    /// Size of the file in bytes.
    pub len: u64,
    /// CRC32C of the last bytes of the file, which contain the last rows and the number of rows.
    pub tail: u32,
}

/// Asks the receiver how much of a snapshot it already has, and which payloads it lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetRequestV1 {
    pub id: SnapshotIdV1,
    /// SHA-256 of each payload that the snapshot refers to.
    pub digests: Vec<[u8; 32]>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetResponseV1 {
    /// Offset in the file from which to send.
    pub offset: u64,
    /// Positions in the request's `digests` of the payloads that the receiver lacks.
    pub missing: Vec<u32>,
}

/// A part of a snapshot. The order is one `Begin`, then `File` parts from the offset on, then `Payload` parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotPartV1 {
    /// The first part.
    Begin {
        /// The leader's vote.
        vote: VoteV1,
        id: SnapshotIdV1,
        membership: StoredMembershipV1,
    },
    /// Bytes of the snapshot file.
    File {
        /// Offset of `bytes` in the file. Parts must be consecutive.
        offset: u64,
        /// CRC32C of `bytes`.
        crc: u32,
        /// At most 1 MiB.
        bytes: Bytes,
    },
    /// Bytes of a payload. All parts of one payload come before the next payload.
    Payload {
        /// Digest of the whole payload.
        digest: [u8; 32],
        /// Offset of `bytes` in the payload. Parts must be consecutive.
        offset: u64,
        /// Size of the whole payload in bytes.
        len: u64,
        /// At most 1 MiB.
        bytes: Bytes,
    },
}

/// The receiver's answer after it has installed the snapshot, or refused it because of a higher vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotResponseV1 {
    /// The receiver's vote.
    pub vote: VoteV1,
}

/// Commands that a follower forwards to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardRequestV1 {
    /// The commands. Each gets its own answer, in any order.
    pub commands: Vec<ForwardedV1>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedV1 {
    /// Id of the command, chosen by the sender.
    pub id: u64,
    /// Time in milliseconds after which the sender no longer waits.
    pub timeout_ms: u64,
    /// The encoded command, see [`crate::codec::encode_command`].
    pub command: Bytes,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardResponseV1 {
    /// Pairs of the command's id and the answer.
    pub answers: Vec<(u64, ForwardAnswerV1)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardAnswerV1 {
    /// The command was applied.
    Done {
        /// The log entry that contains the command.
        at: LogIdV1,
        outcome: Outcome,
    },
    /// This node certainly did not append the command.
    NotDone(NotDoneV1),
    /// The command may have been appended.
    Unknown(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotDoneV1 {
    /// The leader has not heard from a majority.
    NoQuorum(String),
    /// This node does not lead, or is not ready yet.
    NoLeader,
    Overloaded,
    Stopped,
    /// This node cannot read the command.
    Malformed(String),
}

/// Asks the leader for a read index. Has no fields, because only the time of the request matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRequestV1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadResponseV1 {
    /// The read index. A node that has applied this entry has every write that was acknowledged before the request.
    Index(LogIdV1),
    /// This node does not lead, or no majority confirmed it as the leader.
    NotConfirmed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequestV1 {
    /// Lowest index of the hashes to return.
    pub hashes_from: u64,
}

/// A node's clock and replication progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResponseV1 {
    /// The node's wall clock in milliseconds since the epoch.
    pub wall_clock: u64,
    /// The last entry that the node has applied.
    pub applied: Option<LogIdV1>,
    /// The feature level. Compare hashes only between nodes of the same level.
    pub feature_level: u32,
    /// Pairs of an index and the hash of the state at that index, oldest first.
    pub hashes: Vec<(u64, u128)>,
}
