//! Checks that all processes of a stopped job have its grace period, even if the main process exits at once.

use std::{fs, sync::Arc, time::Duration};

use hodei_agent::{store::key::AttemptKey, watchdog::termination::SIGTERM_WINDOW};
use hodei_proto::v1::{Attended, CancelAttempt, JobFiles, JobSpec, Output, node_message::Kind};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use crate::fake::{
    Agent, COOPERATIVE, Cluster, Dir, Node, SHORT_LEASE, parent, printed_pid, script, signal, started, text, until_gone,
};

/// Outlasts every test, so a job that ends has not waited for it.
const LONG_GRACE_MS: u64 = 600_000;
/// After SIGTERM, it saves its work as soon as the file `$GATE` exists.
const TRAINING: &str = r#"trap '' HUP; trap 'echo term; told=1' TERM; echo $$
    until [ "$told" ] && [ -e "$GATE" ]; do sleep 0.02; done; echo saved | tee checkpoint"#;

/// A job whose shell waits for [`TRAINING`].
struct Scene {
    agent: Option<Agent>,
    cluster: Arc<Cluster>,
    key: AttemptKey,
    shell: u32,
    training: u32,
    node: Node,
    dir: Dir,
}

impl Scene {
    async fn begin(wrapper: &str, change: impl FnOnce(&mut JobSpec)) -> Self {
        Self::with_drain_timeout(Duration::ZERO, wrapper, change).await
    }

    async fn with_drain_timeout(timeout: Duration, wrapper: &str, change: impl FnOnce(&mut JobSpec)) -> Self {
        let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
        let node = Node::start(&cluster);
        let agent = Some(Agent::with(dir.path(), vec![node.address.clone()], 1, timeout));
        let mut job = script(&format!("{wrapper} bash -c \"$TRAINING\" 2>/dev/null; echo done"));
        job.env.insert("TRAINING".into(), TRAINING.into());
        job.env.insert("GATE".into(), dir.path().join("gate").display().to_string());
        job.grace_period_ms = LONG_GRACE_MS;
        change(&mut job);
        let key = cluster.run_for(job, SHORT_LEASE).await;
        let training = printed_pid(&cluster, key).await;
        Self { agent, cluster, key, shell: parent(training), training, node, dir }
    }

    async fn cancel(&self, grace_period_ms: u64) {
        let session_id = self.cluster.seen.lock().registrations[0].session_id.clone();
        let attempt = Some(self.key.to_wire());
        self.cluster
            .send(Kind::Cancel(CancelAttempt { attempt, session_id, reason: "enough".into(), grace_period_ms }))
            .await;
        until_gone(self.shell).await;
    }

    /// Lets the training save its work after the shell is gone, and returns how the job has ended.
    async fn saves(&self) -> String {
        until_gone(self.shell).await;
        // Longer than the silence that ends the leftovers of other jobs, and the output of a terminal.
        tokio::time::sleep(Duration::from_millis(700)).await;
        fs::write(self.dir.path().join("gate"), "").unwrap();
        let out = text(&self.cluster.complete_log(0, self.key).await.out);
        assert_eq!(out.lines().skip(1).collect::<Vec<_>>(), ["term", "saved"]);
        let reason = self.cluster.result(self.key).await.reason.unwrap();
        assert_eq!(reason.signal, Some(15), "the status is that of the main process");
        reason.kind
    }
}

#[tokio::test]
async fn a_child_in_any_process_group_gets_one_sigterm_and_the_grace_period() {
    let with_input = Attended { input: true, ..Attended::default() };
    let with_terminal = Attended { tty: true, rows: 24, columns: 80, ..Attended::default() };
    for attended in [None, Some(with_input), Some(with_terminal)] {
        for wrapper in ["", "setsid"] {
            println!("{attended:?} {wrapper}");
            let scene = Scene::begin(wrapper, |job| job.attended.clone_from(&attended)).await;
            scene.cancel(LONG_GRACE_MS).await;
            assert_eq!(scene.saves().await, "cancelled");
        }
    }
}

#[tokio::test]
async fn a_suspended_child_is_resumed_for_the_grace_period() {
    let scene = Scene::begin("", |_| ()).await;
    signal(scene.training, Signal::SIGSTOP);
    scene.cancel(LONG_GRACE_MS).await;
    assert_eq!(scene.saves().await, "cancelled");
}

#[tokio::test]
async fn half_an_input_does_not_end_during_the_grace_period() {
    // The shell's end races with the SIGTERM of the process that holds the input.
    for _ in 0..8 {
        let scene = Scene::begin("", |job| {
            job.attended = Some(Attended { input: true, ..Attended::default() });
            job.env.insert("TRAINING".into(), "trap '' TERM; echo $$; read -r; echo whole".into());
        })
        .await;
        scene.cancel(200).await;
        assert_eq!(text(&scene.cluster.complete_log(0, scene.key).await.out), format!("{}\n", scene.training));
    }
}

#[tokio::test]
async fn outputs_are_collected_after_the_grace_period_of_a_timeout() {
    let outputs = vec![Output { path: "checkpoint".into(), optional: false }];
    let files = Some(JobFiles { outputs, ..JobFiles::default() });
    let scene = Scene::begin("", |job| (job.timeout_ms, job.files) = (10_000, files)).await;
    assert_eq!(scene.saves().await, "timeout");
    assert_ne!(scene.cluster.result(scene.key).await.outputs, "");
}

#[tokio::test]
async fn an_agent_that_stops_waits_for_the_child() {
    let scene = Scene::begin("", |_| ()).await;
    scene.agent.as_ref().unwrap().shutdown.send_modify(|count| *count += 1);
    assert_eq!(scene.saves().await, "worker_lost");
}

#[tokio::test]
async fn a_watchdog_that_gets_sigterm_waits_for_the_child() {
    let scene = Scene::begin("", |_| ()).await;
    signal(parent(started(&scene.cluster, scene.key).await), Signal::SIGTERM);
    assert_eq!(scene.saves().await, "worker_lost");
}

#[tokio::test]
async fn a_shutdown_that_signals_the_job_but_not_its_watchdog_waits_for_the_child() {
    let scene = Scene::with_drain_timeout(Duration::from_millis(LONG_GRACE_MS), "", |_| ()).await;
    killpg(Pid::from_raw(scene.shell.cast_signed()), Signal::SIGTERM).unwrap();
    until_gone(scene.shell).await;
    scene.agent.as_ref().unwrap().shutdown.send_modify(|count| *count += 1);
    tokio::time::sleep(SIGTERM_WINDOW).await;
    assert_eq!(scene.saves().await, "worker_lost");
}

#[tokio::test]
async fn a_child_under_timeout_gets_sigterm_while_its_shell_waits() {
    let scene = Scene::begin("trap : TERM; timeout 600", |_| ()).await;
    fs::write(scene.dir.path().join("gate"), "").unwrap();
    scene.cancel(LONG_GRACE_MS).await;
    assert!(text(&scene.cluster.complete_log(0, scene.key).await.out).contains("term"));
}

#[tokio::test]
async fn the_next_agent_adopts_a_job_in_its_grace_period() {
    let mut scene = Scene::begin("", |_| ()).await;
    scene.cancel(LONG_GRACE_MS).await;
    scene.agent = None;
    scene.agent = Some(Agent::start(scene.dir.path(), vec![scene.node.address.clone()]));
    scene.cluster.until("a second session", |seen| seen.registrations.get(1).map(drop)).await;
    assert_eq!(scene.saves().await, "cancelled");
}

#[tokio::test]
async fn the_child_is_killed_at_the_end_of_the_grace_period() {
    let scene = Scene::begin("setsid", |_| ()).await;
    scene.cancel(500).await;
    assert_eq!(scene.cluster.result(scene.key).await.reason.unwrap().kind, "cancelled");
    assert!(!fs::exists(format!("/proc/{}", scene.training)).unwrap());
}

#[tokio::test]
async fn the_child_is_killed_at_the_end_of_the_lease_without_an_agent() {
    let mut scene = Scene::begin("setsid", |_| ()).await;
    scene.cancel(LONG_GRACE_MS).await;
    scene.agent = None;
    until_gone(scene.training).await;
}
