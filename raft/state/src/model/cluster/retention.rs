//! The single row that says how long ended jobs are kept, and whether a lack of disk space or memory has forced their
//! early removal.

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::{Extensions, RowExtensions, row_fields},
    model::ids::Millis,
};

/// From this feature level on, retention is configurable, and owners can remove their jobs.
pub const RETENTION_LEVEL: u32 = 5;
/// From this feature level on, uploads can be freed without their jobs, and [`WhenFull`] can be set.
pub const SPACE_LEVEL: u32 = 9;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Maximum time since a job's end, in milliseconds.
    pub age_ms: u64,
    /// Maximum number of ended jobs.
    pub count: u64,
    /// When jobs were last removed earlier than the policy says, and why.
    pub last_early_removal: Option<(Millis, Shortage)>,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Policy {
    1, level 9, pub(crate) WHEN_FULL: WhenFull;
});

impl Policy {
    pub fn when_full(&self) -> WhenFull {
        self.extensions.stored(Self::WHEN_FULL).unwrap_or_default()
    }
}

/// What happens if output files and checkpoints fill the nodes' space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenFull {
    /// The users above an equal share can add no files.
    #[default]
    Refuse,
    /// The oldest results of the user who holds most are removed.
    Remove,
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
