//! Small files on their way with a submission, `RunJob`, a result and a wait. The test plays the agent.

use hodei_api_types::convert::files;
use hodei_proto::v1::{self, SmallBundle, node_message::Kind as Down, worker_message::Kind as Up};
use hodei_server::api::{Call, jobs::wait::AwaitedJob, request::deadline, storage::files::RequestedOutput};
use hodei_state::{
    access::Rights,
    agent,
    command::{AccessCommand, Command, Envelope},
    extensions::Extensions,
    ids::{Caller, UserId},
};
use hodei_test_support::fixture::ADMIN;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Node, output::Agent};

pub(super) fn bundle(path: &str, content: &[u8]) -> SmallBundle {
    let mut data = Vec::new();
    let summary = hodei_bundle::from_contents(&[(path.to_owned(), content.to_vec())], &mut data).unwrap();
    SmallBundle { bundle: Some(files::bundle(&files::bundle_info_from_summary(summary))), data: data.into() }
}

fn result(run: &v1::RunJob, small: SmallBundle) -> Up {
    let reason = Some(v1::Reason { kind: "exited".into(), exit_code: Some(0), ..Default::default() });
    let attempt = run.attempt.clone();
    let outputs = small.bundle.clone().unwrap().digest;
    Up::JobResult(v1::JobResult { attempt, reason, outputs, bundle: Some(Box::new(small)), ..Default::default() })
}

pub(super) fn order(kind: Down) -> Option<v1::RunJob> {
    if let Down::RunJob(run) = kind { Some(run) } else { None }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_files_travel_with_the_messages_of_their_job() {
    let node = Node::with_worker_labels([("hodei.agent".to_owned(), agent::FILES.to_string())].into()).await;
    let commit = async |command| {
        node.handle.propose(Envelope { caller: Caller::Admin(ADMIN), command }, deadline::after(None)).await.unwrap()
    };
    // They do not run, and so would take no second copy.
    commit(Command::RemoveNode { node: 2 }).await;
    commit(Command::RemoveNode { node: 3 }).await;
    let mut agent = Agent::attach(&node).await;
    let spec = json!({"outputs": ["out"], "array": {"ids": "4-5", "max_parallel": 1}});
    let job = json!({"command": ":", "files": {"in/put": "aGk="}, "spec": spec});
    let (status, array) = node.post("/jobs", "key", &job).await;
    assert_eq!(status, 201, "{array}");
    assert_eq!(node.post("/jobs", "key", &job).await.1["id"], array["id"]);

    let first = agent.hear(order).await;
    assert!(first.takes_small_outputs && first.bundles == [bundle("in/put", b"hi")], "{first:?}");
    agent.say(result(&first, SmallBundle { data: "damaged".into(), ..bundle("out", b"4") })).await;
    let asked = agent.hear(|kind| if let Down::UploadOutputs(it) = kind { it.attempt } else { None }).await;
    assert_eq!(Some(asked), first.attempt, "what cannot be stored is not committed");
    agent.say(result(&first, bundle("out", b"4"))).await;
    let second = agent.hear(|kind| order(kind).filter(|run| run.attempt != first.attempt)).await;
    assert_eq!(second.bundles, [], "the agent has it");
    agent.say(result(&second, bundle("out", &vec![0; 65_537]))).await;
    agent.hear(|kind| matches!(kind, Down::Ack(ack) if ack.ended && ack.attempt == second.attempt).then_some(())).await;

    let brought = async |path: &str, tasks: Value| {
        let request = json!({"jobs": [{"job": array["id"], "file": {"path": path, "tasks": tasks}}]});
        let (_, answer) = node.post("/api/v1/jobs/wait", "", &request).await;
        assert_eq!(answer["items"][0]["job"]["status"], "COMPLETED", "{answer}");
        answer["items"][0]["files"].clone()
    };
    assert_eq!(brought("out", json!([[0, 9]])).await, json!([{"task": 4, "content": "NA=="}]));
    assert_eq!(brought("out", json!([[0, 3], [5, 9], [9, 0]])).await, Value::Null);
    assert_eq!(brought("other", json!([[0, 9]])).await, Value::Null);
    assert!(node.handle.view().state.bundles().map(|bundle| bundle.unclaimed).eq([0; 3]));

    let job = array["id"].as_str().unwrap().replace("job_", "").parse().unwrap();
    for (rights, count) in [(Rights::Owners, 1), (Rights::Private, 0)] {
        commit(AccessCommand::SetRights { rights, extensions: Extensions::default() }.into()).await;
        let other = Call::new(Caller::User(UserId(77)), deadline::after(None));
        let file = Some(RequestedOutput { path: "out".to_owned(), tasks: vec![4..=4, 5..=5] });
        let advances =
            node.api.jobs.wait(other, vec![AwaitedJob { job, ended_tasks: None, file }], Instant::now()).await;
        assert_eq!(advances.unwrap()[0].files.len(), count, "{rights:?}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_files_in_a_submission_are_named() {
    let node = Node::start().await;
    for (files, field) in [
        (json!({"a": "no Base64"}), "files.a"),
        (json!({"../a": ""}), "files"),
        (json!({"": ""}), "files"),
        (json!({"a": "", "a/b": ""}), "files"),
        (json!({"a": "AAAA".repeat(11_000)}), "files"),
        ((0..101).map(|name| (name.to_string(), "")).collect(), "files"),
    ] {
        let (status, answer) = node.post("/jobs", "", &json!({"command": ":", "spec": {}, "files": files})).await;
        assert_eq!((status.as_u16(), &answer["details"]["field"]), (400, &json!(field)), "{answer}");
    }
    assert_eq!(node.handle.view().state.bundles().count(), 0);
    node.stop().await;
}
