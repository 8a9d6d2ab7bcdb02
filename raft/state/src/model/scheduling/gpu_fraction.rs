//! Jobs that need only a fraction of a GPU.
//!
//! Two free halves on different devices are no whole GPU, so fractions are not summed per worker. Instead, the attempts
//! on one device form a **GPU group**. `apply` gives each attempt a group, and the agent gives each group a device.
//!
//! ```text
//! attempt   fraction   group   GPUs in use
//! A         0.5        7       1             A takes a free GPU
//! B         0.75       8       2             B does not fit beside A
//! C         0.25       8       2             C joins the fullest group that it fits
//! ```
//!
//! Capacity and limits stay whole: a group's first attempt takes one GPU, and its last releases it. The job's spec
//! requests one GPU, so whatever does not know fractions treats the job as if it needed all of it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    format::invalid::{InvalidField, check},
    model::{agent, spec::JobSpec},
};

pub const GPU_FRACTION_LEVEL: u32 = 7;
/// A whole GPU, in the unit of fractions.
pub const HUNDREDTHS_PER_GPU: u32 = 100;

/// The number of a GPU group. It is unique among the groups of a worker.
pub type GpuGroup = u64;

/// 0.01 to 0.99 of a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32")]
pub struct GpuFraction(u32);

impl TryFrom<u32> for GpuFraction {
    type Error = InvalidField;

    fn try_from(hundredths: u32) -> Result<Self, InvalidField> {
        check((1..HUNDREDTHS_PER_GPU).contains(&hundredths), "resources.gpu_hundredths", "1 to 99")?;
        Ok(Self(hundredths))
    }
}

impl GpuFraction {
    pub fn hundredths(self) -> u32 {
        self.0
    }

    /// How many such fractions fit on a GPU of which `used` hundredths are taken.
    pub fn fit_count(self, used: u32) -> u32 {
        HUNDREDTHS_PER_GPU.saturating_sub(used) / self.0
    }
}

impl fmt::Display for GpuFraction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(format!("0.{:02}", self.0).trim_end_matches('0'))
    }
}

/// Checks that a job may have a fraction. A preemptible job may not, because stopping it would free no GPU.
///
/// # Errors
/// Names what the fraction conflicts with.
pub fn check_spec(spec: &JobSpec, machines: u32, is_exclusive: bool) -> Result<(), InvalidField> {
    const FIELD: &str = "resources.gpu";
    check(spec.resources.gpu == 1, FIELD, "1, because the job has a fraction of a GPU")?;
    check(machines <= 1, FIELD, "whole GPUs, because the job runs on several machines")?;
    check(!is_exclusive, FIELD, "whole GPUs, because the job is exclusive")?;
    check(!spec.preemptible, FIELD, "whole GPUs, because the job is preemptible")
}

/// Keeps a job off the agents that cannot share a GPU.
pub fn require_agent(spec: &mut JobSpec) {
    agent::require(&mut spec.extras.get_or_insert_default().constraints, agent::GPU_FRACTIONS);
}
