//! Checks that jobs survive the death of their agent, but never outlive their lease. Agents and watchdogs are killed,
//! stopped and continued.

use std::{
    fs,
    time::{Duration, Instant},
};

use crate::{
    fake::{
        self, Agent, Behaviour, COOPERATIVE, Cluster, Dir, Node, SHORT_LEASE, parent, printed_pid, script, signal,
        started, text, until_empty, until_exists, until_gone,
    },
    timing,
};
use hodei_agent::host::cgroup::CgroupRoot;
use hodei_proto::v1::{CancelAttempt, KeepAlive, Release, SecretValue, node_message::Kind};
use nix::sys::signal::Signal;

#[tokio::test]
async fn a_job_continues_under_the_next_agent_and_no_line_is_lost_or_repeated() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let mut agent = Some(Agent::start(dir.path(), vec![node.address.clone()]));
    // The job writes to both streams as fast as it can, and some lines in two parts. At the end it prints its pid,
    // which must be the same. The gate keeps it from ending before the last agent has died.
    let gate = dir.path().join("gate");
    let lines = "for i in $(seq 20000); do printf 'line '; echo $i; [ $((i % 10)) != 0 ] || echo err $i >&2; done";
    let job = format!("{lines}; while [ ! -e {} ]; do sleep 0.01; done; echo $$", gate.display());
    let key = cluster.run(script(&job)).await;
    let pid = started(&cluster, key).await;
    for deaths in 1..=4 {
        let enough = |seen: &fake::Seen| (seen.logs.get(&(0, key))?.last >= deaths * 2_000).then_some(());
        cluster.until("some output", enough).await;
        drop(agent.take());
        agent = Some(Agent::start(dir.path(), vec![node.address.clone()]));
    }
    fs::write(gate, "").unwrap();
    let log = cluster.complete_log(0, key).await;
    let expected: String = (1..=20_000).map(|i| format!("line {i}\n")).collect();
    assert_eq!(text(&log.out), format!("{expected}{pid}\n"));
    assert_eq!(text(&log.err), (1..=2_000).map(|i| format!("err {}\n", i * 10)).collect::<String>());
    assert_eq!((log.figures.lines, log.figures.dropped, log.resumed), (22_001, 0, None));
    assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(0));
    let adopted: Vec<_> = cluster.seen.lock().registrations.iter().map(|r| r.adopted.clone()).collect();
    assert_eq!(adopted[0], []);
    assert!(adopted[1..].iter().all(|adopted| *adopted == [key.to_wire()]), "{adopted:?}");
    until_empty(&dir.path().join("attempts")).await;
    until_empty(&dir.path().join("work")).await;
}

/// The next agent does not get the secret from a node.
#[tokio::test]
async fn the_next_agent_masks_secrets_even_if_the_last_one_died_within_a_secret() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let gate = dir.path().join("gate");
    let job = format!(
        "echo \"first $S.\"; echo \"on stderr $S\" >&2; printf 'cut here: %s' \"${{S%zanzibar}}\"; echo half >&2; \
         while [ ! -e {} ]; do sleep 0.01; done; echo \"${{S#xylophone-}}, then $S\"; printf 'end %s' \"$S\"",
        gate.display()
    );
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let secret = SecretValue { name: "s".into(), env: "S".into(), value: "xylophone-zanzibar".into() };
    let key = cluster.run_with(script(&job), vec![secret]).await;
    let half = |seen: &fake::Seen| text(&seen.logs.get(&(0, key))?.err).contains("half").then_some(());
    cluster.until("the first half of the output", half).await;
    drop(agent);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    cluster
        .until("the new agent adopts the attempt", |seen| {
            (seen.registrations.get(1)?.adopted == [key.to_wire()]).then_some(())
        })
        .await;
    fs::write(gate, "").unwrap();
    let log = cluster.complete_log(0, key).await;
    let stars = "*".repeat("xylophone-zanzibar".len());
    assert_eq!(text(&log.out), format!("first {stars}.\ncut here: {stars}, then {stars}\nend {stars}"));
    assert_eq!(text(&log.err), format!("on stderr {stars}\nhalf\n"));
}

#[tokio::test]
async fn a_job_that_ends_without_an_agent_is_reported_by_the_next_one_and_not_run_again() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let gate = dir.path().join("gate");
    let job = format!(
        "echo begun; echo $$ >>{0}.runs; while [ ! -e {0} ]; do sleep 0.01; done; seq 5000; printf end; exit 7",
        gate.display()
    );
    let key = cluster.run(script(&job)).await;
    let watchdog = parent(started(&cluster, key).await);
    cluster.until("the job's first line", |seen| Some(seen.logs.get(&(0, key))?.last)).await;
    drop(agent);
    fs::write(&gate, "").unwrap();
    until_gone(watchdog).await;
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let log = cluster.complete_log(0, key).await;
    let expected: String = (1..=5_000).map(|i| format!("{i}\n")).collect();
    assert_eq!(text(&log.out), format!("begun\n{expected}end"));
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!((reason.kind.as_str(), reason.exit_code), ("exited", Some(7)));
    assert_eq!(fs::read_to_string(gate.with_extension("runs")).unwrap().lines().count(), 1);
    until_empty(&dir.path().join("attempts")).await;
}

#[tokio::test]
async fn values_of_a_job_that_ends_at_once_are_checked_for_secrets() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    for (value, is_accepted) in [("plain", true), ("$S", false)] {
        let secret = SecretValue { name: "s".into(), env: "S".into(), value: "xylophone-zanzibar".into() };
        let key = cluster.run_with(script(&format!("echo v={value} > $HODEI_VALUES")), vec![secret]).await;
        let result = cluster.result(key).await;
        assert_eq!(result.values.contains_key("v"), is_accepted, "{result:?}");
    }
}

/// The next agent does not know the secret, so the watchdog checks the values.
#[tokio::test]
async fn values_of_a_job_that_ends_without_an_agent_are_checked_for_secrets() {
    for (value, is_accepted) in [("plain", true), ("$S", false)] {
        let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
        let node = Node::start(&cluster);
        let agent = Agent::start(dir.path(), vec![node.address.clone()]);
        let gate = dir.path().join("gate");
        let job = format!("while [ ! -e {} ]; do sleep 0.01; done; echo v={value} > $HODEI_VALUES", gate.display());
        let secret = SecretValue { name: "s".into(), env: "S".into(), value: "xylophone-zanzibar".into() };
        let key = cluster.run_with(script(&job), vec![secret]).await;
        let watchdog = parent(started(&cluster, key).await);
        drop(agent);
        fs::write(&gate, "").unwrap();
        until_gone(watchdog).await;
        let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
        let result = cluster.result(key).await;
        let expected_kind = if is_accepted { "exited" } else { "outputs_missing" };
        assert_eq!(result.reason.as_ref().unwrap().kind, expected_kind, "{result:?}");
        assert_eq!(result.values.contains_key("v"), is_accepted, "{result:?}");
        assert!(result.usage.is_some());
    }
}

#[tokio::test]
async fn without_an_agent_a_job_ends_with_all_its_processes_at_the_deadline() {
    let (cluster, dir) = (Cluster::new(Behaviour { extends: false, ..COOPERATIVE }), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let begun = Instant::now();
    let job = "trap '' TERM HUP; (setsid setsid sh -c 'echo $$; exec sleep 600' &); sleep 600 & wait; wait";
    let key = cluster.run_for(script(job), SHORT_LEASE).await;
    let main = started(&cluster, key).await;
    let (watchdog, child) = (parent(main), printed_pid(&cluster, key).await);
    drop(agent);
    until_gone(main).await;
    let lived = begun.elapsed();
    until_gone(child).await;
    until_gone(watchdog).await;
    assert!(lived > SHORT_LEASE / 2 && lived < 2 * SHORT_LEASE, "{lived:?}");
    timing::within("the end of a job without an agent", lived, SHORT_LEASE + Duration::from_secs(3));
    // The next agent reports why the job ended.
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!((reason.kind.as_str(), reason.message.as_str()), ("worker_lost", "the lease was lost"));
}

#[tokio::test]
async fn a_timeout_holds_without_an_agent() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let mut job = script("set +e; trap 'echo caught' TERM; echo begun; while :; do sleep 0.05; done");
    (job.timeout_ms, job.grace_period_ms) = (10_000, 10_000);
    let key = cluster.run(job).await;
    let watchdog = parent(started(&cluster, key).await);
    drop(agent);
    until_gone(watchdog).await;
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!((reason.kind.as_str(), reason.deadline.as_str(), reason.signal), ("timeout", "timeout", Some(9)));
    assert_eq!(text(&cluster.complete_log(0, key).await.out), "begun\ncaught\n");
}

#[tokio::test]
async fn when_its_watchdog_is_killed_the_job_ends_and_is_reported_lost() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run(script("(setsid sleep 600 & echo $!); sleep 600")).await;
    let main = started(&cluster, key).await;
    let child = printed_pid(&cluster, key).await;
    signal(parent(main), Signal::SIGKILL);
    until_gone(main).await;
    until_gone(child).await;
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!(reason.kind, "worker_lost");
    assert!(reason.message.contains("watchdog died"), "{}", reason.message);
    assert_eq!(text(&cluster.complete_log(0, key).await.out), format!("{child}\n"));
    until_empty(&dir.path().join("attempts")).await;
}

#[tokio::test]
async fn processes_of_a_dead_agent_and_watchdog_are_killed_by_the_next_agent_and_reported_dead() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run(script("trap '' PIPE; (setsid sleep 600 & echo $!); sleep 600")).await;
    let main = started(&cluster, key).await;
    let (watchdog, child) = (parent(main), printed_pid(&cluster, key).await);
    drop(agent);
    signal(watchdog, Signal::SIGKILL);
    until_gone(main).await;
    cluster.seen.lock().logs.clear();
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    until_gone(child).await;
    let dead = cluster.until("a second session", |seen| Some(seen.registrations.get(1)?.dead.clone())).await;
    assert_eq!(dead, [key.to_wire()]);
    let line = cluster.until("the job's first line", |seen| Some(seen.logs.get(&(0, key))?.out.clone())).await;
    assert_eq!(text(&line), format!("{child}\n"));
    // The agent does not ask for an extension of the dead attempt.
    let beats = cluster.until("a heartbeat", |seen| Some(seen.heartbeats.last()?.1.clone())).await;
    assert_eq!(beats, []);
    cluster.send(Kind::Release(Release { attempt: Some(key.to_wire()), reason: "lost".into() })).await;
    until_empty(&dir.path().join("attempts")).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_stopped_watchdog_does_not_keep_its_job_alive() {
    CgroupRoot::detect().expect("root can create cgroups");
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    // The agent kills the job without the help of the stopped watchdog.
    let refused = cluster.run(script("sleep 600")).await;
    let main = started(&cluster, refused).await;
    let watchdog = parent(main);
    signal(watchdog, Signal::SIGSTOP);
    cluster.behaviour.lock().refuses = true;
    cluster.send(Kind::KeepAlive(KeepAlive {})).await;
    until_gone(main).await;
    signal(watchdog, Signal::SIGCONT);
    assert_eq!(cluster.result(refused).await.reason.unwrap().kind, "worker_lost");
    // The next agent does so, too.
    cluster.behaviour.lock().refuses = false;
    let key = cluster.run(script("sleep 600")).await;
    let main = started(&cluster, key).await;
    let watchdog = parent(main);
    signal(watchdog, Signal::SIGSTOP);
    drop(agent);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    until_gone(watchdog).await;
    until_gone(main).await;
    let dead = cluster.until("a second session", |seen| Some(seen.registrations.get(1)?.dead.clone())).await;
    assert_eq!(dead, [key.to_wire()]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_with_a_short_lease_does_not_wait_for_watchdogs_that_are_stopped() {
    CgroupRoot::detect().expect("root can create cgroups");
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    // The shortest lease ends before the usual wait for a watchdog, and leaves the next agent two seconds to connect.
    let lease = Duration::from_secs(if timing::is_enforced() { 5 } else { 18 });
    let healthy = cluster.run_for(script("echo begun; sleep 600"), lease).await;
    let healthy_pid = started(&cluster, healthy).await;
    let mut stopped = Vec::new();
    for _ in 0..3 {
        let key = cluster.run(script("sleep 600")).await;
        stopped.push((key, started(&cluster, key).await));
    }
    // The guardian of the first job is stopped as well.
    let guardian = parent(parent(stopped[0].1));
    signal(guardian, Signal::SIGSTOP);
    stopped.iter().for_each(|(_, pid)| signal(parent(*pid), Signal::SIGSTOP));
    drop(agent);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);

    let next = cluster.until("a second session", |seen| seen.registrations.get(1).cloned()).await;
    assert_eq!(next.adopted, [healthy.to_wire()]);
    let mut dead = next.dead;
    let mut expected: Vec<_> = stopped.iter().map(|(key, _)| key.to_wire()).collect();
    dead.sort_by_key(|attempt| attempt.job_id.clone());
    expected.sort_by_key(|attempt| attempt.job_id.clone());
    assert_eq!(dead, expected, "all jobs with a stopped watchdog are reported dead");
    for (_, pid) in stopped {
        until_gone(pid).await;
    }
    signal(guardian, Signal::SIGCONT);
    // The healthy job outlives the lease that it had when the agent died, because the new agent gets extensions.
    let begun = Instant::now();
    let beats = |seen: &fake::Seen| (seen.heartbeats.last()?.1 == [healthy] && begun.elapsed() > lease).then_some(());
    cluster.until("heartbeats after the first lease", beats).await;
    assert!(fs::exists(format!("/proc/{healthy_pid}")).unwrap() && cluster.seen.lock().results.is_empty());
    signal(parent(healthy_pid), Signal::SIGKILL);
}

#[tokio::test]
async fn a_cancellation_continues_after_the_death_of_the_agent() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let noticed = dir.path().join("noticed");
    let job = format!("set +e; trap 'touch {}' TERM; echo begun; while :; do sleep 0.05; done", noticed.display());
    let key = cluster.run(script(&job)).await;
    let watchdog = parent(started(&cluster, key).await);
    cluster.until("the job's first line", |seen| Some(seen.logs.get(&(0, key))?.last)).await;
    let session_id = cluster.seen.lock().registrations[0].session_id.clone();
    let attempt = Some(key.to_wire());
    let cancel = CancelAttempt { attempt, session_id, reason: "enough".into(), grace_period_ms: 10_000 };
    cluster.send(Kind::Cancel(cancel)).await;
    until_exists(&noticed).await;
    drop(agent);
    until_gone(watchdog).await;
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!((reason.kind.as_str(), reason.signal, reason.message.as_str()), ("cancelled", Some(9), "enough"));
}

#[tokio::test]
async fn a_result_survives_an_agent_that_has_not_confirmed_it() {
    for round in 0..5 {
        let (cluster, dir) = (Cluster::new(Behaviour { ends: false, ..COOPERATIVE }), Dir::new());
        let node = Node::start(&cluster);
        // The agent is killed at about the time at which the job ends.
        let agent = Agent::start(dir.path(), vec![node.address.clone()]);
        let key = cluster.run(script("sleep 0.05; echo done; exit 4")).await;
        // The agent does not report the start of a job whose result it has already.
        let has_run =
            |seen: &fake::Seen| (seen.started.contains_key(&key) || seen.results.contains_key(&key)).then_some(());
        cluster.until("the start or the result", has_run).await;
        tokio::time::sleep(Duration::from_millis(40 + round * 6)).await;
        drop(agent);
        let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
        let reason = cluster.result(key).await.reason.unwrap();
        assert_eq!((reason.kind.as_str(), reason.exit_code), ("exited", Some(4)), "round {round}");
        assert_eq!(text(&cluster.complete_log(0, key).await.out), "done\n");
    }
}
