//! The rotation of the secrets key.

use std::time::Duration;

use hodei_proto::v1::PutSecretRequest;
use hodei_raft::Topic;
use hodei_server::api::Call;
use hodei_state::{
    command::{Command, Envelope, PutSecret},
    ids::{Caller, SecretId},
};
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::{ADMIN, Node};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const SECRET: SecretId = SecretId(1);

async fn node_with_secret() -> Node {
    let node = Node::start().await;
    let call = Call::new(Caller::Admin(ADMIN), Instant::now() + WAIT_TIMEOUT);
    let put = PutSecretRequest { id: SECRET.to_string(), name: "db".into(), value: b"hunter2".into() };
    node.api.secrets.put_secret(call, put).await.unwrap();
    node
}

async fn resealed(node: &Node) {
    let mut changes = node.handle.subscribe(Topic::Secrets);
    while node.handle.inspect(|state| state.stale_seals().count()) > 0 {
        timeout(WAIT_TIMEOUT, changes.changed()).await.expect("the leader reseals").unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_adds_one_key_even_if_they_cross_or_are_repeated() {
    let node = node_with_secret().await;
    assert_eq!(node.get("/api/v1/secrets-key").await.1["number"], 1);

    let rotate = async |key| node.post("/api/v1/secrets-key/rotate", key, &json!({})).await;
    let (a, b, again) = tokio::join!(rotate("a"), rotate("b"), rotate("a"));
    for (status, answer) in [a, b, again, rotate("b").await] {
        assert_eq!(status, 200, "{answer}");
    }
    resealed(&node).await;
    let (_, key) = node.get("/api/v1/secrets-key").await;
    assert_eq!([&key["number"], &key["secrets"], &key["pending"]], [3, 1, 0], "{key}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_that_arrives_with_the_old_key_wakes_the_leader_and_is_sealed_anew() {
    let node = node_with_secret().await;
    let before = node.handle.view().state;
    let old_key = before.secret(SECRET).unwrap().key;
    let late = PutSecret { secret: SECRET, name: "db".into(), key: old_key, sealed: before.sealed_value(SECRET) };
    assert_eq!(node.post("/api/v1/secrets-key/rotate", "", &json!({})).await.0, 200);
    resealed(&node).await;

    for command in [Command::RemoveSecret { secret: SECRET }, Command::PutSecret(Box::new(late))] {
        let envelope = Envelope { caller: Caller::Admin(ADMIN), command };
        node.handle.propose(envelope, Instant::now() + WAIT_TIMEOUT).await.unwrap();
    }
    // The state of this read has the late secret.
    node.get("/api/v1/secrets-key").await;
    resealed(&node).await;
    assert_ne!(node.handle.view().state.secret(SECRET).unwrap().key, old_key);
    node.stop().await;
}
