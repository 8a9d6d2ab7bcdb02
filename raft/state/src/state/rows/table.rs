//! A table: rows in key order, in a persistent map. A clone costs O(1) and shares all rows with the original.
//!
//! Each write encodes the row to compute its hash, which is stored with the value. The table's hash is the wrapping sum
//! over all rows of xxh3-128(key, value). It therefore does not depend on the order of the writes, and each write
//! updates it in O(1). The table does not keep the encoded bytes: the write-behind encodes a row again when it stores
//! it, once for many changes.

use std::{
    collections::BTreeSet,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use imbl::OrdMap;
use serde::{Serialize, de::DeserializeOwned};
use xxhash_rust::xxh3::Xxh3Default;

use super::RowKey;
use crate::format::codec;

/// A value that is stored as a row of its own.
pub(crate) trait RowValue: Clone + Serialize + DeserializeOwned {
    /// The key of a row within its table.
    type Key: Copy + Ord;
    /// The key of a row among all rows.
    fn row_key(key: Self::Key) -> RowKey;
    /// The reverse of [`Self::row_key`]; `None` for a row of another table.
    fn key_of(row: RowKey) -> Option<Self::Key>;
    /// Whether the value matches `key`. Many values repeat parts of their key, such as an id.
    fn has_key(&self, key: Self::Key) -> bool;
    /// The highest feature level of the row's extension fields. `row_fields!` shadows this with an inherent method.
    fn fields_level(&self) -> u32 {
        0
    }
}

/// The error for a row whose key was already loaded.
pub(crate) const DUPLICATE_ROW: &str = "duplicate row";

/// Whether a write has added a row or replaced one.
pub(crate) enum Written {
    New,
    Replaced,
}

impl Written {
    pub(crate) fn over<T>(old: Option<&T>) -> Self {
        old.map_or(Self::New, |_| Self::Replaced)
    }

    pub(crate) fn require_new(self) -> Result<(), String> {
        match self {
            Self::New => Ok(()),
            Self::Replaced => Err(DUPLICATE_ROW.to_owned()),
        }
    }
}

/// Keys of rows that were written or removed since the last [`crate::State::take_changes`].
pub(crate) type Dirty = BTreeSet<RowKey>;

#[derive(Debug)]
struct HashedRow<V> {
    hash: u128,
    value: V,
}

#[derive(Debug)]
pub(crate) struct Table<V: RowValue> {
    rows: OrdMap<V::Key, Arc<HashedRow<V>>>,
    hash_sum: u128,
}

impl<V: RowValue> Clone for Table<V> {
    fn clone(&self) -> Self {
        Self { rows: self.rows.clone(), hash_sum: self.hash_sum }
    }
}

impl<V: RowValue> Default for Table<V> {
    fn default() -> Self {
        Self { rows: OrdMap::new(), hash_sum: 0 }
    }
}

impl<V: RowValue> Table<V> {
    pub(crate) fn get(&self, key: &V::Key) -> Option<&V> {
        self.rows.get(key).map(|row| &row.value)
    }

    pub(crate) fn contains(&self, key: &V::Key) -> bool {
        self.rows.contains_key(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn put(&mut self, key: V::Key, value: V, dirty: &mut Dirty) {
        self.set(key, value);
        dirty.insert(V::row_key(key));
    }

    /// Inserts or replaces a row without marking it as changed, because it is already stored.
    pub(crate) fn set(&mut self, key: V::Key, value: V) -> Written {
        let bytes = codec::encode_row(&value);
        // Validation and splitting keep every row below this limit, and storage relies on it.
        debug_assert!(bytes.len() <= codec::MAX_ROW_BYTES, "row {:?} has {} bytes", V::row_key(key), bytes.len());

        let hash = hash_row(V::row_key(key), &bytes);
        let old = self.rows.insert(key, Arc::new(HashedRow { hash, value }));
        self.hash_sum = self.hash_sum.wrapping_sub(old.as_ref().map_or(0, |row| row.hash)).wrapping_add(hash);
        Written::over(old.as_ref())
    }

    /// Loads a stored row. Returns `None` if the row belongs to another table, and an error if it is corrupt.
    pub(crate) fn load(&mut self, row: RowKey, bytes: &[u8]) -> Option<Result<(), String>> {
        let key = V::key_of(row)?;
        Some(match codec::decode_row::<V>(bytes) {
            Err(error) => Err(error.to_string()),
            Ok(value) if !value.has_key(key) => Err("its value belongs to another key".to_owned()),
            // `set` encodes the value again, because the hash is over the bytes that this build writes.
            Ok(value) => self.set(key, value).require_new(),
        })
    }

    pub(crate) fn remove(&mut self, key: &V::Key, dirty: &mut Dirty) {
        if let Some(row) = self.rows.remove(key) {
            self.hash_sum = self.hash_sum.wrapping_sub(row.hash);
            dirty.insert(V::row_key(*key));
        }
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&V::Key, &V)> {
        self.rows.iter().map(|(key, row)| (key, &row.value))
    }

    pub(crate) fn range(&self, range: impl RangeBounds<V::Key>) -> impl DoubleEndedIterator<Item = (&V::Key, &V)> {
        self.rows.range(range).map(|(key, row)| (key, &row.value))
    }

    /// The encoded rows from `from` on. `from` may be a row of any table.
    pub(crate) fn encoded_from(&self, from: RowKey) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
        let first = self.rows.get_min().map(|(key, _)| V::row_key(*key));
        let rows = scan_start(V::key_of(from), first, from).map(|start| self.rows.range((start, Bound::Unbounded)));
        rows.into_iter().flatten().map(|(key, row)| (V::row_key(*key), codec::encode_row(&row.value)))
    }

    pub(crate) fn hash(&self) -> u128 {
        self.hash_sum
    }
}

/// The bound at which a scan from the row `from` starts in one table; `None` if the scan skips the table.
///
/// `key` is set if `from` belongs to this table. Otherwise the whole table sorts either before or after `from`, and
/// its `first` row shows which.
pub(crate) fn scan_start<K>(key: Option<K>, first: Option<RowKey>, from: RowKey) -> Option<Bound<K>> {
    match key {
        Some(key) => Some(Bound::Included(key)),
        None => first.is_some_and(|first| first > from).then_some(Bound::Unbounded),
    }
}

/// The hash of a row's key followed by its value. No separator is needed between them, because the first byte of a key
/// determines the key's length.
pub(crate) fn hash_row(key: RowKey, value: &[u8]) -> u128 {
    let mut hasher = Xxh3Default::new();
    hasher.update(&key.to_bytes());
    hasher.update(value);
    hasher.digest128()
}
