//! The larger commands about jobs and their limits, and the bodies that commands carry.

use serde::{Deserialize, Serialize};

use super::Command;
use crate::format::extensions::Extensions;
use crate::model::{
    gpu_fraction::{self, GpuFraction},
    ids::JobId,
    mark::Mark,
    spec::{Body, JobSpec},
};

impl Command {
    /// The body that the command carries. It may be moved to a payload file before the command is applied.
    pub fn body_mut(&mut self) -> Option<&mut Body> {
        match self {
            Self::SubmitJob(submission) => Some(&mut submission.spec.body),
            Self::SubmitWithOptions(submission) => Some(&mut submission.job.spec.body),
            Self::StartJob(start) => start.spec.as_mut().map(|spec| &mut spec.body),
            Self::AddEntries(add) => Some(&mut add.entries.body),
            Self::StartPipeline(start) => Some(&mut start.file),
            Self::PutSchedule(put) => Some(&mut put.work),
            Self::PutTemplate(put) => Some(&mut put.file),
            Self::Once(once) => once.command.body_mut(),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPriority {
    pub job: JobId,
    pub priority: i32,
    pub extensions: Extensions,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkJob {
    pub job: JobId,
    pub mark: Mark,
    /// At most 256 bytes; may be empty.
    pub reason: String,
    pub extensions: Extensions,
}

/// Changes a job that has not ended. A field that is `None` stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateJob {
    pub job: JobId,
    /// `Some(None)` removes the timeout.
    pub timeout_ms: Option<Option<u64>>,
    pub priority: Option<i32>,
    pub cpu_millis: Option<u64>,
    pub memory_mb: Option<u64>,
    pub gpu: Option<u32>,
    /// Applies only if `gpu` is set. `None` then means whole GPUs.
    pub gpu_fraction: Option<GpuFraction>,
    /// 0 means unlimited.
    pub max_parallel: Option<u32>,
    pub clearance: Clearance,
    pub extensions: Extensions<Self>,
}

impl UpdateJob {
    /// The spec with the new timeout and resources.
    pub fn applied_to(&self, mut spec: JobSpec) -> JobSpec {
        spec.timeout_ms = self.timeout_ms.unwrap_or(spec.timeout_ms);
        spec.resources.cpu_millis = self.cpu_millis.unwrap_or(spec.resources.cpu_millis);
        spec.resources.memory_mb = self.memory_mb.unwrap_or(spec.resources.memory_mb);
        spec.resources.gpu = self.gpu.unwrap_or(spec.resources.gpu);
        if self.new_gpu_fraction(None).is_some() {
            gpu_fraction::require_agent(&mut spec);
        }
        spec
    }

    /// The fraction of a GPU that a job with the fraction `old` has after the update.
    pub fn new_gpu_fraction(&self, old: Option<GpuFraction>) -> Option<GpuFraction> {
        if self.gpu.is_some() { self.gpu_fraction } else { old }
    }
}

/// What the proposing node has established about an update. `apply` knows neither reservations nor the scope of an API
/// key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Clearance {
    /// The update must not extend a running attempt.
    #[default]
    Unchecked,
    /// No waiting job has reserved the job's workers or limits.
    Unreserved,
    /// The caller acts as an administrator, so neither reservations nor maximum timeouts apply.
    Administrator,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutLimit {
    /// See [`crate::limit`] for the forms of the name.
    pub name: String,
    /// Maximum number of concurrent jobs. `Some(None)`: unlimited. `None`: unchanged.
    pub running: Option<Option<u32>>,
    /// The fair-share weight of a queue, a user or a team. `None`: unchanged.
    pub weight: Option<u32>,
    pub extensions: Extensions<Self>,
}

/// Removes a limit, a schedule or a template.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveByName {
    pub name: String,
    pub extensions: Extensions,
}
