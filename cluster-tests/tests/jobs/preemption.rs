//! Each kind of preemption with real agents. The leader changes while the victim is stopping.

use std::{fs, path::PathBuf, time::Duration};

use cluster_tests::{Cluster, wait};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A running filler with one GPU. After SIGTERM, it exits only when the test allows it.
struct Filler {
    id: String,
    dir: PathBuf,
}

impl Filler {
    async fn start(cluster: &Cluster, options: &[&str]) -> Self {
        let dir = cluster.dir().join("filler");
        fs::create_dir(&dir).unwrap();
        let script = format!(
            "cd {}; trap 'touch stopping' TERM; touch running; until rm may-exit 2>/dev/null; do sleep 0.2; done; exit 3",
            dir.display()
        );

        let common = ["--gpu", "1", "--preemptible", "--priority=-1", "--grace-period", "2m"];
        let id = cluster.submit(&[&common[..], options].concat(), &["bash", "-c", &script]).await;
        let filler = Self { id, dir };
        filler.wait_until("running").await;
        filler
    }

    async fn wait_until(&self, phase: &str) {
        wait::until_true(&format!("the filler is {phase}"), WAIT_TIMEOUT, || async { self.dir.join(phase).exists() })
            .await;
    }

    /// Kills the leader while the filler stops for `job`. Returns the filler's attempt once `job` runs.
    async fn gives_way_across_an_election(&self, cluster: &mut Cluster, job: &str) -> Value {
        self.wait_until("stopping").await;
        let old_leader = cluster.leader().await;
        cluster.nodes[old_leader].kill();
        let leader = cluster.leader_other_than(Some(old_leader)).await;

        // This job would take any GPU that the new leader does not reserve.
        let later = cluster.submit(&["--gpu", "1", "--constraint", "label.name=b"], &["sleep", "300"]).await;
        let cli = cluster.cli_at(leader);
        let is_preempting = || async { cli.json(&["job", "explain", job]).await["blocker"] == "preempting" };
        wait::until_true("the new leader knows of the preemption", WAIT_TIMEOUT, is_preempting).await;

        fs::write(self.dir.join("may-exit"), "").unwrap();
        cluster.wait_state(job, "Running").await;
        assert_eq!(cluster.job(&later).await["state"], "Pending");

        let filler = cluster.wait_state(&self.id, "Pending").await;
        assert_eq!(filler["attempt"], 1, "{filler}");
        assert_eq!(filler["attempts"][0]["preempted_for"], job, "{filler}");
        filler["attempts"][0].clone()
    }
}

/// Three nodes, and a worker with one GPU for each name.
async fn cluster_with(workers: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(3).await;
    for name in workers {
        cluster.agent(&[0, 1, 2], &["--capacity", "2", "--gpus", "1", "--label", &format!("name={name}")]).await;
    }
    cluster
}

#[tokio::test]
async fn a_filler_gives_way_although_it_has_the_better_share() {
    let mut cluster = cluster_with(&["b"]).await;
    cluster.cli().ok(&["limit", "put", "queue:sweep", "--weight", "1000"]).await;
    let earlier = cluster.submit(&[], &["sleep", "300"]).await;
    cluster.wait_state(&earlier, "Running").await;
    let filler = Filler::start(&cluster, &["--queue", "sweep"]).await;

    let job = cluster.submit(&["--gpu", "1"], &["sleep", "300"]).await;
    let attempt = filler.gives_way_across_an_election(&mut cluster, &job).await;
    assert_eq!(attempt["next"]["budget"], "preemption", "{attempt}");
}

#[tokio::test]
async fn a_job_preempts_for_its_quota_and_starts_on_another_worker() {
    let mut cluster = cluster_with(&["a", "b"]).await;
    cluster.cli().ok(&["limit", "put", "queue:vision", "--gpus", "1"]).await;
    let filler = Filler::start(&cluster, &["--queue", "vision", "--constraint", "label.name=a"]).await;

    let job =
        cluster.submit(&["--gpu", "1", "--queue", "vision", "--constraint", "label.name=b"], &["sleep", "300"]).await;
    filler.gives_way_across_an_election(&mut cluster, &job).await;
}

#[tokio::test]
async fn a_filler_uses_a_worker_that_is_reserved_for_a_gang_until_the_gang_can_start() {
    let mut cluster = cluster_with(&["a", "b"]).await;
    let first =
        cluster.submit(&["--gpu", "1", "--timeout", "1h", "--constraint", "label.name=b"], &["sleep", "300"]).await;
    cluster.wait_state(&first, "Running").await;
    let gang = cluster.submit(&["--gpu", "1", "--machines", "2"], &["sleep", "300"]).await;
    let filler = Filler::start(&cluster, &[]).await;

    let explanation = cluster.cli().ok(&["job", "explain", &gang]).await;
    assert!(explanation.contains("expected in about") && !explanation.contains("no timeout"), "{explanation}");

    cluster.cli().ok(&["job", "cancel", &first]).await;
    filler.gives_way_across_an_election(&mut cluster, &gang).await;
}

#[tokio::test]
async fn a_borrowed_gpu_is_reclaimed_without_a_retry() {
    let mut cluster = cluster_with(&["b"]).await;
    let cli = cluster.cli();
    cli.run(&["limit", "put", "deploy", "--borrow"]).await.expect(2);
    cli.ok(&["limit", "put", "queue:vision", "--gpus", "0", "--borrow"]).await;
    let filler = Filler::start(&cluster, &["--queue", "vision"]).await;

    let limit = cli.json(&["limit", "put", "queue:vision", "--no-borrow"]).await;
    assert!(limit["borrow"] == false && limit["gpus_now"] == 0 && limit["gpus_borrowed"] == 1, "{limit}");
    let table = cli.ok(&["limit", "list"]).await;
    assert!(table.contains("BORROWED") && table.trim_end().ends_with("1 GPU"), "{table}");

    cli.ok(&["job", "priority", &filler.id, "9"]).await;
    let job = cluster.submit(&["--gpu", "1"], &["sleep", "300"]).await;
    let attempt = filler.gives_way_across_an_election(&mut cluster, &job).await;
    assert_eq!(attempt["next"]["kind"], "put_back", "{attempt}");
}
