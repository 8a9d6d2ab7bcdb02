//! A job without a lease is frozen, and only a new lease thaws it.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use hodei_agent::store::key::AttemptKey;
use hodei_proto::v1::{JobSpec, Reason};

use crate::fake::{Agent, Behaviour, COOPERATIVE, Cluster, Dir, Node, script, started, text, until_gone};

const LEASE_DURATION: Duration = Duration::from_secs(3);

/// A job that counts in a file until its gate opens, and whose lease the cluster no longer extends.
struct FrozenJob {
    cluster: std::sync::Arc<Cluster>,
    node: Node,
    agent: Option<Agent>,
    dir: Dir,
    key: AttemptKey,
    pid: u32,
}

impl FrozenJob {
    async fn start(exit_code: u8, change: impl FnOnce(&mut JobSpec)) -> Self {
        let cluster = Cluster::new(COOPERATIVE);
        let dir = Dir::new();
        let node = Node::start(&cluster);
        let agent = Some(Agent::start(dir.path(), vec![node.address.clone()]));

        // The counter has detached itself, and ignores the signals of an orphaned process group.
        let base = dir.path().display();
        let counter = format!("trap \"\" HUP; while :; do echo >> {base}/beats; sleep 0.01; done");
        let mut spec = script(&format!(
            "setsid sh -c '{counter}' >/dev/null 2>&1 & until [ -e {base}/gate ]; do sleep 0.01; done; exit {exit_code}"
        ));
        change(&mut spec);
        let key = cluster.run_for(spec, LEASE_DURATION).await;
        let pid = started(&cluster, key).await;

        let job = Self { cluster, node, agent, dir, key, pid };
        job.behave(Behaviour { extends: false, ..COOPERATIVE });
        job.until_logged("hodei: frozen").await;
        job
    }

    fn behave(&self, behaviour: Behaviour) {
        *self.cluster.behaviour.lock() = behaviour;
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn until_logged(&self, line: &str) {
        self.cluster.until(line, |seen| text(&seen.logs.get(&(0, self.key))?.err).contains(line).then_some(())).await;
    }

    /// Lets heartbeats pass for a while, and returns how far the job has counted.
    async fn count_after(&self, period: Duration) -> u64 {
        let begun = Instant::now();
        self.cluster.until("the time has passed", |_| (begun.elapsed() > period).then_some(())).await;
        fs::metadata(self.path("beats")).unwrap().len()
    }

    async fn thaw_and_finish(&self) -> Reason {
        fs::write(self.path("gate"), "").unwrap();
        self.behave(COOPERATIVE);
        self.until_logged("hodei: thawed after").await;
        self.cluster.result(self.key).await.reason.unwrap()
    }
}

#[tokio::test]
async fn a_frozen_job_does_nothing_and_its_timeout_waits() {
    let job = FrozenJob::start(0, |spec| spec.timeout_ms = 8_000).await;

    let frozen_at = job.count_after(Duration::from_secs(1)).await;
    assert_eq!(job.count_after(Duration::from_secs(6)).await, frozen_at);

    let reason = job.thaw_and_finish().await;
    assert_eq!((reason.kind.as_str(), reason.exit_code), ("exited", Some(0)));
}

#[tokio::test]
async fn a_refused_job_is_killed_without_a_thaw() {
    let job = FrozenJob::start(0, |_| {}).await;
    let frozen_at = job.count_after(Duration::from_secs(1)).await;

    job.behave(Behaviour { refuses: true, ..COOPERATIVE });
    assert_eq!(job.cluster.result(job.key).await.reason.unwrap().message, "the lease was lost");
    assert_eq!(job.count_after(Duration::ZERO).await, frozen_at);
}

#[tokio::test]
async fn a_failure_soon_after_a_thaw_counts_as_lost() {
    let job = FrozenJob::start(3, |_| {}).await;

    let reason = job.thaw_and_finish().await;
    assert_eq!((reason.kind.as_str(), reason.exit_code), ("worker_lost", Some(3)));
}

#[tokio::test]
async fn the_next_agent_thaws_a_frozen_job() {
    let mut job = FrozenJob::start(0, |_| {}).await;

    drop(job.agent.take());
    job.agent = Some(Agent::start(job.dir.path(), vec![job.node.address.clone()]));
    assert_eq!(job.thaw_and_finish().await.kind, "exited");
}

#[tokio::test]
async fn a_frozen_job_is_killed_if_no_agent_comes() {
    let mut job = FrozenJob::start(0, |_| {}).await;

    drop(job.agent.take());
    until_gone(job.pid).await;
}
