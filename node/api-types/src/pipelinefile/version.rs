//! The `version` of a pipeline file. A version 1 file gets a warning for anything that version 2 would reject or run
//! differently.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use super::file::{field_error, scalar};
use crate::jobfile::{Dialect, JobFileError, unique::Tree};

/// The feature level from which all nodes read version 2, `labels`, `x-…` and `matches`.
pub(super) const LEVEL: u32 = 5;
const MAX_WARNINGS: usize = 20;
/// The maximum length of a quotation from the file in a warning.
const MAX_QUOTED: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// The semantics of release 0.4.0.
    First,
    Second,
}

impl Version {
    pub(super) fn read(written: Option<&Tree>, dialect: Dialect) -> Result<Self, JobFileError> {
        match written.map(|Tree(value)| scalar(value).unwrap_or_default()).as_deref() {
            None => Ok(Self::First),
            Some("1") if dialect == Dialect::Current => Ok(Self::First),
            Some("2") if dialect == Dialect::Current => Ok(Self::Second),
            Some(_) => Err(field_error("version", "expected 1 or 2")),
        }
    }
}

/// Collects the warnings and the required feature level while a file is parsed.
pub(super) struct Diagnostics {
    pub version: Version,
    /// The feature level that the file's syntax needs.
    pub level: Cell<u32>,
    warnings: RefCell<BTreeSet<String>>,
}

impl Diagnostics {
    pub(super) fn new(version: Version, level: u32) -> Self {
        Self { version, level: level.into(), warnings: RefCell::default() }
    }

    pub(super) fn warn(&self, warning: String) {
        if !self.is_full() {
            self.warnings.borrow_mut().insert(warning);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.warnings.borrow().len() >= MAX_WARNINGS
    }

    /// Reports a questionable value: as an error in version 2, and as a warning in version 1.
    pub(super) fn reject_or_warn(&self, field: String, written: &str, expected: &str) -> Result<(), JobFileError> {
        if self.version == Version::Second {
            return Err(field_error(field, expected));
        }

        let quoted = written[..written.floor_char_boundary(MAX_QUOTED)].replace(char::is_control, " ");
        self.warn(format!("{field}: `version = 2` would refuse `{quoted}`: {expected}"));
        Ok(())
    }

    pub(super) fn into_warnings(self) -> Vec<String> {
        self.warnings.into_inner().into_iter().collect()
    }
}
