//! `POST /jobs/wait`.

use serde_json::{Value, json};

use super::Node;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_ends_when_a_job_or_a_further_task_has_ended() {
    let node = Node::start().await;
    let spec = json!({"array": {"ids": "0-40:10"}, "resources": {"gpu": 9}});
    let (_, array) = node.post("/jobs", "", &json!({"command": ":", "spec": spec})).await;
    let id = array["id"].as_str().unwrap();
    let wait = async |ended: Value, timeout_ms: u32| {
        let request = json!({"jobs": [{"job": id, "ended_tasks": ended}], "timeout_ms": timeout_ms});
        node.post("/api/v1/jobs/wait", "", &request).await.1
    };
    let cancel = async |task: &str| {
        let (status, answer) = node.post(&format!("/api/v1/jobs/{id}{task}/cancel"), "", &json!({})).await;
        assert_eq!(status, 200, "{answer}");
    };
    assert_eq!(wait(json!(0), 0).await["items"], json!([]));
    let (woken, ()) = tokio::join!(wait(json!(0), 5_000), cancel("%5B10%5D"));
    assert_eq!(woken["items"][0]["tasks"], json!({"succeeded": [], "unsuccessful": [[10, 10]]}));
    cancel("%5B20%5D").await;
    cancel("%5B40%5D").await;
    assert_eq!(wait(json!(2), 0).await["items"][0]["tasks"]["unsuccessful"], json!([[10, 20], [40, 40]]));
    assert_eq!([&wait(json!(3), 0).await["items"], &wait(Value::Null, 0).await["items"]], [&json!([]); 2]);
    cancel("").await;
    assert_eq!(wait(Value::Null, 5_000).await["items"][0]["job"]["status"], "CANCELLED");

    assert_eq!(wait(Value::Null, 5_001).await["details"]["field"], "timeout_ms");
    let unknown = "job_00000000-0000-7000-8000-000000000001";
    let (_, answer) = node.post("/api/v1/jobs/wait", "", &json!({"jobs": [{"job": unknown}]})).await;
    assert_eq!(answer["items"], json!([{"id": unknown, "job": null, "tasks": null}]));
    node.stop().await;
}
