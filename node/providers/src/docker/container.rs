//! The container of a worker: labels, limits and privileges.

use std::collections::HashMap;

use bollard::models::{
    ContainerCreateBody, DeviceRequest, HealthConfig, HostConfig, HostConfigLogConfig, Mount, MountType,
    MountVolumeOptions,
};

use super::{
    Settings,
    agent::{Agent, BINARY, DIRECTORY},
    machine::Limits,
};
use crate::{AGENT_MEMORY, Owner, WorkerSpec, spec::HIDDEN_DATA_DIRECTORY};

pub(super) const WORKER_ID_LABEL: &str = "hodei.worker.id";
/// The limit on a worker's processes and threads.
const PIDS_LIMIT: i64 = 4_096;
/// The label with the GPUs that the container has, as `0,1`.
pub(super) const GPUS_LABEL: &str = "hodei.gpus";
/// A pool label. If it is `true`, setuid programs such as `sudo` gain no privileges in the pool's workers.
pub const NO_NEW_PRIVILEGES: &str = "hodei.no-new-privileges";
/// The capabilities that root keeps under `no-new-privileges`. It needs them to `chown`, `su` and kill the processes of
/// other users.
const CAPABILITIES: [&str; 6] = ["CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL", "SETGID", "SETUID"];

/// The labels on all containers of an owner.
pub(super) fn owner_labels(owner: &Owner) -> [(&'static str, String); 3] {
    [
        ("hodei.worker", "true".to_owned()),
        ("hodei.cluster", owner.cluster.clone()),
        ("hodei.provider", owner.provider.clone()),
    ]
}

/// The configuration of a worker's container. `gpus` are device indexes.
pub(super) fn body(settings: &Settings, spec: &WorkerSpec, limits: &Limits, gpus: &[String]) -> ContainerCreateBody {
    let labels = owner_labels(&settings.owner).into_iter().chain([(WORKER_ID_LABEL, spec.worker.clone())]);
    let labels = labels.chain((!gpus.is_empty()).then(|| (GPUS_LABEL, gpus.join(","))));
    let mut variables = spec.variables();
    // This path exists whichever node starts the container. If it is a symlink, the agent resolves it.
    variables.insert("HODEI_DATA_DIR".to_owned(), format!("{HIDDEN_DATA_DIRECTORY}/agent"));

    ContainerCreateBody {
        image: Some(spec.image.clone()),
        entrypoint: Some(vec![format!("{DIRECTORY}/{BINARY}")]),
        cmd: Some(spec.arguments()),
        env: Some(variables.into_iter().map(|(key, value)| format!("{key}={value}")).collect()),
        labels: Some(labels.map(|(key, value)| (key.to_owned(), value)).collect()),
        // Override the image's stop signal and health check, which are meant for its own entrypoint.
        stop_signal: Some("SIGTERM".to_owned()),
        healthcheck: Some(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..HealthConfig::default() }),
        stop_timeout: Some(crate::SHUTDOWN_GRACE_PERIOD_SECS),
        host_config: Some(host(settings, spec, limits, gpus)),
        ..ContainerCreateBody::default()
    }
}

fn host(settings: &Settings, spec: &WorkerSpec, limits: &Limits, gpus: &[String]) -> HostConfig {
    let memory = i64::try_from(spec.size.memory.saturating_add(AGENT_MEMORY)).unwrap_or(i64::MAX);
    let nano_cpus = i64::try_from(spec.size.cpu_millis.saturating_mul(1_000_000)).unwrap_or(i64::MAX);
    let device_requests = (!gpus.is_empty()).then(|| {
        vec![DeviceRequest {
            device_ids: Some(gpus.to_vec()),
            capabilities: Some(vec![vec!["gpu".to_owned()]]),
            ..DeviceRequest::default()
        }]
    });

    // Without this label, the container has the default privileges of `docker run`.
    let is_restricted = spec.labels.get(NO_NEW_PRIVILEGES).is_some_and(|value| value == "true");
    // The container's log can be small: it has the agent's messages, but not the output of jobs.
    let log =
        HashMap::from([("max-size", "1m"), ("max-file", "2")].map(|(key, value)| (key.to_owned(), value.to_owned())));

    HostConfig {
        memory: limits.memory.then_some(memory),
        // This limit covers memory plus swap, so the same value disables swap.
        memory_swap: (limits.memory && limits.swap).then_some(memory),
        nano_cpus: limits.cpu.then_some(nano_cpus),
        pids_limit: limits.processes.then_some(PIDS_LIMIT),
        device_requests,
        cap_drop: is_restricted.then(|| vec!["ALL".to_owned()]),
        cap_add: is_restricted.then(|| CAPABILITIES.map(str::to_owned).to_vec()),
        security_opt: security_options(is_restricted, settings.is_unconfined),
        mounts: Some(settings.mounts.iter().map(super::Mount::to_api).chain([agent_mount(&settings.agent)]).collect()),
        network_mode: settings.network.clone(),
        log_config: Some(HostConfigLogConfig { typ: Some("json-file".to_owned()), config: Some(log) }),
        ..HostConfig::default()
    }
}

fn security_options(is_restricted: bool, is_unconfined: bool) -> Option<Vec<String>> {
    let mut options = Vec::new();
    if is_restricted {
        options.push("no-new-privileges".to_owned());
    }
    if is_unconfined {
        options.extend(["seccomp=unconfined", "apparmor=unconfined"].map(str::to_owned));
    }
    (!options.is_empty()).then_some(options)
}

/// A read-only mount of the agent's volume. The engine creates the volume if it is missing.
pub(super) fn agent_mount(agent: &Agent) -> Mount {
    let labels = HashMap::from([(super::agent::LABEL.to_owned(), "true".to_owned())]);
    Mount {
        typ: Some(MountType::VOLUME),
        source: Some(agent.volume().to_owned()),
        target: Some(DIRECTORY.to_owned()),
        read_only: Some(true),
        volume_options: Some(MountVolumeOptions {
            no_copy: Some(true),
            labels: Some(labels),
            ..MountVolumeOptions::default()
        }),
        ..Mount::default()
    }
}
