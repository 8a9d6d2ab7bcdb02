//! Nodes join, move and are removed.

use std::{net::TcpListener, time::Duration};

use cluster_tests::{Cluster, cluster::START_TIMEOUT, net, wait};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_node_that_joins_becomes_a_voter_and_holds_everything() {
    let mut cluster = Cluster::one().await;
    let early = cluster.submit(&[], &["true"]).await;
    cluster.join().await;
    cluster.join().await;
    cluster.wait_healthy(3).await;
    for node in 0..3 {
        let listed = cluster.cli_at(node).json(&["job", "list"]).await;
        assert_eq!(listed[0]["id"], early.as_str(), "node {node}");
    }
    // The new nodes are voters: without the first node, the two that joined are a majority.
    cluster.nodes[0].kill();
    cluster.leader_other_than(Some(0)).await;
    cluster.submit(&[], &["true"]).await;
}

#[tokio::test]
async fn a_node_comes_back_under_another_address() {
    let mut cluster = Cluster::start(3).await;
    let id = cluster.id_of(2).await;
    cluster.nodes[2].stop().await;
    cluster.nodes[2].address = net::fresh();
    cluster.nodes[2].restart().await;
    cluster.wait_healthy(3).await;
    assert_eq!(cluster.id_of(2).await, id, "the node keeps its id at the new address");

    // The node can lead at its new address.
    cluster.lead(2).await;
    cluster.submit(&[], &["true"]).await;
}

#[tokio::test]
async fn joining_on_a_prepared_directory_starts_the_node() {
    let mut cluster = Cluster::one().await;
    let (seed, token) = (cluster.nodes[0].address.to_string(), cluster.token("node").await);
    let index = cluster.prepare();
    let join = ["join", &seed, "--token", &token];
    cluster.nodes[index].start(&join).await;
    cluster.wait_healthy(2).await;
    cluster.nodes[index].stop().await;
    // The token is used up, but it is ignored if the directory is already prepared.
    cluster.nodes[index].start(&join).await;
    cluster.wait_healthy(2).await;
    cluster.nodes[0].stop().await;
    cluster.nodes[0].start(&["init"]).await;
    cluster.wait_healthy(2).await;
}

#[tokio::test]
async fn a_removed_node_is_refused_for_good() {
    let mut cluster = Cluster::start(3).await;
    // Remove the leader itself. It hands the leadership over first.
    let gone = cluster.leader().await;
    let id = cluster.id_of(gone).await;
    cluster.cli().ok(&["cluster", "remove", &id.to_string()]).await;
    let stays: Vec<_> = (0..3).filter(|&node| node != gone).collect();
    for &node in &stays {
        wait::until_true("two members are left", WAIT_TIMEOUT, || async {
            let Some(status) = cluster.status(node).await else { return false };
            let members = status["nodes"].as_array().unwrap();
            !status["leader"].is_null() && members.len() == 2 && members.iter().all(|member| member["id"] != id)
        })
        .await;
    }
    cluster.cli_at(stays[0]).ok(&["job", "submit", "--", "true"]).await;

    // The removed node learns of its removal, or is refused when it starts again. It never serves as a member.
    let cli = cluster.cli_at(gone).request_timeout(Duration::from_secs(2));
    wait::until_true("the removed node answers no requests", WAIT_TIMEOUT, || async {
        cli.run(&["job", "list"]).await.code != 0
    })
    .await;
    cluster.nodes[gone].kill();
    cluster.nodes[gone].launch(&["run"]);
    wait::until_true("the removed node answers no requests after a restart", WAIT_TIMEOUT, || async {
        cli.run(&["job", "submit", "--", "true"]).await.code != 0
    })
    .await;
    cluster.nodes[gone].kill();

    // A new node gets a new id.
    let admin = cluster.nodes[stays[0]].address;
    assert!(cluster.addresses().contains(&admin.to_string()));
    let newcomer = cluster.join().await;
    assert!(cluster.id_of(newcomer).await > 3, "ids are never reused");
}

#[tokio::test]
async fn a_node_that_the_majority_needs_is_not_removed() {
    let mut cluster = Cluster::start(3).await;
    let ids = [cluster.id_of(0).await, cluster.id_of(1).await, cluster.id_of(2).await].map(|id| id.to_string());
    cluster.nodes[2].kill();
    for (asked, removed) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let said =
            cluster.cli_at(asked).run(&["cluster", "remove", &ids[removed], "--lose-logs"]).await.expect(1).stderr;
        assert!(said.contains(&format!("node {} does not answer", ids[2])), "{said}");
    }
    cluster.cli_at(0).ok(&["cluster", "remove", &ids[2]]).await;
    cluster.cli_at(1).ok(&["job", "submit", "--", "true"]).await;
}

#[tokio::test]
async fn of_two_removals_at_once_the_one_that_ends_the_majority_is_refused() {
    let mut cluster = Cluster::start(4).await;
    let [one, other] = [cluster.id_of(1).await, cluster.id_of(2).await];
    cluster.nodes[3].kill();
    let remove = async |id: u64| cluster.cli_at(0).run(&["cluster", "remove", &id.to_string()]).await.code;
    let codes = tokio::join!(remove(one), remove(other));
    assert!(matches!(codes, (0, 1) | (1, 0)), "{codes:?}");
}

/// Removes a node as soon as another one has its logs.
async fn remove_when_copied(cluster: &Cluster, by: usize, id: &str) {
    let removed = async || cluster.cli_at(by).run(&["cluster", "remove", id]).await.code == 0;
    wait::until_true("another node has the logs", WAIT_TIMEOUT, removed).await;
}

#[tokio::test]
async fn a_node_is_only_removed_when_others_have_its_logs() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &[]).await;
    let job = cluster.submit(&[], &["echo", "precious"]).await;
    // The result may reach the node before the output does.
    assert_eq!(cluster.cli().ok(&["job", "logs", "-f", &job]).await, "precious");
    cluster.wait_state(&job, "Succeeded").await;
    cluster.agents[agent].kill();
    // A gateway that has just closed the log could still send it to a node that joins at once.
    cluster.nodes[0].stop().await;
    cluster.nodes[0].restart().await;
    let id = cluster.id_of(0).await.to_string();
    // Ask at once: the new node fetches the log ten seconds after it has joined.
    cluster.join().await;
    let refused = cluster.cli_at(1).run(&["cluster", "remove", &id]).await.expect(1);
    assert!(
        refused.stderr.contains("the only copy of the output of 1 attempt") && refused.stderr.contains("--lose-logs"),
        "{}",
        refused.stderr
    );
    cluster.join().await;
    cluster.wait_healthy(3).await;
    remove_when_copied(&cluster, 1, &id).await;
    cluster.nodes[0].kill();
    for node in [1, 2] {
        assert_eq!(cluster.cli_at(node).ok(&["job", "logs", &job]).await, "precious");
    }
}

#[tokio::test]
async fn the_removal_of_a_dead_machine_names_only_the_interrupted_job() {
    let mut cluster = Cluster::start(3).await;
    let agent = cluster.agent(&[1], &[]).await;
    cluster.cli().ok(&["job", "run", "--array", "1-5", "--", "echo", "earlier"]).await;
    let job = cluster.submit(&[], &["sh", "-c", "echo begun; sleep 600"]).await;
    let has_begun = async || cluster.cli_at(0).run(&["job", "logs", &job]).await.stdout == b"begun\n";
    wait::until_true("the first line is there", WAIT_TIMEOUT, has_begun).await;

    let id = cluster.id_of(1).await.to_string();
    cluster.agents[agent].kill();
    cluster.nodes[1].kill();

    let named = format!("the only copy of the output of 1 attempt ({job}/1)");
    let is_named = async || cluster.cli_at(0).run(&["cluster", "remove", &id]).await.stderr.contains(&named);
    wait::until_true("the refusal names the job", WAIT_TIMEOUT, is_named).await;
}

#[tokio::test]
async fn a_node_that_was_a_gateway_for_a_while_does_not_count_as_a_copy_of_the_log() {
    let mut cluster = Cluster::start(3).await;
    let agent = cluster.agent(&[1, 2], &[]).await;
    let worker = cluster.agents[agent].worker.clone();
    let go = cluster.dir().join("go");
    let script = format!("echo first; until [[ -e {} ]]; do sleep 0.05; done; echo last", go.display());
    let job = cluster.submit(&[], &["bash", "-c", &script]).await;
    wait::until_true("the first line is there", WAIT_TIMEOUT, || async {
        cluster.cli().run(&["job", "logs", &job]).await.stdout == b"first\n"
    })
    .await;
    let gateway = async |cluster: &Cluster, other_than: Option<usize>| {
        let status = cluster.wait_status(0).await;
        let of = |row: &Value| cluster.index_of(&status, &row["gateway"]);
        let row = cluster.wait_worker(&worker, |row| of(row).is_some_and(|node| Some(node) != other_than)).await;
        of(&row).unwrap()
    };
    let old = gateway(&cluster, None).await;
    cluster.nodes[old].stop().await;
    let new = gateway(&cluster, Some(old)).await;
    cluster.nodes[old].restart().await;
    cluster.wait_healthy(3).await;
    std::fs::write(&go, "").unwrap();
    cluster.wait_state(&job, "Succeeded").await;

    let new_id = cluster.id_of(new).await.to_string();
    remove_when_copied(&cluster, 0, &new_id).await;
    cluster.nodes[new].kill();
    assert_eq!(cluster.cli_at(0).run(&["job", "logs", &job]).await.expect(0).stdout, b"first\nlast\n");
}

#[tokio::test]
async fn a_node_may_be_killed_as_soon_as_it_is_removed() {
    let mut cluster = Cluster::start(3).await;
    for gone in [1, 2] {
        let id = cluster.id_of(gone).await;
        cluster.cli_at(0).ok(&["cluster", "remove", &id.to_string()]).await;
        cluster.nodes[gone].kill();
    }
    // The other nodes stay a majority, first of two and then of one, whichever node led.
    cluster.cli_at(0).ok(&["job", "submit", "--", "true"]).await;
    let status = cluster.wait_status(0).await;
    assert_eq!(status["nodes"].as_array().unwrap().len(), 1, "{status}");
}

/// The entries after the leader's removal must reach the other node, because the other node's vote alone elects no
/// leader.
#[tokio::test]
async fn the_leader_of_two_is_removed_while_it_works() {
    let mut cluster = Cluster::start(2).await;
    for _ in 0..3 {
        let gone = cluster.leader().await;
        let stays = (0..cluster.nodes.len()).find(|&node| node != gone && cluster.nodes[node].is_started()).unwrap();
        let id = cluster.id_of(gone).await.to_string();
        let cli = cluster.cli_at(gone).request_timeout(Duration::from_secs(1));
        let work = async {
            // Submit jobs until the node refuses.
            while cli.run(&["job", "submit", "--", "true"]).await.code == 0 {}
        };
        let admin = cluster.cli_at(stays).request_timeout(Duration::from_secs(30));
        let remove = ["cluster", "remove", &id];
        tokio::join!(admin.ok(&remove), work);
        cluster.cli_at(stays).ok(&["job", "submit", "--", "true"]).await;
        cluster.nodes[gone].kill();
        let newcomer = cluster.join().await;
        cluster.cli_at(newcomer).ok(&["job", "submit", "--", "true"]).await;
    }
}

#[tokio::test]
async fn only_one_process_can_use_a_directory_and_a_port() {
    let mut cluster = Cluster::one().await;
    let second = cluster.prepare();
    cluster.nodes[second].data = cluster.nodes[0].data.clone();
    let output = cluster.nodes[second].command(&["run"]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && said.contains("in use"), "{said}");
    cluster.nodes.pop();

    let index = cluster.prepare();
    cluster.nodes[index].address = cluster.nodes[0].address;
    let output = cluster.nodes[index].command(&["init"]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && said.contains("in use"), "{said}");
    assert!(!cluster.nodes[index].data.join("pki").exists(), "a node writes no files before it has its port");
    cluster.nodes.pop();
    assert_eq!(cluster.cli().run(&["job", "list"]).await.code, 0, "the first node continues");
}

#[tokio::test]
async fn a_node_that_is_only_prepared_does_not_serve() {
    let mut cluster = Cluster::empty();
    let first = cluster.prepare();
    let output = cluster.nodes[first].command(&["init", "--prepare-only"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    cluster.nodes[first].start(&["run"]).await;
    wait::until_true("the node leads a cluster of one node", START_TIMEOUT, || async {
        cluster.cli().run(&["job", "submit", "--", "true"]).await.code == 0
    })
    .await;
}

#[tokio::test]
async fn only_a_node_that_stays_unreachable_is_told_to_change_its_address() {
    const ADVICE: &str = "set --advertise";
    let mut cluster = Cluster::start(3).await;
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let wrong = silent.local_addr().unwrap().to_string();
    cluster.nodes[2].kill();
    cluster.nodes[2].launch(&["run", "--advertise", &wrong]);
    wait::until_true("both other nodes give the advice", START_TIMEOUT, async || {
        cluster.nodes[2].stderr().lines().filter(|line| line.contains(&wrong) && line.contains(ADVICE)).count() == 2
    })
    .await;

    // The first answers that it gets are still about the wrong address.
    cluster.nodes[2].kill();
    let right = cluster.nodes[2].address.to_string();
    cluster.nodes[2].start(&["run", "--advertise", &right]).await;
    cluster.wait_healthy(3).await;
    let said = cluster.nodes[2].stderr();
    assert!(!said.contains(ADVICE), "{said}");
}
