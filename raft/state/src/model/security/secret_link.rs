//! Linked secrets: secrets whose value stays in a secret source, such as Vault.
//!
//! A linked secret is a [`Secret`] without a sealed value, plus a [`SecretLink`]. Jobs refer to it and its uses are
//! recorded as for any secret. The core never sees the value: the gateway reads it from the source when an attempt
//! starts.
//!
//! The health of sources is not replicated. The leader keeps the [`Outages`] in its memory. Jobs that need a failing
//! source stay in the queue without getting a worker, a reservation or a share of a limit. The names of a job's secrets
//! are part of its queue class, so the scheduler skips all such jobs with one check per class.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        extensions::Extensions,
        invalid::{InvalidField, check, is_plain_text},
    },
    model::secret::Secret,
};

const MAX_SOURCE_BYTES: usize = 64;
const MAX_REFERENCE_BYTES: usize = 1_024;

/// Where the value of a linked secret is. Needs feature level 4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretLink {
    /// The file name of the source's executable.
    pub source: String,
    /// Names the value within the source. Only the source interprets it.
    pub reference: String,
    pub extensions: Extensions,
}

/// The secret sources, and the single values in them, that no node can read. Maps a source's name or a
/// [`reference_key`] to the error message.
pub type Outages = BTreeMap<String, String>;

/// The key of one reference in [`Outages`]. It is unambiguous, because source names contain no spaces.
pub fn reference_key(source: &str, reference: &str) -> String {
    format!("{source} {reference}")
}

/// Why a job cannot get one of its secrets now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    pub secret: String,
    pub source: String,
    pub error: String,
}

/// Validates a link. A source's name may not contain `/` or `.`, so it can neither escape the directory of sources nor
/// name a configuration file there.
pub fn validate(source: &str, reference: &str) -> Result<(), InvalidField> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    let is_name = (1..=MAX_SOURCE_BYTES).contains(&source.len()) && source.bytes().all(is_allowed);
    check(is_name, "source", "the name of a secret source: 1 to 64 letters, digits, _ or -")?;
    check(is_plain_text(reference, MAX_REFERENCE_BYTES), "reference", "1 to 1,024 bytes without control characters")
}

impl Secret {
    /// Whether the value stays in an external secret source, such as Vault. The state then stores no encrypted value.
    pub fn is_linked(&self) -> bool {
        self.len == 0
    }
}
