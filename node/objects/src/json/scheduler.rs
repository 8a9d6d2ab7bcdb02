//! The scheduler's settings.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

/// How workers are chosen for jobs, and when they are set aside.
#[derive(Debug, Serialize, ToSchema)]
pub struct Scheduler {
    /// What counts when several workers suit a job.
    pub weights: Weights,
    /// When a worker gets no jobs for a while.
    pub set_aside: SetAsidePolicy,
    /// When a job may start on capacity that is reserved for an earlier one: `estimates`, `timeouts` or `off`. Null from a node before 0.6.0.
    pub backfill: Option<String>,
    /// After this time, past usage counts half for fair share. In milliseconds; null from a node before 0.6.0.
    pub half_life_ms: Option<u64>,
}

impl From<v1::GetSchedulerConfigResponse> for Scheduler {
    fn from(config: v1::GetSchedulerConfigResponse) -> Self {
        Self {
            weights: (&config.weights.unwrap_or_default()).into(),
            set_aside: (&config.set_aside.unwrap_or_default()).into(),
            backfill: Some(config.backfill).filter(|name| !name.is_empty()),
            half_life_ms: Some(config.half_life_ms).filter(|ms| *ms > 0),
        }
    }
}

impl From<v1::ConfigureSchedulerResponse> for Scheduler {
    fn from(answer: v1::ConfigureSchedulerResponse) -> Self {
        let v1::ConfigureSchedulerResponse { weights, position, set_aside, backfill, half_life_ms } = answer;
        v1::GetSchedulerConfigResponse { weights, position, set_aside, backfill, half_life_ms }.into()
    }
}

/// How much each thing counts when a worker is chosen: 0 (not at all) to 1000.
#[derive(Debug, Serialize, ToSchema)]
pub struct Weights {
    /// For workers that will be full, so that others stay free.
    pub bin_packing: u32,
    /// For workers with few jobs.
    pub spread: u32,
    /// For machines that have little to do.
    pub load: u32,
    /// For workers that the job prefers.
    pub affinity: u32,
    /// For workers on which jobs have succeeded lately.
    pub reliability: u32,
}

/// When a worker that loses sessions or attempts is set aside, and for how long.
#[derive(Debug, Serialize, ToSchema)]
pub struct SetAsidePolicy {
    /// How many losses set it aside; 0: it is never set aside.
    pub flaps: u32,
    /// Only losses within this time count, in milliseconds.
    pub window_ms: u64,
    /// How long it is set aside the first time, in milliseconds. Each further time it is twice as long.
    pub first_ms: u64,
    /// It is never set aside for longer than this, in milliseconds.
    pub longest_ms: u64,
}

impl From<&v1::SchedulerWeights> for Weights {
    fn from(weights: &v1::SchedulerWeights) -> Self {
        let v1::SchedulerWeights { bin_packing, spread, load, affinity, reliability } = *weights;
        Self { bin_packing, spread, load, affinity, reliability }
    }
}

impl From<&v1::SetAsidePolicy> for SetAsidePolicy {
    fn from(policy: &v1::SetAsidePolicy) -> Self {
        let v1::SetAsidePolicy { flaps, window_ms, first_ms, longest_ms } = *policy;
        Self { flaps, window_ms, first_ms, longest_ms }
    }
}
