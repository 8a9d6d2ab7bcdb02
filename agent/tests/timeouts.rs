//! Checks that a new timeout reaches a running job.

use hodei_agent::store::key::AttemptKey;
use hodei_proto::v1::{JobSpec, SetTimeout, node_message::Kind};
use hodei_slurm::{
    batch::{Batch, VARIABLE},
    values::warning_signal,
};

use crate::fake::{Agent, COOPERATIVE, Cluster, Dir, Node, script, started, until_exists};

const HOUR_MS: u64 = 3_600_000;

async fn set_timeout(cluster: &Cluster, key: AttemptKey, timeout_ms: u64) {
    cluster.send(Kind::SetTimeout(SetTimeout { attempt: Some(key.to_wire()), timeout_ms })).await;
}

#[tokio::test]
async fn an_extended_job_outlives_its_first_timeout() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run(JobSpec { timeout_ms: 10_000, ..script("sleep 11") }).await;
    started(&cluster, key).await;

    set_timeout(&cluster, key, HOUR_MS).await;
    assert_eq!(cluster.result(key).await.reason.unwrap().kind, "exited");
}

#[tokio::test]
async fn a_batch_script_sees_its_new_limit_and_gets_its_signal_by_it() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let work = tempfile::tempdir().unwrap();

    let notice = Some(warning_signal("B:USR1@3600").unwrap());
    let batch = Batch { output: "out".to_owned(), limit_seconds: 60, notice, ..Batch::default() };
    let text = "#!/bin/bash
        show() { scontrol show job > shown; mv shown $1; }
        trap 'show after' USR1
        show before
        while :; do sleep 0.1; done";
    let spec = JobSpec {
        timeout_ms: 5 * HOUR_MS,
        env: [(VARIABLE.to_owned(), batch.encode())].into(),
        working_directory: work.path().display().to_string(),
        ..script(text)
    };
    let shown = async |name: &str| {
        until_exists(&work.path().join(name)).await;
        std::fs::read_to_string(work.path().join(name)).unwrap()
    };

    let key = cluster.run(spec).await;
    assert!(shown("before").await.contains("TimeLimit=05:00:00"));
    set_timeout(&cluster, key, HOUR_MS).await;
    assert!(shown("after").await.contains("TimeLimit=01:00:00"));
    set_timeout(&cluster, key, 1).await;
    assert_eq!(cluster.result(key).await.reason.unwrap().kind, "timeout");
}
