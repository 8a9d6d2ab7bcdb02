//! Filters and pages of the audit log.

use std::{fs, net::TcpListener, sync::Arc, time::Duration};

use hodei_proto::v1::ReadAuditRequest;
use hodei_raft::Dialer;
use hodei_server::api::{Call, security::audit::Audit};
use hodei_state::ids::{Caller, NodeId};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::{ADMIN, Node};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_is_filtered_and_paged_and_names_the_silent_nodes() {
    let node = Node::start().await;
    let (_, job) = node.post("/jobs", "", &json!({"command": ":", "name": "build"})).await;
    let id = job["id"].as_str().unwrap();
    let job = id.trim_start_matches("job_");
    let admin = format!("admin/{ADMIN}");
    let line = |second: u32, who: &str, on: &str| {
        format!(
            "{{\"at\":\"2026-12-21T09:30:0{second}Z\",\"node\":1,\"who\":\"{who}\",\"did\":\"x\",\"on\":\"{on}\",\"result\":\"{second}\"}}\n"
        )
    };
    let text = [line(3, &admin, job), line(1, &admin, "db"), line(2, "user/0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a5b", job)]
        .concat();
    let directory = node.dir.path().join("audit");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("2026-12-21.jsonl"), text).unwrap();
    let results = |page: &Value| -> String {
        page["items"].as_array().unwrap().iter().map(|line| line["result"].as_str().unwrap()).collect()
    };
    for (query, expected) in [
        ("on=build", "23"),
        (&format!("on={id}"), "23"),
        ("on=db", "1"),
        ("on=nothing", ""),
        (&format!("who={ADMIN}"), "13"),
        ("who=2e3f4a5b&on=build", "2"),
        ("since=2026-12-21T09:30:02Z&until=2026-12-21T09:30:03Z", "2"),
    ] {
        assert_eq!(results(&node.get(&format!("/api/v1/audit?{query}")).await.1), expected, "{query}");
    }
    let (_, first) = node.get("/api/v1/audit?limit=2").await;
    let (_, last) = node.get(&format!("/api/v1/audit?limit=2&cursor={}", first["next_cursor"].as_str().unwrap())).await;
    assert_eq!((results(&first).as_str(), results(&last).as_str(), &last["next_cursor"]), ("12", "3", &Value::Null));
    assert_eq!([&last["silent_nodes"][0]["node"], &last["silent_nodes"][1]["node"]], [2, 3], "{last}");

    for query in
        ["limit=0", "limit=10001", "cursor=1.2", "since=1d", "until=2020-01-01T00:00:00Z&since=2021-01-01T00:00:00Z"]
    {
        let (status, error) = node.get(&format!("/api/v1/audit?{query}")).await;
        assert_eq!((status.as_u16(), error["details"]["field"].as_str()), (400, query.split('=').next()), "{error}");
    }
    assert_eq!(node.get("/api/v1/audit?who=nobody").await.1["code"], "unknown_user");
    node.stop().await;
}

/// Peers whose connections the kernel accepts, and that never answer.
struct Hanging(TcpListener);

impl Dialer for Hanging {
    fn channel(&self, _: NodeId) -> Option<Channel> {
        Some(Channel::from_shared(format!("http://{}", self.0.local_addr().unwrap())).unwrap().connect_lazy())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_nodes_delay_one_page_and_hide_no_line_of_the_others() {
    let node = Node::start().await;
    let directory = node.dir.path().join("audit");
    let line = "{\"at\":\"2026-12-21T09:30:00Z\",\"node\":1,\"did\":\"x\",\"result\":\"done\"}\n";
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("2026-12-21.jsonl"), line.repeat(2)).unwrap();
    let peers = Arc::new(Hanging(TcpListener::bind("127.0.0.1:0").unwrap()));
    let audit = Audit::new(node.handle.clone(), peers, directory);
    let mut page_token = String::new();
    for reason in ["it did not answer in time", "it failed on an earlier page"] {
        let call = Call::new(Caller::Admin(ADMIN), Instant::now() + Duration::from_secs(12));
        let request = ReadAuditRequest { limit: 1, page_token, ..Default::default() };
        let page = audit.read_audit(call, request).await.unwrap();
        let silent: Vec<_> = page.silent_nodes.iter().map(|silent| (silent.node, silent.reason.as_str())).collect();
        assert_eq!((page.lines.len(), silent), (1, vec![(2, reason), (3, reason)]));
        page_token = page.next_page_token;
    }
    node.stop().await;
}
