//! The node at which a client reads a log is cut off. Each host is a network namespace, and the links between hosts are cut.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use cluster_tests::{
    Cluster, Proc, Witness,
    netns::Net,
    wait,
    witness::{check_lines, now},
};

/// A lease that does not expire during a test, however slow the machine is.
const LONG_LEASE: Duration = Duration::from_secs(60);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A job whose attempts each run until a file of their own appears.
struct Job {
    id: String,
    witness: Witness,
    gate: PathBuf,
}

impl Job {
    async fn start(cluster: &Cluster, name: &str, lease: Duration) -> Self {
        let witness = Witness::new(cluster.dir(), name);
        let gate = cluster.dir().join(format!("{name}.gate"));
        let script = witness.script(&format!("[ ! -e {}.$HODEI_ATTEMPT ]", gate.display()), 0);
        let id = cluster.submit(&["--lost-after", &format!("{}s", lease.as_secs())], &["bash", "-c", &script]).await;
        let job = Self { id, witness, gate };
        job.witness.attempts(1).await;
        job
    }

    fn open_gate(&self, attempt: u32) {
        fs::write(self.gate.with_extension(format!("gate.{attempt}")), "").expect("the directory can be written to");
    }
}

/// Whether there is a connection to a node in the network of a process.
fn is_connected(process: &Proc, node: SocketAddr) -> bool {
    const ESTABLISHED: &str = "01";
    let IpAddr::V4(ip) = node.ip() else { panic!("{node} is not of IPv4") };
    let remote = format!("{:08X}:{:04X}", u32::from_ne_bytes(ip.octets()), node.port());
    let connections = fs::read_to_string(format!("/proc/{}/net/tcp", process.pid())).unwrap();
    let mut connections = connections.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    connections.any(|fields| fields[2..4] == [&*remote, ESTABLISHED])
}

/// Cuts the last node, which a client reads from, off from the gateway, and with `is_alone` from the other node as
/// well. The client still reaches all nodes. It must continue to read at another node within `within` seconds.
async fn read_at_one_cut_off(leader: usize, is_alone: bool, within: f64) {
    let mut net = Net::new();
    let [near, other, far] = [net.host(), net.host(), net.host()];
    let mut cluster = Cluster::start_at(&[near.clone(), other.clone(), far.clone()]).await;
    cluster.lead(leader).await;
    cluster.agent_at(Some(&near), &[0], &[]).await;
    let job = Job::start(&cluster, "read", LONG_LEASE).await;
    let servers = [2, 1].map(|node| cluster.nodes[node].address.to_string());
    let mut tries = 0;
    let mut reader = loop {
        let mut reader = cluster.cli().at(servers.clone()).spawn("reader", &["job", "logs", "-f", &job.id]);
        wait::until_true("it reads", WAIT_TIMEOUT, || async { !reader.stdout().is_empty() }).await;
        if is_connected(&reader, cluster.nodes[2].address) {
            break reader;
        }
        // On a busy machine the other node may accept a connection first.
        reader.kill();
        tries += 1;
        assert!(tries < 10, "the reader never begins at the node that will be cut off");
    };

    net.part(&[&far], &[&near, &other][..if is_alone { 2 } else { 1 }]);
    let cut = now();
    job.witness.beats().await;
    // Wait until everything that was sent before the cut has arrived.
    wait::until_true("the reader tries another node", WAIT_TIMEOUT, || async {
        reader.stderr_text().contains("trying again")
    })
    .await;
    let there = reader.stdout().len();
    wait::until_true("the reader gets more lines", WAIT_TIMEOUT, || async { reader.stdout().len() > there }).await;
    let after = now() - cut;
    assert!(after < within, "the reader continued after {after} s");
    job.open_gate(1);
    assert!(reader.exit(WAIT_TIMEOUT).await.success());
    check_lines(&reader.stdout());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_reader_at_a_follower_that_is_cut_off_continues_at_another_node() {
    read_at_one_cut_off(0, true, 10.0).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_reader_at_a_leader_that_is_cut_off_continues_at_another_node() {
    read_at_one_cut_off(2, true, 10.0).await;
}

/// The gateway still runs, so the agent stays with it.
#[tokio::test]
#[ignore = "needs root"]
async fn a_reader_continues_at_another_node_if_its_node_cannot_reach_the_gateway() {
    read_at_one_cut_off(1, false, 30.0).await;
}
