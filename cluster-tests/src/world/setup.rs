//! Configures and starts the nodes and agents of a run.

use std::{fs, path::Path};

use super::slow_syncs::with_slow_syncs;
use crate::{Cli, Cluster, context::load::Load, disk::Disk, faketime, netns::Host};

/// How many jobs an agent runs at once.
const AGENT_SLOTS: u64 = 4;

/// How the cluster of a run is built. A plan derives it from its faults.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub seed: u64,
    pub nodes: usize,
    pub agents: usize,
    pub load: Load,
    /// How many nodes may join during the run.
    pub joins: usize,
    /// Whether nodes keep their data in plain directories.
    pub without_disks: bool,
    pub has_archive: bool,
    /// Whether the nodes' `log_space` is so small that the outputs of a few flows fill it.
    pub has_little_space: bool,
    pub has_slow_syncs: bool,
    /// Whether faults set the clocks of nodes.
    pub needs_clocks: bool,
    /// Whether nodes and agents must be built with failpoints.
    pub needs_failpoints: bool,
    /// Whether faults make agents exit at failpoints.
    pub agents_may_end: bool,
}

/// Starts the nodes and agents on these hosts. A node without a disk keeps its data in the cluster's directory.
pub(super) async fn start(setup: &Setup, dir: &Path, [hosts, agent_hosts]: [&[Host]; 2], disks: &[Disk]) -> Cluster {
    let has_fake_clocks = setup.needs_clocks;
    if has_fake_clocks {
        faketime::ready().unwrap_or_else(|why| panic!("{why}"));
    }

    // Start the nodes, each with its own host and, if the setup has them, its own disk and clock.
    let mut env = if setup.has_slow_syncs { with_slow_syncs(dir) } else { Vec::new() };
    env.push(("HODEI_CONFIG".to_owned(), configuration(setup, dir).await));
    let failpoints_dir = setup.needs_failpoints.then_some(dir);

    let mut cluster = Cluster::start_with(hosts.iter().enumerate(), |node, (index, host)| {
        node.at(host);
        node.die_by(failpoints_dir);
        node.has_own_session = setup.load == Load::Light;
        if let Some(disk) = disks.get(index) {
            node.data = disk.path().join("data");
        }
        if has_fake_clocks {
            let clock = faketime::of(dir, index);
            faketime::set(&clock, 0);
            node.env = faketime::faked(&clock);
        }
        node.env.extend(env.clone());
    })
    .await;

    // Start the agents.
    cluster.failpoints = failpoints_dir.map(Path::to_owned);
    for (index, host) in agent_hosts.iter().enumerate() {
        // Rotate the list, so that each agent tries a different node first.
        let mut gateways: Vec<usize> = (0..hosts.len()).collect();
        gateways.rotate_left(index % hosts.len());
        cluster.agent_at(Some(host), &gateways, &["--capacity", &AGENT_SLOTS.to_string()]).await;
    }

    // Faults disconnect agents repeatedly. By default, the scheduler would stop placing jobs on such an agent.
    cluster.cli().ok(&["scheduler", "set", "--set-aside-flaps", "0"]).await;
    cluster
}

/// Creates the directories for the archive and the backups, and writes the nodes' configuration. Returns that file's
/// path.
///
/// # Panics
/// If the directory cannot be written.
async fn configuration(setup: &Setup, dir: &Path) -> String {
    let store = |name: &str| {
        fs::create_dir(dir.join(name)).expect("a directory can be made");
        format!("to = 'file://{}'", dir.join(name).display())
    };
    let recipient = Cli::nobody(dir).ok(&["backup", "keygen", "backup.key"]).await;
    let space = if setup.has_little_space { "log_space = '4M'" } else { "" };
    let archive = if setup.has_archive { format!("[archive]\n{}", store("archive")) } else { String::new() };
    let text = format!("{space}\n{archive}\n[backup]\n{}\nrecipients = ['{recipient}']\n", store("backups"));
    fs::write(dir.join("node.toml"), text).expect("a file can be written");
    dir.join("node.toml").display().to_string()
}
