//! Names and rights over HTTP.

use axum::{
    body::Body,
    http::{Request, header},
};
use hodei_common::token::Token;
use hodei_proto::v1::RevokeUserRequest;
use hodei_server::api::{Call, request::deadline};
use hodei_state::{
    command::{AccessCommand, Command, CreateToken, Envelope, UseToken},
    extensions::Extensions,
    ids::{Caller, Role, TokenId},
    key::Scope,
};
use serde_json::{Value, json};
use tonic::Code;
use tower::ServiceExt as _;

use super::{ADMIN, Node, as_admin};

pub(super) fn request(method: &str, path: &str, body: &Value) -> Request<Body> {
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
    let pipeline = node.send(request("POST", "/pipelines", &json!({ "name": "nightly" }))).await.1;
    let shown = node.get(&format!("/api/v1/pipelines/{}", pipeline["id"].as_str().unwrap())).await.1;
    assert_eq!((&shown["created_by"], &shown["created_by_name"]), (&job["submitted_by"], &json!("Ana")));
    let limit = node.send(request("PUT", "/limits/user:ana", &json!({ "running": 2 }))).await.1;
    assert_eq!((&limit["name"], &limit["user_name"]), (&json!(format!("user:{ADMIN}")), &json!("Ana")));

    let put_limits = async |scope, expected: u16| {
        for name in ["deploy", "queue:ci", "user:ana"] {
            let put = request("PUT", &format!("/limits/{name}"), &json!({ "running": 2 }));
            assert_eq!(as_admin(&node.api, scope).oneshot(put).await.unwrap().status(), expected, "{name}");
        }
    };
    assert_eq!(node.send(request("PATCH", "/cluster", &json!({ "rights": "mine" }))).await.0, 400);
    assert_eq!(node.send(request("PATCH", "/cluster", &json!({ "rights": "owners" }))).await.0, 200);
    assert_eq!(node.get("/api/v1/cluster").await.1["rights"], "owners");
    put_limits(Scope::User, 403).await;
    put_limits(Scope::Admin, 200).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_is_the_end_of_another_id_is_ambiguous() {
    let node = Node::start().await;
    let secret = [0xca; 32];
    let extensions = Extensions::default();
    let token = CreateToken { token: TokenId(0xcafe), role: Role::User, secret, ttl_ms: 3_600_000, uses: 1 };
    let (address, version) = Default::default();
    let used = UseToken {
        secret,
        role: Role::User,
        nonce: [0xca; 16],
        key: secret,
        id: 1,
        address,
        version,
        feature_level: 1,
    };
    let invite = AccessCommand::CreateNamedToken { token, name: "ana".to_owned(), extensions }.into();
    for (caller, command) in [(Caller::Admin(ADMIN), invite), (Caller::Node(1), Command::UseToken(used))] {
        node.handle.propose(Envelope { caller, command }, deadline::after(None)).await.unwrap();
    }
    let rename = async |user: &str, name: &str| {
        node.send(request("PATCH", &format!("/users/{user}"), &json!({ "name": name }))).await
    };
    assert_eq!(rename("cafe", "anna").await.0, 200);
    assert_eq!(rename(&ADMIN.to_string(), "cafe").await.0, 200);
    let (_, refused) = rename("cafe", "bob").await;
    assert!(refused.to_string().contains("matches several users"), "{refused}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_text_that_is_neither_a_name_nor_an_id_is_bad_input_for_a_revocation() {
    let node = Node::start().await;
    for (id, expected) in [
        ("ana", Code::InvalidArgument),
        ("12", Code::InvalidArgument),
        ("dead", Code::NotFound),
        ("01a2af31-0000-7000-8000-00000000dead", Code::NotFound),
    ] {
        let call = Call::new(Caller::Admin(ADMIN), deadline::after(None));
        let refused = node.api.cluster.revoke_user(call, RevokeUserRequest { id: id.to_owned() }).await.unwrap_err();
        assert_eq!(refused.code(), expected, "{id}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_issued_only_for_a_user_or_a_team_that_exists() {
    let node = Node::start().await;
    let (status, issued) = node.send(request("POST", &format!("/users/{ADMIN}/tokens"), &json!({}))).await;
    assert_eq!(status, 201, "{issued}");
    let token: Token = issued["token"].as_str().unwrap().parse().unwrap();
    assert_eq!(token.role, Role::Admin);
    assert_eq!(node.send(request("POST", "/users/nobody/tokens", &json!({}))).await.0, 404);

    let register = async || node.send(request("POST", "/workers/register", &json!({ "team": "vision" }))).await;
    assert_eq!(register().await.0, 400);
    assert!(
        node.send(request("PUT", "/teams/vision", &json!({ "members": [ADMIN.to_string()] }))).await.0.is_success()
    );
    assert_eq!(register().await.0, 201);
    node.stop().await;
}
