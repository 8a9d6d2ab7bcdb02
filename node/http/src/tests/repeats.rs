//! Request ids and idempotency keys that return.

use super::*;

const KEY: &str = "Idempotency-Key";
const ID: &str = "Hodei-Request-Id";

impl Node {
    /// Sends `METHOD PATH` with one more header.
    async fn identified(&self, line: &str, (name, value): (&str, &str), body: &str) -> (u16, Value) {
        let (method, path) = line.split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(format!("{BASE}{path}")).header(name, value);
        let request = request.header(header::CONTENT_TYPE, "application/json").body(Body::from(body.to_owned()));
        let (status, answer) = self.send(request.unwrap()).await;
        (status.as_u16(), answer)
    }

    /// Submits a held job, and returns its path.
    async fn held_job(&self) -> String {
        let (_, job) = self.post("/api/v1/jobs", "", &json!({"command": "true", "hold": true})).await;
        format!("/jobs/{}", job["id"].as_str().unwrap())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_id_that_returns_with_another_change_is_a_conflict() {
    let node = Node::start().await;
    let job = node.held_job().await;
    let other = node.held_job().await;
    let id = "1".repeat(32);

    for (line, body, expected) in [
        (format!("PATCH {job}"), r#"{"priority": 1, "timeout": "1h"}"#, 200),
        (format!("PATCH {job}"), r#"{"timeout":"1h","priority":1}"#, 200),
        (format!("PATCH {job}"), r#"{"priority": 2, "timeout": "1h"}"#, 409),
        (format!("PATCH {other}"), r#"{"priority": 1, "timeout": "1h"}"#, 409),
        (format!("POST {job}/cancel"), "", 409),
    ] {
        let (status, answer) = node.identified(&line, (ID, &id), body).await;
        assert_eq!(status, expected, "{line} {body}: {answer}");
    }

    let (_, job) = node.get(&format!("{BASE}{job}")).await;
    assert_eq!((&job["priority"], &job["status"]), (&json!(1), &json!("HELD")));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_returns_with_another_request_is_a_conflict() {
    let node = Node::start().await;
    let held = node.held_job().await;
    let cancelled = node.held_job().await;
    node.post(&format!("{BASE}{cancelled}/cancel"), "", &json!({})).await;
    let retry = format!("POST {cancelled}/retry");

    for (line, key, body, expected) in [
        (&*retry, "a", r#"{"timeout": "1h"}"#, 201),
        (&retry, "a", r#"{"timeout": "1h"}"#, 201),
        (&retry, "a", r#"{"timeout": "2h"}"#, 409),
        (&format!("POST {held}/execute"), "a", "", 409),
        ("POST /jobs", "a", r#"{"command": "true"}"#, 409),
        ("POST /jobs", "b", r#"{"command": "true"}"#, 201),
        ("POST /pipelines", "b", r#"{"name": "nightly"}"#, 409),
        (&retry, "b", "", 409),
    ] {
        let (status, answer) = node.identified(line, (KEY, key), body).await;
        assert_eq!(status, expected, "{line} {key} {body}: {answer}");
    }

    assert_eq!(node.jobs("").await.len(), 4);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_runs_once_for_a_key_or_a_request_id() {
    let node = Node::start().await;
    for name in ["nightly", "weekly"] {
        let schedule = r#"{"cron": "@yearly", "file": "run = 'true'"}"#;
        assert_eq!(node.identified(&format!("PUT /schedules/{name}"), (KEY, name), schedule).await.0, 200);
    }

    for header in [(KEY, "tonight"), (ID, &"2".repeat(32))] {
        let (status, first) = node.identified("POST /schedules/nightly/run", header, "").await;
        assert_eq!(status, 200, "{first}");
        assert_eq!(node.identified("POST /schedules/nightly/run", header, "").await.1["id"], first["id"]);

        for other in ["POST /schedules/weekly/run", "POST /schedules/nightly/run?due=2020-12-24T02:30:00Z"] {
            assert_eq!(node.identified(other, header, "").await.0, 409, "{other}");
        }
    }

    assert_eq!(node.jobs("").await.len(), 2);
    node.stop().await;
}
