//! Assigns Pods to the cluster's only machine while it has capacity.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::{
    api::Server,
    runtime::{millis, quantity},
    store::Key,
};

/// The only machine.
pub(crate) const MACHINE: &str = "machine-1";
/// The machine's capacity. Tests make many small workers.
const CPU_MILLIS: u64 = 8_000;
const MEMORY: u64 = 16 << 30;

/// After each change, looks for Pods without a machine.
pub(crate) async fn run(server: Arc<Server>) {
    let mut changes = server.store.subscribe();
    loop {
        changes.borrow_and_update();
        server.store.collect_garbage();
        let (pods, _) = server.store.list("pods", None);
        let (waiting, placed): (Vec<_>, Vec<_>) = pods.iter().partition(|pod| pod["spec"]["nodeName"].is_null());
        let is_live = |pod: &&&Value| !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        let used = placed.iter().filter(is_live).map(|pod| needs(pod)).fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
        // Place one Pod at a time. Its resources count from the next round on, which this change triggers.
        for pod in waiting {
            let lacks = lacks(pod, used);
            let is_placed = lacks.is_none();
            place(&server, pod, lacks);
            if is_placed {
                break;
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn needs(pod: &Value) -> (u64, u64) {
    let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    containers.map(|container| &container["resources"]["requests"]).fold((0, 0), |sum, requests| {
        (sum.0 + millis(&requests["cpu"]).unwrap_or(0), sum.1 + quantity(&requests["memory"]).unwrap_or(0))
    })
}

fn lacks(pod: &Value, used: (u64, u64)) -> Option<String> {
    let (cpu, memory) = needs(pod);
    let mut containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    let gpu = containers.any(|container| container["resources"]["requests"]["nvidia.com/gpu"].is_string());
    let lacks = [
        (used.0 + cpu > CPU_MILLIS, "Insufficient cpu"),
        (used.1 + memory > MEMORY, "Insufficient memory"),
        (gpu, "Insufficient nvidia.com/gpu"),
        (
            pod["spec"]["nodeSelector"].as_object().is_some_and(|labels| !labels.is_empty()),
            "node(s) didn't match Pod's node affinity/selector",
        ),
    ];
    let lacks: Vec<String> = lacks.iter().filter(|(lacks, _)| *lacks).map(|(_, what)| format!("1 {what}")).collect();
    (!lacks.is_empty()).then(|| format!("0/1 nodes are available: {}.", lacks.join(", ")))
}

fn place(server: &Server, pod: &Value, lacks: Option<String>) {
    let text = |field: &str| pod["metadata"][field].as_str().unwrap_or_default().to_owned();
    let key: Key = ("pods".to_owned(), text("namespace"), text("name"));
    // If the Pod was deleted in the meantime, there is nothing to do.
    let _ = server.store.update(&key, |pod| {
        let condition = match lacks {
            None => {
                pod["spec"]["nodeName"] = MACHINE.into();
                json!({"type": "PodScheduled", "status": "True"})
            }
            Some(message) => {
                json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message})
            }
        };
        pod["status"]["conditions"] = json!([condition]);
        Ok(())
    });
}
