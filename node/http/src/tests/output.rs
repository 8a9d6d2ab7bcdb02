//! The output of a job, while it runs and afterwards. The test plays the agent.

use axum::{
    body::Body,
    http::{Request, StatusCode},
};
use futures::StreamExt as _;
use hodei_api_types::convert::from_proto;
use hodei_logs::tally::Tally;
use hodei_proto::v1::{self, NodeMessage, WorkerMessage, node_message::Kind as Down, worker_message::Kind as Up};
use hodei_state::{
    command::{Command, Envelope, LogPartLocation},
    ids::Caller,
    job::{LogEnd, Reason},
};
use hodei_test_support::{
    batches::lines,
    fixture::{ON, WORKER},
};
use serde_json::{Value, json};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::Node;

const EVENT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

pub(super) struct Agent {
    up: mpsc::Sender<Result<WorkerMessage, Status>>,
    down: mpsc::Receiver<Result<NodeMessage, Status>>,
    heartbeats: u64,
}

impl Agent {
    pub(super) async fn attach(node: &Node) -> Self {
        let (up, messages) = mpsc::channel(16);
        let down = node.work.workers.gateway.serve(WORKER, ReceiverStream::new(messages).boxed());
        let agent = Self { up, down, heartbeats: 0 };
        let session_id = ON.session.to_string();
        agent.say(Up::Attach(v1::Attach { session_id, stream: 1, ..Default::default() })).await;
        agent
    }

    pub(super) async fn say(&self, kind: Up) {
        self.up.send(Ok(WorkerMessage { kind: Some(kind) })).await.unwrap();
    }

    async fn job(&mut self) -> v1::AttemptRef {
        self.hear(|kind| if let Down::RunJob(run) = kind { run.attempt } else { None }).await
    }

    /// Answers heartbeats until it has picked something of a message.
    pub(super) async fn hear<T>(&mut self, pick: impl Fn(Down) -> Option<T>) -> T {
        loop {
            let message = timeout(EVENT_TIMEOUT, self.down.recv()).await.expect("a message in time").unwrap().unwrap();
            match message.kind.unwrap() {
                Down::KeepAlive(_) => {
                    self.heartbeats += 1;
                    let session_id = ON.session.to_string();
                    let sequence = self.heartbeats;
                    self.say(Up::Heartbeat(v1::WorkerHeartbeat { session_id, sequence, ..Default::default() })).await;
                }
                kind => {
                    if let Some(picked) = pick(kind) {
                        return picked;
                    }
                }
            }
        }
    }

    async fn log(&self, attempt: &v1::AttemptRef, batch: v1::LogBatch) {
        self.say(Up::LogBatch(v1::LogBatch { attempt: Some(attempt.clone()), ..batch })).await;
    }
}

/// Reads a stream of events until `enough` or its end.
async fn read(node: &Node, path: &str, last: &str, enough: impl Fn(&str) -> bool) -> (StatusCode, String) {
    use tower::ServiceExt as _;
    let mut request = Request::get(path);
    if !last.is_empty() {
        request = request.header("Last-Event-ID", last);
    }
    let response = node.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
    let status = response.status();
    let mut body = response.into_body().into_data_stream();
    let mut text = String::new();
    while !enough(&text) {
        let Some(chunk) = timeout(EVENT_TIMEOUT, body.next()).await.expect("events come in time") else { break };
        text.push_str(std::str::from_utf8(&chunk.unwrap()).unwrap());
    }
    (status, text)
}

/// The ids of all events that have one.
fn ids(events: &str) -> Vec<&str> {
    events.lines().filter_map(|line| line.strip_prefix("id: ")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_is_followed_and_resumed_without_a_gap_or_a_repetition() {
    let node = Node::start().await;
    let mut agent = Agent::attach(&node).await;
    let (_, job) = node.post("/jobs", "", &json!({"command": "make"})).await;
    let attempt = agent.job().await;
    agent.say(Up::JobStarted(v1::JobStarted { attempt: Some(attempt.clone()), pid: 1 })).await;
    let batches = [lines(1, &["one\n", "<b>two</b>\n"]), lines(3, &["three"])];
    agent.log(&attempt, batches[0].clone()).await;

    let execution = format!("/api/v1/executions/exec_{}", attempt.job_id);
    let stream = format!("{execution}/logs/stream");
    let (_, begun) = read(&node, &stream, "", |text| ids(text).len() == 2).await;
    assert_eq!(ids(&begun), ["1.1", "1.2"]);
    assert!(begun.contains(r#""stream":"stdout","line":"<b>two</b>","sequence":2}"#), "{begun}");

    let mut tally = Tally::default();
    batches.iter().for_each(|batch| tally.add(batch));
    let Tally { last_sequence, lines, dropped, bytes, checksum, .. } = tally;
    let reason = v1::Reason { kind: "exited".into(), exit_code: Some(3), ..Default::default() };
    let log = Some(v1::LogEnd { last_sequence, lines, dropped, bytes, checksum });
    agent.log(&attempt, batches[1].clone()).await;
    agent
        .say(Up::JobResult(v1::JobResult {
            attempt: Some(attempt.clone()),
            reason: Some(reason),
            log,
            ..Default::default()
        }))
        .await;

    let (_, rest) = read(&node, &stream, "1.1", |_| false).await;
    assert_eq!(ids(&rest), ["1.2", "1.3", "1.end"], "{rest}");
    assert!(rest.contains(r#""line":"three","sequence":3,"partial":true}"#), "{rest}");
    assert!(rest.contains(r#"{"status":"FAILED","exit_code":3,"lines":3,"lost":0,"complete":true}"#), "{rest}");
    let of_attempt = format!("{execution}_1/logs");
    assert_eq!(ids(&read(&node, &of_attempt, "", |_| false).await.1), ["1.1", "1.2", "1.3", "1.end"]);
    assert_eq!(ids(&read(&node, &format!("{stream}?tail=1&batch=true"), "", |_| false).await.1), ["1.3", "1.end"]);
    assert_eq!(read(&node, &stream, "1.end", |_| false).await.0, StatusCode::NO_CONTENT);
    assert_eq!(read(&node, &stream, "x", |_| false).await.0, StatusCode::BAD_REQUEST);

    let lines_of = |page: &Value| {
        let items = page["items"].as_array().unwrap();
        items.iter().map(|line| line["line"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let (_, window) = node.get(&format!("{execution}/logs/lines?from=2&limit=1")).await;
    assert_eq!((lines_of(&window), &window["next_cursor"]), (vec!["<b>two</b>".to_owned()], &json!("3")));
    assert_eq!(lines_of(&node.get(&format!("{execution}/logs/lines?tail=1")).await.1), ["three"]);
    for next in ["lines?from=2&limit=1&cursor=3", "search?q=t&cursor=3"] {
        assert_eq!(lines_of(&node.get(&format!("{execution}/logs/{next}")).await.1), ["three"], "{next}");
    }
    let (_, found) = node.get(&format!("{execution}/logs/search?q=^t&regex=true")).await;
    assert_eq!(lines_of(&found), ["three"]);
    let (status, bad) = node.get(&format!("{execution}/logs/search?q=(&regex=true")).await;
    assert_eq!((status.as_u16(), &bad["details"]["field"]), (400, &json!("q")));
    let (_, numbers) = node.get(&format!("{execution}/logs/numbers?q=^t&regex=true&stream=stdout")).await;
    assert_eq!(numbers, json!({"items": [3], "next_from": null}));
    assert_eq!(node.get(&format!("{execution}/logs/numbers?stream=x")).await.1["details"]["field"], "stream");
    let (_, shown) = node.get(&execution).await;
    assert_eq!((&shown["job_id"], &shown["log_count"]), (&job["id"], &json!(3)), "{shown}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_on_a_node_that_does_not_answer_is_not_called_empty() {
    let node = Node::start().await;
    let mut agent = Agent::attach(&node).await;
    assert_eq!(node.post("/jobs", "", &json!({"command": "make"})).await.0, 201);
    let attempt = from_proto::attempt(Some(&agent.job().await)).unwrap();
    let part = LogPartLocation { holder: 2, first_sequence: 1 };
    let log = LogEnd { last_sequence: 1, lines: 1, ..LogEnd::default() };
    let result = Command::JobResult { attempt, by: ON, reason: Reason::Exited { code: 0 }, log, part: None };
    for (caller, command) in [(Caller::Node(2), Command::PlaceLog { attempt, part }), (Caller::Agent(WORKER), result)] {
        node.handle.propose(Envelope { caller, command }, Instant::now() + EVENT_TIMEOUT).await.unwrap();
    }

    let logs = format!("/api/v1/executions/exec_{}/logs", attempt.job);
    let lines = format!("{logs}/lines");
    let search = format!("{logs}/search?q=a");
    let numbers = format!("{logs}/numbers?q=a");
    let stream = format!("{logs}/stream?follow=false");
    let download = format!("{logs}/download");
    let nothing = json!({});
    let answers = tokio::join!(
        node.get(&lines),
        node.get(&search),
        node.get(&numbers),
        node.get(&stream),
        node.post(&download, "", &nothing)
    );
    for (status, error) in [answers.0, answers.1, answers.2, answers.3, answers.4] {
        assert_eq!((status.as_u16(), &error["error"]), (503, &json!("UNAVAILABLE")), "{error}");
        assert_eq!(error["message"], "output of attempt 1 is on nodes that do not answer: 2");
    }
    node.stop().await;
}
