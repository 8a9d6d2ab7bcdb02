//! The suite for any executable of a custom provider. It asks only for what `docs/custom-providers.md` promises: workers may be
//! queued, and ended ones may stay listed.

use std::{env::consts::ARCH, fs, os::unix::fs::PermissionsExt as _, sync::Arc};

use futures::future::{join, join_all};
use hodei_providers::{
    FailureKind, Machine, Observed, Owner, Phase, WorkerLifecycle as _, WorkerLogs as _, WorkerSpec,
    custom::{Custom, preamble},
};
use tempfile::TempDir;

use super::{AGENT, Bench, Provider, ended, quietly, spec, until};

const SLEEP: &str = "exec sleep 1000";

pub struct Executable {
    pub provider: Custom,
    neighbour: Custom,
    /// Whether workers run their script. Those of an emulated cloud do not.
    runs_scripts: bool,
    directory: TempDir,
}

impl Bench for Executable {
    fn provider(&self) -> &dyn Provider {
        &self.provider
    }

    fn neighbour(&self) -> &dyn Provider {
        &self.neighbour
    }

    fn image(&self) -> String {
        String::new()
    }

    /// Both `agent` and `bootstrap` are stand-ins that need no node.
    fn complete(&self, spec: WorkerSpec) -> WorkerSpec {
        let bootstrap = Some(format!("{}eval \"$DO\"\n", preamble(&spec)).into());
        let agent = self.directory.path().join("agent");
        WorkerSpec { machine: Machine { architecture: ARCH.to_owned(), storage: 0, agent, bootstrap }, ..spec }
    }

    fn things(&self) -> usize {
        unreachable!("only the executable knows what it has")
    }
}

impl Executable {
    pub fn new(provider: Custom, runs_scripts: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("agent"), AGENT).unwrap();
        fs::set_permissions(directory.path().join("agent"), fs::Permissions::from_mode(0o755)).unwrap();
        let owner = Owner { cluster: format!("{}-other", provider.owner.cluster), ..provider.owner.clone() };
        let neighbour = Custom { owner, calls: Arc::default(), ..provider.clone() };
        Self { provider, neighbour, runs_scripts, directory }
    }

    pub async fn check(&self) {
        self.workers_are_created_once_and_destroyed().await;
        self.workers_of_another_cluster_are_not_touched().await;
        if self.runs_scripts {
            self.a_failed_worker_says_why().await;
            self.a_stopped_worker_gets_sigterm().await;
        }
        self.until_none_is_listed().await;
    }

    /// A worker whose id no earlier run has used, because an engine may remember ended ones.
    fn worker(&self, number: usize, what: &str) -> WorkerSpec {
        let run = self.directory.path().file_name().unwrap().to_string_lossy().replace('.', "").to_lowercase();
        spec(self, &format!("{run}-{number}"), what)
    }

    async fn create(&self, spec: &WorkerSpec) -> Observed {
        self.provider.create(spec, &quietly).await.expect("a worker can be created")
    }

    async fn until_said(&self, id: &str, line: &str) {
        let has_said =
            || async { self.provider.tail(id, 10).await.unwrap().iter().any(|said| said == line).then_some(()) };
        until(&format!("the worker prints `{line}`"), has_said).await;
    }

    async fn until_none_is_listed(&self) {
        until("no worker is left", || async { self.provider.list().await.unwrap().is_empty().then_some(()) }).await;
    }

    async fn workers_are_created_once_and_destroyed(&self) {
        let specs: Vec<_> = (0..5).map(|number| self.worker(number, SLEEP)).collect();
        assert_eq!(self.provider.status(&specs[0].worker).await, Ok(None));
        let (made, twin) = join(join_all(specs.iter().map(|spec| self.create(spec))), self.create(&specs[0])).await;
        assert_eq!(twin.id, made[0].id, "two calls at once create one worker");
        assert_eq!(self.create(&specs[1]).await.id, made[1].id, "a repeated call finds the worker");
        assert!(made.iter().all(|made| matches!(made.phase, Phase::Created | Phase::Running)), "{made:?}");
        let mut listed = self.provider.list().await.unwrap();
        listed.sort_by(|a, b| a.worker.cmp(&b.worker));
        let listed: Vec<_> = listed.iter().map(|entry| (&entry.id, &entry.worker)).collect();
        assert_eq!(listed, made.iter().map(|made| (&made.id, &made.worker)).collect::<Vec<_>>());
        let polled = self.provider.poll(&specs[2].worker).await.unwrap().expect("a poll finds the worker");
        assert_eq!(polled.observed.id, made[2].id);
        for destroyed in join_all(made.iter().chain([&twin]).map(|made| self.provider.destroy(&made.id))).await {
            destroyed.expect("a worker can be destroyed, also by two calls at once");
        }
        self.until_none_is_listed().await;
        self.provider.stop(&twin.id).await.expect("a worker that is gone can be stopped");
        self.provider.destroy(&twin.id).await.expect("a worker that is gone can be destroyed");
    }

    async fn workers_of_another_cluster_are_not_touched(&self) {
        let spec = self.worker(5, SLEEP);
        let theirs = self.neighbour.create(&spec, &quietly).await.expect("a worker can be created");
        assert_eq!(self.provider.list().await, Ok(Vec::new()));
        let seen = self.provider.status(&spec.worker).await.map(|seen| assert_eq!(seen, None));
        for result in [seen, self.provider.stop(&theirs.id).await, self.provider.destroy(&theirs.id).await] {
            assert!(result.as_ref().err().is_none_or(|failure| failure.kind == FailureKind::NotAllowed), "{result:?}");
        }
        let after = self.neighbour.status(&spec.worker).await.unwrap().expect("the worker is still there");
        assert!(matches!(after.phase, Phase::Created | Phase::Running), "{after:?}");
        self.neighbour.destroy(&theirs.id).await.unwrap();
    }

    async fn a_failed_worker_says_why(&self) {
        let spec = self.worker(6, r#"echo "$HODEI_WORKER_ID $HODEI_SERVER $1 $2"; exit 7"#);
        let made = self.create(&spec).await;
        assert_eq!(ended(&self.provider, &spec.worker).await.1.code, 7);
        self.until_said(&made.id, &format!("{} 172.17.0.1:50051 --label zone=a b", spec.worker)).await;
        let again = self.create(&spec).await;
        assert!(again.id == made.id && matches!(again.phase, Phase::Exited(_)), "it is not started again: {again:?}");
        self.provider.destroy(&made.id).await.unwrap();
    }

    async fn a_stopped_worker_gets_sigterm(&self) {
        let spec = self.worker(7, "trap 'echo bye; exit 3' TERM; echo ready; while :; do sleep 0.1; done");
        let id = self.create(&spec).await.id;
        self.until_said(&id, "ready").await;
        self.provider.stop(&id).await.expect("a worker can be stopped");
        let observed = self.provider.status(&spec.worker).await.unwrap().expect("the worker is still there");
        assert!(matches!(observed.phase, Phase::Exited(_)), "stop returns when it has exited: {observed:?}");
        self.until_said(&id, "bye").await;
        self.provider.destroy(&id).await.unwrap();
    }
}
