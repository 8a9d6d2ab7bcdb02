//! The Pod and the Secret of a worker.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Pod, Secret};
use serde_json::{Value, json};

use super::{Settings, template};
use crate::{
    AGENT_MEMORY, Credential, Failure, FailureKind, Owner, PullPolicy, ServiceSpec, Size, WorkerSpec, factory::refused,
    spec::HIDDEN_DATA_DIRECTORY, worker_name,
};

pub(super) const WORKER_ID_LABEL: &str = "hodei.worker.id";
/// The container in which the agent runs.
pub(super) const CONTAINER: &str = "worker";
/// The name of a service's container, without the service's name.
pub(super) const SERVICE_PREFIX: &str = "hodei-service-";
/// The CPU that a service reserves. It may use as much as its worker.
const SERVICE_CPU_MILLIS: u64 = 100;
/// The resource that NVIDIA's device plugin offers.
pub(super) const GPU: &str = "nvidia.com/gpu";
/// The agent's path in `agent_image`.
const AGENT_SOURCE: &str = "/hodei-agent";
/// The directory of the agent binary in workers.
const DIRECTORY: &str = "/.hodei-agent";
/// The key of the agent's token in the Secret.
const TOKEN_KEY: &str = "token";
/// The capabilities that root needs to `chown`, `su` and kill the processes of other users.
const CAPABILITIES: [&str; 6] = ["CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL", "SETGID", "SETUID"];
/// The user that copies the agent if root is not allowed.
const NOBODY: u32 = 65_534;

/// The labels on all objects of an owner.
pub(super) fn owner_labels(owner: &Owner) -> [(&'static str, &str); 3] {
    [("hodei.worker", "true"), ("hodei.cluster", &owner.cluster), ("hodei.provider", &owner.provider)]
}

fn metadata(settings: &Settings, spec: &WorkerSpec) -> Value {
    let labels = owner_labels(&settings.owner).into_iter().chain([(WORKER_ID_LABEL, spec.worker.as_str())]);
    json!({"name": worker_name(&spec.worker), "labels": labels.collect::<BTreeMap<_, _>>()})
}

/// The Secret with the agent's token, and with the passwords for the registries of the images.
pub(super) fn secret(settings: &Settings, spec: &WorkerSpec) -> Result<Secret, Failure> {
    let mut content = BTreeMap::from([(TOKEN_KEY, spec.token.reveal().to_owned())]);
    let mut kind = "Opaque";
    let accounts = registry_accounts(spec);
    if !accounts.is_empty() {
        content.insert(".dockerconfigjson", json!({"auths": accounts}).to_string());
        kind = "kubernetes.io/dockerconfigjson";
    }
    from_json(json!({"metadata": metadata(settings, spec), "type": kind, "stringData": content}))
}

/// The accounts for the images of a worker and its services, by registry.
fn registry_accounts(spec: &WorkerSpec) -> BTreeMap<&str, Value> {
    let account =
        |credential: &Credential| json!({"username": credential.user, "password": credential.password.reveal()});
    let services = spec.services.iter().map(|service| (&service.image, &service.credential));
    let images = services.chain([(&spec.image, &spec.credential)]);
    images.filter_map(|(image, credential)| Some((registry(image), account(credential.as_ref()?)))).collect()
}

/// The worker's Pod, merged with the user's template.
pub(super) fn pod(settings: &Settings, spec: &WorkerSpec) -> Result<Pod, Failure> {
    let image_secret = (!registry_accounts(spec).is_empty()).then(|| json!({"name": worker_name(&spec.worker)}));
    let data_directory = spec.data_directory(settings.template.mount_paths(CONTAINER));
    let required = json!({
        "metadata": metadata(settings, spec),
        "spec": {
            "restartPolicy": "Never",
            "initContainers": [{
                "name": "hodei-agent",
                "image": settings.agent_image,
                "resources": resources(spec, 0),
                "volumeMounts": [{"name": "hodei-agent", "mountPath": DIRECTORY}],
            }],
            "containers": [{
                "name": CONTAINER,
                "image": spec.image,
                "imagePullPolicy": pull_policy(spec.pull),
                "command": [format!("{DIRECTORY}/hodei-agent")],
                "args": spec.arguments().iter().map(|text| escape(text)).collect::<Vec<_>>(),
                "env": environment(spec, data_directory),
                "resources": resources(spec, spec.size.gpus),
                "volumeMounts": volume_mounts(data_directory),
                // Puts a failed agent's last output into the Pod's status.
                "terminationMessagePolicy": "FallbackToLogsOnError",
            }],
            "volumes": [{"name": "hodei-agent", "emptyDir": {}}, {"name": "hodei-data", "emptyDir": {}}],
            "imagePullSecrets": image_secret.into_iter().collect::<Vec<_>>(),
        },
    });

    let mut pod = settings.template.merge_between(defaults(settings), required);
    if !spec.services.is_empty() {
        add_services(&mut pod, settings, spec)?;
    }
    from_json(pod)
}

/// Adds a sidecar and a host name for each service. The template's own init containers run before the sidecars.
fn add_services(pod: &mut Value, settings: &Settings, spec: &WorkerSpec) -> Result<(), Failure> {
    if pod["spec"]["hostNetwork"] == true {
        let message = "services need a network of their own, but the provider's template sets hostNetwork";
        return Err(Failure::new(FailureKind::ServiceFailed, message));
    }

    let sidecars: Vec<_> = spec.services.iter().map(|service| sidecar(settings, spec, service)).collect();
    let names: Vec<_> = spec.services.iter().map(|service| &service.name).collect();
    let aliases = [json!({"ip": "127.0.0.1", "hostnames": names})];
    template::merge(pod, json!({"spec": {"initContainers": sidecars, "hostAliases": aliases}}));
    Ok(())
}

fn sidecar(settings: &Settings, spec: &WorkerSpec, service: &ServiceSpec) -> Value {
    let variables = service.environment.iter().map(|(name, value)| json!({"name": name, "value": escape(value)}));
    let amounts = |cpu_millis: u64| json!({"cpu": format!("{cpu_millis}m"), "memory": service.memory.to_string()});
    let reserved_cpu_millis = SERVICE_CPU_MILLIS.min(spec.size.cpu_millis);

    // A service may listen on a port such as 80. Even the standard `restricted` allows this capability.
    let security_context = image_security_context(settings, &["NET_BIND_SERVICE"]);

    json!({
        "name": format!("{SERVICE_PREFIX}{}", service.name),
        "restartPolicy": "Always",
        "image": service.image,
        "imagePullPolicy": pull_policy(service.pull),
        "args": service.command.iter().map(|text| escape(text)).collect::<Vec<_>>(),
        "env": variables.collect::<Vec<_>>(),
        "resources": {"requests": amounts(reserved_cpu_millis), "limits": amounts(spec.size.cpu_millis)},
        "securityContext": security_context,
    })
}

fn pull_policy(pull: PullPolicy) -> &'static str {
    match pull {
        PullPolicy::Missing | PullPolicy::Auto => "IfNotPresent",
        PullPolicy::Always | PullPolicy::Anonymous => "Always",
        PullPolicy::Never => "Never",
    }
}

/// The defaults, which a template may override.
fn defaults(settings: &Settings) -> Value {
    let worker = image_security_context(settings, &[]);
    let mut copier = security_context(&[]);
    if settings.restricted {
        copier["runAsNonRoot"] = true.into();
        copier["runAsUser"] = NOBODY.into();
    }

    json!({
        "metadata": {"annotations": {
            // Autoscalers must not evict a worker, because that would kill its jobs.
            "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
            "karpenter.sh/do-not-disrupt": "true",
        }},
        "spec": {
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": crate::SHUTDOWN_GRACE_PERIOD_SECS,
            "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
            "initContainers": [{
                "name": "hodei-agent",
                "command": ["cp", AGENT_SOURCE, format!("{DIRECTORY}/hodei-agent")],
                "securityContext": copier,
            }],
            "containers": [{"name": CONTAINER, "securityContext": worker}],
        },
    })
}

/// The security context of a container that runs a user's image, with `extra` capabilities.
fn image_security_context(settings: &Settings, extra: &[&str]) -> Value {
    if !settings.restricted {
        return security_context(&[&CAPABILITIES, extra].concat());
    }

    let mut context = security_context(extra);
    context["runAsNonRoot"] = true.into();
    context
}

fn security_context(added: &[&str]) -> Value {
    let capabilities = if added.is_empty() { json!({"drop": ["ALL"]}) } else { json!({"drop": ["ALL"], "add": added}) };
    json!({"allowPrivilegeEscalation": false, "capabilities": capabilities})
}

/// The worker's own mounts. The agent's data is in an `emptyDir`, to which any user may write, and has both its paths.
fn volume_mounts(data_directory: &str) -> Vec<Value> {
    let mut mounts = vec![json!({"name": "hodei-agent", "mountPath": DIRECTORY, "readOnly": true})];
    for path in BTreeSet::from([HIDDEN_DATA_DIRECTORY, data_directory]) {
        mounts.push(json!({"name": "hodei-data", "mountPath": path}));
    }
    mounts
}

fn environment(spec: &WorkerSpec, data_directory: &str) -> Vec<Value> {
    let mut variables = spec.variables();
    variables.remove("HODEI_TOKEN");
    variables.insert("HODEI_DATA_DIR".to_owned(), format!("{data_directory}/agent"));
    let plain = variables.iter().map(|(name, value)| json!({"name": name, "value": escape(value)}));
    let token = json!({"secretKeyRef": {"name": worker_name(&spec.worker), "key": TOKEN_KEY}});
    plain.chain([json!({"name": "HODEI_TOKEN", "valueFrom": token})]).collect()
}

/// A container's resource requests and limits. They differ only if the worker's size is a default. If they are equal,
/// the Pod has the QoS class Guaranteed, and the kubelet evicts other Pods first under memory pressure.
fn resources(spec: &WorkerSpec, gpus: u32) -> Value {
    let amounts = |size: &Size| {
        let mut amounts = json!({
            "cpu": format!("{}m", size.cpu_millis),
            "memory": size.memory.saturating_add(AGENT_MEMORY).to_string(),
        });
        if gpus > 0 {
            amounts[GPU] = gpus.to_string().into();
        }
        amounts
    };
    json!({"requests": amounts(&spec.min_size), "limits": amounts(&spec.size)})
}

/// Escapes `$` as `$$`, because Kubernetes expands `$(NAME)` in variables and arguments.
fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

/// The registry of an image, as Docker's `config.json` names it.
fn registry(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
        _ => "https://index.docker.io/v1/",
    }
}

fn from_json<T: serde::de::DeserializeOwned>(object: Value) -> Result<T, Failure> {
    serde_json::from_value(object).map_err(|error| refused(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_pulled_with_the_password_of_their_registry() {
        for (image, host) in [
            ("debian:12", "https://index.docker.io/v1/"),
            ("team/tool:1", "https://index.docker.io/v1/"),
            ("localhost/tool", "localhost"),
            ("host:5000/a/b", "host:5000"),
            ("ghcr.io/a/b@sha256:00", "ghcr.io"),
        ] {
            assert_eq!(registry(image), host);
        }
    }
}
