//! What the state knows of the past: where the usage history of an attempt is stored, when a worker was not
//! connected, and up to when its jobs have been removed.
//!
//! The samples of a history are a small [bundle](crate::files), so they stay out of the state and have two copies. The
//! agent replaces the bundle as the attempt grows. The last one is removed with the job.

use serde::{Deserialize, Serialize};

use crate::format::extensions::Extensions;
use crate::model::{files::Digest, ids::Millis};

pub const HISTORY_LEVEL: u32 = 8;

/// The facts of a history that a timeline shows without reading its bundle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistorySummary {
    /// The time that the samples cover. Of two histories of an attempt, the longer one is the newer.
    pub duration_ms: u64,
    /// The ids of the attempt's GPUs on its worker.
    pub gpus: Vec<String>,
    pub gpu_phases: Vec<GpuPhase>,
}

impl HistorySummary {
    /// With these three bounds, a summary fits into a row.
    pub const MAX_GPUS: usize = 32;
    pub const MAX_GPU_ID_BYTES: usize = 48;
    pub const MAX_GPU_PHASES: usize = 96;
}

/// A time in which one GPU was either idle or in use, counted from the start of the attempt's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuPhase {
    /// An index into [`HistorySummary::gpus`].
    pub gpu: u8,
    pub from_seconds: u32,
    pub to_seconds: u32,
    /// The mean utilization.
    pub percent: u8,
}

/// The row of an attempt's stored history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptHistory {
    pub digest: Digest,
    pub summary: HistorySummary,
    pub extensions: Extensions,
}

/// What a timeline needs to know about a worker, besides its attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkerPast {
    /// Earlier attempts may have been removed with their jobs, and earlier absences may have been dropped.
    pub known_since: Option<Millis>,
    /// Oldest first.
    pub absences: Vec<Absence>,
    pub extensions: Extensions,
}

/// A time in which a worker had no stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    pub since: Millis,
    /// `None` while it lasts.
    pub until: Option<Millis>,
}
