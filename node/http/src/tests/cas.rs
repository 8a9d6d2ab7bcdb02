//! Rotation of the CA.

use axum::{body::Body, http::Request};
use serde_json::json;

use super::Node;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ca_is_added_used_and_removed() {
    let node = Node::start().await;
    let post = async |path: &str, body| node.post(&format!("/api/v1/cas{path}"), "", &body).await;
    let delete =
        async |path: &str| node.send(Request::delete(format!("/api/v1/cas/{path}")).body(Body::empty()).unwrap()).await;
    let first = node.get("/api/v1/cas").await.1["items"][0].clone();
    assert_eq!((&first["number"], &first["state"]), (&json!(1), &json!("in_use")), "{first}");

    assert_eq!(post("", json!({"signed_pem": first["certificate_pem"]})).await.0, 409, "there is no request");
    let request = post("/request", json!({})).await.1;
    assert!(request["csr_pem"].as_str().unwrap().contains("CERTIFICATE REQUEST"), "{request}");
    assert_eq!(post("/request", json!({})).await.1, request);
    for wrong in [&json!("text"), &first["certificate_pem"]] {
        assert_eq!(post("", json!({"signed_pem": wrong})).await.1["details"]["field"], "signed_pem");
    }
    node.post("/api/v1/secrets-key/rotate", "", &json!({})).await;
    let (status, outdated) = post("", json!({"signed_pem": first["certificate_pem"]})).await;
    assert!(status == 409 && outdated.to_string().contains("older than the secrets key"), "{outdated}");
    assert_ne!(post("/request", json!({})).await.1, request);

    for existing in [false, true] {
        let added = post("", json!({})).await.1;
        assert_eq!((&added["number"], &added["existing"]), (&json!(2), &json!(existing)), "{added}");
    }
    for unknown in ["/3/use", "/0/use", "/two/use"] {
        assert_eq!(post(unknown, json!({})).await.0, 404, "{unknown}");
    }
    assert_eq!(post("/2/use", json!({})).await.1["state"], "in_use");
    assert_eq!(delete("2?force=true").await.0, 409);
    let (status, removed) = delete("1?force=true").await;
    assert_eq!((status.as_u16(), &removed["state"], &removed["sha256"]), (200, &json!("removed"), &first["sha256"]));
    node.stop().await;
}
