//! The provider `kubernetes` under faults that a real cluster does not show on demand.

use hodei_kube::{Refusal, Server};
use hodei_providers::{
    FailureKind, Owner, Phase, WorkerHealth as _, WorkerLifecycle as _,
    kubernetes::{Access, Kubernetes, Settings, Template},
};
use serde_json::{Value, json};

use crate::conformance::{self, Bench, Provider, quietly, spec, until};

/// A provider with these entries in its kubeconfig.
pub fn provider(cluster: &Value, user: &Value) -> Kubernetes {
    let kubeconfig = json!({
        "current-context": "x", "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u", "namespace": "jobs"}}],
        "clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "u", "user": user}],
    });
    Kubernetes::new(Settings {
        owner: Owner { cluster: "c".to_owned(), provider: "p".to_owned() },
        access: Access::Kubeconfig { text: kubeconfig.to_string().into(), context: None },
        namespace: None,
        agent_image: "agent".to_owned(),
        template: Template::default(),
        restricted: false,
        node_wait: None,
    })
}

struct StandIn {
    server: Server,
    provider: Kubernetes,
}

impl StandIn {
    async fn start() -> Self {
        let server = Server::start().await;
        Self { provider: Self::connect(&server), server }
    }

    fn connect(server: &Server) -> Kubernetes {
        provider(&json!({"server": format!("http://{}", server.address)}), &json!({}))
    }
}

impl Bench for StandIn {
    fn provider(&self) -> &dyn Provider {
        &self.provider
    }

    fn neighbour(&self) -> &dyn Provider {
        unreachable!("the stand-in has one owner")
    }

    fn image(&self) -> String {
        "image".to_owned()
    }

    fn things(&self) -> usize {
        self.server.store().objects.len()
    }
}

#[tokio::test]
async fn a_dead_server_is_unreachable() {
    let stand_in = StandIn::start().await;
    let worker = spec(&stand_in, "w1", "");
    assert_eq!(stand_in.provider.check().await.unwrap().version, "v1.33.0");
    // Open connections outlive the server, so this provider has none.
    let provider = StandIn::connect(&stand_in.server);
    drop(stand_in);
    conformance::a_dead_engine_is_unreachable(&provider, &worker).await;
}

/// A node that dies before its first, second, … write leaves nothing that the next node does not find.
#[tokio::test]
async fn nothing_is_left_when_a_node_dies_between_two_steps() {
    let stand_in = StandIn::start().await;
    let (server, provider) = (&stand_in.server, &stand_in.provider);
    let worker = spec(&stand_in, "w1", "");
    for (writes, left) in [(0, 0), (1, 1), (2, 2)] {
        for goes_on in [false, true] {
            server.store().writes_left = Some(writes);
            server.store().is_silent = false;
            let dying = StandIn::connect(server);
            tokio::select! {
                made = dying.create(&worker, &quietly) => panic!("it cannot be made: {made:?}"),
                () = until("a write gets no answer", || async { server.store().is_silent.then_some(()) }) => {}
            }
            server.store().writes_left = None;
            assert_eq!(stand_in.things(), left, "after {writes} writes");
            let listed = provider.list().await.unwrap();
            assert_eq!(listed.len(), left.min(1), "{listed:?}");
            if goes_on {
                let made = provider.create(&worker, &quietly).await.expect("the next node goes on");
                assert_eq!(made.phase, Phase::Running);
                provider.destroy(&made.id).await.unwrap();
            } else {
                let known = provider.status("w1").await.unwrap();
                assert_eq!(known.map(|known| known.id), listed.first().map(|listed| listed.id.clone()));
                for one in listed {
                    provider.destroy(&one.id).await.unwrap();
                }
            }
            assert_eq!((stand_in.things(), provider.list().await), (0, Ok(Vec::new())));
        }
    }
}

#[tokio::test]
async fn errors_of_the_server_leave_nothing_and_passing_ones_are_retried() {
    let stand_in = StandIn::start().await;
    let worker = spec(&stand_in, "w1", "");
    for refusal in [
        ("pods", Refusal(500, "InternalError", "failed calling webhook")),
        ("secrets", Refusal(500, "InternalError", "etcdserver: request timed out")),
    ] {
        stand_in.server.store().refusals.push(refusal);
        let failure = stand_in.provider.create(&worker, &quietly).await.unwrap_err();
        assert_eq!((failure.kind, stand_in.things()), (FailureKind::Refused, 0), "{failure}");
    }
    // The server is overloaded, and then two clients use the same quota at once.
    stand_in.server.store().busy = 2;
    stand_in
        .server
        .store()
        .refusals
        .push(("pods", Refusal(409, "Conflict", "Operation cannot be fulfilled on resourcequotas \"q\"")));
    assert_eq!(stand_in.provider.create(&worker, &quietly).await.unwrap().phase, Phase::Running);
}

#[tokio::test]
async fn only_an_exit_code_is_proof_of_an_end() {
    let stand_in = StandIn::start().await;
    stand_in.provider.create(&spec(&stand_in, "w1", ""), &quietly).await.unwrap();
    let unknown = json!({"exitCode": 137, "reason": "ContainerStatusUnknown"});
    for status in [
        json!({"phase": "Failed", "reason": "NodeLost"}),
        json!({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: memory."}),
        json!({"phase": "Failed", "containerStatuses": [
            {"name": "worker", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": {"terminated": unknown}},
        ]}),
    ] {
        let pod = ("pods".to_owned(), "hodei-worker-w1".to_owned());
        stand_in.server.store().objects.get_mut(&pod).unwrap()["status"] = status.clone();
        assert_eq!(stand_in.provider.status("w1").await.unwrap().unwrap().phase, Phase::Running, "{status}");
    }
}
