//! Checks agents that end at a known time, and machines on which every process gets SIGTERM.

use std::{sync::Arc, time::Duration};

use hodei_agent::{
    host::{clock::BootTime, lifetime::Lifetime},
    store::key::AttemptKey,
};
use hodei_proto::v1::{CancelAttempt, JobSpec, node_message::Kind};
use nix::{
    sys::signal::{
        Signal::{SIGCONT, SIGKILL, SIGSTOP, SIGTERM},
        kill,
    },
    unistd::Pid,
};

use crate::fake::{
    Agent, COOPERATIVE, Cluster, Dir, Node, parent, printed_pid, script, signal, started, text, until_gone, until_true,
};

const LONG_LIFETIME: Duration = Duration::from_secs(3_600);

/// A worker with one job that has printed a pid.
struct Machine {
    cluster: Arc<Cluster>,
    agent: Agent,
    key: AttemptKey,
    main: u32,
    printed: u32,
    watchdog: u32,
    _held: (Node, Dir),
}

impl Machine {
    async fn running(job: &str) -> Self {
        let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
        let node = Node::start(&cluster);
        let agent = Agent::start(dir.path(), vec![node.address.clone()]);
        let key = cluster.run(JobSpec { grace_period_ms: 30_000, ..script(job) }).await;
        let (main, printed) = (started(&cluster, key).await, printed_pid(&cluster, key).await);
        Self { cluster, agent, key, main, printed, watchdog: parent(main), _held: (node, dir) }
    }

    fn stop_agent(&self) {
        self.agent.shutdown.send_modify(|count| *count += 1);
    }

    /// The kind and the cause of the job's end, and its exit code.
    async fn end(&self) -> (String, Option<i32>) {
        let reason = self.cluster.result(self.key).await.reason.unwrap();
        (format!("{} {}", reason.kind, reason.cause).trim().to_owned(), reason.exit_code)
    }
}

fn stopped(code: Option<i32>) -> (String, Option<i32>) {
    ("worker_lost stopped".to_owned(), code)
}

#[tokio::test]
async fn a_shell_that_goes_on_after_its_killed_child_has_not_succeeded() {
    let machine = Machine::running("sh -c 'echo $$; exec sleep 600' || true").await;
    // The watchdog is the last one to run.
    signal(machine.watchdog, SIGSTOP);
    let status = format!("/proc/{}/status", machine.watchdog);
    until_true("the watchdog is stopped", || std::fs::read_to_string(&status).unwrap().contains("(stopped)")).await;
    signal(machine.printed, SIGTERM);
    until_gone(machine.main).await;
    signal(machine.watchdog, SIGTERM);
    signal(machine.watchdog, SIGCONT);
    machine.stop_agent();
    assert_eq!(machine.end().await, stopped(Some(0)));
}

#[tokio::test]
async fn after_sigcont_the_watchdog_waits_for_its_sigterm() {
    let machine = Machine::running("sh -c 'echo $$; exec sleep 600' || true").await;
    signal(machine.watchdog, SIGCONT);
    signal(machine.printed, SIGTERM);
    until_gone(machine.main).await;
    signal(machine.watchdog, SIGTERM);
    machine.stop_agent();
    assert_eq!(machine.end().await, stopped(Some(0)));
}

#[tokio::test]
async fn a_watchdog_that_gets_sigterm_without_its_agent_loses_its_job_and_takes_no_other() {
    let machine = Machine::running("trap 'exit 0' TERM; echo $$; while :; do sleep 0.05; done").await;
    signal(machine.watchdog, SIGTERM);
    assert_eq!(machine.end().await, ("worker_lost".to_owned(), Some(0)));
    let next = machine.cluster.run(script("echo $PPID")).await;
    assert_ne!(printed_pid(&machine.cluster, next).await, machine.watchdog);
    assert_eq!(machine.cluster.result(next).await.reason.unwrap().exit_code, Some(0));
}

#[tokio::test]
async fn a_job_that_ends_by_sigterm_with_its_agent_is_handed_back() {
    for (job, code) in [("echo $$; exec sleep 600", None), ("sh -c 'echo $$; exec sleep 600'; exit $?", Some(143))] {
        for agent_is_first in [true, false] {
            let mut machine = Machine::running(job).await;
            if agent_is_first {
                machine.stop_agent();
                signal(machine.printed, SIGTERM);
            } else {
                signal(machine.printed, SIGTERM);
                until_gone(machine.main).await;
                machine.stop_agent();
            }
            assert_eq!(machine.end().await, stopped(code), "{job}, {agent_is_first}");
            assert_eq!(machine.agent.ended().await, Ok(()));
        }
    }
}

#[tokio::test]
async fn a_job_that_ends_by_sigterm_alone_has_failed() {
    let machine = Machine::running("echo $$; exec sleep 600").await;
    signal(machine.main, SIGTERM);
    assert_eq!(machine.end().await, ("signaled".to_owned(), None));
}

#[tokio::test]
async fn an_idle_watchdog_that_gets_sigterm_exits_and_harms_no_job() {
    let machine = Machine::running("echo $$; exec sleep 600").await;
    signal(machine.main, SIGKILL);
    assert_eq!(machine.end().await, ("signaled".to_owned(), None));
    // On a slow machine, the agent may have ended the unused slot already.
    let _ = kill(Pid::from_raw(machine.watchdog.cast_signed()), SIGTERM);
    until_gone(machine.watchdog).await;
    let next = machine.cluster.run(script("true")).await;
    assert_eq!(machine.cluster.result(next).await.reason.unwrap().exit_code, Some(0));
}

#[tokio::test]
async fn a_cancel_before_sigterm_stays_a_cancel() {
    let machine = Machine::running("trap 'echo told' TERM; echo $$; while :; do sleep 0.05 || true; done").await;
    let session_id = machine.cluster.seen.lock().registrations[0].session_id.clone();
    let cancel = CancelAttempt {
        attempt: Some(machine.key.to_wire()),
        session_id,
        reason: String::new(),
        grace_period_ms: 600_000,
    };
    machine.cluster.send(Kind::Cancel(cancel)).await;
    machine
        .cluster
        .until("SIGTERM", |seen| text(&seen.logs.get(&(0, machine.key))?.out).contains("told").then_some(()))
        .await;
    signal(machine.watchdog, SIGTERM);
    signal(machine.main, SIGKILL);
    assert_eq!(machine.end().await.0, "cancelled");
}

#[tokio::test]
async fn an_agent_with_an_end_takes_only_jobs_that_fit_and_hands_back_the_rest() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let start =
        |lifetime| Agent::changed(dir.path(), vec![node.address.clone()], |options| options.lifetime = lifetime);
    let agent = start(Lifetime::new(BootTime::now(), LONG_LIFETIME, Duration::ZERO));
    let with_timeout = |seconds: u64| JobSpec { timeout_ms: seconds * 1_000, ..script("exec sleep 600") };
    let (fits, too_long) = (cluster.run(with_timeout(3_000)).await, cluster.run(with_timeout(3_541)).await);
    started(&cluster, fits).await;
    let why = cluster.until("declined", |seen| seen.declined.get(&too_long).cloned()).await;
    assert!(why.contains("ends before the job's timeout"), "{why}");
    let seconds: u64 = cluster.seen.lock().registrations[0].labels["hodei.lifetime"].parse().unwrap();
    assert!((3_000..3_540).contains(&seconds), "{seconds}");

    // The next process adopts the job when its time is almost over. Nobody asks it to end.
    drop(agent);
    let now = BootTime::now();
    let mut agent = start(Lifetime { drain_at: now, evict_at: now, checkpoint_at: now, end: now.plus(LONG_LIFETIME) });
    assert_eq!(agent.ended().await, Ok(()));
    let reason = cluster.result(fits).await.reason.unwrap();
    assert_eq!((reason.cause.as_str(), reason.signal), ("stopped", Some(15)));
}
