//! Converts the single GPUs of workers.

use hodei_proto::v1;
use hodei_state::{
    State,
    gpus::{GpuId, GpuReport, GpuUsage, Presence, WorkerGpu},
    ids::JobId,
    registry::Worker,
};

use super::from_proto::{self, FieldError, optional};

/// Converts the GPUs in a heartbeat. The core checks their number and their names.
pub fn report(report: v1::GpuReport) -> Result<GpuReport, FieldError> {
    Ok(GpuReport {
        gpus: report.gpus.into_iter().map(reported_gpu).collect::<Result<_, _>>()?,
        unoffered: report.unoffered.into_iter().map(reported_gpu).collect::<Result<_, _>>()?,
        excluded: report.excluded.into_iter().map(id_from_wire).collect(),
        unmatched: report.unmatched,
        is_auto: report.is_auto,
    })
}

fn reported_gpu(gpu: v1::ReportedGpu) -> Result<(GpuId, GpuUsage), FieldError> {
    let id = gpu.id.ok_or_else(|| FieldError::new("gpus.id", "a GPU"))?;
    let container = optional(gpu.container).map(|worker| from_proto::id(&worker, "gpus.container"));

    let usage = GpuUsage {
        attempts: attempts(&gpu.attempts)?,
        group: (gpu.group != 0).then_some(gpu.group),
        withheld_for: container.transpose()?,
        aliases: attempts(&gpu.aliases)?,
    };
    Ok((id_from_wire(id), usage))
}

fn attempts(attempts: &[v1::AttemptRef]) -> Result<Vec<(JobId, u32)>, FieldError> {
    Ok(from_proto::attempts(attempts)?.into_iter().map(|attempt| (attempt.job, attempt.attempt)).collect())
}

/// The GPUs that a worker's agent must give to no new attempt. Claims count even before the agent's first report.
pub fn withheld(state: &State, worker: &Worker) -> Vec<v1::WithheldGpu> {
    let withhold = |gpu: &GpuId, container: String| v1::WithheldGpu { id: Some(id_to_wire(gpu)), container };

    let drained = state.gpus_of(worker.id).filter(|gpu| gpu.drain.is_some());
    let mut gpus: Vec<_> = drained.map(|gpu| withhold(&gpu.id, String::new())).collect();
    for (container, claim) in state.gpu_claims().filter(|(_, claim)| claim.host == worker.hostname) {
        gpus.extend(claim.gpus.iter().map(|gpu| withhold(gpu, container.to_string())));
    }
    gpus
}

/// A worker's GPUs as clients see them.
pub fn of_worker(state: &State, worker: &Worker) -> Vec<v1::WorkerGpu> {
    let describe = |gpu: &WorkerGpu| {
        let container = state.container_with(&worker.hostname, &gpu.id).filter(|_| gpu.is_present());
        v1::WorkerGpu {
            id: Some(id_to_wire(&gpu.id)),
            state: state_name(gpu, container.is_some()).to_owned(),
            job_ids: gpu.usage.users().map(|(job, _)| job.to_string()).collect(),
            is_drained: gpu.drain.is_some(),
            drain_reason: gpu.drain.as_ref().and_then(|drain| drain.reason.clone()).unwrap_or_default(),
            container: container.map_or_default(|worker| worker.to_string()),
        }
    };
    state.gpus_of(worker.id).map(describe).collect()
}

fn state_name(gpu: &WorkerGpu, has_container: bool) -> &'static str {
    let is_busy = !gpu.usage.is_idle();
    match gpu.presence {
        Presence::Missing => "missing",
        Presence::Excluded => "excluded",
        Presence::Unlisted => "unlisted",
        Presence::Present if gpu.drain.is_some() && (is_busy || has_container) => "draining",
        Presence::Present if gpu.drain.is_some() => "drained",
        Presence::Present if is_busy => "busy",
        Presence::Present if has_container => "container",
        Presence::Present => "free",
    }
}

fn id_from_wire(v1::GpuId { name, index, uuid, pci_address }: v1::GpuId) -> GpuId {
    GpuId { name, index, uuid: optional(uuid), address: optional(pci_address) }
}

fn id_to_wire(id: &GpuId) -> v1::GpuId {
    let GpuId { name, index, uuid, address } = id.clone();
    v1::GpuId { name, index, uuid: uuid.unwrap_or_default(), pci_address: address.unwrap_or_default() }
}
