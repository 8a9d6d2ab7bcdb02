//! Links to a secret source that is not installed.

use hodei_proto::v1::PutSecretRequest;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_link_replaces_a_value_only_with_force() {
    let node = Node::start().await;
    let link = async |name: &str, reference: &str, force: bool| {
        let body = json!({"name": name, "source": "not-installed", "reference": reference, "force": force});
        node.post("/api/v1/secrets/links", "", &body).await
    };
    let call = api::Call::new(Caller::Admin(ADMIN), api::request::deadline::after(None));
    let put = PutSecretRequest { id: uuid::Uuid::now_v7().to_string(), name: "db".into(), value: "hunter2".into() };
    node.api.secrets.put_secret(call, put).await.unwrap();

    let (status, refused) = link("db", "a", false).await;
    assert!(status == 409 && refused.to_string().contains("cannot run"), "{refused}");
    // Nothing that works is lost with a new secret, or with a link that fails, too.
    for (name, reference, force, version) in [("db", "a", true, 2), ("db", "b", false, 3), ("new", "a", false, 1)] {
        let (_, linked) = link(name, reference, force).await;
        assert!(linked["version"] == version && linked["warnings"][0].is_string(), "{linked}");
    }
    node.stop().await;
}
