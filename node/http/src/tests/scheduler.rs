//! The scheduler's settings.

use axum::{
    body::Body,
    http::{Request, header},
};
use serde_json::{Value, json};

use super::Node;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_setting_changes_alone_and_a_bad_one_changes_none() {
    let node = Node::start().await;
    let patch = async |body: Value| {
        let request = Request::patch("/api/v1/scheduler").header(header::CONTENT_TYPE, "application/json");
        node.send(request.body(Body::from(body.to_string())).unwrap()).await
    };
    let shown = |it: &Value| json!([it["backfill"], it["half_life_ms"], it["weights"]["spread"]]);
    assert_eq!(shown(&node.get("/api/v1/scheduler").await.1), json!(["estimates", 3_600_000, 0]));
    patch(json!({"backfill": "off"})).await;
    patch(json!({"half_life_ms": 60_000})).await;
    let settings = patch(json!({"weights": {"spread": 7}})).await.1;
    assert_eq!(shown(&settings), json!(["off", 60_000, 7]));

    for (field, body) in [
        ("backfill", json!({"backfill": "", "weights": {"spread": 8}})),
        ("half_life", json!({"backfill": "timeouts", "half_life_ms": 0})),
    ] {
        let (status, error) = patch(body).await;
        assert!(status == 400 && error.to_string().contains(field), "{error}");
    }
    assert_eq!(patch(settings.clone()).await.1, settings);
    assert_eq!(node.get("/api/v1/scheduler").await.1, settings);
    node.stop().await;
}
