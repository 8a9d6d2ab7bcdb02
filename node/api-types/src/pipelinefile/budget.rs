//! Bounds the work of expanding a file. Defaults, matrices and references multiply, so a few lines can expand to
//! terabytes.

use std::{cell::Cell, ops::Add};

use serde_json::Value;

use crate::jobfile::Dialect;

const MAX_BYTES: usize = 256 << 20;
/// The maximum size of all values that are substituted into one job. Validation holds several copies of a job in
/// memory.
pub(super) const MAX_SUBSTITUTED_BYTES: usize = 16 << 20;
const MAX_VALUES: usize = 1_500_000;
/// Files that release 0.3.0 stored may have this many times [`MAX_VALUES`], because that limit did not exist then.
const LEGACY_FACTOR: usize = 10;

/// The cost of expanding a part of a file, as a number of values and of bytes. Work that produces no values is charged
/// as the number of values that would take equally long to process.
#[derive(Clone, Copy, Default)]
pub(super) struct Cost {
    pub values: usize,
    pub bytes: usize,
}

impl Cost {
    pub(super) fn values(values: usize) -> Self {
        Self { values, bytes: 0 }
    }

    /// The cost of resolving the references in a string.
    pub(super) fn references(text: &str) -> Self {
        Self::values(text.matches("${").count())
    }

    pub(super) fn of(value: &Value) -> Self {
        match value {
            Value::String(text) => Self { values: 1, bytes: text.len() },
            Value::Array(values) => values.iter().map(Self::of).fold(Self::values(1), Add::add),
            Value::Object(map) => Self::values(1) + Self::of_entries(map),
            _ => Self::values(1),
        }
    }

    pub(super) fn of_entries<'a>(entries: impl IntoIterator<Item = (&'a String, &'a Value)>) -> Self {
        let entry = |(key, value): (&String, &Value)| Self { values: 0, bytes: key.len() } + Self::of(value);
        entries.into_iter().map(entry).fold(Self::default(), Add::add)
    }

    pub(super) fn times(self, count: usize) -> Self {
        Self { values: self.values.saturating_mul(count), bytes: self.bytes.saturating_mul(count) }
    }
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { values: self.values + other.values, bytes: self.bytes + other.bytes }
    }
}

/// The remaining budget for expanding a file.
pub(super) struct Budget {
    total: Cost,
    remaining: Cell<Cost>,
    /// The bytes that have been substituted into the current job.
    substituted_bytes: Cell<usize>,
}

impl Budget {
    pub(super) fn new(dialect: Dialect) -> Self {
        let values = if dialect == Dialect::Current { MAX_VALUES } else { MAX_VALUES * LEGACY_FACTOR };
        let total = Cost { values, bytes: MAX_BYTES };
        Self { total, remaining: Cell::new(total), substituted_bytes: Cell::new(0) }
    }

    /// Deducts a cost from the budget. Call this before doing the work.
    ///
    /// # Errors
    /// The budget is exhausted. The message names the limit.
    pub(super) fn spend(&self, cost: Cost) -> Result<(), String> {
        let remaining = self.remaining.get();
        let bytes = remaining.bytes.checked_sub(cost.bytes).ok_or("expected at most 256 MiB for all jobs together")?;
        let values = remaining.values.checked_sub(cost.values);
        let values = values.ok_or("expected at most 1,500,000 values and references for all jobs together")?;
        self.remaining.set(Cost { values, bytes });
        Ok(())
    }

    /// Deducts the cost of substituting `value` for a reference.
    pub(super) fn replace(&self, value: &str) -> Result<(), String> {
        self.substituted_bytes.set(self.substituted_bytes.get() + value.len());
        if self.substituted_bytes.get() > MAX_SUBSTITUTED_BYTES {
            return Err("expected at most 16 MiB of values in one job".to_owned());
        }
        self.spend(Cost { values: 0, bytes: value.len() })
    }

    /// Restores the full budget, for a second pass over the file.
    pub(super) fn renew(&self) {
        self.remaining.set(self.total);
    }

    pub(super) fn next_job(&self) {
        self.substituted_bytes.set(0);
    }
}
