//! The single row that says how long ended jobs are kept, and whether a lack of disk space or memory has forced their
//! early removal.

use serde::{Deserialize, Serialize};

use crate::{format::extensions::Extensions, model::ids::Millis};

/// From this feature level on, retention is configurable, and owners can remove their jobs.
pub const RETENTION_LEVEL: u32 = 5;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Maximum time since a job's end, in milliseconds.
    pub age_ms: u64,
    /// Maximum number of ended jobs.
    pub count: u64,
    /// When jobs were last removed earlier than the policy says, and why.
    pub last_early_removal: Option<(Millis, Shortage)>,
    pub extensions: Extensions,
}

impl Default for Policy {
    /// Seven days, 100,000 jobs.
    fn default() -> Self {
        Self { age_ms: 7 * 24 * 3_600_000, count: 100_000, last_early_removal: None, extensions: Extensions::default() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shortage {
    Space,
    Memory,
}
