//! Encoding of everything that is written to the log, to sled and to snapshots.
//!
//! Every record consists of a version byte and a bincode body (standard configuration: little endian, variable-length
//! integers). bincode is not self-describing. Therefore a released struct never changes, and an enum gets new variants
//! only at its end. [`crate::level`] explains how records can still be extended. The golden bytes in `tests/golden`
//! prove that old records can still be decoded.

use serde::{Serialize, de::DeserializeOwned};

/// The record version that this build writes.
const VERSION: u8 = 1;

/// Maximum size of a row in bytes. Data that could exceed it is split into several rows or refused by validation.
pub const MAX_ROW_BYTES: usize = 3 * 1024;

/// The initial size of the encoding buffer, enough for most rows and commands. Growing the buffer step by step would
/// cost more than the encoding itself.
const INITIAL_CAPACITY: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("the record is empty")]
    Empty,
    /// A later release wrote the record.
    #[error("record version {0} is not known to this build")]
    Version(u8),
    #[error("{0} bytes remain after the record")]
    Trailing(usize),
    /// Any other error, as reported by bincode.
    #[error("malformed record: {0}")]
    Malformed(String),
}

pub(crate) fn encode_row<T: Serialize>(value: &T) -> Vec<u8> {
    encode(value)
}

pub(crate) fn encoded_len<T: Serialize>(value: &T) -> usize {
    let mut writer = bincode::enc::write::SizeWriter::default();
    bincode::serde::encode_into_writer(value, &mut writer, bincode::config::standard())
        .expect("plain data of known length always encodes");
    1 + writer.bytes_written
}

/// Decodes the bytes of [`encode_row`]. The limit is for the size in memory, which is larger than the size on disk.
pub(crate) fn decode_row<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    const LIMIT: usize = 16 * MAX_ROW_BYTES;
    decode::<T, LIMIT>(bytes)
}

/// Begins a record that holds a sequence of values, to be added with [`append`].
pub(crate) fn begin() -> Vec<u8> {
    vec![VERSION]
}

/// Appends a value to a record from [`begin`].
pub(crate) fn append<T: Serialize + ?Sized>(bytes: &mut Vec<u8>, value: &T) {
    bincode::serde::encode_into_std_write(value, bytes, bincode::config::standard())
        .expect("plain data of known length always encodes into memory");
}

/// The encoded values of a record from [`begin`], to be decoded one by one with [`next`].
pub(crate) fn body(bytes: &[u8]) -> Result<&[u8], CodecError> {
    match bytes.split_first() {
        None => Err(CodecError::Empty),
        Some((&VERSION, body)) => Ok(body),
        Some((&version, _)) => Err(CodecError::Version(version)),
    }
}

/// Decodes the next value and removes its bytes from `rest`.
pub(crate) fn next<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, CodecError> {
    let config = bincode::config::standard().with_limit::<MAX_ROW_BYTES>();
    let (value, consumed) =
        bincode::serde::decode_from_slice(rest, config).map_err(|error| CodecError::Malformed(error.to_string()))?;
    *rest = &rest[consumed..];
    Ok(value)
}

pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    bytes.push(VERSION);
    append(&mut bytes, value);
    bytes
}

/// Decodes the bytes of [`encode`]. `LIMIT` is the maximum size of the value in memory.
pub(crate) fn decode<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<T, CodecError> {
    let body = body(bytes)?;
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (value, consumed) =
        bincode::serde::decode_from_slice(body, config).map_err(|error| CodecError::Malformed(error.to_string()))?;

    match body.len() - consumed {
        0 => Ok(value),
        rest => Err(CodecError::Trailing(rest)),
    }
}

/// Whether `numbers` is `first`, `first + 1`, …, without gaps or duplicates.
pub(crate) const fn is_consecutive_from(first: u16, numbers: &[u16]) -> bool {
    let mut index = 0;
    while index < numbers.len() && numbers[index] as usize == first as usize + index {
        index += 1;
    }
    index == numbers.len()
}
