//! Keeps the cluster from taking more jobs than its nodes can hold.
//!
//! Each node compares its memory with its limit, and tells the others by a finding. While a majority of the voters has room, the cluster
//! survives the loss of the rest. Otherwise it is full, and nodes refuse [new work](hodei_state::State::adds_work).

use std::{fs, path::Path, time::Duration};

use hodei_proto::v1::Finding;
use hodei_raft::Handle;
use hodei_state::ids::NodeId;
use tokio::time::sleep;

use super::{Severity::Critical, finding};
use crate::members::peers::Peers;

/// Submissions fill about 5 MB in this time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A node is short of memory from this percentage of its limit on. The rest is for the jobs that start, and for snapshots.
const SHORT_FROM: u64 = 75;
/// It has room again below this one.
const ROOM_BELOW: u64 = 70;
/// A voter that was silent for so long is not counted on.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn watch(handle: &Handle, peers: &Peers) {
    let (me, mut is_short, mut full) = (handle.node_id(), false, Vec::new());
    loop {
        let own = usage().and_then(|(used, limit)| examine(me, used, limit, is_short));
        is_short = own.is_some();
        peers.warnings.found_of_memory(own);
        let short = peers.warnings.short_of_memory(me);
        let answers = |node| node == me || peers.heard_within(node, SILENCE_TIMEOUT);
        let now = if short.is_empty() { short } else { full_nodes(&handle.status().voters, &short, answers) };
        if now != full {
            if now.is_empty() {
                tracing::info!("the cluster has room for jobs again");
            } else {
                tracing::warn!(nodes = ?now, "the cluster refuses new jobs, because nodes are short of memory");
            }
            handle.set_full_nodes(now.clone());
            full = now;
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

fn examine(node: NodeId, used: u64, limit: u64, was_short: bool) -> Option<Finding> {
    (used >= limit / 100 * if was_short { ROOM_BELOW } else { SHORT_FROM }).then(|| {
        let message = format!(
            "node {node} uses {} of its {} MiB of memory, and new jobs are refused unless a majority of the nodes has room: \
             give it more memory, or cancel waiting jobs",
            used >> 20,
            limit >> 20
        );
        finding("memory", Critical, format!("node/{node}"), message, "hodei-node job list --state pending")
    })
}

/// The voters that are short of memory, if the others that answer are no majority.
fn full_nodes(voters: &[NodeId], short: &[NodeId], answers: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let (short, others): (Vec<_>, Vec<_>) = voters.iter().partition(|node| short.contains(node));
    let with_room = others.into_iter().filter(|node| answers(*node)).count();
    if with_room > voters.len() / 2 { Vec::new() } else { short }
}

/// The bytes that this process has allocated in memory, and how many it may have.
fn usage() -> Option<(u64, u64)> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let machine = bytes("/proc/meminfo", "MemTotal:");
    let limit = group_limit(Path::new("/sys/fs/cgroup"), &groups).into_iter().chain(machine).min()?;
    Some((bytes("/proc/self/status", "RssAnon:")?, limit))
}

fn bytes(file: &str, field: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let kib: u64 = text.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// The lowest limit of a process's cgroups and their ancestors. A container may see its own cgroup as the root.
fn group_limit(root: &Path, groups: &str) -> Option<u64> {
    let of_group = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (hierarchy, files): (_, &[_]) = match controllers {
            "" => (root.to_owned(), &["memory.max", "memory.high"]),
            "memory" => (root.join("memory"), &["memory.limit_in_bytes"]),
            _ => return None,
        };
        let files = Path::new(group).ancestors().flat_map(|dir| files.iter().map(move |file| dir.join(file)));
        files.filter_map(|file| fs::read_to_string(hierarchy.join(file)).ok()?.trim().parse().ok()).min()
    };
    groups.lines().filter_map(of_group).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_short_from_three_quarters_until_it_has_clearly_less() {
        let mut is_short = false;
        for (used, expected) in [(740, false), (750, true), (700, true), (690, false), (740, false)] {
            is_short = examine(1, used << 20, 1_000 << 20, is_short).is_some();
            assert_eq!(is_short, expected, "{used} MiB");
        }
    }

    #[test]
    fn the_cluster_is_full_unless_a_majority_answers_and_has_room() {
        let full = |voters, short, silent| full_nodes(voters, short, |node| node != silent);
        assert_eq!(full(&[1, 2, 3], &[2], 0), [0; 0]);
        assert_eq!(full(&[1, 2, 3], &[2, 3], 0), [2, 3]);
        assert_eq!(full(&[1, 2, 3], &[2], 3), [2]);
        assert_eq!(full(&[1, 2, 3], &[2], 2), [0; 0]);
        assert_eq!(full(&[1], &[1], 0), [1]);
        assert_eq!(full(&[1], &[2], 0), [0; 0], "a learner does not count");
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
        for (groups, limit) in [
            ("0::/a.slice/b.service\n", Some(300)),
            ("0::/a.slice/c.service\n", Some(200)),
            ("0::/\n", None),
            ("5:cpu:/a.slice\n4:memory:/docker/unseen\n0::/\n", Some(100)),
        ] {
            assert_eq!(group_limit(root.path(), groups), limit, "{groups}");
        }
    }
}
