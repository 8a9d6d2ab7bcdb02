//! The `version` of a pipeline file. Every new file has version 2. A file that an earlier release has stored may have
//! version 1, and its plan then notes what version 2 would reject or run differently.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeSet,
};

use super::file::{field_error, scalar};
use crate::jobfile::{Dialect, JobFileError, unique::Tree};

/// The feature level from which all nodes read version 2, `labels`, `x-…` and `matches`.
pub(super) const LEVEL: u32 = 5;
const MAX_WARNINGS: usize = 20;
/// The maximum length of a quotation from the file.
const MAX_QUOTED: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// The semantics of release 0.4.0.
    First,
    Second,
}

impl Version {
    /// `oldest` is the version of a file without the key, and the lowest that the key may name.
    pub(super) fn read(written: Option<&Tree>, dialect: Dialect, oldest: Self) -> Result<Self, JobFileError> {
        match written.map(|Tree(value)| scalar(value).unwrap_or_default()).as_deref() {
            None => Ok(oldest),
            Some("1") if dialect == Dialect::Current && oldest == Self::First => Ok(Self::First),
            Some("2") if dialect == Dialect::Current => Ok(Self::Second),
            Some(_) => Err(field_error("version", "expected 2, or no such key")),
        }
    }
}

/// Collects the warnings and the required feature level while a file is parsed.
pub(super) struct Diagnostics {
    pub version: Version,
    /// The feature level that the file's syntax needs.
    pub level: Cell<u32>,
    /// See [`Plan::difference`](super::Plan::difference).
    pub difference: OnceCell<String>,
    warnings: RefCell<BTreeSet<String>>,
}

impl Diagnostics {
    pub(super) fn new(version: Version, level: u32) -> Self {
        Self { version, level: level.into(), difference: OnceCell::new(), warnings: RefCell::default() }
    }

    pub(super) fn warn(&self, warning: String) {
        let mut warnings = self.warnings.borrow_mut();
        if warnings.len() < MAX_WARNINGS {
            warnings.insert(warning);
        }
    }

    pub(super) fn require_level(&self, needed: u32) {
        self.level.update(|level| level.max(needed));
    }

    /// Rejects a questionable value. Version 1 accepts it, and only notes the difference.
    pub(super) fn reject(&self, field: String, written: &str, expected: &str) -> Result<(), JobFileError> {
        if self.version == Version::Second {
            return Err(field_error(field, expected));
        }

        let quoted = written[..written.floor_char_boundary(MAX_QUOTED)].replace(char::is_control, " ");
        self.difference.get_or_init(|| format!("{field} has `{quoted}`, which is refused today: {expected}"));
        Ok(())
    }

    pub(super) fn into_warnings(self) -> Vec<String> {
        self.warnings.into_inner().into_iter().collect()
    }
}
