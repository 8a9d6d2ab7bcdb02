//! The rotation of the secrets key.

use std::time::Duration;

use hodei_proto::v1::PutSecretRequest;
use hodei_raft::Topic;
use hodei_server::api::Call;
use hodei_state::ids::{Caller, SecretId};
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::{ADMIN, Node};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_adds_one_key_even_if_they_cross_or_are_repeated() {
    let node = Node::start().await;
    let call = Call { caller: Caller::Admin(ADMIN), by: Instant::now() + WAIT_TIMEOUT, limited: false };
    let put = PutSecretRequest { id: SecretId(1).to_string(), name: "db".into(), value: b"hunter2".into() };
    node.api.secrets.put_secret(call, put).await.unwrap();
    assert_eq!(node.get("/api/v1/secrets-key").await.1["number"], 1);

    let rotate = async |key| node.post("/api/v1/secrets-key/rotate", key, &json!({})).await;
    let (a, b, again) = tokio::join!(rotate("a"), rotate("b"), rotate("a"));
    for (status, answer) in [a, b, again, rotate("b").await] {
        assert_eq!(status, 200, "{answer}");
    }
    let mut changes = node.handle.subscribe(Topic::Secrets);
    while node.handle.inspect(|state| state.stale_seals().count()) > 0 {
        timeout(WAIT_TIMEOUT, changes.changed()).await.expect("the leader reseals").unwrap();
    }
    let (_, key) = node.get("/api/v1/secrets-key").await;
    assert_eq!([&key["number"], &key["secrets"], &key["pending"]], [3, 1, 0], "{key}");
    node.stop().await;
}
