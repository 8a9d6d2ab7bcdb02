//! Limits and usage.

use axum::{
    body::Body,
    http::{Request, header},
};
use serde_json::json;

use super::{ADMIN, Node};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_printed_form_of_a_user_id_names_one_limit() {
    let node = Node::start().await;
    let put = async |id: &str| {
        let request =
            Request::put(format!("/api/v1/limits/user:{id}")).header(header::CONTENT_TYPE, "application/json");
        node.send(request.body(Body::from(r#"{"running": 2}"#)).unwrap()).await
    };
    let id = ADMIN.to_string();
    for typed in [&id, &id.to_uppercase(), &id[28..], &format!("admin%2F{id}")] {
        assert_eq!(put(typed).await.1["name"], json!(format!("user:{id}")), "{typed}");
    }
    assert_eq!(put("01a2af31-0000-7000-8000-00000000dead").await.0, 400, "nobody has this id");
    assert_eq!(node.get("/api/v1/limits").await.1["items"].as_array().unwrap().len(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_number_names_a_limit_only_if_that_limit_is_set() {
    let node = Node::start().await;
    let work = [
        ("jobs", json!({"spec": {"run": "true", "limits": ["4"]}})),
        ("pipelines/run", json!({"file": "name: p\nlimits: ['4']\njobs: {a: {run: x}}"})),
        ("pipelines/run", json!({"file": "name: p\njobs: {a: {run: x, limits: ['4']}}"})),
    ];
    for (key, (path, body)) in work.iter().enumerate() {
        let (status, refused) = node.post(&format!("/api/v1/{path}"), &key.to_string(), body).await;
        assert!(status == 400 && refused.to_string().contains("--max-parallel 4"), "{body}: {refused}");
    }

    let request = Request::put("/api/v1/limits/4").header(header::CONTENT_TYPE, "application/json");
    node.send(request.body(Body::from(r#"{"running": 2}"#)).unwrap()).await;
    for (key, (path, body)) in work.iter().enumerate() {
        let (status, answer) = node.post(&format!("/api/v1/{path}"), &key.to_string(), body).await;
        assert!(status.is_success(), "{body}: {answer}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resources_are_set_one_by_one_and_usage_checks_its_parameters() {
    let node = Node::start().await;
    let put = async |name: &str, body: &'static str| {
        let request = Request::put(format!("/api/v1/limits/{name}")).header(header::CONTENT_TYPE, "application/json");
        node.send(request.body(Body::from(body)).unwrap()).await
    };
    put("queue:q", r#"{"running": 2, "cpu_cores": 1.5, "gpus": 4}"#).await;
    let limit = put("queue:q", r#"{"memory_mb": "2GiB", "gpus": null}"#).await.1;
    assert_eq!(
        json!(["running", "cpu_cores", "memory_mb", "gpus"].map(|key| &limit[key])),
        json!([2, 1.5, 2048, null])
    );
    assert_eq!(put("deploy", r#"{"gpus": 1}"#).await.0, 400);
    assert_eq!(put("queue:q", r#"{"gpus": -1}"#).await.0, 400);

    let usage = node.get("/api/v1/usage?since=2020-02&until=2020-02&by=team&daily=true").await.1;
    assert_eq!(
        json!(["first_day", "last_day", "items"].map(|key| &usage[key])),
        json!(["2020-02-01", "2020-02-29", []])
    );
    assert!(usage["counted_since"].is_string(), "these days are unknown: {usage}");
    assert_eq!(node.get("/api/v1/usage?until=2020-10").await.1["first_day"], "2020-10-01");
    for bad in ["since=yesterday", "until=2026-02-30", "by=job", "since=1d&until=3d", "user=ana"] {
        assert_eq!(node.get(&format!("/api/v1/usage?{bad}")).await.0, 400, "{bad}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limit_for_each_user_is_listed_and_named_in_explanations() {
    let node = Node::start().await;
    let request = Request::put("/api/v1/limits/user:*").header(header::CONTENT_TYPE, "application/json");
    let limit = node.send(request.body(Body::from(r#"{"running": 0}"#)).unwrap()).await.1;
    assert_eq!(json!([limit["name"], limit["running"]]), json!(["user:*", 0]));
    assert_eq!(node.get("/api/v1/limits").await.1["items"], json!([limit]));

    let job = node.post("/api/v1/jobs", "one", &json!({"spec": {"run": "true"}})).await.1;
    let explained = node.get(&format!("/api/v1/jobs/{}/explain", job["id"].as_str().unwrap())).await.1;
    assert_eq!(explained["limit"]["name"], "user:*", "{explained}");

    let request = Request::delete("/api/v1/limits/user:%2A").body(Body::empty()).unwrap();
    assert_eq!(node.send(request).await.0, 200);
    node.stop().await;
}
