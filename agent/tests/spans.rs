//! Checks that log lines name the attempt or the session that they are about.

use std::fs;

use hodei_proto::v1::{Release, node_message::Kind};

use crate::fake::{Agent, COOPERATIVE, Cluster, Dir, Node, script, started, until_true};

#[tokio::test]
async fn log_lines_carry_the_span_of_their_attempt_or_session() {
    let log = tempfile::NamedTempFile::new().unwrap();
    // The agent logs on several threads, so the subscriber is global. No other test may set one.
    tracing_subscriber::fmt().with_ansi(false).with_target(false).with_writer(log.reopen().unwrap()).init();
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run(script("sleep 600")).await;
    started(&cluster, key).await;
    cluster.send(Kind::Release(Release { attempt: Some(key.to_wire()), reason: "not needed".to_owned() })).await;

    let attempt = format!("attempt{{job={} attempt={} fence={}}}", key.job, key.attempt, key.fence);
    for line in [
        format!("INFO session{{worker=w-1 server={}}}: attached stream=1", node.address),
        // From the attempt's own task, from the session's task, and from the thread that keeps the leases.
        format!("INFO {attempt}: starting"),
        format!("INFO {attempt}: released"),
        format!("WARN {attempt}: lease lost"),
    ] {
        until_true(&line, || fs::read_to_string(log.path()).unwrap().contains(&line)).await;
    }
}
