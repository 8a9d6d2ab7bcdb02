//! Translates workers and pools to Slurm's nodes and partitions.

use std::collections::BTreeSet;

use hodei_proto::v1::{Capacity, ListPoolsRequest, Worker};
use hodei_slurm::node::{Amount, Cluster, Node, NodeState, PARTITION_LABEL};

use crate::{
    client::Client,
    commands::worker::{health_failure, read_workers},
    exit::Failure,
    output::printable,
};

const ADDRESS_LABEL: &str = "address";

pub async fn read(client: &Client) -> Result<Cluster, Failure> {
    let ((workers, _), pools) =
        tokio::try_join!(read_workers(client, false, false), client.read(&ListPoolsRequest {}))?;
    let pool_partitions = pools.pools.iter().filter_map(|pool| pool.labels.get(PARTITION_LABEL).cloned());
    Ok(Cluster::new(nodes(&workers), pool_partitions.collect()))
}

/// Skips workers that are still being provisioned, which have no host name yet, and those that a reinstalled machine
/// has left behind.
fn nodes(workers: &[Worker]) -> Vec<Node> {
    let connected: BTreeSet<_> =
        workers.iter().filter(|worker| worker.gateway.is_some()).map(|worker| &worker.hostname).collect();
    let is_replaced =
        |worker: &Worker| worker.gateway.is_none() && worker.running == 0 && connected.contains(&worker.hostname);
    workers.iter().filter(|worker| !worker.hostname.is_empty() && !is_replaced(worker)).map(node).collect()
}

pub fn short_name(worker: &Worker) -> String {
    printable(worker.hostname.split('.').next().unwrap_or_default())
}

/// The name under which the other members of a gang reach the worker.
pub fn address(worker: &Worker) -> String {
    worker.labels.get(ADDRESS_LABEL).map_or_else(|| short_name(worker), |address| printable(address))
}

fn node(worker: &Worker) -> Node {
    let capacity = worker.capacity.unwrap_or_default();
    // Treat a worker without jobs as entirely free. If it is disconnected, `worker.free` would claim that it is full.
    let free = if worker.running == 0 { capacity } else { worker.free.unwrap_or_default() };
    let amount = |field: fn(&Capacity) -> u64| Amount {
        total: field(&capacity),
        allocated: field(&capacity).saturating_sub(field(&free)),
    };
    let mut cpus = amount(|capacity| capacity.cpu_millis / 1_000);
    // Count at least one allocated core for each running job, even if the job requests none.
    cpus.allocated = cpus.allocated.max(worker.running.into()).min(cpus.total);

    let drained = if worker.running > 0 { NodeState::Draining } else { NodeState::Drained };
    let (state, reason) = match worker.state.as_str() {
        "Draining" | "Terminating" if !worker.drain_reason.is_empty() => (drained, worker.drain_reason.as_str()),
        "Draining" | "Terminating" => (drained, "Drained"),
        "Ready" | "Busy" if worker.set_aside.is_some() => (drained, "Set aside"),
        "Ready" | "Busy" if health_failure(worker).is_some() => (drained, "Health check failed"),
        "Ready" | "Busy" if worker.running == 0 => (NodeState::Idle, ""),
        "Ready" | "Busy" if free.slots == 0 || cpus.allocated == cpus.total => (NodeState::Allocated, ""),
        "Ready" | "Busy" => (NodeState::Mixed, ""),
        _ => (NodeState::Down, "Not responding"),
    };

    Node {
        name: short_name(worker),
        address: address(worker),
        partition: worker.labels.get(PARTITION_LABEL).map_or_default(|name| printable(name)),
        state,
        reason: printable(reason),
        architecture: printable(&worker.architecture),
        cpus,
        memory_mb: amount(|capacity| capacity.memory_mb),
        gpus: amount(|capacity| capacity.gpu.into()),
        storage_mb: capacity.storage_mb,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reinstalled_machine_is_one_node() {
        let lost = |host: &str| Worker { hostname: host.into(), state: "Disconnected".into(), ..Worker::default() };
        let reinstalled = Worker { state: "Ready".into(), gateway: Some(1), ..lost("a") };
        let states: Vec<_> = nodes(&[lost("a"), reinstalled, lost("b")]).iter().map(|node| node.state).collect();
        assert_eq!(states, [NodeState::Idle, NodeState::Down]);
    }

    #[test]
    fn a_drained_node_has_the_reason_of_its_drain() {
        for (given, shown) in [("fan", "fan"), ("", "Drained")] {
            let worker = Worker { state: "Draining".into(), drain_reason: given.into(), ..Worker::default() };
            assert_eq!(node(&worker).reason, shown);
        }
    }
}
