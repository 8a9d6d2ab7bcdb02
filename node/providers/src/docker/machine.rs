//! The resources of an engine's machine, and which of its GPUs are free.

use std::collections::HashMap;

use bollard::{
    models::{ContainerSummaryStateEnum as State, SystemInfo},
    query_parameters::ListContainersOptionsBuilder,
};

use super::{
    client::{CALL_TIMEOUT, Client},
    container::{CLUSTER_LABEL, GPUS_LABEL, WORKER_ID_LABEL},
};
use crate::{Capabilities, Failure, FailureKind, TakenGpu, WorkerSpec};

#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) capabilities: Capabilities,
    pub(super) limits: Limits,
    pub(super) hostname: Option<String>,
}

/// Which limits the engine can set. A rootless engine often lacks some, and rejects containers that ask for them.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "each is a limit of its own")]
pub(super) struct Limits {
    pub(super) cpu: bool,
    pub(super) memory: bool,
    pub(super) swap: bool,
    pub(super) processes: bool,
}

impl Limits {
    fn of(info: &SystemInfo) -> Self {
        let limits = Self {
            cpu: info.cpu_cfs_quota != Some(false),
            memory: info.memory_limit != Some(false),
            swap: info.swap_limit != Some(false),
            processes: info.pids_limit != Some(false),
        };

        let known = [("CPU", limits.cpu), ("memory", limits.memory), ("process", limits.processes)];
        let unsupported: Vec<_> =
            known.into_iter().filter(|(_, is_supported)| !is_supported).map(|(name, _)| name).collect();
        if !unsupported.is_empty() {
            let limits = unsupported.join(", ");
            tracing::warn!(
                limits,
                "the Docker engine cannot set these limits: workers may use all resources of its machine"
            );
        }
        limits
    }
}

impl Machine {
    pub(super) async fn fetch(client: &Client) -> Result<Self, Failure> {
        let info = client.call(CALL_TIMEOUT, client.docker.info()).await?;

        let limits = Limits::of(&info);
        let capabilities = Capabilities {
            cpu_millis: info.ncpu.and_then(|cores| u64::try_from(cores).ok()).map(|cores| cores * 1_000),
            memory: info.mem_total.and_then(|bytes| u64::try_from(bytes).ok()),
            gpus: None,
            runtimes: info.runtimes.into_iter().flat_map(HashMap::into_keys).collect(),
            architectures: client.architecture.iter().cloned().collect(),
            workers: None,
        };
        Ok(Self { capabilities, limits, hostname: info.name })
    }
}

/// The GPUs for a new container: those that its cluster has claimed, or else the lowest free indexes.
///
/// GPUs are requested by index, because an engine that is given only a count assigns the same GPUs to every container.
/// The engine does not report how many it has, but fails to start a container whose GPU does not exist.
pub(super) async fn choose_gpus(client: &Client, cluster: &str, spec: &WorkerSpec) -> Result<Vec<String>, Failure> {
    let taken = taken_gpus(client).await?;
    if spec.gpu_indexes.is_empty() {
        let free = (0..).filter(|index| taken.iter().all(|gpu| gpu.index != *index)).take(spec.size.gpus as usize);
        return Ok(free.map(|index: u32| index.to_string()).collect());
    }

    // The claim has considered the cluster's own containers, whose indexes may have changed.
    if let Some(gpu) = taken.iter().find(|gpu| gpu.cluster != cluster && spec.gpu_indexes.contains(&gpu.index)) {
        let message = format!("another cluster has taken GPU {} meanwhile", gpu.index);
        return Err(Failure::new(FailureKind::StartTimeout, message));
    }
    Ok(spec.gpu_indexes.iter().map(u32::to_string).collect())
}

/// The GPUs that the workers of any cluster use.
pub(super) async fn taken_gpus(client: &Client) -> Result<Vec<TakenGpu>, Failure> {
    let filters = HashMap::from([("label", vec![GPUS_LABEL])]);
    let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
    let containers = client.call(CALL_TIMEOUT, client.docker.list_containers(Some(options))).await?;

    let has_exited = |state: Option<State>| matches!(state, Some(State::EXITED | State::DEAD));
    let live = containers.into_iter().filter(|container| !has_exited(container.state));

    let mut taken = Vec::new();
    for labels in live.filter_map(|container| container.labels) {
        let label = |name: &str| labels.get(name).cloned().unwrap_or_default();
        let gpu = |index| TakenGpu { index, cluster: label(CLUSTER_LABEL), worker: label(WORKER_ID_LABEL) };
        taken.extend(label(GPUS_LABEL).split(',').filter_map(|index| index.parse().ok()).map(gpu));
    }
    Ok(taken)
}
