//! The names of limits.

use axum::{
    body::Body,
    http::{Request, header},
};
use serde_json::json;

use super::{ADMIN, Node};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_printed_form_of_a_user_id_names_one_limit() {
    let node = Node::start().await;
    let put = async |id: &str| {
        let request =
            Request::put(format!("/api/v1/limits/user:{id}")).header(header::CONTENT_TYPE, "application/json");
        node.send(request.body(Body::from(r#"{"running": 2}"#)).unwrap()).await
    };
    let id = ADMIN.to_string();
    for typed in [&id, &id.to_uppercase(), &id[28..], &format!("admin%2F{id}")] {
        assert_eq!(put(typed).await.1["name"], json!(format!("user:{id}")), "{typed}");
    }
    assert_eq!(put("01a2af31-0000-7000-8000-00000000dead").await.0, 400, "nobody has this id");
    assert_eq!(node.get("/api/v1/limits").await.1["items"].as_array().unwrap().len(), 1);
    node.stop().await;
}
