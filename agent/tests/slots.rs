//! Checks that a watchdog runs one job after the other, and that a job cannot affect the next one.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    time::{Duration, Instant},
};

use crate::{
    fake::{
        self, Agent, COOPERATIVE, Cluster, Dir, Node, SHORT_LEASE, parent, printed_pid, script, shell, signal, started,
        text, until_gone, until_true, until_unused,
    },
    timing,
};
use hodei_agent::{
    host::clock::BootTime,
    log::capture::WhenFull,
    process::{
        spawn::{Image, Program, c_string},
        start_error::StartErrorKind,
    },
    store::{
        data_dir::DataDir,
        intent::{AttemptOptions, Intent},
        key::AttemptKey,
    },
    watchdog::{
        final_report::FinalReport,
        handle::WatchdogHandle,
        launch::Launch,
        reports::Reports,
        wire::{Cause, Order, Report},
    },
};
use hodei_proto::v1::{CancelAttempt, SecretValue, node_message::Kind};
use nix::sys::signal::Signal;

/// The lease of a job that is to expire in the queue.
const EXPIRING_LEASE: Duration = Duration::from_millis(300);
/// A lease that outlasts the test.
const LONG_LEASE: Duration = Duration::from_secs(600);

pub fn launch(script: &str, lease: Duration) -> Launch {
    let image = Image {
        program: c_string("/bin/sh").unwrap(),
        arguments: ["sh", "-c", script].map(|word| c_string(word).unwrap()).into(),
        environment: Vec::new(),
        directory: c_string("/").unwrap(),
        user: None,
    };
    let (deadline, limits, masked) = (BootTime::now().plus(lease), Vec::new(), Vec::new());
    Launch {
        image,
        cgroup: None,
        limits,
        is_alone: false,
        deadline,
        suspension: None,
        timeout: None,
        setup_timeout: None,
        warm: None,
        grace: EXPIRING_LEASE,
        masked,
        private: "/".into(),
        is_isolated: false,
        no_new_privs: false,
        memory_permille: None,
        task_file_base64: None,
        checkpoint: None,
    }
}

fn sleeps(time: Duration, lease: Duration) -> Launch {
    launch(&format!("exec /bin/sleep {}", time.as_secs_f64()), lease)
}

/// Why a job has ended, or why it was not started.
async fn end(reports: &mut Reports) -> Result<Cause, StartErrorKind> {
    loop {
        match reports.next().await.expect("the watchdog lives") {
            (Report::Ended(end), _) => return Ok(end.cause),
            (Report::NotStarted(why), _) => return Err(why.kind),
            (Report::Launched { .. }, _) => {}
            (other, _) => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn a_late_extension_does_not_prolong_the_next_job() {
    let dir = Dir::new();
    let slot = dir.path().join("slots/1");
    fs::create_dir_all(&slot).unwrap();
    let Program(program) = Program(env!("CARGO_BIN_EXE_hodei-agent").into());
    let watchdog = WatchdogHandle::start(&program, &slot, "1").unwrap();
    let order = |job: u32, time: Duration, lease: Duration| {
        let name = format!("job-{job}-{}", lease.as_millis());
        let reports = watchdog.reports(Some(&name));
        watchdog.launch(&name, &sleeps(time, lease), None).unwrap();
        (watchdog.orders(Some(&name)), reports)
    };
    let (first, mut reports) = order(1, Duration::ZERO, LONG_LEASE);
    assert_eq!(end(&mut reports).await, Ok(Cause::Exited));

    let (second, mut reports) = order(2, 3 * SHORT_LEASE, SHORT_LEASE);
    assert!(matches!(reports.next().await, Some((Report::Launched { .. }, _))));
    first.extend(BootTime::now().plus(LONG_LEASE));
    first.send(&Order::Kill(Cause::HandedBack));
    let begun = Instant::now();
    assert_eq!(end(&mut reports).await, Ok(Cause::LeaseLost));
    timing::within("the end of a lease", begun.elapsed(), SHORT_LEASE + Duration::from_millis(2_700));
    second.send(&Order::Forget);
    first.send(&Order::Forget);

    let (third, mut reports) = order(3, SHORT_LEASE + Duration::from_millis(200), SHORT_LEASE);
    third.extend(BootTime::now().plus(LONG_LEASE));
    assert_eq!(end(&mut reports).await, Ok(Cause::Exited), "the third job's own extension is applied");
    watchdog.shut_down();
}

#[tokio::test]
async fn queued_jobs_run_in_order_unless_they_are_withdrawn_or_their_lease_has_ended() {
    let dir = Dir::new();
    let slot = dir.path().join("slots/1");
    fs::create_dir_all(&slot).unwrap();
    let Program(program) = Program(env!("CARGO_BIN_EXE_hodei-agent").into());
    let watchdog = WatchdogHandle::start(&program, &slot, "1").unwrap();
    let gate = dir.path().join("gate");
    let order = |job: u32| {
        let name = format!("job-{job}-{job}");
        let reports = watchdog.reports(Some(&name));
        let ordered = if job == 1 {
            launch(&format!("until [ -e {} ]; do /bin/sleep 0.01; done", gate.display()), LONG_LEASE)
        } else {
            sleeps(Duration::ZERO, EXPIRING_LEASE)
        };
        watchdog.launch(&name, &ordered, None).unwrap();
        (watchdog.orders(Some(&name)), reports)
    };
    let mut jobs: Vec<_> = (1..=6).map(order).collect();
    jobs[2].0.send(&Order::Withdraw);
    jobs[3].0.send(&Order::Terminate { reason: "enough".into(), grace_ms: 1 });
    // Of the queued jobs, only 2 and 6 have a lease that outlasts job 1.
    [1, 5].into_iter().for_each(|at: usize| jobs[at].0.extend(BootTime::now().plus(LONG_LEASE)));
    tokio::time::sleep(EXPIRING_LEASE).await;
    fs::write(&gate, "").unwrap();
    let mut ends = Vec::new();
    for (_, reports) in &mut jobs {
        ends.push(end(reports).await);
    }
    let withdrawn = Err(StartErrorKind::Withdrawn);
    let expected = [
        Ok(Cause::Exited),
        Ok(Cause::Exited),
        withdrawn.clone(),
        withdrawn,
        Err(StartErrorKind::LeaseExpired),
        Ok(Cause::Exited),
    ];
    assert_eq!(ends, expected);
    watchdog.shut_down();
}

#[tokio::test]
async fn short_output_comes_with_the_end_and_outlasts_an_agent_that_has_not_stored_it() {
    let dir = Dir::new();
    let [slot, attempts] = ["slots/1", "attempts"].map(|name| dir.path().join(name));
    fs::create_dir_all(&slot).unwrap();
    fs::create_dir_all(&attempts).unwrap();
    let watchdog = WatchdogHandle::start(env!("CARGO_BIN_EXE_hodei-agent").as_ref(), &slot, "1").unwrap();

    // On a busy machine, a job may run long enough to have its start reported.
    let mut unreported = None;
    for job in 1..=500 {
        let name = format!("job-{job}-1");
        let mut reports = watchdog.reports(Some(&name));
        watchdog.launch(&name, &launch("echo out; printf err >&2", LONG_LEASE), None).unwrap();
        if let Some((Report::Ended(end), _)) = reports.next().await {
            unreported = Some((attempts.join(format!("job-{job}")), end.output.streams().clone()));
            break;
        }
        end(&mut reports).await.unwrap();
        watchdog.orders(Some(&name)).send(&Order::Forget);
    }
    let (record, output) = unreported.expect("one job is quick");
    assert_eq!(output, [&b"out\n"[..], b"err"]);

    // The agent leaves without `Order::Forget`.
    watchdog.shut_down();
    until_true("the final report is written", || FinalReport::read(&record).unwrap().is_some()).await;
    assert_eq!(FinalReport::read(&record).unwrap().unwrap().unspooled_output(&record).unwrap(), output);
    until_unused(dir.path()).await;
}

/// The names of the watchdogs' directories. There is one for each slot.
fn slots(dir: &Path) -> BTreeSet<String> {
    fs::read_dir(dir.join("slots")).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[tokio::test]
async fn jobs_in_one_slot_see_no_files_of_the_last_one() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::with(dir.path(), vec![node.address.clone()], 1, Duration::from_secs(60));
    let look = "echo $PPID; ls -A; stat -c %a ..";
    let mut watchdogs = BTreeSet::new();
    for job in [look, "touch left; mkdir more; chmod 500 more", look, "chmod 777 . ..", look, "exit 9", look] {
        let key = cluster.run(script(job)).await;
        cluster.result(key).await;
        if job == look {
            let out = text(&cluster.complete_log(0, key).await.out);
            let lines: Vec<_> = out.lines().collect();
            assert_eq!(lines[1..], ["700"], "{out}");
            watchdogs.insert(lines[0].to_owned());
        }
    }
    assert_eq!(watchdogs.len(), 1, "{watchdogs:?}");
    // A watchdog whose job had secrets ends after this job.
    let secret = SecretValue { name: "s".into(), env: "S".into(), value: "xylophone".into() };
    let key = cluster.run_with(script("echo $PPID"), vec![secret]).await;
    let watchdog = printed_pid(&cluster, key).await;
    assert!(watchdogs.contains(&watchdog.to_string()));
    until_gone(watchdog).await;
    let key = cluster.run(script("echo $PPID")).await;
    let next = printed_pid(&cluster, key).await;
    assert_ne!(next, watchdog);
    cluster.result(key).await;
    // A watchdog that gets no further job ends, too.
    until_gone(next).await;
    fake::until_empty(&dir.path().join("slots")).await;
}

#[tokio::test]
async fn a_watchdog_killed_between_two_jobs_fails_no_job() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run(script("echo $PPID")).await;
    let watchdog = printed_pid(&cluster, key).await;
    cluster.result(key).await;
    signal(watchdog, Signal::SIGKILL);
    until_gone(watchdog).await;
    let key = cluster.run(script("echo $PPID")).await;
    let watchdog = printed_pid(&cluster, key).await;
    assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(0));
    // The next watchdog is killed before it has read the order to start.
    signal(watchdog, Signal::SIGSTOP);
    let key = cluster.run(shell("true", &[])).await;
    let listed = |seen: &fake::Seen| seen.heartbeats.last()?.1.contains(&key).then_some(());
    cluster.until("a heartbeat with the attempt", listed).await;
    signal(watchdog, Signal::SIGKILL);
    assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(0));
    // The slot of the killed watchdog is removed in the background.
    until_true("only the new slot is left", || slots(dir.path()).len() <= 1).await;
    // An idle watchdog ends by itself when its agent is gone.
    let idle = slots(dir.path());
    drop(agent);
    for slot in idle {
        until_unused(&dir.path().join("slots").join(slot)).await;
    }
}

#[tokio::test]
async fn a_queued_job_sees_the_files_of_the_job_before_it() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::with(dir.path(), vec![node.address.clone()], 1, Duration::from_secs(60));
    let program = dir.path().join("program").display().to_string();
    for _ in 0..5 {
        let first = cluster.run(shell("/bin/cp", &["/bin/true", &program])).await;
        let second = cluster.run(shell(&program, &[])).await;
        for key in [first, second] {
            assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(0));
        }
        fs::remove_file(&program).unwrap();
    }
}

#[tokio::test]
async fn cancelled_queued_jobs_do_not_affect_the_next_ones() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::with(dir.path(), vec![node.address.clone()], 1, Duration::from_secs(60));
    let session_id = cluster.until("a session", |seen| Some(seen.registrations.first()?.session_id.clone())).await;
    for _ in 0..3 {
        let first = cluster.run(shell("sleep", &["0.015"])).await;
        let mut keys = Vec::new();
        for _ in 0..4 {
            keys.push(cluster.run(shell("true", &[])).await);
        }
        for key in &keys[..2] {
            let (attempt, session_id) = (Some(key.to_wire()), session_id.clone());
            let cancel = CancelAttempt { attempt, session_id, reason: "enough".into(), grace_period_ms: 1 };
            cluster.send(Kind::Cancel(cancel)).await;
        }
        for key in [first, keys[2], keys[3], cluster.run(shell("true", &[])).await] {
            assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(0));
        }
    }
}

#[tokio::test]
async fn a_job_queued_behind_a_long_one_gets_the_next_free_slot() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::with(dir.path(), vec![node.address.clone()], 2, Duration::from_secs(60));
    let gate = dir.path().join("gate").display().to_string();
    let waits = |gate: &str| script(&format!("while [ ! -e {gate} ]; do sleep 0.01; done"));
    let long = cluster.run(waits("never")).await;
    let short = cluster.run(waits(&gate)).await;
    let next = cluster.run(shell("true", &[])).await;
    fs::write(&gate, "").unwrap();
    for key in [short, next] {
        assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(0));
    }
    signal(parent(started(&cluster, long).await), Signal::SIGKILL);
}

#[tokio::test]
async fn queued_jobs_survive_the_death_of_their_watchdog() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::with(dir.path(), vec![node.address.clone()], 1, Duration::from_secs(60));
    // The first job kills its watchdog when the others are probably queued.
    let first = cluster.run(script("sleep 0.01; kill -9 $PPID; sleep 600")).await;
    let mut others = Vec::new();
    for _ in 0..5 {
        others.push(cluster.run(shell("true", &[])).await);
    }
    assert_eq!(cluster.result(first).await.reason.unwrap().kind, "worker_lost");
    for key in others {
        assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(0));
    }
}

#[tokio::test]
async fn attempts_queued_in_a_dead_watchdog_are_declined() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let start = || Agent::with(dir.path(), vec![node.address.clone()], 1, Duration::from_secs(60));
    let agent = start();
    let first = cluster.run(script("exec sleep 600")).await;
    let watchdog = parent(started(&cluster, first).await);
    let guardian = parent(watchdog);
    // Stop the watchdog, so that it cannot react to the end of its agent.
    signal(watchdog, Signal::SIGSTOP);
    let root = dir.path().to_owned();
    drop(agent);
    let slot = slots(&root).into_iter().next().unwrap();
    let intents = |dir: &DataDir| {
        let queued = AttemptKey { job: uuid::Uuid::from_u128(7), attempt: 1, fence: 9 };
        let terms = AttemptOptions {
            lost_after: Duration::from_secs(60),
            when_full: WhenFull::Block,
            has_terminal: false,
            has_secrets: false,
            batch: None,
        };
        let written = dir.journal().write_intent(&Intent::new(queued, "s", terms, None, &[]).in_slot(&slot)).unwrap();
        dir.journal().sync(written).unwrap();
        queued
    };
    let queued = intents(&DataDir::open(&root).unwrap());
    signal(watchdog, Signal::SIGKILL);
    until_gone(guardian).await;
    let _agent = start();
    cluster.until("the queued attempt is declined", |seen| seen.declined.get(&queued).cloned()).await;
    let next = cluster.seen.lock().registrations[1].clone();
    assert_eq!((next.dead, next.adopted), (vec![first.to_wire()], vec![queued.to_wire()]));
}

/// Each job writes a line when it runs. The agent is killed while many jobs are queued and others have just ended.
#[tokio::test]
async fn no_short_job_runs_twice_when_the_agent_dies() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::with(dir.path(), vec![node.address.clone()], 2, Duration::from_secs(60));
    let ran = dir.path().join("ran");
    let mut keys = Vec::new();
    for at in 0..40 {
        keys.push(cluster.run(script(&format!("echo {at} >> {}", ran.display()))).await);
    }
    cluster.until("some results", |seen| (seen.results.len() > 5).then_some(())).await;
    drop(agent);
    let _agent = Agent::with(dir.path(), vec![node.address.clone()], 2, Duration::from_secs(60));
    let next = cluster.until("a second session", |seen| seen.registrations.get(1).cloned()).await;
    assert_eq!(next.dead, [], "no job was killed");
    for attempt in &next.adopted {
        let key = AttemptKey::from_wire(Some(attempt)).unwrap();
        let is_told =
            |seen: &fake::Seen| (seen.results.contains_key(&key) != seen.declined.contains_key(&key)).then_some(());
        cluster.until("a result, or that the attempt is declined", is_told).await;
    }
    let mut ran: Vec<u32> = fs::read_to_string(ran).unwrap().lines().map(|line| line.parse().unwrap()).collect();
    ran.sort_unstable();
    let seen = cluster.seen.lock();
    let exited = |key| seen.results.get(key).is_some_and(|result| result.reason.as_ref().unwrap().exit_code == Some(0));
    let expected: Vec<u32> = (0..).zip(&keys).filter(|(_, key)| exited(*key)).map(|(at, _)| at).collect();
    assert_eq!(ran, expected, "each job that ran has one result");
}
