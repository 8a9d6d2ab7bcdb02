//! The table of specs. Specs are rarely changed or read, but there can be a million of them. Each spec is
//! therefore kept as the bytes of its row, which take a third of the memory of the value, and is decoded when it is
//! read.

use std::{ops::Bound, sync::Arc};

use imbl::OrdMap;

use super::{
    RowKey,
    table::{Dirty, Written, hash_row, scan_start},
};
use crate::format::codec;
use crate::model::{
    ids::JobId,
    spec::{Body, JobSpec},
};

/// The table of specs. It does for specs what [`crate::state::rows::table::Table`] does for other rows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Specs {
    rows: OrdMap<JobId, Arc<[u8]>>,
    /// The digests of the bodies that are in payload files, so that listing them decodes no spec.
    payloads: OrdMap<JobId, [u8; 32]>,
    hash_sum: u128,
}

impl Specs {
    pub(crate) fn get(&self, job: &JobId) -> Option<JobSpec> {
        self.rows.get(job).map(|bytes| decode(bytes))
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn insert(&mut self, job: JobId, spec: &JobSpec, dirty: &mut Dirty) {
        self.set(job, spec);
        dirty.insert(RowKey::Spec(job));
    }

    /// Loads a stored row. Returns `None` if the row belongs to another table, and an error if it is corrupt.
    pub(crate) fn load(&mut self, row: RowKey, bytes: &[u8]) -> Option<Result<(), String>> {
        let RowKey::Spec(job) = row else { return None };
        Some(match codec::decode_row::<JobSpec>(bytes) {
            Err(error) => Err(error.to_string()),
            // `set` encodes the spec again, so that the bytes do not depend on the build that wrote the row.
            Ok(spec) => self.set(job, &spec).require_new(),
        })
    }

    pub(crate) fn remove(&mut self, job: &JobId, dirty: &mut Dirty) {
        if let Some(bytes) = self.rows.remove(job) {
            self.hash_sum = self.hash_sum.wrapping_sub(hash_row(RowKey::Spec(*job), &bytes));
            self.payloads.remove(job);
            dirty.insert(RowKey::Spec(*job));
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (JobId, JobSpec)> + '_ {
        self.rows.iter().map(|(job, bytes)| (*job, decode(bytes)))
    }

    pub(crate) fn payload_digests(&self) -> impl Iterator<Item = [u8; 32]> + '_ {
        self.payloads.values().copied()
    }

    pub(crate) fn encoded_from(&self, from: RowKey) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
        let key = if let RowKey::Spec(job) = from { Some(job) } else { None };
        let first = self.rows.get_min().map(|(job, _)| RowKey::Spec(*job));
        let rows = scan_start(key, first, from).map(|start| self.rows.range((start, Bound::Unbounded)));
        rows.into_iter().flatten().map(|(job, bytes)| (RowKey::Spec(*job), bytes.to_vec()))
    }

    pub(crate) fn hash(&self) -> u128 {
        self.hash_sum
    }

    fn set(&mut self, job: JobId, spec: &JobSpec) -> Written {
        let bytes = codec::encode_row(spec);
        debug_assert!(bytes.len() <= codec::MAX_ROW_BYTES, "spec of {job} has {} bytes", bytes.len());

        let added = hash_row(RowKey::Spec(job), &bytes);
        let removed = self.rows.insert(job, bytes.into()).map(|old| hash_row(RowKey::Spec(job), &old));
        self.hash_sum = self.hash_sum.wrapping_sub(removed.unwrap_or(0)).wrapping_add(added);

        match spec.body {
            Body::Payload { digest, .. } => self.payloads.insert(job, digest),
            Body::Inline(_) => self.payloads.remove(&job),
        };
        Written::over(removed.as_ref())
    }
}

fn decode(bytes: &[u8]) -> JobSpec {
    codec::decode_row(bytes).expect("only bytes that decode are inserted")
}
