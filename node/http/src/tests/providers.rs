//! Engines that make workers.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_lacks_something_has_trouble_from_the_start() {
    let node = Node::start().await;
    let add = async |body: Value| {
        let request = Request::put("/api/v1/providers/farm").header(header::CONTENT_TYPE, "application/json");
        node.send(request.body(Body::from(body.to_string())).unwrap()).await
    };
    let (status, refused) = add(json!({"kind": "process", "settings": {"host": "a"}})).await;
    let expected = "expected none for a provider of kind process";
    assert_eq!((status.as_u16(), &refused["details"]["issue"]), (400, &json!(expected)), "{refused}");
    let (status, provider) = add(json!({"kind": "custom", "settings": {"command": "nothing"}})).await;
    let trouble = &provider["trouble"];
    assert_eq!((status.as_u16(), &trouble["failure"]), (200, &json!("refused")), "{provider}");
    let message = trouble["message"].as_str().unwrap_or_default();
    assert!(message.contains("/nothing: No such file or directory"), "{message}");
    node.stop().await;
}
