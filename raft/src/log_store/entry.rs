//! The format of an entry's content in the log: a version byte and our own structs, never openraft's. So an upgrade of
//! openraft cannot change the meaning of old bytes.
//!
//! ```text
//! version u8 = 1 | bincode of PayloadV1
//! ```
//! Term and index are in the record around the content.

use std::collections::BTreeSet;

use bincode::{BorrowDecode, Encode, config};
use bytes::Bytes;
use hodei_state::ids::Millis;
use openraft::{EntryPayload, vote::leader_id_std::CommittedLeaderId};

use crate::{
    codec::MembershipV1,
    types::{Batch, Entry, LogId},
    wal::{Body, EntryId},
};

const VERSION: u8 = 1;

// Frozen: data in this format is on disks. Add variants only at the end; for any other change, add a new version.
#[derive(Encode, BorrowDecode)]
enum PayloadV1<'a> {
    Blank,
    /// `commands` is last, so that it is written and read without a copy.
    Normal {
        at: u64,
        commands: &'a [u8],
    },
    Membership {
        configs: Vec<BTreeSet<u64>>,
        /// Voters and learners.
        nodes: BTreeSet<u64>,
    },
}

/// An entry that cannot be decoded although its checksum is valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("entry {id} {what}")]
pub struct CorruptEntry {
    pub id: EntryId,
    /// What is wrong with the entry.
    pub what: String,
}

/// Converts a log id of openraft to one of the write-ahead log.
pub fn id(log_id: &LogId) -> EntryId {
    EntryId { term: log_id.leader_id.term, index: log_id.index }
}

/// Converts a log id of the write-ahead log to one of openraft.
pub fn log_id(id: EntryId) -> LogId {
    LogId { leader_id: CommittedLeaderId::new(id.term), index: id.index }
}

/// Encodes an entry's content. The commands of a batch are shared, not copied.
pub fn encode(entry: &Entry) -> Body {
    match &entry.payload {
        EntryPayload::Blank => Body::new(&encode_versioned(&PayloadV1::Blank), Bytes::new()),
        EntryPayload::Normal(batch) => {
            // Encode the entry without commands. Its last byte is then their length, 0; replace it by the real length.
            let mut head = encode_versioned(&PayloadV1::Normal { at: batch.at.0, commands: &[] });
            head.pop();
            let len = bincode::encode_to_vec(batch.commands.len() as u64, config::standard());
            head.extend(len.expect("a number always encodes"));
            Body::new(&head, batch.commands.clone())
        }
        EntryPayload::Membership(membership) => {
            let configs = membership.get_joint_config().clone();
            let nodes = membership.nodes().map(|(id, ())| *id).collect();
            Bytes::from(encode_versioned(&PayloadV1::Membership { configs, nodes })).into()
        }
    }
}

fn encode_versioned(payload: &PayloadV1<'_>) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    bincode::encode_into_std_write(payload, &mut bytes, config::standard()).expect("plain data always encodes");
    bytes
}

/// Decodes an entry. The commands share the memory of `body`.
///
/// # Errors
/// If the bytes are malformed or have an unknown version.
pub fn decode(id: EntryId, body: &Bytes) -> Result<Entry, CorruptEntry> {
    let corrupt = |what: &dyn std::fmt::Display| CorruptEntry { id, what: what.to_string() };
    let (version, bytes) = body.split_first().ok_or_else(|| corrupt(&"is empty"))?;
    if *version != VERSION {
        return Err(corrupt(&format_args!("has version {version}, but this program supports {VERSION}")));
    }

    let (payload, consumed): (PayloadV1<'_>, usize) =
        bincode::borrow_decode_from_slice(bytes, config::standard()).map_err(|error| corrupt(&error))?;
    if consumed != bytes.len() {
        return Err(corrupt(&"has trailing bytes"));
    }

    let payload = match payload {
        PayloadV1::Blank => EntryPayload::Blank,
        PayloadV1::Normal { at, commands } => {
            EntryPayload::Normal(Batch { at: Millis(at), commands: body.slice_ref(commands) })
        }
        PayloadV1::Membership { configs, nodes } => {
            let membership = MembershipV1 { configs, nodes }.into_membership();
            EntryPayload::Membership(membership.map_err(|error| corrupt(&error))?)
        }
    };
    Ok(Entry { log_id: log_id(id), payload })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::Membership;
    use proptest::{collection, prelude::*};

    use super::*;

    fn entry(payload: EntryPayload<Batch, Membership<u64, ()>>) -> Entry {
        Entry { log_id: log_id(EntryId { term: 3, index: 9 }), payload }
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn golden() -> Vec<(Entry, &'static str)> {
        let membership = Membership::new(
            vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 300])],
            BTreeMap::from([(1, ()), (2, ()), (7, ()), (300, ())]),
        );
        let batch = Batch { at: Millis(1_700_000_000_000), commands: Bytes::from_static(b"commands") };
        vec![
            (entry(EntryPayload::Blank), "0100"),
            (entry(EntryPayload::Normal(batch)), "0101fd0068e5cf8b01000008636f6d6d616e6473"),
            (entry(EntryPayload::Membership(membership.unwrap())), "0102020201020202fb2c0104010207fb2c01"),
        ]
    }

    #[test]
    fn bytes_on_disk_never_change() {
        for (entry, bytes) in golden() {
            assert_eq!(hex(&encode(&entry).to_bytes()), bytes, "{entry}");
            assert_eq!(decode(id(&entry.log_id), &encode(&entry).to_bytes()), Ok(entry));
        }
    }

    #[test]
    fn unknown_versions_and_trailing_bytes_are_refused() {
        let at = EntryId { term: 1, index: 1 };
        for bytes in [&b""[..], b"\x02\x00", b"\x01\x00\x00", b"\x01\x63", b"\x01\x01\x00\x05ab"] {
            assert!(decode(at, &Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn batches_survive_a_round_trip(at: u64, commands in collection::vec(any::<u8>(), 0..600)) {
            let commands = Bytes::from(commands);
            let whole = encode_versioned(&PayloadV1::Normal { at, commands: &commands });
            let entry = entry(EntryPayload::Normal(Batch { at: Millis(at), commands }));
            let bytes = encode(&entry).to_bytes();
            prop_assert_eq!(&bytes[..], &whole[..], "head and tail are what the whole struct encodes to");
            prop_assert_eq!(decode(id(&entry.log_id), &bytes), Ok(entry));
        }

        #[test]
        fn memberships_come_back(configs in collection::vec(collection::btree_set(any::<u64>(), 1..5), 0..3),
                                 learners in collection::btree_set(any::<u64>(), 0..4)) {
            let nodes: BTreeMap<u64, ()> = configs.iter().flatten().chain(&learners).map(|id| (*id, ())).collect();
            let entry = entry(EntryPayload::Membership(Membership::new(configs, nodes).unwrap()));
            prop_assert_eq!(decode(id(&entry.log_id), &encode(&entry).to_bytes()), Ok(entry));
        }

        #[test]
        fn noise_never_panics(bytes in collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(EntryId { term: 1, index: 1 }, &Bytes::from(bytes));
        }
    }
}
