//! Checks what happens to a job's remaining processes when its main process has ended by itself.

use std::time::{Duration, Instant};

use crate::{
    fake::{Agent, COOPERATIVE, Cluster, Dir, Node, printed_pid, script, started, text, until_gone},
    timing,
};
use hodei_proto::v1::{CancelAttempt, node_message::Kind};

/// How long the remaining processes may continue to write output.
const MAX_LINGER_TIME: Duration = Duration::from_secs(5);
/// Defines `pause`, which starts no process. On a busy machine, starting `sleep` can take longer than the 200 ms of silence
/// after which the remaining processes are killed.
const PAUSE: &str = "exec 3<> <(:); pause() { read -rt 0.02 -u 3 || :; }";

#[tokio::test]
async fn an_output_filter_can_write_the_last_lines() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let slow = r#"exec > >(while read -r line; do pause; echo "$line"; done) 2>&1; seq 30; echo error >&2; exit 3"#;
    let key = cluster.run(script(&format!("{PAUSE}; {slow}"))).await;
    let expected: String = (1..=30).map(|line| format!("{line}\n")).chain(["error\n".to_owned()]).collect();
    assert_eq!(text(&cluster.complete_log(0, key).await.out), expected);
    assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(3));
}

#[tokio::test]
async fn remaining_processes_that_keep_writing_are_killed_after_a_limit_or_by_a_cancellation() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let talks = script(&format!("{PAUSE}; (echo $BASHPID; while :; do pause; echo more; done) &"));
    let begun = Instant::now();
    let key = cluster.run(talks.clone()).await;
    let child = printed_pid(&cluster, key).await;
    assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(0));
    assert!(begun.elapsed() >= MAX_LINGER_TIME, "{:?}", begun.elapsed());
    until_gone(child).await;

    let begun = Instant::now();
    let key = cluster.run(talks).await;
    let child = printed_pid(&cluster, key).await;
    cluster.until("more output", |seen| (seen.logs.get(&(0, key))?.last >= 4).then_some(())).await;
    until_gone(started(&cluster, key).await).await;
    let session_id = cluster.seen.lock().registrations[0].session_id.clone();
    let cancel =
        CancelAttempt { attempt: Some(key.to_wire()), session_id, reason: "enough".into(), grace_period_ms: 50 };
    cluster.send(Kind::Cancel(cancel)).await;
    assert_eq!(cluster.result(key).await.reason.unwrap().kind, "exited", "the main process had already ended");
    timing::within("cancelling remaining processes", begun.elapsed(), MAX_LINGER_TIME);
    until_gone(child).await;
}
