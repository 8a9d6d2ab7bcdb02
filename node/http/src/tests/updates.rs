//! Updates of jobs, the timeouts of limits, and searches by name.

use serde_json::{Value, json};

use super::{Node, access::request};

async fn submit(node: &Node, job: Value) -> String {
    let (status, job) = node.post("/api/v1/jobs", "", &job).await;
    assert_eq!(status, 201, "{job}");
    format!("/jobs/{}", job["id"].as_str().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_update_names_its_field_and_changes_nothing() {
    let node = Node::start().await;
    let held = |variables: Value| json!({"command": "true", "hold": true, "environment": variables});
    let job = submit(&node, held(json!({"CUDA_VISIBLE_DEVICES": "0"}))).await;
    let batch = submit(&node, held(json!({"SLURM_CLUSTER_NAME": "hodei"}))).await;

    for (path, changes, field) in [
        (&job, json!({}), "update"),
        (&job, json!({"priority": 5, "timeout": "0s"}), "timeout"),
        (&job, json!({"priority": 5, "timeout": "400d"}), "timeout"),
        (&job, json!({"priority": 5, "max_parallel": 2}), "max_parallel"),
        (&job, json!({"priority": 5, "gpu": 1}), "env.CUDA_VISIBLE_DEVICES"),
        (&batch, json!({"cpu_cores": 2}), "resources"),
        (&batch, json!({"timeout": "1h"}), "timeout"),
    ] {
        let (status, error) = node.send(request("PATCH", path, &changes)).await;
        assert_eq!((status.as_u16(), &error["details"]["field"]), (400, &json!(field)), "{changes}: {error}");
    }

    let (_, updated) = node.send(request("PATCH", &job, &json!({"timeout": "4d", "memory_mb": "2GiB"}))).await;
    let values = json!([updated["timeout"], updated["spec"]["resources"]["memory_mb"], updated["priority"]]);
    assert_eq!(values, json!(["4d", 2048, 0]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_gives_a_default_timeout_and_rejects_a_long_one() {
    let node = Node::start().await;
    let timeouts = json!({"default_timeout": "1d", "max_timeout": "7d"});
    assert_eq!(node.send(request("PUT", "/limits/user:*", &timeouts)).await.1["max_timeout"], "7d");

    let (_, job) = node.post("/api/v1/jobs", "", &json!({"command": "true"})).await;
    assert_eq!(json!([job["timeout"], job["spec"]["timeout"]]), json!(["1d", null]));
    for path in ["/api/v1/jobs", "/api/v1/jobs/check"] {
        let (_, error) = node.post(path, "", &json!({"command": "true", "spec": {"timeout": "8d"}})).await;
        assert_eq!(error["details"]["field"], "spec.timeout", "{path}: {error}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_are_found_by_a_pattern_or_a_part_of_their_name() {
    let node = Node::start().await;
    for name in ["resnet-50", "my-ResNet", "bert"] {
        submit(&node, json!({"command": "true", "name": name})).await;
    }

    for (query, count) in [("name_pattern=resnet*", 1), ("name_contains=SNE", 2), ("name=resnet", 0)] {
        assert_eq!(node.jobs(query).await.len(), count, "{query}");
    }
    assert_eq!(node.get("/api/v1/jobs?name_pattern=%5B").await.0, 400);
    node.stop().await;
}
