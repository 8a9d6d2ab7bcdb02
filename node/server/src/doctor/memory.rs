//! Keeps the cluster from taking more jobs than its nodes can hold. The nodes' memory is what bounds the job queue.
//!
//! Each node compares its memory usage with its limit, and reports a shortage to the others as a finding. While a
//! majority of the voters has enough memory, the cluster survives the loss of the rest. Otherwise the cluster is full,
//! and nodes reject [new work](hodei_state::State::adds_work). Accepted jobs need more memory once they start, so in a
//! critical shortage the leader also [caps the attempts](hodei_scheduler::Liveness::cap_attempts). Disks that have
//! [space left only for Raft](hodei_logs::space) make the cluster full in the same way.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use hodei_api_types::clock;
use hodei_logs::hub::Hub;
use hodei_proto::v1::Finding;
use hodei_raft::{ClusterFull, Handle, StorageConfig};
use hodei_state::ids::{Millis, NodeId};
use tokio::time::sleep;

use super::{Severity, finding, nodes::node_list, space};
use crate::members::peers::Peers;

/// How often memory usage is sampled. Submissions can consume about 5 MB in this time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A shortage begins at this percentage of the memory limit. The rest is reserved for starting jobs and for snapshots.
const SHORTAGE_START_PERCENT: u64 = 75;
/// A shortage ends below this percentage of the memory limit.
const SHORTAGE_END_PERCENT: u64 = 70;
/// A shortage also requires that jobs account for this percentage of the limit. The allocator keeps the memory of
/// removed jobs, so a cluster that has drained its queue could otherwise stay full forever.
const JOBS_SHORTAGE_START_PERCENT: u64 = 10;
const JOBS_SHORTAGE_END_PERCENT: u64 = 9;
/// A shortage becomes critical at this percentage of the memory limit.
const CRITICAL_PERCENT: u64 = 85;
const LIST_PENDING_COMMAND: &str = "hodei-node job list --state pending";
/// A voter that has been silent for this long does not count towards the majority.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Resource {
    Memory,
    DiskSpace,
}

/// Samples this node's memory and disk space forever, and tells `handle` whether the cluster is full.
pub async fn watch(handle: &Handle, peers: &Peers, logs: &Hub) {
    let mut is_memory_short = false;
    loop {
        let memory_shortage = examine_own_memory(handle, is_memory_short);
        is_memory_short = memory_shortage.is_some();
        let disk_shortage = examine_own_disk(handle.node_id(), logs);
        peers.warnings.set_shortages(memory_shortage.into_iter().chain(disk_shortage).collect());
        peers.warnings.set_held_logs(logs.is_disk_short(), logs.held_logs());

        let full = assess_shortages(handle, peers);
        if full != handle.full() {
            match &full {
                Some(ClusterFull { reason, is_critical, .. }) => {
                    tracing::warn!(is_critical, "the cluster is full: {reason}");
                }
                None => tracing::info!("the cluster accepts jobs again"),
            }
            handle.set_full(full);
        }

        sleep(SAMPLE_INTERVAL).await;
    }
}

fn examine_own_memory(handle: &Handle, was_short: bool) -> Option<Finding> {
    let now = Millis(clock::unix_seconds().unsigned_abs() * 1_000);
    let usage = read_proc_bytes("/proc/self/status", "RssAnon:").zip(limit());
    let job_bytes = handle.inspect(|state| state.estimated_memory_bytes(now));
    usage.and_then(|(used, limit)| examine(handle.node_id(), used, limit, job_bytes, was_short))
}

fn examine_own_disk(me: NodeId, logs: &Hub) -> Option<Finding> {
    logs.is_disk_used_up().then(|| {
        let problem = "has almost no disk space or inodes left, and stores no long logs and no files";
        let message = format!("node {me} {problem}{}", space::largest_job(logs));
        finding("disk_full", Severity::Critical, format!("node/{me}"), message, "df -h; df -i")
    })
}

/// Decides from the shortages that all nodes have reported whether the cluster is full.
fn assess_shortages(handle: &Handle, peers: &Peers) -> Option<ClusterFull> {
    let me = handle.node_id();
    let severities = |code| {
        let shortages = peers.warnings.shortages_with_code(me, code);
        shortages.into_iter().map(|(node, shortage)| (node, Severity::of(&shortage))).collect()
    };
    let answers = |node| node == me || peers.heard_within(node, SILENCE_TIMEOUT);

    let voters = handle.status().voters;
    check_cluster_full(&voters, &severities("memory"), answers, Resource::Memory)
        .or_else(|| check_cluster_full(&voters, &severities("disk_full"), answers, Resource::DiskSpace))
}

/// Reports a node's memory shortage. All amounts are in bytes.
fn examine(node: NodeId, used: u64, limit: u64, jobs: u64, was_short: bool) -> Option<Finding> {
    let has_used = |percent| used >= limit / 100 * percent;
    let (total_percent, jobs_percent) = if was_short {
        (SHORTAGE_END_PERCENT, JOBS_SHORTAGE_END_PERCENT)
    } else {
        (SHORTAGE_START_PERCENT, JOBS_SHORTAGE_START_PERCENT)
    };
    (has_used(total_percent) && jobs >= limit / 100 * jobs_percent).then(|| {
        let used = used >> 20;
        let limit = limit >> 20;
        let message =
            format!("node {node} uses {used} of its {limit} MiB of memory: give it more, or cancel waiting jobs");
        let severity = if has_used(CRITICAL_PERCENT) { Severity::Critical } else { Severity::Warning };
        finding("memory", severity, format!("node/{node}"), message, LIST_PENDING_COMMAND)
    })
}

pub fn examine_cluster(handle: &Handle) -> Option<Finding> {
    let ClusterFull { reason, is_critical, .. } = handle.full()?;
    let starts = if is_critical { ", and starts waiting jobs only as others end" } else { "" };
    let message = format!("the cluster is full, because {reason}: it refuses new jobs{starts}");
    Some(finding("cluster_full", Severity::Critical, String::new(), message, LIST_PENDING_COMMAND))
}

/// The cluster is full if some voter is short of `resource`, and the remaining responsive voters are not a majority.
fn check_cluster_full(
    voters: &[NodeId],
    shortages: &BTreeMap<NodeId, Severity>,
    answers: impl Fn(NodeId) -> bool,
    resource: Resource,
) -> Option<ClusterFull> {
    let is_memory_short = resource == Resource::Memory;
    let resource_name = if is_memory_short { "memory" } else { "disk space" };

    // Returns the voters with a shortage and the silent voters, if the remaining voters are not a majority.
    let unavailable_voters = |min_severity: Severity| {
        let (short_voters, others): (Vec<NodeId>, Vec<_>) =
            voters.iter().partition(|node| shortages.get(node) >= Some(&min_severity));
        let (available, silent_voters): (Vec<NodeId>, Vec<_>) = others.into_iter().partition(|node| answers(*node));
        let lacks_majority = available.len() <= voters.len() / 2;
        (lacks_majority && !short_voters.is_empty()).then_some((short_voters, silent_voters))
    };

    let (short_voters, silent_voters) = unavailable_voters(Severity::Warning)?;
    let mut reason = format!("{resource_name} is short on {}", node_list(&short_voters));
    if !silent_voters.is_empty() {
        reason = format!("{reason}, and there is no answer from {}", node_list(&silent_voters));
    }
    Some(ClusterFull {
        reason,
        is_critical: is_memory_short && unavailable_voters(Severity::Critical).is_some(),
        is_memory_short,
    })
}

/// Shrinks the caches of a node that has less than 2 GiB.
pub fn fit_caches(storage: &mut StorageConfig) {
    fit(storage, limit().unwrap_or(u64::MAX));
}

fn fit(storage: &mut StorageConfig, limit: u64) {
    storage.sled_cache = storage.sled_cache.min(limit / 32);
    storage.log.cache_bytes = storage.log.cache_bytes.min(usize::try_from(limit / 64).unwrap_or(usize::MAX));
}

/// This process's memory limit in bytes: the machine's memory, or the cgroup limit if that is lower.
fn limit() -> Option<u64> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let machine = read_proc_bytes("/proc/meminfo", "MemTotal:");
    cgroup_limit(Path::new("/sys/fs/cgroup"), &cgroups).into_iter().chain(machine).min()
}

fn read_proc_bytes(file: &str, field: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let kib: u64 = text.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// The lowest limit of a process's cgroups and their ancestors. A container may see its own cgroup as the root.
fn cgroup_limit(root: &Path, cgroups: &str) -> Option<u64> {
    let limit_of_line = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (hierarchy, files): (_, &[_]) = match controllers {
            "" => (root.to_owned(), &["memory.max", "memory.high"]),
            "memory" => (root.join("memory"), &["memory.limit_in_bytes"]),
            _ => return None,
        };
        let files = Path::new(group).ancestors().flat_map(|dir| files.iter().map(move |file| dir.join(file)));
        files.filter_map(|file| fs::read_to_string(hierarchy.join(file)).ok()?.trim().parse().ok()).min()
    };
    cgroups.lines().filter_map(limit_of_line).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_short_from_three_quarters_until_it_has_clearly_less() {
        let mut is_short = false;
        for (used, expected) in [(740, false), (750, true), (700, true), (690, false), (740, false)] {
            is_short = examine(1, used << 20, 1_000 << 20, 500 << 20, is_short).is_some();
            assert_eq!(is_short, expected, "{used} MiB");
        }
    }

    #[test]
    fn a_node_with_few_jobs_is_not_short() {
        let is_short = |jobs, was_short| examine(1, 990, 1_000, jobs, was_short).is_some();
        assert_eq!([is_short(99, false), is_short(100, false)], [false, true]);
        assert_eq!([is_short(89, true), is_short(90, true)], [false, true]);
    }

    #[test]
    fn the_cluster_is_full_unless_a_majority_answers_and_has_room() {
        let judged = |voters: &[NodeId], percents: &[u64], silent| {
            let examined = |(node, used)| Some((node, Severity::of(&examine(node, used, 100, 50, false)?)));
            let short = (1..).zip(percents.iter().copied()).filter_map(examined).collect();
            check_cluster_full(voters, &short, |node| node != silent, Resource::Memory)
                .map(|full| (full.reason, full.is_critical))
        };
        let full = |nodes, is_critical| Some((format!("memory is short on {nodes}"), is_critical));
        assert_eq!(judged(&[1, 2, 3], &[0, 99, 0], 0), None);
        assert_eq!(judged(&[1, 2, 3], &[0, 99, 0], 2), None);
        assert_eq!(judged(&[1, 2, 3], &[0, 0, 0], 2), None);
        assert_eq!(judged(&[1, 2, 3], &[0, 99, 84], 0), full("node 2, node 3", false));
        assert_eq!(judged(&[1, 2, 3], &[0, 85, 85], 0), full("node 2, node 3", true));
        assert_eq!(judged(&[1, 2, 3], &[0, 85, 0], 3), full("node 2, and there is no answer from node 3", true));
        assert_eq!(judged(&[1], &[75], 0), full("node 1", false));
        assert_eq!(judged(&[1], &[0, 99], 0), None, "a learner does not count");
    }

    #[test]
    fn caches_shrink_only_below_two_gib() {
        let caches = |limit| {
            let mut storage = StorageConfig::default();
            fit(&mut storage, limit);
            (storage.sled_cache, storage.log.cache_bytes)
        };
        assert_eq!(caches(2 << 30), caches(u64::MAX));
        assert_eq!(caches(512 << 20), (16 << 20, 8 << 20));
    }

    #[test]
    fn the_lowest_limit_of_all_ancestors_counts() {
        let root = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("a.slice/memory.max", "300\n"),
            ("a.slice/b.service/memory.max", "max\n"),
            ("a.slice/c.service/memory.high", "200\n"),
            ("memory/memory.limit_in_bytes", "100\n"),
        ] {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, limit).unwrap();
        }
        for (cgroups, limit) in [
            ("0::/a.slice/b.service\n", Some(300)),
            ("0::/a.slice/c.service\n", Some(200)),
            ("0::/\n", None),
            ("5:cpu:/a.slice\n4:memory:/docker/unseen\n0::/\n", Some(100)),
        ] {
            assert_eq!(cgroup_limit(root.path(), cgroups), limit, "{cgroups}");
        }
    }
}
