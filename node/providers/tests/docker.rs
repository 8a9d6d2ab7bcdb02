//! The provider `docker` with a real engine.

use std::sync::Mutex;

use crate::conformance::{self, AGENT, Bench, Provider, quietly, spec};
use hodei_engine::{BRIDGE, BUSYBOX, Engine, Fault, Registry};
use hodei_providers::{
    CreateStep, Credential, Exit, FailureKind, Owner, Phase, PullPolicy, Size, WorkerHealth as _, WorkerLifecycle as _,
    WorkerLogs as _, WorkerProviderIdentity as _, WorkerSpec,
    docker::{Agent, Docker, Endpoint, Settings},
};

struct Machine {
    provider: Docker,
    neighbour: Docker,
    registry: Option<Registry>,
    engine: Engine,
}

fn provider(engine: Endpoint, cluster: &str, agent: Agent) -> Docker {
    let owner = Owner { cluster: cluster.to_owned(), provider: "local".to_owned() };
    Docker::new(Settings { owner, engine, network: None, mounts: Vec::new(), is_unconfined: false, agent })
}

impl Machine {
    fn start() -> Self {
        Self::of(Engine::start())
    }

    fn of(engine: Engine) -> Self {
        let [provider, neighbour] =
            ["c1", "c2"].map(|cluster| provider(Endpoint::Socket(engine.socket()), cluster, Agent::new(AGENT)));
        Self { provider, neighbour, registry: None, engine }
    }
}

impl Bench for Machine {
    fn provider(&self) -> &dyn Provider {
        &self.provider
    }

    fn neighbour(&self) -> &dyn Provider {
        &self.neighbour
    }

    fn image(&self) -> String {
        BUSYBOX.to_owned()
    }

    fn private(&self) -> (String, Credential) {
        let registry = self.registry.as_ref().expect("this test has a registry");
        let (user, password) = registry.credential();
        (registry.name(BUSYBOX), Credential { user: user.to_owned(), password: password.into() })
    }

    fn things(&self) -> usize {
        let count = |args: &[&str]| self.engine.docker(args).lines().count();
        // The volume with the agent stays.
        count(&["ps", "--all", "--quiet"]) + count(&["volume", "ls", "--quiet", "--filter", "name=^[0-9a-f]+$"])
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn workers_live_and_end() {
    let machine = Machine::start();
    conformance::workers_live_and_end(&machine).await;
    conformance::a_worker_without_memory_says_so(&machine).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn bad_images_are_named_soon() {
    let mut machine = Machine::start();
    machine.registry = Some(Registry::start(&machine.engine, BUSYBOX));
    conformance::bad_images_are_named_soon(&machine).await;
    a_registry_that_fails_is_no_verdict(&machine).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn auto_pulls_latest_again_unless_the_engine_has_built_it() {
    let mut machine = Machine::start();
    machine.engine.import("app:latest", &["ENV VERSION=1"]);
    machine.registry = Some(Registry::start(&machine.engine, "app:latest"));
    let registry = machine.registry.as_ref().expect("this test has a registry");
    let (_, credential) = machine.private();
    let name = registry.name("app");

    // Returns whether a pull was tried, whether it failed, and the digest.
    let create = async |image: &str| {
        let worker = WorkerSpec {
            image: image.to_owned(),
            pull: PullPolicy::Auto,
            credential: Some(credential.clone()),
            ..spec(&machine, "w1", "exec sleep 1000")
        };
        let steps = Mutex::new(Vec::new());
        let created = machine.provider.create(&worker, &|step| steps.lock().unwrap().push(step)).await.unwrap();
        machine.provider.destroy(&created.id).await.unwrap();

        let steps = steps.into_inner().unwrap();
        let [.., CreateStep::Image { digest, pull_error }, _, _] = &steps[..] else { panic!("{steps:?}") };
        (steps.contains(&CreateStep::Pulling), pull_error.is_some(), digest.clone())
    };

    // Somebody else has pulled the engine's first copy.
    let (user, password) = registry.credential();
    machine.engine.docker(&["login", "--username", user, "--password", password, &registry.name("")]);
    machine.engine.docker(&["pull", &name]);
    let (is_pulled, _, digest) = create(&name).await;
    assert!(is_pulled);
    assert_eq!(create(&name).await, (true, false, digest.clone()));
    assert_eq!(create(&format!("{name}@{digest}")).await, (false, false, digest.clone()));

    registry.fail(Some(Fault::Status(502)));
    assert_eq!(create(&name).await, (true, true, digest));

    machine.engine.import(&name, &["ENV VERSION=2"]);
    let id = machine.engine.docker(&["inspect", "--format", "{{.Id}}", &name]);
    let (is_pulled, _, digest) = create(&name).await;
    assert_eq!((is_pulled, &digest), (false, &id));
    registry.fail(None);
    assert_eq!(create(&name).await, (false, false, id));
}

/// Only a registry that refuses an image blames the image. After any other failure, the image can be had again.
async fn a_registry_that_fails_is_no_verdict(machine: &Machine) {
    let registry = machine.registry.as_ref().expect("this test has a registry");
    let (image, credential) = machine.private();
    let worker = WorkerSpec { image, credential: Some(credential), ..spec(machine, "w7", "exec sleep 1000") };
    machine.engine.docker(&["rmi", "--force", &worker.image]);
    // containerd asks with HEAD, whose answer has no body. So it takes the 404 of a proxy for the registry's own.
    let uses_containerd = machine.engine.docker(&["info", "--format", "{{.DriverStatus}}"]).contains("containerd");
    for (fault, kind) in [
        (Fault::Status(401), FailureKind::ImageDenied),
        (Fault::Status(429), FailureKind::Quota),
        (Fault::Status(404), if uses_containerd { FailureKind::ImageMissing } else { FailureKind::StartTimeout }),
        (Fault::Status(500), FailureKind::StartTimeout),
        (Fault::Status(502), FailureKind::StartTimeout),
        (Fault::Close, FailureKind::StartTimeout),
    ] {
        registry.fail(Some(fault));
        let failure = machine.provider.create(&worker, &quietly).await.expect_err("the registry fails");
        assert_eq!(failure.kind, kind, "{fault:?}: {failure}");
        println!("{fault:?}: {failure}");
    }
    let unheard = WorkerSpec { image: "127.0.0.1:9/nobody/listens".to_owned(), ..worker.clone() };
    let failure = machine.provider.create(&unheard, &quietly).await.expect_err("nobody listens");
    assert_eq!(failure.kind, FailureKind::StartTimeout, "{failure}");
    registry.fail(Some(Fault::Slow(64 << 10)));
    let made = machine.provider.create(&worker, &quietly).await.expect("a slow registry is enough");
    machine.provider.destroy(&made.id).await.expect("it can be removed");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_dead_engine_is_unreachable_and_an_engine_that_returns_is_used() {
    let mut machine = Machine::start();
    let worker = spec(&machine, "w1", "exec sleep 1000");
    let made = machine.provider.create(&worker, &quietly).await.expect("a worker can be made");
    machine.engine.kill();
    conformance::a_dead_engine_is_unreachable(&machine.provider, &worker).await;
    machine.engine.resume();
    let health = machine.provider.check().await.expect("the engine is back");
    assert!(!health.version.is_empty());
    // Its processes died with the engine's machine.
    let observed = machine.provider.status("w1").await.expect("the engine answers").expect("it is still known");
    assert_eq!(observed.id, made.id);
    assert!(matches!(observed.phase, Phase::Exited(exit) if exit.code != 0), "{observed:?}");
}

/// The agent beside the tests.
fn static_agent() -> Agent {
    let found = hodei_test_support::programs::directory().join("static-agent");
    Agent::read(&found)
        .unwrap_or_else(|error| panic!("{}: {error}: run cargo build --workspace --bins", found.display()))
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_dynamically_linked_agent_fails_with_advice_and_leaves_nothing() {
    const WORKER: &str = "019b0000-0000-7000-8000-000000000001";
    let machine = Machine::start();
    let agent = Agent::read("/bin/bash".as_ref()).expect("bash can be read");
    let provider = provider(Endpoint::Socket(machine.engine.socket()), "c1", agent);
    let failure = provider.create(&spec(&machine, WORKER, ""), &quietly).await.expect_err("the agent is not static");
    // With this kind, the cluster fails the job. With `Refused`, the job would wait for the engine to recover.
    assert_eq!(failure.kind, FailureKind::AgentFailed);
    assert!(failure.message.starts_with("/bin/bash is linked dynamically"), "{failure}");
    assert!(failure.message.contains("+crt-static cargo install"), "{failure}");
    assert_eq!(provider.check().await, Err(failure));
    // A failed worker occupies its pool until the engine confirms this.
    assert_eq!(provider.status(WORKER).await, Ok(None));
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_real_agent_runs_as_any_user() {
    const ROOT: &str = "019b0000-0000-7000-8000-000000000001";
    const USER: &str = "019b0000-0000-7000-8000-000000000002";
    let machine = Machine::start();
    machine.engine.import("as-user:test", &["USER user"]);
    let provider = provider(Endpoint::Socket(machine.engine.socket()), "c1", static_agent());
    // A token that is well formed, so that the agent looks for its node. There is none at the bridge.
    let token = format!("hodei1.agent.{}.{}", "a".repeat(52), "a".repeat(52));
    for (worker, image) in [(ROOT, BUSYBOX), (USER, "as-user:test")] {
        let worker = WorkerSpec { image: image.to_owned(), token: (&*token).into(), ..spec(&machine, worker, "") };
        let made = provider.create(&worker, &quietly).await.expect("a worker can be made");
        let said = conformance::until("the agent asks its node", || async {
            let said = provider.tail(&made.id, 100).await.expect("there is a log").join("\n");
            let observed = provider.status(&worker.worker).await.expect("the engine answers").expect("it is there");
            assert_eq!(observed.phase, Phase::Running, "{said}");
            said.contains("not enrolled yet").then_some(said)
        });
        assert!(said.await.contains("172.17.0.1:50051"));
        provider.stop(&made.id).await.expect("it can be stopped");
        let observed = provider.status(&worker.worker).await.expect("the engine answers").expect("it is there");
        assert_eq!(observed.phase, Phase::Exited(Exit { code: 0, out_of_memory: false }));
        provider.destroy(&made.id).await.expect("it can be removed");
    }
    // The stand-in's volume was never needed, and the real agent's stays.
    assert_eq!(machine.engine.docker(&["volume", "ls", "--quiet"]).lines().count(), 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_container_has_limits_and_few_rights() {
    let machine = Machine::start();
    machine.engine.import("as-user:test", &["USER user", "WORKDIR /bin", "ENV COLOUR=red", "VOLUME /etc"]);
    // What the agent needs in any image: a directory for its data.
    let script =
        "id -u; cat /proc/self/status; pwd; echo $COLOUR; mkdir $HODEI_DATA_DIR && echo made; touch /.hodei-agent/x";
    let worker = WorkerSpec { image: "as-user:test".to_owned(), ..spec(&machine, "w0", script) };
    let made = machine.provider.create(&worker, &quietly).await.expect("a worker can be made");
    conformance::ended(&machine.provider, "w0").await;
    let said = machine.engine.docker(&["logs", &made.id]);
    assert!(said.contains("NoNewPrivs:\t0"), "setuid programs work as with docker run: {said}");
    machine.provider.destroy(&made.id).await.expect("it can be removed");
    let labels = [("hodei.no-new-privileges".to_owned(), "true".to_owned())].into();
    let worker = WorkerSpec { worker: "w1".to_owned(), labels, ..worker };
    let made = machine.provider.create(&worker, &quietly).await.expect("a worker can be made");
    conformance::ended(&machine.provider, "w1").await;
    let said = machine.engine.docker(&["logs", &made.id]);
    for line in ["1000", "/bin", "red", "made", "NoNewPrivs:\t1", "CapBnd:\t00000000000000eb"] {
        assert!(said.lines().any(|said| said == line), "{line} is missing: {said}");
    }
    let limits = "{{.HostConfig.Memory}} {{.HostConfig.MemorySwap}} {{.HostConfig.NanoCpus}} {{.HostConfig.PidsLimit}}";
    let memory = (64 + 32) << 20;
    assert_eq!(
        machine.engine.docker(&["inspect", "--format", limits, &made.id]),
        format!("{memory} {memory} 500000000 4096")
    );
    machine.provider.destroy(&made.id).await.expect("it can be removed");
    assert_eq!(machine.things(), 0, "the image's volume is gone too");

    let offer = machine.provider.capabilities().await.expect("the engine answers");
    assert!(offer.runtimes.contains("runc") && offer.architectures.len() == 1, "{offer:?}");
    assert_eq!(machine.provider.gateway().await.expect("there is a bridge"), BRIDGE);
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_upload_that_a_dead_node_has_left_is_finished() {
    let machine = Machine::start();
    let worker = spec(&machine, "w1", "exec sleep 1000");
    let made = machine.provider.create(&worker, &quietly).await.expect("a worker can be made");
    let volume = machine.engine.docker(&["volume", "ls", "--quiet"]);
    machine.provider.destroy(&made.id).await.expect("it can be removed");
    // The node died before it removed the loader, then before it had uploaded everything.
    let mount = format!("{volume}:/.hodei-agent");
    machine.engine.docker(&["create", "--name", &volume, "--volume", &mount, BUSYBOX, "true"]);
    let made = machine.provider.create(&worker, &quietly).await.expect("a worker can be made");
    machine.provider.destroy(&made.id).await.expect("it can be removed");
    assert_eq!(machine.things(), 0, "the loader is gone");
    machine.engine.docker(&["run", "--rm", "--volume", &mount, BUSYBOX, "sh", "-c", "> /.hodei-agent/hodei-agent"]);
    let made = machine.provider.create(&worker, &quietly).await.expect("a worker can be made");
    assert_eq!(made.phase, Phase::Running);
    // A node with another agent removes this one when nobody uses it.
    machine.provider.destroy(&made.id).await.expect("it can be removed");
    let newer = Agent::new(format!("{AGENT}# newer\n"));
    let newer = provider(Endpoint::Socket(machine.engine.socket()), "c1", newer);
    newer.create(&worker, &quietly).await.expect("a worker can be made");
    let volumes = machine.engine.docker(&["volume", "ls", "--quiet"]);
    assert!(volumes.lines().count() == 1 && volumes != volume, "{volumes}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn what_an_engine_lacks_is_named() {
    let machine = Machine::of(Engine::with_gpus(3));
    each_worker_has_gpus_of_its_own(&machine).await;
    machine.engine.import_foreign("foreign:test");
    machine.engine.import("nobody:test", &["USER nobody-knows"]);
    let worker = spec(&machine, "w1", "exec sleep 1000");
    let of = |image: &str| WorkerSpec { image: image.to_owned(), ..worker.clone() };
    let sized = |size| WorkerSpec { size, ..worker.clone() };
    for (spec, kind) in [
        (sized(Size { gpus: 4, ..worker.size }), FailureKind::NoGpu),
        (sized(Size { cpu_millis: 100_000_000, ..worker.size }), FailureKind::Unschedulable),
        (of("foreign:test"), FailureKind::WrongArchitecture),
        (of("nobody:test"), FailureKind::AgentFailed),
    ] {
        let failure = machine.provider.create(&spec, &quietly).await.expect_err("it cannot be made");
        assert_eq!(failure.kind, kind, "{failure}");
        assert_eq!(machine.things(), 0, "nothing is left after {failure}");
    }
    machine.engine.docker(&["network", "create", "--subnet", "10.9.0.0/30", "tiny"]);
    machine.engine.docker(&["run", "--detach", "--name", "last", "--network", "tiny", BUSYBOX, "sleep", "1000"]);
    let owner = Owner { cluster: "c1".to_owned(), provider: "local".to_owned() };
    let (engine, network) = (Endpoint::Socket(machine.engine.socket()), Some("tiny".to_owned()));
    let crowded = Docker::new(Settings {
        owner,
        engine,
        network,
        mounts: Vec::new(),
        is_unconfined: false,
        agent: Agent::new(AGENT),
    });
    let failure = crowded.create(&worker, &quietly).await.expect_err("all addresses are taken");
    assert_eq!(failure.kind, FailureKind::Quota, "{failure}");
    machine.engine.docker(&["rm", "--force", "last"]);
    machine.engine.fill_disk();
    let failure = machine.provider.create(&worker, &quietly).await.expect_err("there is no room");
    assert_eq!(failure.kind, FailureKind::DiskFull, "{failure}");
    machine.engine.free_disk();
    let made = machine.provider.create(&worker, &quietly).await.expect("there is room again");
    machine.provider.destroy(&made.id).await.expect("it can be removed");
}

/// Also workers of another cluster count, and one that has ended does not.
async fn each_worker_has_gpus_of_its_own(machine: &Machine) {
    let of = |worker: &str, gpus| {
        let worker = spec(machine, worker, "echo $NVIDIA_VISIBLE_DEVICES; exec sleep 1000");
        WorkerSpec { size: Size { gpus, ..worker.size }, ..worker }
    };
    let (one, other, third) = (of("g1", 1), of("g2", 1), of("g3", 1));
    let made = futures::future::join3(
        machine.provider.create(&one, &quietly),
        machine.provider.create(&other, &quietly),
        machine.neighbour.create(&third, &quietly),
    );
    let made = <[_; 3]>::from(made.await).map(|made| made.expect("a worker can be made").id);
    let gpus = |id: &str| {
        machine.engine.docker(&["inspect", "--format", "{{(index .HostConfig.DeviceRequests 0).DeviceIDs}}", id])
    };
    let mut taken = made.each_ref().map(|id| gpus(id));
    taken.sort();
    assert_eq!(taken, ["[0]", "[1]", "[2]"]);
    let failure = machine.provider.create(&of("g4", 1), &quietly).await.expect_err("all GPUs are taken");
    assert_eq!(failure.kind, FailureKind::NoGpu, "{failure}");
    machine.engine.docker(&["kill", &made[0], &made[1]]);
    let both = machine.provider.create(&of("g5", 2), &quietly).await.expect("two are free again");
    assert_eq!(gpus(&both.id).matches(char::is_numeric).count(), 2);
    machine.neighbour.destroy(&made[2]).await.expect("it can be removed");
    for id in [&made[0], &made[1], &both.id] {
        machine.provider.destroy(id).await.expect("it can be removed");
    }
}
