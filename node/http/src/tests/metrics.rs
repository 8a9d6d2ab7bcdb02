//! Metrics as text and as JSON.

use std::collections::BTreeSet;

use hodei_api_types::json as shown;
use hodei_server::{
    instruments::{Code, instruments},
    metrics::{
        table::{Kind, LEADER_METRICS, NODE_METRICS},
        unix_ms,
    },
};

use super::*;

impl Node {
    /// The text for Prometheus, once this node leads.
    async fn metrics(&self) -> String {
        loop {
            let request = Request::get("/metrics").body(Body::empty()).unwrap();
            let response = self.router.clone().oneshot(request).await.unwrap();
            assert!(
                response.headers()[header::CONTENT_TYPE].to_str().unwrap().starts_with("text/plain; version=0.0.4")
            );
            let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
            let text = String::from_utf8(bytes.to_vec()).unwrap();
            if text.contains("hodei_jobs{") {
                return text;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_are_shown_now_and_over_time() {
    let node = Node::start().await;
    assert_eq!(node.post("/jobs", "", &json!({"command": ":"})).await.0, 201);
    // The router of this test stands behind what measures requests.
    instruments().requests.observe("/jobs", Code::Http(201), 0.1);
    let text = node.metrics().await;
    for line in ["hodei_raft_leader 1", "hodei_jobs{state=\"running\"} 0", "hodei_workers{state=\"absent\"} 1"] {
        assert!(text.lines().any(|found| found == line), "{line} is missing in:\n{text}");
    }
    let types: BTreeSet<_> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(str::to_owned).collect();
    let kind = |kind| match kind {
        Kind::Gauge => "gauge",
        Kind::Counter => "counter",
        Kind::Histogram => "histogram",
    };
    let rows = LEADER_METRICS.iter().chain(NODE_METRICS);
    assert_eq!(types, rows.map(|row| format!("{} {}", row.full_name(), kind(row.kind))).collect());

    let now = unix_ms();
    node.metrics.record_sample(now - 1).await;

    let since = shown::time(now - 3_600_000).unwrap();
    let (status, series) = node.get(&format!("/api/v1/metrics/series?metric=hodei_jobs&step=30m&since={since}")).await;
    assert_eq!(status, 200, "{series}");
    let items = series["items"].as_array().unwrap();
    let states: Vec<_> = items.iter().map(|item| item["labels"]["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["pending", "running", "scheduled"]);
    let values: Vec<_> = items[0]["points"].as_array().unwrap().iter().map(|point| point["value"].clone()).collect();
    assert_eq!((&values[0], values.contains(&json!(1.0))), (&Value::Null, true), "{series}");

    let (_, one) = node.get("/api/v1/metrics/aggregated?metric=hodei_jobs&where=state=pending&by=none").await;
    assert_eq!(one["items"], json!([{ "labels": {}, "value": 1.0 }]), "{one}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_questions_about_metrics_name_the_field() {
    let node = Node::start().await;
    for (query, field) in [
        ("series", "metric"),
        ("series?metric=jobs", "metric"),
        ("series?metric=hodei_jobs&step=1s", "step"),
        ("series?metric=hodei_jobs&step=10s&since=2020-01-01T00:00:00Z", "step"),
        ("series?metric=hodei_jobs&since=yesterday", "since"),
        ("series?metric=hodei_jobs&where=state", "where"),
        ("series?metric=hodei_jobs&where=state=running,state=pending", "where"),
        ("series?metric=hodei_jobs&by=worker", "by"),
        ("aggregated?metric=hodei_jobs&step=1m", "step"),
        ("aggregated?metric=hodei_jobs&aggregation=median", "aggregation"),
        ("aggregated?metric=hodei_jobs&aggregation=percentile", "percentile"),
        ("aggregated?metric=hodei_jobs&percentile=0", "percentile"),
        ("stream?metrics=jobs", "metrics"),
        ("stream?interval=10ms", "interval"),
    ] {
        let (status, error) = node.get(&format!("/api/v1/metrics/{query}")).await;
        assert_eq!((status.as_u16(), &error["details"]["field"]), (400, &json!(field)), "{query}: {error}");
    }
    node.stop().await;
}
