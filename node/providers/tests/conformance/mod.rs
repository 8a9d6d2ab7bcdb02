//! What every provider does, whatever its engine.
//!
//! The tests of a provider implement [`Bench`] and call the functions here. Workers run a script in place of the agent, which
//! does what the variable `DO` says. So the suite tests providers and not agents.

#![allow(dead_code, reason = "not every provider can do everything: processes have no images, for example")]

use std::{
    collections::BTreeMap,
    future::Future,
    net::SocketAddr,
    sync::Mutex,
    time::{Duration, Instant},
};

use hodei_providers::{
    CreateStep, Credential, Exit, FailureKind, Machine, ObservedWorker, Phase, PullPolicy, Size, WorkerHealth,
    WorkerLifecycle, WorkerLogs, WorkerProviderIdentity, WorkerSpec,
};

/// The stand-in for the agent: a script for the image's shell.
pub const AGENT: &str = "#!/bin/sh\neval \"$DO\"\n";
/// For something to happen on a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// A wrong image or password is known within this time.
const BAD_IMAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// All traits that the suite needs.
pub trait Provider: WorkerProviderIdentity + WorkerLifecycle + WorkerHealth + WorkerLogs {}
impl<T: WorkerProviderIdentity + WorkerLifecycle + WorkerHealth + WorkerLogs> Provider for T {}

/// An engine with an image that has a shell, and providers of two clusters on it.
pub trait Bench {
    fn provider(&self) -> &dyn Provider;
    /// One of another cluster, with the same name and engine.
    fn neighbour(&self) -> &dyn Provider;
    /// An image that the engine has. Empty if its workers have none.
    fn image(&self) -> String;
    /// An image that the engine can pull only with a password. For [`bad_images_are_named_soon`] only.
    fn private(&self) -> (String, Credential) {
        panic!("workers of this provider have no images")
    }
    /// What the provider says of the output of another cluster's worker.
    fn output_of_others(&self) -> Result<Vec<String>, FailureKind> {
        Err(FailureKind::NotAllowed)
    }
    /// Adds what only this kind of provider is told.
    fn complete(&self, spec: WorkerSpec) -> WorkerSpec {
        spec
    }
    /// How many containers, volumes and the like the engine has for workers of all clusters.
    fn things(&self) -> usize;
}

/// A worker that does `what`.
pub fn spec(bench: &dyn Bench, worker: &str, what: &str) -> WorkerSpec {
    bench.complete(WorkerSpec {
        worker: worker.to_owned(),
        image: bench.image(),
        pull: PullPolicy::Missing,
        credential: None,
        services: Vec::new(),
        size: Size { cpu_millis: 500, memory: 64 << 20, gpus: 0 },
        min_size: Size { cpu_millis: 500, memory: 64 << 20, gpus: 0 },
        gpu_indexes: Vec::new(),
        may_wait: false,
        capacity: 1,
        labels: BTreeMap::from([("zone".to_owned(), "a b".to_owned())]),
        environment: BTreeMap::from([("DO".to_owned(), what.to_owned())]),
        addresses: vec![SocketAddr::from(([172, 17, 0, 1], 50051))],
        token: "hodei1.agent.secret".into(),
        hides_data_directory: false,
        machine: Machine::default(),
    })
}

/// Does not look at the steps.
pub fn quietly(_: CreateStep) {}

/// Asks until the answer is there.
pub async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut ask: impl FnMut() -> F) -> T {
    let begun = Instant::now();
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(begun.elapsed() < WAIT_TIMEOUT, "timed out waiting: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until a worker has ended.
pub async fn ended(provider: &dyn Provider, worker: &str) -> (ObservedWorker, Exit) {
    until("the worker ends", || async move {
        let observed = provider.status(worker).await.expect("the engine answers")?;
        let Phase::Exited(exit) = observed.phase else { return None };
        Some((observed, exit))
    })
    .await
}

/// What every provider does with workers that need no image of their own and no limits.
pub async fn workers_live_and_end(bench: &dyn Bench) {
    many_first_workers_at_once(bench).await;
    a_worker_lives_and_ends(bench).await;
    created_twice_is_one_worker(bench).await;
    a_stopped_worker_can_finish(bench).await;
    workers_of_another_cluster_are_not_touched(bench).await;
}

/// Workers can be made at the same time, even if the engine has not seen the agent before.
async fn many_first_workers_at_once(bench: &dyn Bench) {
    let provider = bench.provider();
    let specs: Vec<_> = (0..5).map(|number| spec(bench, &format!("m{number}"), "exec sleep 1000")).collect();
    let made = futures::future::join_all(specs.iter().map(|spec| provider.create(spec, &quietly))).await;
    let made: Vec<_> = made.into_iter().map(|made| made.expect("a worker can be made")).collect();
    assert!(made.iter().all(|made| made.phase == Phase::Running), "{made:?}");
    let listed = provider.list().await.expect("the engine answers");
    assert_eq!(listed.len(), specs.len());
    for removed in futures::future::join_all(listed.iter().map(|listed| provider.destroy(&listed.id))).await {
        removed.expect("it can be removed");
    }
    assert_eq!(provider.list().await, Ok(Vec::new()));
}

/// The steps without the image's digest, which only some providers report.
pub fn progress(steps: &Mutex<Vec<CreateStep>>) -> Vec<CreateStep> {
    let steps = steps.lock().expect("no test has failed");
    steps.iter().filter(|step| !matches!(step, CreateStep::Image { .. })).cloned().collect()
}

/// A worker runs with its variables and arguments, ends, says why, and is removed with all that it had.
pub async fn a_worker_lives_and_ends(bench: &dyn Bench) {
    let provider = bench.provider();
    let things = bench.things();
    assert_eq!(provider.status("w1").await, Ok(None));
    let steps = Mutex::new(Vec::new());
    let spec =
        spec(bench, "w1", r#"echo "$HODEI_WORKER_ID $WORKER_ID $HODEI_SERVER $HODEI_CAPACITY $*"; echo no; exit 7"#);
    let made = provider.create(&spec, &|step| steps.lock().expect("no test has failed").push(step)).await;
    let made = made.expect("a worker can be made");
    assert_eq!(made.worker, "w1");
    assert_eq!(progress(&steps), [CreateStep::Created, CreateStep::Started]);
    let (observed, exit) = ended(provider, "w1").await;
    assert_eq!((observed.id.as_str(), exit), (made.id.as_str(), Exit { code: 7, out_of_memory: false }));
    let failure = observed.failure().expect("it has failed");
    assert_eq!(failure.to_string(), "agent_failed: the agent exited with code 7: no");
    let said = provider.tail(&made.id, 10).await.expect("there is a log");
    assert_eq!(said, ["w1 w1 172.17.0.1:50051 1 --label zone=a b", "no"]);
    // One that has ended is not started again.
    assert_eq!(provider.create(&spec, &quietly).await.map(|again| again.phase), Ok(Phase::Exited(exit)));
    provider.destroy(&made.id).await.expect("it can be removed");
    provider.destroy(&made.id).await.expect("it can be removed again");
    provider.stop(&made.id).await.expect("what is gone can be stopped");
    assert_eq!(provider.status("w1").await, Ok(None));
    assert_eq!(provider.tail(&made.id, 10).await, Ok(Vec::new()));
    assert_eq!(bench.things(), things, "nothing is left of the worker");
}

/// However often and by however many a worker is made, there is one.
async fn created_twice_is_one_worker(bench: &dyn Bench) {
    let provider = bench.provider();
    let spec = spec(bench, "w2", "exec sleep 1000");
    let made = futures::future::join_all((0..5).map(|_| provider.create(&spec, &quietly))).await;
    let ids: Vec<String> = made.into_iter().map(|made| made.expect("each call succeeds").id).collect();
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    let again = provider.create(&spec, &quietly).await.expect("it can be made again");
    assert_eq!((again.id.as_str(), again.phase), (ids[0].as_str(), Phase::Running));
    let listed = provider.list().await.expect("the engine answers");
    assert_eq!(
        listed.into_iter().map(|listed| (listed.id, listed.worker)).collect::<Vec<_>>(),
        [(again.id, "w2".to_owned())]
    );
    // Also while it runs, and by two at once.
    let removed = futures::future::join(provider.destroy(&ids[0]), provider.destroy(&ids[0])).await;
    assert_eq!(removed, (Ok(()), Ok(())));
    assert_eq!(provider.list().await, Ok(Vec::new()));
}

/// An agent is asked to end before it is killed.
async fn a_stopped_worker_can_finish(bench: &dyn Bench) {
    let provider = bench.provider();
    let spec = spec(bench, "w3", "trap 'echo bye; exit 3' TERM; echo ready; while :; do sleep 0.1; done");
    let id = provider.create(&spec, &quietly).await.expect("a worker can be made").id;
    until("it is ready", || async {
        let said = provider.tail(&id, 1).await.expect("there is a log");
        (said == ["ready"]).then_some(())
    })
    .await;
    provider.stop(&id).await.expect("it can be stopped");
    let observed = provider.status("w3").await.expect("the engine answers").expect("it is still there");
    assert_eq!(observed.phase, Phase::Exited(Exit { code: 3, out_of_memory: false }));
    assert_eq!(observed.message, "bye");
    provider.stop(&id).await.expect("it can be stopped again");
    provider.destroy(&id).await.expect("it can be removed");
}

/// A worker that needs too much memory is ended, and the engine says why.
pub async fn a_worker_without_memory_says_so(bench: &dyn Bench) {
    let provider = bench.provider();
    let spec = spec(bench, "w4", "x=y; while :; do x=$x$x; done");
    let id = provider.create(&spec, &quietly).await.expect("a worker can be made").id;
    let (_, exit) = ended(provider, "w4").await;
    assert_eq!(exit, Exit { code: 137, out_of_memory: true });
    provider.destroy(&id).await.expect("it can be removed");
}

/// Two clusters can share an engine, even with the same worker's id.
async fn workers_of_another_cluster_are_not_touched(bench: &dyn Bench) {
    let (provider, neighbour) = (bench.provider(), bench.neighbour());
    let spec = spec(bench, "w5", "exec sleep 1000");
    let theirs = neighbour.create(&spec, &quietly).await.expect("a worker can be made");
    assert_eq!(provider.list().await, Ok(Vec::new()));
    let refused = [
        provider.create(&spec, &quietly).await.map(drop),
        provider.status("w5").await.map(drop),
        provider.stop(&theirs.id).await,
        provider.destroy(&theirs.id).await,
    ];
    for refused in refused {
        assert_eq!(refused.expect_err("it is not ours").kind, FailureKind::NotAllowed);
    }
    let said = provider.tail(&theirs.id, 1).await;
    assert_eq!(said.map_err(|failure| failure.kind), bench.output_of_others());
    assert_eq!(neighbour.status("w5").await, Ok(Some(theirs.clone())));
    neighbour.destroy(&theirs.id).await.expect("it can be removed");
}

/// Images that cannot be had are named at once, and nothing is left of the worker.
pub async fn bad_images_are_named_soon(bench: &dyn Bench) {
    let provider = bench.provider();
    let (private, credential) = bench.private();
    let missing = private.replace(":test", ":missing");
    let wrong = Credential { password: "wrong".into(), ..credential.clone() };
    let of = |image: &str, pull, credential| WorkerSpec {
        image: image.to_owned(),
        pull,
        credential,
        ..spec(bench, "w6", "exec sleep 1000")
    };
    for (spec, kind) in [
        (of(&private, PullPolicy::Never, None), FailureKind::ImageMissing),
        (of(&private, PullPolicy::Missing, None), FailureKind::ImageDenied),
        (of(&private, PullPolicy::Always, Some(wrong)), FailureKind::ImageDenied),
        (of(&missing, PullPolicy::Missing, Some(credential.clone())), FailureKind::ImageMissing),
    ] {
        let begun = Instant::now();
        let failure = provider.create(&spec, &quietly).await.expect_err("there is no such image");
        assert_eq!(failure.kind, kind, "{failure}");
        assert!(kind.is_image_fault() && !failure.message.is_empty());
        crate::timing::within("refusing an image", begun.elapsed(), BAD_IMAGE_TIMEOUT);
        assert_eq!(provider.status("w6").await, Ok(None));
    }
    let steps = Mutex::new(Vec::new());
    let right = of(&private, PullPolicy::Missing, Some(credential));
    let made = provider.create(&right, &|step| steps.lock().expect("no test has failed").push(step)).await;
    assert_eq!(progress(&steps), [CreateStep::Pulling, CreateStep::Created, CreateStep::Started]);
    provider.destroy(&made.expect("the password is right").id).await.expect("it can be removed");

    let anonymous = WorkerSpec { image: private, pull: PullPolicy::Anonymous, ..spec(bench, "w7", "exec sleep 1000") };
    let failure = provider.create(&anonymous, &quietly).await.expect_err("the engine's copy needs the password too");
    assert_eq!(failure.kind, FailureKind::ImageDenied, "{failure}");
}

/// Each call says so if the engine is dead.
pub async fn a_dead_engine_is_unreachable(provider: &dyn Provider, spec: &WorkerSpec) {
    let refused = [
        provider.check().await.map(drop),
        provider.capabilities().await.map(drop),
        provider.create(spec, &quietly).await.map(drop),
        provider.status(&spec.worker).await.map(drop),
        provider.stop("x").await,
        provider.destroy("x").await,
        provider.list().await.map(drop),
        provider.tail("x", 1).await.map(drop),
    ];
    for refused in refused {
        let failure = refused.expect_err("the engine is dead");
        assert_eq!(failure.kind, FailureKind::Unreachable, "{failure}");
    }
}
