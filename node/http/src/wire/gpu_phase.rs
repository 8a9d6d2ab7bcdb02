//! The phases of a GPU's utilization, which both histories and timelines have.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

/// A time in which one GPU was either idle (below 10 %) or in use. Time without a phase was not measured.
#[derive(Debug, Serialize, ToSchema)]
pub struct GpuPhase {
    /// The GPU's id on its worker.
    gpu: String,
    /// The beginning, counted from `started_at`.
    from_ms: u64,
    /// The end, counted from `started_at`.
    to_ms: u64,
    /// The mean utilization, including other jobs that share the GPU.
    percent: u32,
}

/// Replaces the index of each phase's GPU by its id.
pub fn gpu_phases(phases: &[v1::GpuPhase], gpus: &[String]) -> Vec<GpuPhase> {
    let convert = |&v1::GpuPhase { gpu, from_ms, to_ms, percent }| {
        Some(GpuPhase { gpu: gpus.get(gpu as usize)?.clone(), from_ms, to_ms, percent })
    };
    phases.iter().filter_map(convert).collect()
}
