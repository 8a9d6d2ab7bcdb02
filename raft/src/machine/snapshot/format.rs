//! The format of a snapshot file.
//!
//! The file has `HODEISN` and a version byte, a header block, blocks of payload digests, blocks of rows, and an end
//! block. A block has its length (u32), a CRC32C over kind and content (u32), its kind (one byte), and its content. All
//! integers are little endian. Digests come before the rows, so that the beginning of the file tells which payloads the
//! snapshot needs.

use std::io::{self, BufReader, BufWriter, Read, Write};

use hodei_state::{CorruptRow, RowKey, State, ids::ClusterId};
use openraft::alias::SnapshotMetaOf;
use serde::{Deserialize, Serialize};

use super::super::payloads::PayloadDigest;
use crate::{
    codec::{self, LogIdV1, StoredMembershipV1},
    types::TypeConfig,
};

const MAGIC: &[u8; 8] = b"HODEISN\x01";
/// A block ends when it has this many bytes. No block may be larger than `MAX_BLOCK_BYTES`.
const TARGET_BLOCK_BYTES: usize = 256 << 10;
const MAX_BLOCK_BYTES: usize = 16 << 20;

const HEADER: u8 = 1;
const DIGESTS: u8 = 2;
const ROWS: u8 = 3;
const END: u8 = 4;

/// Position, hash and payload count of the snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeaderV1 {
    pub(crate) last: Option<LogIdV1>,
    pub(crate) membership: StoredMembershipV1,
    /// Hash of the state that the rows form.
    pub(crate) hash: u128,
    /// Number of payloads that the state refers to.
    pub(crate) payloads: u64,
}

impl HeaderV1 {
    pub(crate) fn meta(&self) -> io::Result<SnapshotMetaOf<TypeConfig>> {
        Ok(SnapshotMetaOf::<TypeConfig> {
            last_log_id: self.last.map(Into::into),
            last_membership: self.membership.clone().into_stored()?,
        })
    }
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct EndV1 {
    rows: u64,
}

/// Writes a whole snapshot. It is not synced. Blocks.
pub(crate) fn write<W: Write>(
    file: W,
    header: &HeaderV1,
    digests: &[PayloadDigest],
    all_rows: impl Iterator<Item = (RowKey, Vec<u8>)>,
) -> io::Result<W> {
    let mut out = BufWriter::with_capacity(TARGET_BLOCK_BYTES, file);
    out.write_all(MAGIC)?;
    write_block(&mut out, HEADER, &codec::encode(header))?;
    for digests in digests.chunks(TARGET_BLOCK_BYTES / 32) {
        write_block(&mut out, DIGESTS, digests.as_flattened())?;
    }

    let mut rows = 0u64;
    let mut block = Vec::with_capacity(TARGET_BLOCK_BYTES + 8192);
    for (key, value) in all_rows {
        if rows == 3 && hodei_state::armed!("bug::snapshot-lacks-a-row") {
            continue;
        }
        rows += 1;
        for part in [key.to_bytes(), value] {
            let len = u32::try_from(part.len()).expect("a row is smaller than 4 GiB");
            block.extend_from_slice(&len.to_le_bytes());
            block.extend_from_slice(&part);
        }
        if block.len() >= TARGET_BLOCK_BYTES {
            write_block(&mut out, ROWS, &block)?;
            block.clear();
        }
    }
    if !block.is_empty() {
        write_block(&mut out, ROWS, &block)?;
    }

    write_block(&mut out, END, &codec::encode(&EndV1 { rows }))?;
    out.into_inner().map_err(io::IntoInnerError::into_error)
}

fn write_block(out: &mut impl Write, kind: u8, content: &[u8]) -> io::Result<()> {
    let len = u32::try_from(content.len()).expect("a block is smaller than 4 GiB");
    out.write_all(&len.to_le_bytes())?;
    out.write_all(&block_checksum(kind, content).to_le_bytes())?;
    out.write_all(&[kind])?;
    out.write_all(content)
}

fn block_checksum(kind: u8, content: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[kind]), content)
}

/// Reads a snapshot block by block, and checks each block.
pub(crate) struct Reader<R> {
    input: BufReader<R>,
}

impl<R: Read> Reader<R> {
    /// Checks the magic bytes and reads the header. Blocks, like all functions of the reader.
    pub(crate) fn open(input: R) -> io::Result<(Self, HeaderV1)> {
        let mut reader = Self { input: BufReader::with_capacity(TARGET_BLOCK_BYTES, input) };
        let mut magic = [0; 8];
        reader.input.read_exact(&mut magic)?;
        if &magic != MAGIC {
            return Err(damaged("not a snapshot, or of an unknown version"));
        }

        match reader.read_block()? {
            (HEADER, content) => Ok((reader, codec::decode(&content)?)),
            _ => Err(damaged("no header")),
        }
    }

    /// Reads all payload digests, as many as the header says.
    pub(crate) fn digests(&mut self, header: &HeaderV1) -> io::Result<Vec<PayloadDigest>> {
        let mut digests = Vec::new();
        while (digests.len() as u64) < header.payloads {
            let (DIGESTS, content) = self.read_block()? else { return Err(damaged("payload digests are missing")) };
            let (whole, rest) = content.as_chunks::<32>();
            if !rest.is_empty() || whole.is_empty() {
                return Err(damaged("a malformed payload digest"));
            }
            digests.extend_from_slice(whole);
        }

        if digests.len() as u64 > header.payloads {
            return Err(damaged("more payload digests than the header declares"));
        }
        Ok(digests)
    }

    /// Reads all rows, checks their count and hash, and returns the state. Call this after [`Reader::digests`].
    pub(crate) fn state(self, header: &HeaderV1) -> io::Result<State> {
        self.read_all_rows(header, |rows| State::from_rows(rows), State::hash)
    }

    /// Like [`Reader::state`], but needs no memory for the state.
    pub(crate) fn check_rows(self, header: &HeaderV1) -> io::Result<()> {
        self.read_all_rows(header, |rows| State::hash_of_rows(rows), |hash| *hash).map(drop)
    }

    /// Passes all rows to `build`. Checks the row count against the end block, and the result's `hash` against the
    /// header.
    fn read_all_rows<T>(
        mut self,
        header: &HeaderV1,
        build: impl FnOnce(&mut Rows<'_, R>) -> Result<T, CorruptRow>,
        hash: impl FnOnce(&T) -> u128,
    ) -> io::Result<T> {
        let mut rows = self.rows();
        let result = build(&mut rows);
        if let Some(error) = rows.error {
            return Err(error);
        }
        if rows.end != Some(rows.count) {
            return Err(damaged("rows are missing"));
        }

        let value = result.map_err(|error| damaged(&error.to_string()))?;
        if hash(&value) != header.hash {
            return Err(damaged("the rows do not match their hash"));
        }
        Ok(value)
    }

    /// Checks every block up to the end and returns the cluster of the state. Call this after [`Reader::digests`].
    pub(crate) fn verify(mut self) -> io::Result<Option<ClusterId>> {
        let mut rows = self.rows();
        // Rows are in key order, and the row of the cluster is among the first.
        let first: Vec<_> = rows.by_ref().take_while(|(key, _)| *key <= RowKey::Cluster).collect();
        let ended = rows.end.is_some();
        if let Some(error) = rows.error.take() {
            return Err(error);
        }
        let state = State::from_rows(first).map_err(|error| damaged(&error.to_string()))?;
        let cluster = state.cluster().map(|cluster| cluster.id);

        // For the remaining blocks, verify only the checksums.
        if ended {
            return Ok(cluster);
        }
        loop {
            match self.read_block()?.0 {
                ROWS => {}
                END => return Ok(cluster),
                _ => return Err(damaged("an unexpected block")),
            }
        }
    }

    fn rows(&mut self) -> Rows<'_, R> {
        Rows { reader: self, block: Vec::new(), at: 0, count: 0, end: None, error: None }
    }

    /// Reads and verifies the next block. Returns its kind and its content.
    fn read_block(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let mut head = [0; 9];
        self.input.read_exact(&mut head)?;
        let [l0, l1, l2, l3, c0, c1, c2, c3, kind] = head;
        let len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        if len > MAX_BLOCK_BYTES {
            return Err(damaged("an impossible block length"));
        }

        let mut content = vec![0; len];
        self.input.read_exact(&mut content)?;
        if block_checksum(kind, &content) != u32::from_le_bytes([c0, c1, c2, c3]) {
            return Err(damaged("checksum mismatch"));
        }
        Ok((kind, content))
    }
}

/// Iterates over the rows of all blocks. Stops at the end block, or at the first error and keeps that error.
struct Rows<'a, R> {
    reader: &'a mut Reader<R>,
    block: Vec<u8>,
    at: usize,
    count: u64,
    /// The row count in the end block, once that block has been read.
    end: Option<u64>,
    error: Option<io::Error>,
}

impl<R: Read> Rows<'_, R> {
    fn next_row(&mut self) -> io::Result<Option<(RowKey, Vec<u8>)>> {
        while self.at == self.block.len() {
            match self.reader.read_block()? {
                (ROWS, content) => {
                    self.block = content;
                    self.at = 0;
                }
                (END, content) => {
                    self.end = Some(codec::decode::<EndV1>(&content)?.rows);
                    return Ok(None);
                }
                _ => return Err(damaged("an unexpected block")),
            }
        }

        let key = self.read_field()?;
        let key = RowKey::from_bytes(&key).ok_or_else(|| damaged("malformed key"))?;
        let value = self.read_field()?;
        self.count += 1;
        Ok(Some((key, value)))
    }

    /// Reads a length-prefixed key or value.
    fn read_field(&mut self) -> io::Result<Vec<u8>> {
        let rest = &self.block[self.at..];
        let (len, rest) = rest.split_first_chunk::<4>().ok_or_else(|| damaged("a torn row"))?;
        let part = rest.get(..u32::from_le_bytes(*len) as usize).ok_or_else(|| damaged("a torn row"))?;
        self.at += 4 + part.len();
        Ok(part.to_vec())
    }
}

impl<R: Read> Iterator for Rows<'_, R> {
    type Item = (RowKey, Vec<u8>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.error.is_some() || self.end.is_some() {
            return None;
        }
        match self.next_row() {
            Ok(row) => row,
            Err(error) => {
                self.error = Some(error);
                None
            }
        }
    }
}

fn damaged(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("damaged snapshot: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Seek};

    use hodei_state::{
        command::{Command, CreateKey, Envelope, Init},
        extensions::Extensions,
        ids::{Caller, ClusterId, KeyId, Millis, UserId},
        key::Scope,
    };

    use super::*;

    fn state() -> State {
        let init = Init {
            cluster: ClusterId(7),
            ca: vec![1],
            address: "a:1".to_owned(),
            key: [1; 32],
            version: "0".to_owned(),
            feature_level: 2,
            admin: (UserId(1), [2; 32]),
        };
        let mut state = State::new();
        state.apply(1, 0, Millis(5), &Envelope { caller: Caller::Node(1), command: Command::Init(init) });
        state
    }

    fn bytes(state: &State, digests: &[PayloadDigest]) -> Vec<u8> {
        let header = HeaderV1 {
            last: Some(LogIdV1 { term: 3, index: 300 }),
            membership: StoredMembershipV1::default(),
            hash: state.hash(),
            payloads: digests.len() as u64,
        };
        let mut file = write(tempfile::tempfile().unwrap(), &header, digests, state.rows()).unwrap();
        file.rewind().unwrap();
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        bytes
    }

    fn read(bytes: &[u8]) -> io::Result<(HeaderV1, Vec<PayloadDigest>, State)> {
        let (mut reader, header) = Reader::open(Cursor::new(bytes))?;
        let digests = reader.digests(&header)?;
        let state = reader.state(&header)?;
        Ok((header, digests, state))
    }

    fn check(bytes: &[u8]) -> io::Result<()> {
        let (mut reader, header) = Reader::open(Cursor::new(bytes))?;
        reader.digests(&header)?;
        reader.check_rows(&header)
    }

    #[test]
    fn rows_are_checked_against_their_hash_without_a_state() {
        let mut state = state();
        for number in 1..=300_u32 {
            let secret = std::array::from_fn(|at| number.to_le_bytes()[at % 4]);
            let key = KeyId(number.into());
            let name = number.to_string();
            let create =
                CreateKey { key, secret, name, scope: Scope::Read, ttl_ms: 1, extensions: Extensions::default() };
            let create = Envelope { caller: Caller::Admin(UserId(1)), command: Command::CreateKey(Box::new(create)) };
            state.apply(1 + u64::from(number), 0, Millis(10 * u64::from(number)), &create);
        }
        assert!(state.rows().count() > 300, "more than are kept at a time");
        check(&bytes(&state, &[])).unwrap();
        let other = HeaderV1 { last: None, membership: StoredMembershipV1::default(), hash: 7, payloads: 0 };
        let refused = check(&write(Vec::new(), &other, &[], state.rows()).unwrap()).unwrap_err();
        assert!(refused.to_string().contains("do not match their hash"), "{refused}");
    }

    #[test]
    fn golden_header() {
        let bytes = bytes(&State::new(), &[]);
        let hex: String = bytes[..8 + 9 + 11].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "484f444549534e010b000000ce83375801010103fb2c010000000000");
    }

    #[test]
    fn a_snapshot_comes_back_as_it_was() {
        let state = state();
        let digests = vec![[3; 32], [4; 32]];
        let (header, found, back) = read(&bytes(&state, &digests)).unwrap();
        assert_eq!(header.last, Some(LogIdV1 { term: 3, index: 300 }));
        assert_eq!(found, digests);
        assert_eq!(back.hash(), state.hash());
        assert_eq!(back.rows().collect::<Vec<_>>(), state.rows().collect::<Vec<_>>());
    }

    #[test]
    fn no_damage_goes_unnoticed() {
        let bytes = bytes(&state(), &[[3; 32]]);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            assert!(read(&damaged).is_err() && check(&damaged).is_err(), "byte {at}");
            assert!(read(&bytes[..at]).is_err() && check(&bytes[..at]).is_err(), "cut at {at}");
        }
    }
}
