//! API keys.

use hodei_state::ids::KeyId;

use super::*;

async fn create(node: &Node, name: &str, scope: &str) -> String {
    let (status, made) = node.post("/api/v1/keys", "", &json!({"name": name, "scope": scope, "ttl": "1d"})).await;
    assert_eq!(status, 201, "{made}");
    assert!(made["key"].as_str().unwrap().starts_with("hodei-key-"));
    made["id"].as_str().unwrap().to_owned()
}

async fn revoke(node: &Node, key: &str) -> (StatusCode, Value) {
    node.send(Request::delete(format!("/api/v1/keys/{key}")).body(Body::empty()).unwrap()).await
}

fn states(keys: &Value) -> Value {
    keys.as_array().unwrap().iter().map(|key| (key["name"].as_str().unwrap(), key["state"].clone())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_neither_creates_nor_revokes_a_wider_key() {
    let mut node = Node::start().await;
    let wide = create(&node, "wide", "admin").await;
    node.router = as_admin(&node.api, Scope::User);
    let (status, refused) = node.post("/api/v1/keys", "", &json!({"name": "wider", "scope": "admin"})).await;
    assert_eq!((status.as_u16(), &refused["error"]), (403, &json!("FORBIDDEN")), "{refused}");
    let narrow = create(&node, "narrow", "read").await;
    for (key, status) in [(&*wide, 403), (&narrow, 204), ("x", 404), (&KeyId(7).to_string(), 404)] {
        assert_eq!(revoke(&node, key).await.0, status, "{key}");
    }
    assert_eq!(states(&node.get("/api/v1/keys").await.1["items"]), json!({"wide": "valid", "narrow": "revoked"}));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_reaches_the_descendants() {
    let mut node = Node::start().await;
    create(&node, "other", "admin").await;
    let mut keys = Vec::new();
    for name in ["leaked", "child", "grandchild"] {
        let key = create(&node, name, "admin").await;
        node.router = as_admin(&node.api, Scope::Admin).layer(Extension(key.parse::<KeyId>().unwrap()));
        keys.push(key);
    }

    node.router = as_admin(&node.api, Scope::Admin);
    let (status, revoked) = revoke(&node, &format!("{}?descendants=false", keys[0])).await;
    assert_eq!((status.as_u16(), &revoked["descendants"][0]["parent_id"]), (200, &json!(keys[0])), "{revoked}");
    let expected = json!({"other": "valid", "leaked": "revoked", "child": "revoked", "grandchild": "revoked"});
    assert_eq!(states(&node.get("/api/v1/keys").await.1["items"]), expected);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_administrator_gets_no_key_that_could_submit_nothing() {
    let node = Node::start().await;
    let private = Request::patch("/api/v1/cluster").header(header::CONTENT_TYPE, "application/json");
    assert_eq!(node.send(private.body(Body::from(r#"{"rights": "private"}"#)).unwrap()).await.0, 200);

    let (status, refused) = node.post("/api/v1/keys", "", &json!({"name": "ci", "scope": "user"})).await;
    let message = refused["message"].as_str().unwrap();
    assert!(status == 400 && message.contains("scope admin") && message.contains("plain user"), "{refused}");
    assert_eq!(node.get("/api/v1/keys").await.1["items"], json!([]));
    node.stop().await;
}
