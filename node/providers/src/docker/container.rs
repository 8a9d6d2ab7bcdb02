//! The containers of a worker and of its services: labels, limits and privileges.

use std::collections::HashMap;

use bollard::models::{
    ContainerCreateBody, DeviceRequest, HealthConfig, HostConfig, HostConfigLogConfig, Mount, MountType,
    MountVolumeOptions,
};
use hodei_common::container::DATA_PARENT_VARIABLE;

use super::{
    Settings,
    agent::{Agent, BINARY, DIRECTORY},
    directories,
    machine::Limits,
};
use crate::{AGENT_MEMORY, Owner, ServiceSpec, WorkerSpec, spec::HIDDEN_DATA_DIRECTORY};

pub(super) const CLUSTER_LABEL: &str = "hodei.cluster";
pub(super) const WORKER_ID_LABEL: &str = "hodei.worker.id";
/// The limit on a worker's processes and threads.
const PIDS_LIMIT: i64 = 4_096;
/// The label with the GPUs that the container has, as `0,1`.
pub(super) const GPUS_LABEL: &str = "hodei.gpus";
/// The label with the names of a worker's services, as `cache,db`.
pub(super) const SERVICES_LABEL: &str = "hodei.services";
/// The label with the name of the service that a container runs.
const SERVICE_LABEL: &str = "hodei.service";
/// A pool label. If it is `true`, setuid programs such as `sudo` gain no privileges in the pool's workers.
pub const NO_NEW_PRIVILEGES: &str = "hodei.no-new-privileges";
/// The capabilities that root keeps under `no-new-privileges`. It needs them to `chown`, `su` and kill the processes of
/// other users.
const CAPABILITIES: [&str; 6] = ["CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL", "SETGID", "SETUID"];

/// The labels on all containers of an owner.
pub(super) fn owner_labels(owner: &Owner) -> [(&'static str, String); 3] {
    [
        ("hodei.worker", "true".to_owned()),
        (CLUSTER_LABEL, owner.cluster.clone()),
        ("hodei.provider", owner.provider.clone()),
    ]
}

/// The configuration of a worker's container. `gpus` are device indexes.
pub(super) fn body(settings: &Settings, spec: &WorkerSpec, limits: &Limits, gpus: &[String]) -> ContainerCreateBody {
    let labels = owner_labels(&settings.owner).into_iter().chain([(WORKER_ID_LABEL, spec.worker.clone())]);
    let labels = labels.chain((!gpus.is_empty()).then(|| (GPUS_LABEL, gpus.join(","))));
    let services: Vec<_> = spec.services.iter().map(|service| service.name.as_str()).collect();
    let labels = labels.chain((!services.is_empty()).then(|| (SERVICES_LABEL, services.join(","))));
    let mut variables = spec.variables();
    // This path exists whichever node starts the container. If it is a symlink, the agent resolves it.
    variables.insert("HODEI_DATA_DIR".to_owned(), format!("{HIDDEN_DATA_DIRECTORY}/agent"));
    if settings.agent.creates_data_parent() {
        variables.insert(DATA_PARENT_VARIABLE.to_owned(), directories::data_directory(settings, spec).to_owned());
    }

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

/// The configuration of a service's container. It gets none of the worker's mounts, variables and GPUs.
pub(super) fn service_body(
    settings: &Settings,
    spec: &WorkerSpec,
    limits: &Limits,
    worker_container: &str,
    service: &ServiceSpec,
) -> ContainerCreateBody {
    let own_labels = [(WORKER_ID_LABEL, spec.worker.clone()), (SERVICE_LABEL, service.name.clone())];
    let labels = owner_labels(&settings.owner).into_iter().chain(own_labels);
    let host = HostConfig {
        network_mode: Some(format!("container:{worker_container}")),
        ..limited_host(spec, limits, service.memory)
    };

    ContainerCreateBody {
        image: Some(service.image.clone()),
        cmd: (!service.command.is_empty()).then(|| service.command.clone()),
        env: Some(service.environment.iter().map(|(key, value)| format!("{key}={value}")).collect()),
        labels: Some(labels.map(|(key, value)| (key.to_owned(), value)).collect()),
        host_config: Some(host),
        ..ContainerCreateBody::default()
    }
}

fn host(settings: &Settings, spec: &WorkerSpec, limits: &Limits, gpus: &[String]) -> HostConfig {
    let device_requests = (!gpus.is_empty()).then(|| {
        vec![DeviceRequest {
            device_ids: Some(gpus.to_vec()),
            capabilities: Some(vec![vec!["gpu".to_owned()]]),
            ..DeviceRequest::default()
        }]
    });
    // The services share these entries, because they share the worker's network.
    let hosts: Vec<_> = spec.services.iter().map(|service| format!("{}:127.0.0.1", service.name)).collect();

    let mut host = HostConfig {
        device_requests,
        mounts: Some(settings.mounts.iter().map(super::Mount::to_api).chain([agent_mount(&settings.agent)]).collect()),
        network_mode: settings.network.clone(),
        extra_hosts: (!hosts.is_empty()).then_some(hosts),
        ..limited_host(spec, limits, spec.size.memory.saturating_add(AGENT_MEMORY))
    };
    if settings.is_unconfined {
        host.security_opt
            .get_or_insert_default()
            .extend(["seccomp=unconfined", "apparmor=unconfined"].map(str::to_owned));
    }
    host
}

/// The limits and privileges that a worker and its services have in common. `memory` is in bytes.
fn limited_host(spec: &WorkerSpec, limits: &Limits, memory: u64) -> HostConfig {
    let memory = i64::try_from(memory).unwrap_or(i64::MAX);
    let nano_cpus = i64::try_from(spec.size.cpu_millis.saturating_mul(1_000_000)).unwrap_or(i64::MAX);

    // Without this label, the container has the default privileges of `docker run`.
    let is_restricted = spec.labels.get(NO_NEW_PRIVILEGES).is_some_and(|value| value == "true");
    // The container's log can be small: it does not have the output of jobs, and only its end is ever read.
    let log =
        HashMap::from([("max-size", "1m"), ("max-file", "2")].map(|(key, value)| (key.to_owned(), value.to_owned())));

    HostConfig {
        memory: limits.memory.then_some(memory),
        // This limit covers memory plus swap, so the same value disables swap.
        memory_swap: (limits.memory && limits.swap).then_some(memory),
        nano_cpus: limits.cpu.then_some(nano_cpus),
        pids_limit: limits.processes.then_some(PIDS_LIMIT),
        cap_drop: is_restricted.then(|| vec!["ALL".to_owned()]),
        cap_add: is_restricted.then(|| CAPABILITIES.map(str::to_owned).to_vec()),
        security_opt: is_restricted.then(|| vec!["no-new-privileges".to_owned()]),
        log_config: Some(HostConfigLogConfig { typ: Some("json-file".to_owned()), config: Some(log) }),
        ..HostConfig::default()
    }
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
