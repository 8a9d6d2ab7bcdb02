//! A gateway is cut off from the majority together with its agent, as when a rack loses its uplink. Each host is a
//! network namespace, and the links between hosts are cut.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use cluster_tests::{
    Cluster, Proc, Witness,
    netns::{Link, Net},
    wait,
    witness::{check_lines, now},
};

const SHORT_LEASE: Duration = Duration::from_secs(10);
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

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none())
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_leader_cut_off_with_its_agent_extends_no_lease() {
    let mut net = Net::new();
    let [near, other, far, beyond] = [net.host(), net.host(), net.host(), net.host()];
    // The agent can reach only this gateway.
    net.part(&[&beyond], &[&near, &other]);
    let mut cluster = Cluster::start_at(&[near.clone(), other.clone(), far.clone()]).await;
    cluster.lead(2).await;
    let first = cluster.agent_at(Some(&beyond), &[2], &["--capacity", "2"]).await;
    let lasting = Job::start(&cluster, "lasting", SHORT_LEASE).await;
    let ending = Job::start(&cluster, "ending", SHORT_LEASE).await;
    let second = cluster.agent_at(Some(&near), &[0, 1], &["--capacity", "2"]).await;
    let [first, second] = [first, second].map(|agent| cluster.agents[agent].worker.clone());
    lasting.witness.beats().await;

    let cut = now();
    net.part(&[&far], &[&near, &other]);
    // One job ends by itself, but its agent reaches nobody who could record the result.
    ending.witness.beats().await;
    ending.open_gate(1);
    wait::until_true("the first attempt ends", WAIT_TIMEOUT, || async {
        ending.witness.marks().iter().any(|mark| mark.what == "END")
    })
    .await;
    assert!(
        ending.witness.last_of(1) - cut < SHORT_LEASE.as_secs_f64(),
        "this machine is too slow to distinguish the two ends"
    );
    let asked = cluster.cli_at(2).request_timeout(Duration::from_secs(10)).run(&["job", "get", &lasting.id]).await;
    assert!(asked.expect(69).stderr.contains("no quorum"));

    // The majority runs both jobs again on another worker, but only after their leases have expired.
    for job in [&lasting, &ending] {
        job.witness.attempts(2).await;
        let row = cluster.cli_at(0).json(&["job", "get", &job.id]).await;
        assert_eq!(row["worker_id"], second.as_str(), "{row}");
        assert_eq!(row["attempts"][0]["ended_by"], "expiry", "{row}");
    }
    // The agent reaches its gateway, but nothing has extended the lease.
    lasting.witness.ended_within(cut, SHORT_LEASE.as_secs_f64() + 0.5);

    net.join(&[&far], &[&near, &other]);
    cluster.wait_healthy(3).await;
    // The agent is back at its old gateway. Its reports about its attempts come too late.
    let back = cluster.wait_worker(&first, |row| row["state"] == "Ready" && !row["gateway"].is_null()).await;
    assert_eq!(back["gateway"], cluster.id_of(2).await, "{back}");
    let attempts = cluster.agents[0].data.join("attempts");
    wait::until_true("the first agent has forgotten its attempts", WAIT_TIMEOUT, || async { is_empty(&attempts) })
        .await;
    for job in [&lasting, &ending] {
        let row = cluster.job(&job.id).await;
        assert_eq!((&row["state"], &row["attempt"]), (&"Running".into(), &2.into()), "{row}");
        job.witness.beats().await;
        job.open_gate(2);
        let row = cluster.wait_state(&job.id, "Succeeded").await;
        assert_eq!((&row["attempt"], &row["worker_id"]), (&2.into(), &second.as_str().into()), "{row}");
        assert_eq!(row["attempts"][0]["ended_by"], "expiry", "{row}");
        job.witness.check();
        assert_eq!(job.witness.starts(), 2);
        for node in cluster.running() {
            check_lines(&cluster.cli_at(node).run(&["job", "logs", &job.id]).await.expect(0).stdout);
        }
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

/// Starts a command that knows the last two nodes, and returns once it `has_begun` at the last one.
async fn spawn_at_last_node(cluster: &Cluster, name: &str, args: &[&str], has_begun: impl Fn(&Proc) -> bool) -> Proc {
    let servers = [2, 1].map(|node| cluster.nodes[node].address.to_string());
    for _ in 0..10 {
        let mut command = cluster.cli().at(servers.clone()).spawn(name, args);
        wait::until_true("the command has begun", WAIT_TIMEOUT, || async { has_begun(&command) }).await;
        if is_connected(&command, cluster.nodes[2].address) {
            return command;
        }
        // On a busy machine the other node may accept a connection first.
        command.kill();
    }
    panic!("{name} never begins at the node that will be cut off");
}

fn has_output(command: &Proc) -> bool {
    !command.stdout().is_empty()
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
    let mut reader = spawn_at_last_node(&cluster, "reader", &["job", "logs", "-f", &job.id], has_output).await;

    // The node that cannot serve the reader is the first to accept its connections.
    let slow = Link { delay: Duration::from_millis(150), ..Link::GOOD };
    net.add_faults(vec![(net.here().to(&other), slow)]);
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

/// The last node no longer hears the others, or they no longer hear it. Its clients still learn that their job ends.
#[tokio::test]
#[ignore = "needs root"]
async fn idle_streams_continue_at_another_node_if_a_link_fails_in_one_direction() {
    for is_deaf in [true, false] {
        let mut net = Net::new();
        let [near, other, far] = [net.host(), net.host(), net.host()];
        let mut cluster = Cluster::start_at(&[near.clone(), other.clone(), far.clone()]).await;
        cluster.lead(0).await;
        cluster.agent_at(Some(&near), &[0], &[]).await;
        let job = Job::start(&cluster, "watched", LONG_LEASE).await;

        let has_connection = |command: &Proc| cluster.nodes.iter().any(|node| is_connected(command, node.address));
        let mut waiter = spawn_at_last_node(&cluster, "wait", &["job", "wait", &job.id], has_connection).await;
        let events = spawn_at_last_node(&cluster, "events", &["events", "-f", "--job", &job.id], has_output).await;
        let mut explainer =
            spawn_at_last_node(&cluster, "explain", &["job", "explain", "-f", &job.id], has_output).await;

        for peer in [&near, &other] {
            let (from, to) = if is_deaf { (peer, &far) } else { (&far, peer) };
            net.cut_way(from, to);
        }
        job.open_gate(1);

        assert!(waiter.exit(WAIT_TIMEOUT).await.success());
        assert!(explainer.exit(WAIT_TIMEOUT).await.success());
        let ends = || events.stdout_text().matches("job_ended").count();
        wait::until_true("the job's end is shown once", WAIT_TIMEOUT, || async { ends() == 1 }).await;
    }
}
