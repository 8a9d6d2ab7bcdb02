//! Who may list files. `node/tests/http/files.rs` uploads and downloads them.

use hodei_proto::v1::{AttemptRef, FileSelector, JobSelector, ListBundlesRequest, file_selector::Of};
use hodei_server::api::{Call, request::deadline};
use hodei_state::ids::Caller;
use hodei_test_support::fixture::{ADMIN, WORKER};
use serde_json::json;

use super::Node;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_lists_nothing_without_a_live_attempt() {
    let node = Node::start().await;
    let (_, job) = node.post("/jobs", "", &json!({"command": ":", "hold": true})).await;
    let id = job["id"].as_str().unwrap().replace("job_", "");
    let list = async |caller: Caller, of: Of| {
        let request = ListBundlesRequest {
            reads_parts: true,
            files: Some(FileSelector { of: Some(of), inputs: true, ..FileSelector::default() }),
        };
        node.api.files.list_bundles(Call::new(caller, deadline::after(None)), request).await
    };
    let by_id = Of::Job(JobSelector { text: id.clone() });
    assert!(list(Caller::Admin(ADMIN), by_id.clone()).await.unwrap().recv().await.unwrap().unwrap().bundles.is_empty());
    assert_eq!(list(Caller::Agent(WORKER), by_id).await.unwrap_err().code(), tonic::Code::PermissionDenied);
    assert!(list(Caller::Agent(WORKER), Of::Attempt(AttemptRef { job_id: id, attempt: 1, fence: 1 })).await.is_err());
    node.stop().await;
}
