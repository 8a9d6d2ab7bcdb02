//! The format of a pack: one object for the tasks of an array that were archived together.
//!
//! A pack begins with its [`Index`]. The tasks' [records](super::record) follow, each with its outputs if they are
//! small. The index and the outputs are in skippable frames, so `zstd -dc` prints only the tasks' JSON lines.

use std::io;

use bytes::Bytes;
use hodei_proto::v1;
use hodei_state::ids::JobId;
use prost::Message as _;

use super::{
    Extent,
    keys::PackName,
    record::{SKIPPABLE_HEADER_BYTES, skippable, skippable_content},
};

#[derive(Clone, PartialEq, prost::Message)]
struct Index {
    #[prost(message, repeated, tag = "1")]
    tasks: Vec<Task>,
}

/// A task's entry in the index. Offsets count from the end of the index.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Task {
    #[prost(uint32, tag = "1")]
    pub number: u32,
    #[prost(bool, tag = "2")]
    pub has_succeeded: bool,
    #[prost(uint64, tag = "3")]
    pub finished_at_ms: u64,
    /// Whether the task's logs and outputs were archived without loss.
    #[prost(bool, tag = "4")]
    pub is_complete: bool,
    #[prost(uint64, tag = "5")]
    pub record_offset: u64,
    /// 0 if the record is large and stored as a separate object.
    #[prost(uint64, tag = "6")]
    pub record_bytes: u64,
    #[prost(message, optional, tag = "7")]
    pub outputs: Option<v1::Bundle>,
    /// `None` if the outputs are large and stored as a separate object.
    #[prost(uint64, optional, tag = "8")]
    pub outputs_offset: Option<u64>,
}

/// A task to be written to a pack: its index entry, plus its record and outputs unless these are separate objects.
pub struct Member {
    pub task: Task,
    pub record: Bytes,
    pub outputs: Option<Bytes>,
}

/// Encodes a pack, and returns its name and content. `members` must not be empty.
pub fn encode(array: JobId, mut members: Vec<Member>) -> (PackName, Bytes) {
    members.sort_by_key(|member| member.task.number);
    let mut tasks = Vec::new();
    let mut body = Vec::new();
    for Member { mut task, record, outputs } in members {
        task.record_offset = body.len() as u64;
        task.record_bytes = record.len() as u64;
        body.extend_from_slice(&record);
        if let Some(outputs) = outputs {
            task.outputs_offset = Some((body.len() + SKIPPABLE_HEADER_BYTES) as u64);
            body.extend(skippable(&outputs));
        }
        tasks.push(task);
    }

    let [first, last] = [tasks.first(), tasks.last()].map(|task| task.map_or(0, |task| task.number));
    let index = skippable(&Index { tasks }.encode_to_vec());
    let index_bytes = index.len() as u64;
    let content = [index, body].concat();

    let [a, b, c, d, e, f, g, h, ..] = hodei_common::sha256(&content);
    (PackName { array, first, last, index_bytes, hash: u64::from_be_bytes([a, b, c, d, e, f, g, h]) }, content.into())
}

/// What the store's listing says about a pack whose content has not been read.
#[derive(Clone)]
pub struct PackObject {
    pub key: String,
    pub name: PackName,
    pub bytes: u64,
}

/// A pack whose index was read.
pub struct Pack {
    pub object: PackObject,
    pub tasks: Vec<Task>,
}

impl Pack {
    pub fn decode(object: PackObject, index: &[u8]) -> io::Result<Self> {
        Ok(Self { object, tasks: Index::decode(skippable_content(index)?).map_err(io::Error::other)?.tasks })
    }

    /// Where a task's record is, if it is in the pack.
    pub fn record(&self, task: &Task) -> Option<Extent> {
        (task.record_bytes > 0).then(|| self.extent(task.record_offset, task.record_bytes))
    }

    /// Where a bundle is, if it is in the pack.
    pub fn bundle(&self, digest: &str) -> Option<Extent> {
        self.tasks.iter().find_map(|task| {
            let outputs = task.outputs.as_ref().filter(|outputs| outputs.digest == digest)?;
            Some(self.extent(task.outputs_offset?, outputs.size))
        })
    }

    fn extent(&self, offset: u64, bytes: u64) -> Extent {
        let start = self.object.name.index_bytes.saturating_add(offset);
        let range = start..start.saturating_add(bytes);
        Extent { key: self.object.key.clone(), object_bytes: self.object.bytes, range }
    }
}
