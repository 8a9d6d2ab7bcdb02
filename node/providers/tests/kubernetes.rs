//! The provider `kubernetes` with the small cluster of `hodei-kube`, whose Pods run on a real engine.

#[path = "kubernetes/machine.rs"]
mod machine;

use std::{sync::Mutex, time::Duration};

use crate::conformance::{self, Bench as _, quietly, spec, until};
use hodei_engine::{BUSYBOX, Registry, permitted};
use hodei_kube::{NAMESPACE, Refusal};
use hodei_providers::{
    Exit, FailureKind, Phase, Size, Step, WorkerHealth as _, WorkerLifecycle as _, WorkerLogs as _, WorkerSpec,
};
use machine::{Machine, ROLE_TOKEN, provider, settings};
use serde_json::json;

/// Waits until a worker has printed `ready`. Until it has a trap, the first process of a container ignores SIGTERM.
async fn until_ready(machine: &Machine, id: &str) {
    until("it is ready", || async {
        let said = machine.provider.tail(id, 1).await.expect("there is a log");
        (said == ["ready"]).then_some(())
    })
    .await;
}

/// Notes the steps of a worker that is being made.
fn note_in(steps: &Mutex<Vec<Step>>) -> impl Fn(Step) + Send + Sync {
    |step| steps.lock().expect("no test has failed").push(step)
}

#[tokio::test]
async fn workers_live_and_end() {
    if !permitted() {
        return;
    }
    let machine = Machine::start();
    conformance::workers_live_and_end(&machine).await;
    conformance::a_worker_without_memory_says_so(&machine).await;
    // The kubelet removes containers after their Pods.
    until("no container is left", || async {
        machine.engine.docker(&["ps", "--all", "--quiet"]).is_empty().then_some(())
    })
    .await;
}

#[tokio::test]
async fn bad_images_are_named_soon() {
    if !permitted() {
        return;
    }
    let mut machine = Machine::start();
    machine.registry = Some(Registry::start(&machine.engine, BUSYBOX));
    conformance::bad_images_are_named_soon(&machine).await;
}

#[tokio::test]
async fn a_dead_server_is_unreachable() {
    if !permitted() {
        return;
    }
    let mut machine = Machine::start();
    let worker = spec(&machine, "w1", "exec sleep 1000");
    let health = machine.provider.check().await.expect("the server answers");
    assert!(health.version.starts_with("v1."), "{health:?}");
    drop(machine.cluster.take());
    conformance::a_dead_engine_is_unreachable(&machine.provider, &worker).await;
}

/// A node that dies before its first, second, … write leaves nothing that the next node does not find.
#[tokio::test]
async fn nothing_is_left_when_a_node_dies_between_two_steps() {
    if !permitted() {
        return;
    }
    let machine = Machine::start();
    let cluster = machine.cluster();
    let worker = spec(&machine, "w1", "exec sleep 1000");
    for (writes, left) in [(0, 0), (1, 1), (2, 2)] {
        for goes_on in [false, true] {
            cluster.answer_writes(writes);
            let dying = provider(settings(cluster, ROLE_TOKEN, "c1"));
            let silent = until("a write gets no answer", || async { cluster.is_silent().then_some(()) });
            tokio::select! {
                made = dying.create(&worker, &quietly) => panic!("it cannot be made: {made:?}"),
                () = silent => {}
            }
            cluster.answer_all_writes();
            assert_eq!(machine.things(), left, "after {writes} writes");
            let listed = machine.provider.list().await.expect("the server answers");
            assert_eq!(listed.len(), left.min(1), "{listed:?}");
            if goes_on {
                let made = machine.provider.create(&worker, &quietly).await.expect("the next node goes on");
                assert_eq!(made.phase, Phase::Running);
                machine.provider.destroy(&made.id).await.expect("it can be removed");
            } else {
                let known = machine.provider.status("w1").await.expect("the server answers");
                assert_eq!(known.map(|known| known.id), listed.first().map(|listed| listed.id.clone()));
                for one in listed {
                    machine.provider.destroy(&one.id).await.expect("it can be removed");
                }
            }
            assert_eq!((machine.things(), machine.provider.list().await), (0, Ok(Vec::new())));
        }
    }
}

#[tokio::test]
async fn refusals_are_named_and_nothing_is_left() {
    if !permitted() {
        return;
    }
    let machine = Machine::start();
    let cluster = machine.cluster();
    let worker = spec(&machine, "w1", "exec sleep 1000");
    let security = "pods \"w1\" is forbidden: violates PodSecurity \"restricted:latest\": runAsNonRoot != true";
    for (resource, refusal, kind) in [
        ("pods", Refusal::new(403, "Forbidden", security), FailureKind::NotAllowed),
        ("pods", Refusal::new(422, "Invalid", "Pod is invalid"), FailureKind::Refused),
        ("pods", Refusal::new(500, "InternalError", "failed calling webhook"), FailureKind::Refused),
        ("secrets", Refusal::new(500, "InternalError", "etcdserver: request timed out"), FailureKind::Refused),
    ] {
        cluster.refuse(resource, refusal);
        let failure = machine.provider.create(&worker, &quietly).await.expect_err("it is refused");
        assert_eq!((failure.kind, machine.things()), (kind, 0), "{failure}");
    }
    let sized = |size| WorkerSpec { size, least: size, ..worker.clone() };
    for (spec, kind, words) in [
        (sized(Size { gpus: 1, ..worker.size }), FailureKind::NoGpu, "Insufficient nvidia.com/gpu"),
        (sized(Size { cpu_millis: 99_000, ..worker.size }), FailureKind::Unschedulable, "0/1 nodes are available"),
        (WorkerSpec { image: "Bad".to_owned(), ..worker.clone() }, FailureKind::ImageMissing, "InvalidImageName"),
        (WorkerSpec { worker: "A_b".to_owned(), ..worker.clone() }, FailureKind::Refused, "RFC 1123"),
    ] {
        let failure = machine.provider.create(&spec, &quietly).await.expect_err("it cannot run");
        assert_eq!((failure.kind, machine.things()), (kind, 0), "{failure}");
        assert!(failure.words.contains(words), "{failure}");
    }
    // A limit range refuses more than half a core, which is all that the worker needs.
    let limits = "pods \"w1\" is forbidden: maximum cpu usage per Container is 500m, but limit is 2";
    cluster.refuse("pods", Refusal::new(403, "Forbidden", limits));
    let by_default = WorkerSpec { size: Size { cpu_millis: 2_000, ..worker.size }, ..worker.clone() };
    let made = machine.provider.create(&by_default, &quietly).await.expect("it gets less");
    let limits = cluster.list("pods")[0]["spec"]["containers"][0]["resources"]["limits"].clone();
    assert_eq!(limits["cpu"], "500m");
    machine.provider.destroy(&made.id).await.expect("it can be removed");
    // The server has too much to do, and then two use the same quota at once: both times it asks to try again.
    cluster.be_busy(2);
    cluster.refuse("pods", Refusal::new(409, "Conflict", "Operation cannot be fulfilled on resourcequotas \"q\""));
    let made = machine.provider.create(&worker, &quietly).await.expect("the second try succeeds");
    cluster.put("resourcequotas", NAMESPACE, &json!({"metadata": {"name": "few"}, "spec": {"hard": {"pods": "1"}}}));
    let second = WorkerSpec { worker: "w2".to_owned(), ..worker.clone() };
    let failure = machine.provider.create(&second, &quietly).await.expect_err("there is a quota");
    assert_eq!((failure.kind, machine.things()), (FailureKind::Quota, 2), "{failure}");
    // A full quota hides that there is such a Pod.
    assert_eq!(machine.provider.create(&worker, &quietly).await, Ok(made.clone()));
    let patient = WorkerSpec { may_wait: true, ..second };
    let steps = Mutex::default();
    let note = note_in(&steps);
    let (second, ()) = tokio::join!(machine.provider.create(&patient, &note), async {
        until("it waits for room", || async { steps.lock().expect("no test has failed").first().cloned() }).await;
        machine.provider.destroy(&made.id).await.expect("it can be removed");
    });
    let second = second.expect("there is room now");
    let steps = steps.lock().expect("no test has failed").clone();
    assert!(matches!(&steps[0], Step::Waits(why) if why.starts_with("waits for quota: pods")), "{steps:?}");
    assert_eq!(steps[1..], [Step::Waits(String::new()), Step::Created, Step::Started]);
    machine.provider.destroy(&second.id).await.expect("it can be removed");
}

#[tokio::test]
async fn only_an_exit_code_is_proof_of_an_end() {
    if !permitted() {
        return;
    }
    let machine = Machine::start();
    let (cluster, provider) = (machine.cluster(), &machine.provider);
    let worker = spec(&machine, "w1", "trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done");
    let made = provider.create(&worker, &quietly).await.expect("a worker can be made");
    let unknown = json!({"exitCode": 137, "reason": "ContainerStatusUnknown"});
    for change in [
        json!({"phase": "Failed", "reason": "NodeLost"}),
        json!({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: memory."}),
        json!({"phase": "Failed", "containerStatuses": [
            {"name": "worker", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": {"terminated": unknown}},
        ]}),
    ] {
        cluster.set_status("hodei-worker-w1", |status| *status = change.clone());
        let observed = provider.status("w1").await.expect("the server answers").expect("it is there");
        assert_eq!(observed.phase, Phase::Running, "{change}");
    }
    // A Pod that was deleted by force says nothing at all.
    cluster.kubectl(&["delete", "pod", "hodei-worker-w1", "--grace-period=0", "--force"]).expect("it can be deleted");
    assert_eq!(provider.status("w1").await.map(|seen| seen.map(|seen| seen.phase)), Ok(None));
    provider.destroy(&made.id).await.expect("what is gone can be removed");
    until("the Secret goes with its owner", || async { (machine.things() == 0).then_some(()) }).await;
    // The name belongs to another Pod now. The old id does it no harm.
    let successor = provider.create(&worker, &quietly).await.expect("a worker can be made");
    provider.stop(&made.id).await.expect("the old one is gone");
    provider.destroy(&made.id).await.expect("the old one is gone");
    assert_eq!(provider.status("w1").await, Ok(Some(successor.clone())));
    until_ready(&machine, &successor.id).await;
    provider.stop(&successor.id).await.expect("it can be stopped");
    let observed = provider.status("w1").await.expect("the server answers").expect("it is there");
    assert_eq!(observed.phase, Phase::Exited(Exit { code: 0, out_of_memory: false }));
    provider.destroy(&successor.id).await.expect("it can be removed");
}

#[tokio::test]
async fn the_agent_comes_from_its_image_and_the_template_is_merged() {
    if !permitted() {
        return;
    }
    let machine = Machine::start();
    let cluster = machine.cluster();
    machine.make_agent_image("agent:test");
    machine.engine.import("as-user:test", &["USER 1000", "WORKDIR /bin", "ENV COLOUR=red"]);
    let template =
        "metadata: {labels: {team: a}}\nspec: {containers: [{name: worker, env: [{name: SHAPE, value: round}]}]}";
    let mut settings = settings(cluster, ROLE_TOKEN, "c1");
    settings.agent_image = "agent:test".to_owned();
    settings.template = hodei_providers::kubernetes::Template::read(template).expect("it is a template");
    settings.restricted = true;
    let provider = provider(settings);
    // What the agent needs in any image: a directory for its data. `$$` and `$(…)` must arrive as they are.
    let script = "id -u; cat /proc/self/status; pwd; echo $COLOUR $SHAPE $(echo a); mkdir $HODEI_DATA_DIR && echo made; \
                  echo \"$HODEI_TOKEN\"; echo '$$(SHAPE)'";
    let worker = WorkerSpec { image: "as-user:test".to_owned(), ..spec(&machine, "w1", script) };
    let made = provider.create(&worker, &quietly).await.expect("a worker can be made");
    conformance::ended(&provider, "w1").await;
    let said = provider.tail(&made.id, 200).await.expect("there is a log");
    for line in [
        "1000",
        "/bin",
        "red round a",
        "made",
        "hodei1.agent.secret",
        "$$(SHAPE)",
        "NoNewPrivs:\t1",
        "CapBnd:\t0000000000000000",
    ] {
        assert!(said.iter().any(|said| said == line), "{line} is missing: {said:?}");
    }
    let pod = cluster.kubectl(&["get", "pod", "-l", "team=a", "-o", "json"]).expect("kubectl works");
    assert!(pod.contains("hodei-worker-w1") && !pod.contains("hodei1.agent.secret"), "{pod}");
    provider.destroy(&made.id).await.expect("it can be removed");
    assert_eq!(machine.things(), 0);
}

#[tokio::test]
async fn missing_rights_are_named_and_a_pod_can_wait_for_a_machine() {
    if !permitted() {
        return;
    }
    let machine = Machine::start();
    let cluster = machine.cluster();
    cluster.add_user("reader", "rules: [{apiGroups: [''], resources: [pods, secrets], verbs: [get, list]}]");
    let worker = spec(&machine, "w1", "exec sleep 1000");
    let reader = provider(settings(cluster, "reader", "c1"));
    let failure = reader.create(&worker, &quietly).await.expect_err("it may only read");
    assert_eq!(failure.kind, FailureKind::NotAllowed);
    assert!(failure.words.contains("cannot create resource \"secrets\""), "{failure}");
    let stranger = provider(settings(cluster, "nobody", "c1"));
    assert_eq!(stranger.check().await.expect_err("its token is wrong").kind, FailureKind::NotAllowed);

    let mut patient = settings(cluster, ROLE_TOKEN, "c1");
    patient.node_wait = Some(Duration::from_secs(60));
    let patient = provider(patient);
    let large = |id: &str| WorkerSpec {
        worker: id.to_owned(),
        least: Size { cpu_millis: 7_000, ..worker.size },
        ..worker.clone()
    };
    // Docker refuses more cores than the machine has, so the first Pod only takes the place.
    cluster.put(
        "pods",
        NAMESPACE,
        &json!({"metadata": {"name": "large"}, "spec": {"nodeName": "machine-2", "containers": [
            {"name": "a", "image": "a", "resources": {"requests": {"cpu": "7900m"}}},
        ]}}),
    );
    let impatient = machine.provider.create(&large("w2"), &quietly).await.expect_err("there is no room");
    assert_eq!(impatient.kind, FailureKind::Unschedulable);
    let steps = Mutex::default();
    let note = note_in(&steps);
    let (made, ()) = tokio::join!(patient.create(&worker, &note), async {
        until("it waits for a machine", || async { steps.lock().expect("no test has failed").first().cloned() }).await;
        cluster.kubectl(&["delete", "pod", "large", "--grace-period=0", "--force"]).expect("it can be deleted");
    });
    let made = made.expect("there is room now");
    let waits = |why: &str| Step::Waits(why.to_owned());
    let steps = steps.lock().expect("no test has failed").clone();
    assert_eq!(steps, [waits("waits for a machine: Insufficient cpu"), waits(""), Step::Created, Step::Started]);
    patient.destroy(&made.id).await.expect("it can be removed");
}

/// Only the Pod's events say why it does not start.
#[tokio::test]
async fn a_secret_that_the_template_names_can_come_later() {
    if !permitted() {
        return;
    }
    let machine = Machine::start();
    let cluster = machine.cluster();
    let mut settings = settings(cluster, ROLE_TOKEN, "c1");
    machine.make_agent_image("agent:test");
    settings.agent_image = "agent:test".to_owned();
    let template = "spec: {containers: [{name: worker, volumeMounts: [{name: later, mountPath: /later}]}], \
                    volumes: [{name: later, secret: {secretName: later}}]}";
    settings.template = hodei_providers::kubernetes::Template::read(template).expect("it is a template");
    let provider = provider(settings);
    let (worker, steps) = (spec(&machine, "w1", "exec sleep 1000"), Mutex::default());
    let note = note_in(&steps);
    let (made, ()) = tokio::join!(provider.create(&worker, &note), async {
        let said =
            until("it says what is missing", || async { steps.lock().expect("no test has failed").first().cloned() });
        let said = said.await;
        assert!(matches!(&said, Step::Waits(why) if why.contains("secret \"later\" not found")), "{said:?}");
        cluster.put("secrets", NAMESPACE, &json!({"metadata": {"name": "later"}}));
    });
    provider.destroy(&made.expect("it starts now").id).await.expect("it can be removed");
}

#[tokio::test]
async fn an_evicted_worker_says_why_and_has_time_to_end() {
    if !permitted() {
        return;
    }
    let machine = Machine::start();
    let worker = spec(
        &machine,
        "w1",
        "trap 'while [ ! -e /tmp/go ]; do sleep 0.1; done; exit 0' TERM; mkdir /tmp; echo ready; \
                                       while :; do sleep 0.1; done",
    );
    let made = machine.provider.create(&worker, &quietly).await.expect("a worker can be made");
    until_ready(&machine, &made.id).await;
    let path = format!("/api/v1/namespaces/{NAMESPACE}/pods/hodei-worker-w1/eviction");
    let eviction = tempfile::NamedTempFile::new().expect("a file can be made");
    std::fs::write(eviction.path(), r#"{"kind": "Eviction", "apiVersion": "policy/v1"}"#)
        .expect("a file can be written");
    let file = eviction.path().to_string_lossy();
    machine.cluster().kubectl(&["create", "--raw", &path, "-f", &file]).expect("it can be evicted");
    let observed = machine.provider.status("w1").await.expect("the server answers").expect("it has time to end");
    assert_eq!((&observed.id, observed.phase), (&made.id, Phase::Running));
    assert_eq!(observed.words, "EvictionByEvictionAPI: Eviction API: evicting");
    let container = machine.engine.docker(&["ps", "--quiet"]);
    machine.engine.docker(&["exec", &container, "touch", "/tmp/go"]);
    until("nothing is left", || async { (machine.things() == 0).then_some(()) }).await;
}

/// The suite on a cluster of the user's. Only images that anybody can pull are used.
#[tokio::test]
async fn workers_live_and_end_on_a_real_cluster() {
    let Some(real) = machine::Real::from_environment() else {
        println!("skipped: KUBECONFIG_FOR_TESTS names no kubeconfig");
        return;
    };
    conformance::workers_live_and_end(&real).await;
    conformance::a_worker_without_memory_says_so(&real).await;
}
