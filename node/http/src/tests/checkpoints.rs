//! Checkpoints and the outputs of earlier attempts, from the agent's reports to downloads. The tests play the agent.

use futures::stream;
use hodei_proto::v1::{self, node_message::Kind as Down, worker_message::Kind as Up};
use hodei_server::api::{Call, request::deadline};
use hodei_state::{
    access::Rights,
    agent,
    command::{AccessCommand, Command, Envelope},
    extensions::Extensions,
    ids::{Caller, UserId},
};
use hodei_test_support::fixture::{ADMIN, WORKER};
use serde_json::{Value, json};
use tonic::Code;

use super::{
    Node,
    output::Agent,
    small_files::{bundle, order},
};

pub(super) async fn commit(node: &Node, command: Command) {
    node.handle.propose(Envelope { caller: Caller::Admin(ADMIN), command }, deadline::after(None)).await.unwrap();
}

/// Starts a single node with one job. Returns the job's path.
pub(super) async fn start(spec: Value) -> (Node, Agent, String) {
    let node = Node::with_worker_labels([("hodei.agent".to_owned(), agent::CHECKPOINTS.to_string())].into()).await;
    commit(&node, Command::RemoveNode { node: 2 }).await;
    commit(&node, Command::RemoveNode { node: 3 }).await;
    let agent = Agent::attach(&node).await;

    let (status, job) = node.post("/jobs", "", &json!({"command": ":", "spec": spec})).await;
    assert_eq!(status, 201, "{job}");
    (node, agent, format!("/api/v1/jobs/{}", job["id"].as_str().unwrap()))
}

/// Uploads the file `n` with a number as its content, and returns the digest.
async fn upload(node: &Node, run: &v1::RunJob, number: u64) -> String {
    let v1::SmallBundle { bundle, data } = bundle("n", number.to_string().as_bytes());
    let request =
        v1::UploadRequest { bundle: bundle.clone(), attempt: run.attempt.clone(), data, ..Default::default() };
    let mut responses = node.api.files.upload(as_agent(), stream::iter([Ok(request)])).await.unwrap();
    responses.recv().await.unwrap().unwrap();
    bundle.unwrap().digest
}

pub(super) fn as_agent() -> Call {
    Call::new(Caller::Agent(WORKER), deadline::after(None))
}

pub(super) async fn exit(agent: &mut Agent, run: &v1::RunJob, code: i32, outputs: String) {
    let reason = Some(v1::Reason { kind: "exited".into(), exit_code: Some(code), ..Default::default() });
    agent
        .say(Up::JobResult(v1::JobResult { attempt: run.attempt.clone(), reason, outputs, ..Default::default() }))
        .await;
    agent.hear(|kind| matches!(kind, Down::Ack(ack) if ack.ended && ack.attempt == run.attempt).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_outputs_never_pass_for_the_result() {
    for (last_code, listed_attempt) in [(0, Value::Null), (1, json!(1))] {
        let (node, mut agent, job) =
            start(json!({"outputs": {"path": "n", "optional": true}, "retry": {"failure": 1}})).await;
        let download = async |query: &str| node.get(&format!("{job}/files/download?path=n{query}")).await;
        let first = agent.hear(order).await;
        assert!(first.keeps_all_outputs);
        exit(&mut agent, &first, 1, upload(&node, &first, 7).await).await;
        assert_eq!(download("").await.0, 409);
        assert_eq!(download("&partial=true").await.1, 7);

        let second = agent.hear(|kind| order(kind).filter(|run| run.attempt != first.attempt)).await;
        exit(&mut agent, &second, last_code, String::new()).await;
        let (_, list) = node.get(&format!("{job}/files")).await;
        assert_eq!((&list["attempt"], &list["incomplete"]), (&listed_attempt, &json!(last_code)));
        assert_eq!(node.get(&job).await.1["attempts"][0]["outputs"], json!({"files": 1, "bytes": 1}));
        assert_eq!(download("&attempt=1").await.1, 7);

        for (query, status) in [("", 404), ("&attempt=2", 404), ("&attempt=0", 400), ("&attempt=1&inputs=true", 400)] {
            assert_eq!(download(query).await.0, status, "{query}");
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_reaches_its_owner_and_a_retry_but_no_stranger() {
    let (node, mut agent, job) = start(json!({"checkpoint": "ckpt"})).await;
    let download = format!("{job}/files/download?checkpoint=true&path=ckpt/n");
    let first = agent.hear(order).await;
    assert_eq!(node.get(&download).await.0, 404);

    for sequence in 1..=2 {
        let digest = upload(&node, &first, sequence).await;
        let request =
            v1::SaveCheckpointRequest { attempt: first.attempt.clone(), sequence, digest, ..Default::default() };
        node.api.files.save_checkpoint(as_agent(), request).await.unwrap();
        assert_eq!(node.get(&download).await.1, sequence);
    }
    exit(&mut agent, &first, 1, String::new()).await;

    let retry = async |body: Value| node.post(&format!("{job}/retry"), "", &body).await;
    for field in ["resume", "timeout"] {
        assert_eq!(retry(json!({field: "soon"})).await.1["details"]["field"], field);
    }
    assert_eq!(retry(json!({"resume": "previous", "timeout": "5h"})).await.1["spec"]["timeout"], "5h");
    let second = agent.hear(|kind| order(kind).filter(|run| run.attempt != first.attempt)).await;
    let older = bundle("n", b"1").bundle.unwrap();
    assert!(second.resume_from.iter().flat_map(|saved| &saved.bundle).eq([&older]), "{second:?}");

    commit(&node, AccessCommand::SetRights { rights: Rights::Private, extensions: Extensions::default() }.into()).await;
    let stranger = Call::new(Caller::User(UserId(77)), deadline::after(None));
    for (call, refusal) in [(as_agent(), None), (stranger, Some(Code::PermissionDenied))] {
        let ranges = vec![v1::BundleRange { digest: older.digest.clone(), ..Default::default() }];
        let request = v1::ReadBundlesRequest { ranges, attempt: second.attempt.clone(), reads_parts: true };
        assert_eq!(node.api.files.read_bundles(call, request).await.err().map(|status| status.code()), refusal);
    }
    node.stop().await;
}
