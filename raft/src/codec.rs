//! Encodes everything that this crate stores or sends: a version byte, then bincode of a frozen struct of this crate.
//!
//! bincode does not describe its data, so never change a struct that was ever written: add a new version. openraft's
//! own types never reach a disk or the wire; all conversions are here. Decoding checks that every byte was used, and
//! allocates no more memory than the input justifies.
//!
//! A batch of commands ([`encode_batch`]) is the data of one log entry. Each command is encoded once, by the node that
//! received it from the client ([`encode_command`]). Joining commands to a batch copies their bytes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use hodei_state::{command::Envelope, ids::Millis};
use openraft::{EntryPayload, Membership, StoredMembership, alias::StoredMembershipOf};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::types::{Batch, Entry, LogId, TypeConfig, Vote};

/// Version byte of all existing records and messages.
pub const VERSION: u8 = 1;

/// Maximum decoded size of a record or message, in bytes.
pub const LIMIT: usize = 256 << 20;

/// Initial size of an encoding buffer. It suffices for most records, not counting their bulk data.
const INITIAL_CAPACITY: usize = 256;

/// Why bytes cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// There are no bytes.
    #[error("empty record")]
    Empty,
    /// A later version wrote the bytes.
    #[error("record of version {0}, which this binary does not know")]
    Version(u8),
    /// The bytes are damaged or have another structure.
    #[error("malformed record: {0}")]
    Malformed(String),
    /// Bytes are left after the content.
    #[error("{0} bytes are left over after the record")]
    Trailing(usize),
}

impl From<DecodeError> for std::io::Error {
    fn from(error: DecodeError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<LIMIT>()
}

/// Encodes `value` as a version byte and bincode.
///
/// # Panics
/// If `value` cannot be serialized, which no type of this crate allows.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    encode_with_capacity(value, 0)
}

/// Like [`encode`], but reserves space for `bulk_bytes` of bulk data, such as the commands of log entries.
pub fn encode_with_capacity<T: Serialize>(value: &T, bulk_bytes: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(INITIAL_CAPACITY + bulk_bytes);
    out.push(VERSION);
    bincode::serde::encode_into_std_write(value, &mut out, config()).expect("own records serialize into memory");
    out
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (&version, rest) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if version != VERSION {
        return Err(DecodeError::Version(version));
    }

    let (value, used) =
        bincode::serde::decode_from_slice(rest, config()).map_err(|e| DecodeError::Malformed(e.to_string()))?;
    if used != rest.len() {
        return Err(DecodeError::Trailing(rest.len() - used));
    }
    Ok(value)
}

/// Encodes one command for other nodes and for the log, as a batch of one in the encoding of `hodei_state`.
pub fn encode_command(envelope: &Envelope) -> Bytes {
    hodei_state::command::encode_batch(std::slice::from_ref(envelope)).into()
}

pub fn decode_command(bytes: &[u8]) -> Result<Envelope, DecodeError> {
    let mut batch =
        hodei_state::command::decode_batch(bytes).map_err(|error| DecodeError::Malformed(error.to_string()))?;
    match (batch.pop(), batch.is_empty()) {
        (Some(envelope), true) => Ok(envelope),
        _ => Err(DecodeError::Malformed("expected exactly one command".to_owned())),
    }
}

/// Encodes the data of one log entry: a version byte, then each encoded command after its length (u32, little endian).
pub fn encode_batch<'a>(commands: impl Iterator<Item = &'a Bytes>, bytes: usize, count: usize) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + bytes + 4 * count);
    out.put_u8(VERSION);
    for command in commands {
        out.put_u32_le(u32::try_from(command.len()).expect("a command is smaller than 4 GiB"));
        out.put_slice(command);
    }
    out.freeze()
}

pub fn decode_batch(bytes: &[u8]) -> Result<Vec<Envelope>, DecodeError> {
    let (&version, mut rest) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if version != VERSION {
        return Err(DecodeError::Version(version));
    }

    let mut commands = Vec::with_capacity(count_commands(rest));
    while !rest.is_empty() {
        let (len, tail) = rest.split_first_chunk::<4>().ok_or(DecodeError::Trailing(rest.len()))?;
        let len = u32::from_le_bytes(*len) as usize;
        let (command, tail) = tail.split_at_checked(len).ok_or(DecodeError::Trailing(tail.len()))?;
        commands.push(decode_command(command)?);
        rest = tail;
    }
    Ok(commands)
}

/// Counts the commands of a batch by their length prefixes, without validating them.
fn count_commands(mut rest: &[u8]) -> usize {
    let mut count = 0;
    while let Some((len, tail)) = rest.split_first_chunk::<4>() {
        count += 1;
        rest = tail.get(u32::from_le_bytes(*len) as usize..).unwrap_or_default();
    }
    count
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogIdV1 {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    pub index: u64,
}

impl From<LogId> for LogIdV1 {
    fn from(id: LogId) -> Self {
        Self { term: **id.committed_leader_id(), index: id.index() }
    }
}

impl From<LogIdV1> for LogId {
    fn from(id: LogIdV1) -> Self {
        Self::new(id.term.into(), id.index)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteV1 {
    pub term: u64,
    pub node: u64,
    /// Whether a quorum granted the vote.
    pub committed: bool,
}

impl From<Vote> for VoteV1 {
    fn from(vote: Vote) -> Self {
        Self { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
    }
}

impl From<VoteV1> for Vote {
    fn from(vote: VoteV1) -> Self {
        if vote.committed { Self::new_committed(vote.term, vote.node) } else { Self::new(vote.term, vote.node) }
    }
}

/// Voters and learners. Two sets of voters mean that a change is in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipV1 {
    /// Sets of voters. Each set needs its own majority.
    pub configs: Vec<BTreeSet<u64>>,
    /// All nodes, including learners.
    pub nodes: BTreeSet<u64>,
}

impl From<&Membership<u64, ()>> for MembershipV1 {
    fn from(membership: &Membership<u64, ()>) -> Self {
        Self { configs: membership.get_joint_config().clone(), nodes: membership.nodes().map(|(id, ())| *id).collect() }
    }
}

impl MembershipV1 {
    /// Converts the membership. Fails if a voter is not among the nodes, or if a set of voters is empty.
    pub fn into_membership(self) -> Result<Membership<u64, ()>, DecodeError> {
        if self.configs.is_empty() && self.nodes.is_empty() {
            return Ok(Membership::default());
        }
        if self.configs.iter().any(BTreeSet::is_empty) {
            return Err(DecodeError::Malformed("a set of voters is empty".to_owned()));
        }

        let nodes: BTreeMap<u64, ()> = self.nodes.into_iter().map(|id| (id, ())).collect();
        Membership::new(self.configs, nodes).map_err(|e| DecodeError::Malformed(e.to_string()))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMembershipV1 {
    /// `None` before the first membership.
    pub log_id: Option<LogIdV1>,
    pub membership: MembershipV1,
}

impl From<&StoredMembershipOf<TypeConfig>> for StoredMembershipV1 {
    fn from(stored: &StoredMembershipOf<TypeConfig>) -> Self {
        Self { log_id: (*stored.log_id()).map(Into::into), membership: stored.membership().into() }
    }
}

impl StoredMembershipV1 {
    /// See [`MembershipV1::into_membership`].
    pub fn into_stored(self) -> Result<StoredMembershipOf<TypeConfig>, DecodeError> {
        Ok(StoredMembership::new(self.log_id.map(Into::into), self.membership.into_membership()?))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryV1 {
    pub id: LogIdV1,
    pub payload: PayloadV1,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PayloadV1 {
    /// The first entry of a term.
    Blank,
    /// Commands with one timestamp.
    Batch {
        /// Timestamp from the leader, in milliseconds since the epoch.
        at: u64,
        /// See [`encode_batch`].
        commands: Bytes,
    },
    Membership(MembershipV1),
}

impl From<Entry> for EntryV1 {
    fn from(entry: Entry) -> Self {
        let payload = match entry.payload {
            EntryPayload::Blank => PayloadV1::Blank,
            EntryPayload::Normal(batch) => PayloadV1::Batch { at: batch.at.0, commands: batch.commands },
            EntryPayload::Membership(membership) => PayloadV1::Membership((&membership).into()),
        };
        Self { id: entry.log_id.into(), payload }
    }
}

impl EntryV1 {
    /// Converts the entry. Fails if its membership is invalid.
    pub fn into_entry(self) -> Result<Entry, DecodeError> {
        let payload = match self.payload {
            PayloadV1::Blank => EntryPayload::Blank,
            PayloadV1::Batch { at, commands } => EntryPayload::Normal(Batch { at: Millis(at), commands }),
            PayloadV1::Membership(membership) => EntryPayload::Membership(membership.into_membership()?),
        };
        Ok(Entry { log_id: self.id.into(), payload })
    }
}
