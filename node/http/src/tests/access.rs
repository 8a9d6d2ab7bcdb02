//! Names and rights over HTTP.

use axum::{
    body::Body,
    http::{Request, header},
};
use hodei_state::key::Scope;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::{ADMIN, Node, as_admin};

fn request(method: &str, path: &str, body: &Value) -> Request<Body> {
    let request = Request::builder().method(method).uri(format!("/api/v1{path}"));
    request.header(header::CONTENT_TYPE, "application/json").body(Body::from(body.to_string())).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_stand_beside_ids_and_a_user_key_of_an_administrator_has_a_users_rights() {
    let node = Node::start().await;
    let renamed = node.send(request("PATCH", &format!("/users/{ADMIN}"), &json!({ "name": "Ana" }))).await.1;
    assert_eq!(renamed, json!({ "id": ADMIN.to_string(), "name": "Ana" }));
    assert_eq!(node.get("/api/v1/users").await.1["items"][0]["name"], "Ana");
    node.send(request("POST", "/jobs", &json!({ "command": "true" }))).await;
    let job = node.get("/api/v1/jobs").await.1["items"][0].take();
    assert_eq!((&job["submitted_by"], &job["submitted_by_name"]), (&json!(format!("admin/{ADMIN}")), &json!("Ana")));
    let limit = node.send(request("PUT", "/limits/user:ana", &json!({ "running": 2 }))).await.1;
    assert_eq!((&limit["name"], &limit["user_name"]), (&json!(format!("user:{ADMIN}")), &json!("Ana")));

    let put_limit = async |scope| {
        let put = request("PUT", "/limits/deploy", &json!({ "running": 2 }));
        as_admin(&node.api, scope).oneshot(put).await.unwrap().status()
    };
    assert_eq!(put_limit(Scope::User).await, 200);
    assert_eq!(node.send(request("PATCH", "/cluster", &json!({ "rights": "mine" }))).await.0, 400);
    assert_eq!(node.send(request("PATCH", "/cluster", &json!({ "rights": "owners" }))).await.0, 200);
    assert_eq!(node.get("/api/v1/cluster").await.1["rights"], "owners");
    assert_eq!(put_limit(Scope::User).await, 403);
    assert_eq!(put_limit(Scope::Admin).await, 200);
    node.stop().await;
}
