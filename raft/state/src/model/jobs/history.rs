//! What the state knows of the past: where the usage history of an attempt is stored, and up to when the jobs of a
//! worker have been removed.
//!
//! The samples of a history are a small [bundle](crate::files), so they stay out of the state and have two copies. The
//! agent replaces the bundle as the attempt grows. The last one is removed with the job.

use serde::{Deserialize, Serialize};

use crate::format::extensions::Extensions;
use crate::model::{files::Digest, ids::Millis};

pub const HISTORY_LEVEL: u32 = 8;
/// The maximum size of an attempt's GPU ids, with a byte for each id's length. They must fit into a row.
pub const MAX_GPU_ID_BYTES: usize = 3_200;

/// The facts of a history that a timeline shows without reading its bundle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistorySummary {
    /// The time that the samples cover. Of two histories of an attempt, the longer one is the newer.
    pub duration_ms: u64,
    /// The ids of the attempt's GPUs on its worker.
    pub gpus: Vec<String>,
    /// The mean utilization of these GPUs, if they report it.
    pub gpu_percent: Option<u8>,
}

/// The row of an attempt's stored history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptHistory {
    pub digest: Digest,
    pub summary: HistorySummary,
    pub extensions: Extensions,
}

/// The time up to which a worker's attempts may have been removed with their jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovedPast {
    pub until: Millis,
    pub extensions: Extensions,
}
