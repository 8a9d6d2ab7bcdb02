//! Classifies what keeps a Pod from starting.
//!
//! The image is at fault only if its registry does not know it or denies access, or if its program cannot be started.
//! Every other failure is transient or has another cause.

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};

use super::{
    events::PodEvents,
    observe::{condition, condition_message, is_terminal, status_message, terminated},
    pod::{CONTAINER, GPU},
    services::service_name,
};
use crate::{
    Failure, FailureKind,
    classify::{classify_common, classify_pull_error},
    service,
};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The Pod will never start.
    Permanent(Failure),
    /// No machine has capacity for the Pod.
    NoCapacity(Failure),
    /// Other Pods are being preempted to free capacity.
    Preempting,
    /// The kubelet keeps retrying.
    Transient(Failure),
}

/// What keeps a Pod's agent from starting, if anything.
pub(super) fn find_obstacle(pod: &Pod, events: &PodEvents) -> Option<Obstacle> {
    let status = pod.status.clone().unwrap_or_default();
    if let Some(exit) = terminated(pod) {
        let message = exit.message.clone().unwrap_or_default();
        // An agent that ran and exited is not an obstacle.
        let kind = classify_start_error(&message).unwrap_or(FailureKind::StartTimeout);
        return could_not_start(exit).then(|| Obstacle::Permanent(Failure::new(kind, message)));
    }

    // Is the Pod being evicted or deleted?
    if let Some(disruption) = condition(pod, "DisruptionTarget", "True") {
        return Some(Obstacle::Permanent(Failure::new(FailureKind::Unschedulable, condition_message(disruption))));
    }
    if pod.metadata.deletion_timestamp.is_some() {
        let message = "the Pod was deleted while it was starting";
        return Some(Obstacle::Permanent(Failure::new(FailureKind::StartTimeout, message)));
    }

    let mut containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let obstacle_of = |container| match service_name(container) {
        Some(service) => service_obstacle(service, container, events),
        None => container_obstacle(container, events),
    };
    if let Some(obstacle) = containers.find_map(obstacle_of) {
        return Some(obstacle);
    }

    // No container explains the delay. A Pod that has failed or cannot be scheduled is taken to lack capacity.
    let capacity_failure = |message: &str| {
        let kind = if message.contains(GPU) { FailureKind::NoGpu } else { FailureKind::Unschedulable };
        Failure::new(kind, if message.is_empty() { "the Pod has failed without a reason" } else { message })
    };
    if is_terminal(pod) {
        return Some(Obstacle::Permanent(capacity_failure(&status_message(pod))));
    }

    let unscheduled = condition(pod, "PodScheduled", "False");
    if let Some(unscheduled) = unscheduled
        && unscheduled.reason.as_deref() == Some("Unschedulable")
    {
        // The scheduler nominates a machine while it preempts other Pods there.
        let is_nominated = status.nominated_node_name.is_some_and(|name| !name.is_empty());
        let failure = capacity_failure(unscheduled.message.as_deref().unwrap_or_default());
        return Some(if is_nominated { Obstacle::Preempting } else { Obstacle::NoCapacity(failure) });
    }

    events.warning().map(|message| Obstacle::Transient(Failure::new(FailureKind::StartTimeout, message)))
}

/// What keeps one container from starting, if anything. The container is the worker's own, the init container that
/// copies the agent, or one from the user's template.
fn container_obstacle(container: &ContainerStatus, events: &PodEvents) -> Option<Obstacle> {
    let state = container.state.as_ref()?;
    let is_worker = container.name == CONTAINER;
    if !is_worker
        && let Some(exit) = &state.terminated
        && exit.exit_code != 0
    {
        let reason = exit.message.as_deref().or(exit.reason.as_deref()).unwrap_or_default();
        let message = format!("the container {} exited with code {}: {reason}", container.name, exit.exit_code);
        // Another container has failed, so the worker's image is not at fault.
        return Some(Obstacle::Permanent(Failure::new(FailureKind::Refused, message)));
    }

    let (mut failure, is_permanent) = waiting_failure(container, events)?;
    if !is_worker {
        // An image fault fails the jobs that use the worker's image. Do not blame that image for another container's error.
        let kind = if failure.kind.is_image_fault() { FailureKind::Refused } else { failure.kind };
        failure = Failure::new(kind, format!("{}: {}", container.image, failure.message));
    }
    Some(if is_permanent { Obstacle::Permanent(failure) } else { Obstacle::Transient(failure) })
}

/// What keeps a service from starting, if anything. A service that has run and exited is no obstacle.
fn service_obstacle(name: &str, container: &ContainerStatus, events: &PodEvents) -> Option<Obstacle> {
    let states = [&container.state, &container.last_state].into_iter().flatten();
    if let Some(exit) = states.filter_map(|state| state.terminated.as_ref()).next() {
        let failure = Failure::new(FailureKind::ServiceFailed, exit.message.as_deref().unwrap_or_default());
        return could_not_start(exit).then(|| Obstacle::Permanent(service::attribute(name, failure)));
    }

    let (failure, is_permanent) = waiting_failure(container, events)?;
    let failure = service::attribute(name, failure);
    Some(if is_permanent { Obstacle::Permanent(failure) } else { Obstacle::Transient(failure) })
}

/// Whether the runtime could not start a container's program, as opposed to a program that ran and exited.
fn could_not_start(exit: &ContainerStateTerminated) -> bool {
    matches!(exit.reason.as_deref(), Some("StartError" | "ContainerCannotRun"))
}

/// Why a container is waiting, if that is a failure, and whether the failure is permanent.
fn waiting_failure(container: &ContainerStatus, events: &PodEvents) -> Option<(Failure, bool)> {
    // Events show image errors earlier than the status does.
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    let from_status = (waiting.reason.as_deref().unwrap_or_default(), waiting.message.as_deref().unwrap_or_default());
    let (reason, message) = events.image_error(&container.image).unwrap_or(from_status);

    // A recognized cause is permanent. Any other failure is transient, and gets the fallback kind.
    let (permanent_cause, fallback) = match reason {
        "InvalidImageName" | "ErrImageNeverPull" => (Some(FailureKind::ImageMissing), FailureKind::ImageMissing),
        "ErrImagePull" | "ImagePullBackOff" | "RegistryUnavailable" | "ImageInspectError" => {
            // A registry's rate limit (`Quota`) is not permanent, because the kubelet retries the pull.
            let cause = classify_common(message).or_else(|| classify_pull_error(message));
            (cause.filter(|kind| *kind != FailureKind::Quota), FailureKind::StartTimeout)
        }
        "CreateContainerConfigError" => {
            // The template names a Secret or ConfigMap that does not exist.
            let is_not_found = message.contains("not found") || message.contains("couldn't find key");
            (classify_start_error(message), if is_not_found { FailureKind::Refused } else { FailureKind::StartTimeout })
        }
        "CreateContainerError" | "RunContainerError" | "CrashLoopBackOff" => {
            (classify_start_error(message), FailureKind::StartTimeout)
        }
        _ => return None,
    };

    let failure = Failure::new(permanent_cause.unwrap_or(fallback), format!("{reason}: {message}"));
    Some((failure, permanent_cause.is_some()))
}

/// Classifies a message if it shows why the agent cannot start, for example because of the image's user or
/// architecture.
fn classify_start_error(message: &str) -> Option<FailureKind> {
    const KNOWN: [&str; 7] = [
        "exec: ",
        "exec /",
        "executable file not found",
        "unable to find user",
        "matching entries in passwd",
        "image will run as root",
        "image has non-numeric user",
    ];

    let is_known = KNOWN.iter().any(|pattern| message.contains(pattern));
    classify_common(message).or_else(|| is_known.then_some(FailureKind::AgentFailed))
}

/// Reduces a scheduler message such as `0/3 nodes are available: 1 Insufficient cpu, 2 …. preemption: …` to its
/// reasons.
pub(super) fn summarize_unschedulable(message: &str) -> String {
    let reasons = message.split_once("nodes are available: ").map_or(message, |(_, reasons)| reasons);
    let reasons = reasons.split_once(". ").map_or(reasons, |(reasons, _)| reasons).trim_end_matches('.');
    let without_count = |reason: &str| reason.trim_start_matches(|c: char| c.is_ascii_digit()).trim().to_owned();
    let reasons: Vec<_> = reasons.split(", ").map(without_count).collect();
    format!("waits for a machine: {}", reasons.join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(status: &Value) -> Pod {
        serde_json::from_value(json!({"spec": {"nodeName": "m", "containers": []}, "status": status}))
            .expect("it is a Pod")
    }

    fn container(name: &str, state: &Value) -> Value {
        json!({"name": name, "image": "a:1", "imageID": "", "ready": false, "restartCount": 0, "state": state})
    }

    fn find_obstacle(status: &Value) -> Option<Obstacle> {
        super::find_obstacle(&pod(status), &PodEvents::default())
    }

    fn waiting(name: &str, reason: &str, message: &str) -> Option<Obstacle> {
        let list = if name == CONTAINER { "containerStatuses" } else { "initContainerStatuses" };
        let waiting = json!({"waiting": {"reason": reason, "message": message}});
        find_obstacle(&json!({list: [container(name, &waiting)]}))
    }

    #[test]
    fn only_what_is_certain_ends_a_pod() {
        // As Kubernetes 1.28 to 1.36 with containerd say it.
        let unknown = "failed to pull and unpack image \"docker.io/library/a:1\": failed to resolve reference \
                       \"docker.io/library/a:1\": docker.io/library/a:1: not found";
        for (reason, message, kind) in [
            ("ErrImagePull", unknown, FailureKind::ImageMissing),
            ("ErrImagePull", "failed to resolve image: docker.io/library/a:1: not found", FailureKind::ImageMissing),
            ("ErrImagePull", "error from registry: denied", FailureKind::ImageDenied),
            ("ErrImagePull", "pull access denied, repository does not exist", FailureKind::ImageDenied),
            ("ErrImagePull", "no match for platform in manifest: not found", FailureKind::WrongArchitecture),
            ("InvalidImageName", "couldn't parse image name \"A\"", FailureKind::ImageMissing),
            (
                "CreateContainerConfigError",
                "container has runAsNonRoot and image will run as root",
                FailureKind::AgentFailed,
            ),
            ("CreateContainerError", "write /a: no space left on device", FailureKind::DiskFull),
        ] {
            let failure = Failure::new(kind, format!("{reason}: {message}"));
            assert_eq!(waiting(CONTAINER, reason, message), Some(Obstacle::Permanent(failure)));
            // The agent's image is the same for all jobs, so no job is to blame.
            let Some(Obstacle::Permanent(failure)) = waiting("hodei-agent", reason, message) else {
                panic!("{message}")
            };
            assert!(!failure.kind.is_image_fault(), "{failure}");
        }
        assert_eq!(waiting(CONTAINER, "ContainerCreating", ""), None);
    }

    #[test]
    fn what_can_pass_is_awaited() {
        for (reason, message, kind) in [
            ("ErrImagePull", "unexpected status from HEAD request: 502 Bad Gateway", FailureKind::StartTimeout),
            ("ErrImagePull", "dial tcp 10.0.0.1:443: connect: connection refused", FailureKind::StartTimeout),
            ("ErrImagePull", "429 Too Many Requests - Server message: toomanyrequests", FailureKind::StartTimeout),
            ("ImagePullBackOff", "Back-off pulling image \"a:1\"", FailureKind::StartTimeout),
            ("ImagePullBackOff", "Back-off pulling image \"denied:1\"", FailureKind::StartTimeout),
            ("ErrImagePull", "HEAD request to https://r/v2/unauthorized/manifests/1: 502", FailureKind::StartTimeout),
            (
                "CreateContainerConfigError",
                "failed to sync secret cache: timed out waiting for the condition",
                FailureKind::StartTimeout,
            ),
            ("CreateContainerConfigError", "secret \"a\" not found", FailureKind::Refused),
            ("CreateContainerError", "context deadline exceeded", FailureKind::StartTimeout),
        ] {
            let failure = Failure::new(kind, format!("{reason}: {message}"));
            assert_eq!(waiting(CONTAINER, reason, message), Some(Obstacle::Transient(failure)));
        }
    }

    #[test]
    fn events_say_what_the_status_does_not() {
        let events = |kind: &str, reason: &str, message: &str| {
            let event =
                json!({"metadata": {}, "involvedObject": {}, "type": kind, "reason": reason, "message": message});
            PodEvents::new(vec![serde_json::from_value(event).expect("it is an event")])
        };
        let back_off = json!({"waiting": {"reason": "ImagePullBackOff", "message": "Back-off pulling image \"a:1\""}});
        for state in [back_off, json!({"waiting": {"reason": "PodInitializing"}})] {
            let late = pod(&json!({"containerStatuses": [container(CONTAINER, &state)]}));
            let never = "Container image \"a:1\" is not present with pull policy of Never";
            let invalid = "Failed to apply default image tag \"a:1\": couldn't parse image name";
            for (reason, message, expected) in [
                (
                    "Failed",
                    "Failed to pull image \"a:1\": manifest unknown",
                    "ErrImagePull: manifest unknown".to_owned(),
                ),
                ("ErrImageNeverPull", never, format!("ErrImageNeverPull: {never}")),
                ("InspectFailed", invalid, format!("InvalidImageName: {invalid}")),
            ] {
                let failure = Failure::new(FailureKind::ImageMissing, expected);
                assert_eq!(
                    super::find_obstacle(&late, &events("Warning", reason, message)),
                    Some(Obstacle::Permanent(failure))
                );
            }
        }

        let creating = json!({"waiting": {"reason": "ContainerCreating"}});
        let creating = pod(&json!({"containerStatuses": [container(CONTAINER, &creating)]}));
        let sandbox = "Failed to create pod sandbox: plugin type=\"bridge\" failed";
        let failure = Failure::new(FailureKind::StartTimeout, format!("FailedCreatePodSandBox: {sandbox}"));
        let found = super::find_obstacle(&creating, &events("Warning", "FailedCreatePodSandBox", sandbox));
        assert_eq!(found, Some(Obstacle::Transient(failure)));
        assert_eq!(super::find_obstacle(&creating, &events("Normal", "Scheduled", "to a machine")), None);
    }

    #[test]
    fn a_pod_that_ends_before_its_agent_runs_says_why() {
        let failed = |reason: &str, message: &str| json!({"phase": "Failed", "reason": reason, "message": message});
        let disrupted =
            |reason: &str| json!({"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": reason}]});
        let start = |message: &str| {
            let exit = json!({"terminated": {"exitCode": 128, "reason": "StartError", "message": message}});
            json!({"containerStatuses": [container(CONTAINER, &exit)]})
        };
        for (status, kind, message) in [
            (failed("OutOfcpu", "Node didn't have enough resource: cpu"), FailureKind::Unschedulable, "OutOfcpu: Node"),
            (failed("UnexpectedAdmissionError", "no healthy nvidia.com/gpu"), FailureKind::NoGpu, "nvidia"),
            (disrupted("PreemptionByScheduler"), FailureKind::Unschedulable, "PreemptionByScheduler"),
            (disrupted("EvictionByEvictionAPI"), FailureKind::Unschedulable, "EvictionByEvictionAPI"),
            (start("exec /.hodei-agent/hodei-agent: exec format error"), FailureKind::WrongArchitecture, "exec format"),
            (start("exec: \"/.hodei-agent/hodei-agent\": permission denied"), FailureKind::AgentFailed, "permission"),
            (start("error setting cgroup config: device or resource busy"), FailureKind::StartTimeout, "busy"),
        ] {
            let Some(Obstacle::Permanent(failure)) = find_obstacle(&status) else { panic!("{status} is final") };
            assert!(failure.kind == kind && failure.message.contains(message), "{failure}");
        }
    }

    #[test]
    fn a_pod_without_a_machine_says_what_machines_lack() {
        let message = "0/3 nodes are available: 1 Insufficient cpu, 2 node(s) had untolerated taint {a: b}. preemption: 0/3 \
                     nodes are available: 3 No preemption victims found for incoming pod.";
        let condition =
            json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message});
        let mut status = json!({"phase": "Pending", "conditions": [condition]});
        assert_eq!(
            find_obstacle(&status),
            Some(Obstacle::NoCapacity(Failure::new(FailureKind::Unschedulable, message)))
        );
        assert_eq!(
            summarize_unschedulable(message),
            "waits for a machine: Insufficient cpu, node(s) had untolerated taint {a: b}"
        );
        status["nominatedNodeName"] = "a".into();
        assert_eq!(find_obstacle(&status), Some(Obstacle::Preempting));
    }
}
