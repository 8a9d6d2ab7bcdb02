//! Checks the agent against fake nodes, with real processes and files, over the real protocol.

use std::time::{Duration, Instant};

use crate::{
    fake::{
        self, Agent, Behaviour, COOPERATIVE, Cluster, Dir, Node, SHORT_LEASE, printed_pid, script, shell, signal,
        started, text, until_empty, until_gone,
    },
    timing,
};
use hodei_agent::{
    host::{error::UNREACHABLE, gpu::Gpus},
    store::key::AttemptKey,
};
use hodei_proto::v1::{
    CancelAttempt, KeepAlive, OutputPolicy, Release, attempt_status::Phase, node_message::Kind,
    update_worker_status_request::Wish,
};
use nix::sys::signal::Signal;

#[tokio::test]
async fn output_arrives_byte_for_byte_and_the_attempt_is_forgotten() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let job = r"printf 'one\ntwo\n'; printf 'wrong\n' >&2; printf '\000\377\r\n\n'; printf 'no newline'; exit 7";
    let key = cluster.run(script(job)).await;
    let log = cluster.complete_log(0, key).await;
    assert_eq!(log.out, b"one\ntwo\n\x00\xff\r\n\nno newline");
    assert_eq!(log.err, b"wrong\n");
    assert_eq!((log.figures.lines, log.figures.dropped), (6, 0));
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!((reason.kind.as_str(), reason.exit_code), ("exited", Some(7)));
    until_empty(&dir.path().join("attempts")).await;
    until_empty(&dir.path().join("work")).await;
}

#[tokio::test]
async fn a_job_sees_a_clean_environment_and_its_own_directory() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let mut job = script(
        "env | cut -d= -f1 | sort | tr '\\n' ' '; echo; echo $HODEI_FENCE $HODEI_ATTEMPT $A; pwd; cat; stat -c %a $0; ls -A; echo $HODEI_JOB_DIR",
    );
    job.env.insert("A".into(), "b c".into());
    job.env.insert("HODEI_FENCE".into(), "forged".into());
    let key = cluster.run(job).await;
    let out = text(&cluster.complete_log(0, key).await.out);
    let lines: Vec<_> = out.lines().collect();
    let own = "A HODEI_ATTEMPT HODEI_DECLINE HODEI_FENCE HODEI_JOB_DIR HODEI_JOB_ID HODEI_PROGRESS HODEI_VALUES HODEI_WORKER_ID HOME LANG LOGNAME OLDPWD PATH PWD SHELL SHLVL TMPDIR USER _ ";
    assert_eq!(lines[0].replace("OLDPWD ", ""), own.replace("OLDPWD ", ""));
    assert_eq!(lines[1], "42 1 b c");
    assert!(lines[2].ends_with(&format!("{}/files", key.dir_name())), "{out}");
    assert_eq!(lines[3..], ["700", lines[2]]);
}

#[tokio::test]
async fn values_of_the_shortest_job_come_with_its_result() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    for _ in 0..10 {
        let key = cluster.run(script("echo version=1.2 > $HODEI_VALUES")).await;
        let values = cluster.result(key).await.values;
        assert_eq!(values.get("version").map(String::as_str), Some("1.2"));
    }
}

#[tokio::test]
async fn when_the_node_dies_the_next_one_gets_the_whole_log() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let (first, second) = (Node::start(&cluster), Node::start(&cluster));
    let _agent = Agent::start(dir.path(), vec![first.address.clone()]);
    // The gate keeps the job from ending at the first node.
    let gate = dir.path().join("gate");
    let lines = "for i in $(seq 150); do echo line $i; sleep 0.01; done";
    let job = format!("{lines}; while [ ! -e {} ]; do sleep 0.01; done; echo done >&2", gate.display());
    let key = cluster.run(script(&job)).await;
    cluster.until("some output", |seen| (seen.logs.get(&(0, key))?.last >= 20).then_some(())).await;
    let died = Instant::now();
    drop(first);
    cluster
        .until("the agent connects to the other node", |seen| {
            seen.attaches.iter().any(|(node, _)| *node == 1).then_some(())
        })
        .await;
    timing::within("replacing a broken connection", died.elapsed(), Duration::from_secs(1));
    std::fs::write(gate, "").unwrap();
    let log = cluster.complete_log(1, key).await;
    let expected: String = (1..=150).map(|i| format!("line {i}\n")).collect();
    assert_eq!((text(&log.out), text(&log.err)), (expected, "done\n".to_owned()));
    let seen = cluster.seen.lock();
    assert_eq!(seen.registrations.len(), 1, "the session continues");
    let streams: Vec<_> = seen.attaches.iter().map(|(_, attach)| attach.stream).collect();
    assert!(streams.is_sorted_by(|a, b| a < b), "{streams:?}");
    drop(seen);
    drop(second);
}

#[tokio::test]
async fn late_gpus_are_registered_in_a_new_session_that_keeps_the_running_job() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let (found, gpus) = tokio::sync::watch::channel(Gpus::default());
    let _agent = Agent::changed(dir.path(), vec![node.address.clone()], |options| options.gpus = gpus);
    let gate = dir.path().join("gate");
    let job = format!("echo before; until [ -e {} ]; do sleep 0.01; done; echo after", gate.display());
    let running = cluster.run(script(&job)).await;
    cluster.until("the start", |seen| seen.started.get(&running).copied()).await;

    found.send_replace(Gpus { model: Some("Tesla T4".to_owned()), ..Gpus::named(&["0", "1"]) });
    cluster.until("another stream", |seen| seen.attaches.get(1).map(drop)).await;
    let [first, second] = cluster.seen.lock().registrations.clone().try_into().unwrap();
    assert_eq!((first.capacity.unwrap().gpu, second.capacity.unwrap().gpu), (0, 2));
    assert_eq!((first.labels.get("hodei.gpu"), second.labels["hodei.gpu"].as_str()), (None, "Tesla T4"));
    assert_ne!(second.session_id, first.session_id);
    assert_eq!((second.previous_session_id, second.adopted), (first.session_id, vec![running.to_wire()]));

    let mut job = script("echo $CUDA_VISIBLE_DEVICES");
    job.resources.get_or_insert_default().gpu = 2;
    assert_eq!(text(&cluster.complete_log(0, cluster.run(job).await).await.out), "0,1\n");
    std::fs::write(gate, "").unwrap();
    assert_eq!(text(&cluster.complete_log(0, running).await.out), "before\nafter\n");
}

#[tokio::test]
async fn a_cluster_that_was_restored_elsewhere_gives_no_more_orders() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let (restored, _old) = (Node::start(&cluster), Node::start(&cluster));
    cluster.restored.lock().extend([7, 0]);
    let agent = Agent::start(dir.path(), vec![restored.address.clone()]);
    cluster.result(cluster.run(script(":")).await).await;
    drop(restored);
    // An agent that is served opens one stream.
    let tries = |seen: &fake::Seen| seen.attaches.iter().filter(|(node, _)| *node == 1).count();
    let before = cluster.until("it leaves the old node", |seen| Some(tries(seen)).filter(|tries| *tries > 2)).await;
    drop(agent);
    let _next = Agent::start(dir.path(), Vec::new());
    cluster.until("the next process does, too", |seen| (tries(seen) > before + 2).then_some(())).await;
}

#[tokio::test]
async fn a_cancellation_ends_the_whole_group() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    // The shell and its child ignore SIGTERM. Where control groups are permitted, the child even has its own session.
    let key = cluster.run(script("trap '' TERM; sleep 600 & echo $!; wait; wait")).await;
    let child = printed_pid(&cluster, key).await;
    let session_id = cluster.seen.lock().registrations[0].session_id.clone();
    let cancel =
        CancelAttempt { attempt: Some(key.to_wire()), session_id, reason: "enough".into(), grace_period_ms: 50 };
    cluster.send(Kind::Cancel(cancel)).await;
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!((reason.kind.as_str(), reason.signal, reason.message.as_str()), ("cancelled", Some(9), "enough"));
    until_gone(child).await;
}

#[tokio::test]
async fn processes_that_a_job_leaves_behind_are_killed() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run(script("sleep 600 & echo $!")).await;
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!(reason.exit_code, Some(0));
    until_gone(printed_pid(&cluster, key).await).await;
}

#[tokio::test]
async fn a_timeout_is_reported_as_the_reason() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let mut job = script("trap 'echo caught; exit 3' TERM; echo begun; sleep 600 & wait");
    job.timeout_ms = 10_000;
    let key = cluster.run(job).await;
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!((reason.kind.as_str(), reason.deadline.as_str(), reason.exit_code), ("timeout", "timeout", Some(3)));
    assert_eq!(cluster.complete_log(0, key).await.out, b"begun\ncaught\n");
}

#[tokio::test]
async fn usage_includes_a_process_that_nobody_waited_for() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    // The orphan fills 64 MiB before it writes its first byte, which ends the job.
    let job = "(dd if=/dev/urandom bs=64M count=1 iflag=fullblock &) | head -c 1 > /dev/null";
    let key = cluster.run(script(job)).await;
    let result = cluster.result(key).await;
    let usage = result.usage.unwrap();
    assert!(result.ran_ms > Some(0));
    assert!((65_536..131_072).contains(&usage.peak_memory_kib) && usage.cpu_ms > 0, "{usage:?}");
}

#[tokio::test]
async fn the_peak_memory_is_that_of_all_processes_and_shared_pages_count_once() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let peak_mib = async |job: &str| {
        let key = cluster.run(script(job)).await;
        cluster.result(key).await.usage.unwrap().peak_memory_kib >> 10
    };
    // Each dd holds its 32 MiB until the reader is gone. The last one is an orphan.
    let holder = "dd if=/dev/zero bs=32M count=1 2> /dev/null | sleep 8 || true";
    let apart = peak_mib(&format!("{holder} & {holder} & ({holder} &); wait")).await;
    assert!((96..128).contains(&apart), "{apart}");
    // Subshells are forks, which share the variable.
    let fill = "printf -v held '%33554432s' ''";
    let alone = peak_mib(&format!("{fill}; sleep 1")).await;
    let shared = peak_mib(&format!("{fill}; for n in 1 2 3 4 5 6 7 8; do (sleep 4; true) & done; wait")).await;
    assert!(shared < 2 * alone, "{shared} MiB, and {alone} MiB without forks");
}

#[tokio::test]
async fn a_job_without_a_request_for_memory_is_the_first_victim_of_the_kernel() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let own: i32 = std::fs::read_to_string("/proc/self/oom_score_adj").unwrap().trim().parse().unwrap();
    for (memory_mb, score) in [(0, 1_000), (64, (own + 500).clamp(0, 1_000))] {
        let mut job = script(&format!("test $(cat /proc/self/oom_score_adj) = {score}"));
        job.resources.get_or_insert_default().memory_mb = memory_mb;
        let key = cluster.run(job).await;
        assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(0), "{memory_mb} MiB");
    }
}

#[tokio::test]
async fn a_job_that_cannot_start_has_a_reason() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let mut missing = shell("no-such-program", &[]);
    // The inherited PATH may have a directory that this user cannot search.
    missing.env.insert("PATH".into(), "/usr/bin:/bin".into());
    let mut nowhere = shell("true", &[]);
    nowhere.working_directory = "/does/not/exist".into();
    let mut no_directory = shell("no-such-program", &[]);
    no_directory.working_directory = "/etc/passwd/below".into();
    let mut stranger = shell("true", &[]);
    stranger.user = "nobody-of-that-name".into();
    let cases = [
        (missing, "not_found"),
        (shell("/etc/passwd", &[]), "not_permitted"),
        (script("#!/no/such/interpreter\n"), "not_found"),
        (nowhere, "no_directory"),
        (no_directory, "no_directory"),
        (stranger, "not_permitted"),
    ];
    for (spec, cause) in cases {
        let key = cluster.run(spec).await;
        let reason = cluster.result(key).await.reason.unwrap();
        assert_eq!((reason.kind.as_str(), reason.cause.as_str()), ("could_not_start", cause), "{}", reason.message);
        let named = cause != "no_directory" || reason.message.contains("working directory /");
        assert!(named, "{}", reason.message);
        assert!(!cluster.seen.lock().started.contains_key(&key));
    }
}

#[tokio::test]
async fn arguments_are_passed_as_given() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run(shell("printf", &["%s|", "a b", "$HOME", "*", ""])).await;
    assert_eq!(cluster.complete_log(0, key).await.out, b"a b|$HOME|*||");
}

#[tokio::test]
async fn without_extensions_an_attempt_is_killed_when_it_has_been_frozen_for_too_long() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let max_frozen = Some(SHORT_LEASE / 10);
    let _agent = Agent::changed(dir.path(), vec![node.address.clone()], |options| options.max_frozen = max_frozen);
    let key = cluster.run_for(script("sleep 600 & echo $!; wait"), SHORT_LEASE).await;
    let child = printed_pid(&cluster, key).await;
    // Only now, because the start may take longer than the lease.
    cluster.behaviour.lock().extends = false;
    let begun = Instant::now();
    let reason = cluster.result(key).await.reason.unwrap();
    assert_eq!(reason.kind, "worker_lost");
    assert!(begun.elapsed() < 2 * SHORT_LEASE);
    until_gone(child).await;
}

#[tokio::test]
async fn extensions_keep_an_attempt_alive_and_a_refusal_kills_it() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run_for(script("sleep 600 & echo $!; wait"), SHORT_LEASE).await;
    let child = printed_pid(&cluster, key).await;
    let begun = Instant::now();
    cluster.until("the time of one and a half leases", |_| (begun.elapsed() > SHORT_LEASE * 3 / 2).then_some(())).await;
    assert!(!cluster.seen.lock().results.contains_key(&key));
    cluster.behaviour.lock().refuses = true;
    cluster.send(Kind::KeepAlive(KeepAlive {})).await;
    assert_eq!(cluster.result(key).await.reason.unwrap().kind, "worker_lost");
    until_gone(child).await;
}

#[tokio::test]
async fn a_released_attempt_is_killed_and_forgotten_without_a_result() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run(script("sleep 600 & echo $!; wait")).await;
    let child = printed_pid(&cluster, key).await;
    cluster.send(Kind::Release(Release { attempt: Some(key.to_wire()), reason: "lost".into() })).await;
    until_gone(child).await;
    until_empty(&dir.path().join("attempts")).await;
    assert!(!cluster.seen.lock().results.contains_key(&key));
}

#[tokio::test]
async fn no_attempt_starts_twice_too_late_or_for_another_session() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::with(dir.path(), vec![node.address.clone()], 1, Duration::from_secs(60));
    let marks = dir.path().join("marks");
    let job = script(&format!("echo $$ >>{}", marks.display()));
    let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 5 };
    let run = cluster.request(key, job.clone(), Duration::from_secs(60)).await;
    let mut foreign = run.clone();
    foreign.session_id = "another".into();
    foreign.attempt = Some(AttemptKey { attempt: 2, ..key }.to_wire());
    let late = AttemptKey { attempt: 3, ..key };
    let too_late = cluster.request(late, job.clone(), Duration::from_millis(1)).await;
    let asked = Instant::now();
    while asked.elapsed() < Duration::from_millis(2) {
        tokio::task::yield_now().await;
    }
    let unknown = AttemptKey { attempt: 4, ..key };
    let mut baseless = cluster.request(unknown, job, Duration::from_secs(60)).await;
    baseless.heartbeat += 1_000;
    for request in [foreign, too_late, baseless, run.clone(), run.clone()] {
        cluster.send(Kind::RunJob(request)).await;
    }
    cluster.until("the attempt ends", |seen| seen.ended.contains(&key).then_some(())).await;
    cluster.send(Kind::RunJob(run)).await;
    let after = cluster.run(shell("true", &[])).await;
    cluster.until("the next job ends", |seen| seen.ended.contains(&after).then_some(())).await;
    assert_eq!(std::fs::read_to_string(&marks).unwrap().lines().count(), 1);
    let seen = cluster.seen.lock();
    assert_eq!(seen.declined.keys().copied().collect::<Vec<_>>(), [late, unknown]);
}

#[tokio::test]
async fn an_attempt_that_gets_no_slot_in_time_is_declined() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let impatient = |options: &mut hodei_agent::startup::serve::Options| {
        (options.capacity, options.capacity_wait) = (1, Duration::from_secs(1));
    };
    let _agent = Agent::changed(dir.path(), vec![node.address.clone()], impatient);
    let first = started(&cluster, cluster.run(script("exec sleep 600")).await).await;
    let late = cluster.run(shell("true", &[])).await;
    let reason = cluster.until("the attempt is declined", |seen| seen.declined.get(&late).cloned()).await;
    assert_eq!(reason, "timed out waiting for free capacity on the worker");
    signal(first, Signal::SIGKILL);
}

#[tokio::test]
async fn a_full_agent_queues_attempts_and_runs_no_more_than_its_capacity() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let mut agent = Agent::with(dir.path(), vec![node.address.clone()], 1, Duration::from_millis(100));
    let gate = dir.path().join("gate");
    let first = cluster.run(script(&format!("while [ ! -e {} ]; do sleep 0.01; done", gate.display()))).await;
    started(&cluster, first).await;
    let (cancelled, released) = (cluster.run(shell("true", &[])).await, cluster.run(shell("true", &[])).await);
    let session_id = cluster.seen.lock().registrations[0].session_id.clone();
    let cancel = CancelAttempt { attempt: Some(cancelled.to_wire()), session_id, ..CancelAttempt::default() };
    cluster.send(Kind::Cancel(cancel)).await;
    cluster.send(Kind::Release(Release { attempt: Some(released.to_wire()), reason: "taken back".into() })).await;
    for (key, why) in [(cancelled, "cancelled"), (released, "released")] {
        let reason = cluster.until("declined", |seen| seen.declined.get(&key).cloned()).await;
        assert!(reason.contains(why), "{reason}");
    }
    let next = cluster.run(script("exec sleep 600")).await;
    std::fs::write(gate, "").unwrap();
    started(&cluster, next).await;
    assert_eq!(cluster.seen.lock().started.len(), 2, "only two jobs have started");
    // When the agent is asked to end, it hands back the running attempt, declines the waiting one, and ends.
    let last = cluster.run(shell("true", &[])).await;
    let listed = |seen: &fake::Seen| seen.heartbeats.last()?.1.contains(&last).then_some(());
    cluster.until("a heartbeat with the waiting attempt", listed).await;
    agent.shutdown.send_modify(|count| *count += 1);
    assert_eq!(agent.ended().await, Ok(()));
    assert_eq!(cluster.result(next).await.reason.unwrap().kind, "worker_lost");
    let seen = cluster.seen.lock();
    assert_eq!(seen.declined[&last], "the agent is draining");
    assert!(seen.unregistered && seen.started.len() == 2);
}

#[tokio::test]
async fn attempts_that_waited_in_a_dead_agent_are_declined_at_once() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let start = || Agent::with(dir.path(), vec![node.address.clone()], 1, Duration::from_secs(60));
    let agent = start();
    let first = cluster.run(script("exec sleep 600")).await;
    started(&cluster, first).await;
    let mut waiting = Vec::new();
    for _ in 0..8 {
        waiting.push(cluster.run(shell("true", &[])).await);
    }
    let listed = |seen: &fake::Seen| (seen.heartbeats.last()?.1.len() == 9).then_some(());
    cluster.until("a heartbeat with all attempts", listed).await;
    drop(agent);
    let _agent = start();
    let all = |seen: &fake::Seen| waiting.iter().all(|key| seen.declined.contains_key(key)).then_some(());
    cluster.until("all waiting attempts are declined", all).await;
    let next = cluster.seen.lock().registrations[1].clone();
    assert_eq!((next.dead, next.adopted.len()), (Vec::new(), 9));
}

#[tokio::test]
async fn an_agent_announces_its_end_and_ends_without_an_answer() {
    let (cluster, dir) = (Cluster::new(Behaviour { silent: true, ..COOPERATIVE }), Dir::new());
    let node = Node::start(&cluster);
    let mut agent = Agent::with(dir.path(), vec![node.address.clone()], 4, Duration::from_secs(700));
    let key = cluster.run(script("sleep 0.2; exit 3")).await;
    agent.shutdown.send_modify(|count| *count += 1);
    let announced = cluster.until("the announcement", |seen| seen.announced.first().cloned()).await;
    let Some(Wish::Drain(drain)) = announced.wish else { panic!("{announced:?}") };
    assert_eq!((drain.deadline_ms, drain.requeue), (700_000, false));
    assert_eq!(announced.session_id, cluster.seen.lock().registrations[0].session_id);
    assert_eq!(agent.ended().await, Ok(()));
    assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(3));
    assert_eq!(cluster.seen.lock().announced.len(), 1);
}

#[tokio::test]
async fn a_result_is_delivered_again_after_a_restart() {
    let (cluster, dir) = (Cluster::new(Behaviour { ends: false, ..COOPERATIVE }), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let key = cluster.run(script("seq 1000; exit 3")).await;
    let before = cluster.complete_log(0, key).await;
    drop(agent);
    {
        let mut seen = cluster.seen.lock();
        seen.results.clear();
        seen.logs.clear();
    }
    cluster.behaviour.lock().ends = true;
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let after = cluster.complete_log(0, key).await;
    assert_eq!(after.out, before.out);
    assert_eq!(cluster.result(key).await.reason.unwrap().exit_code, Some(3));
    let (adopted, phases, sessions) = {
        let seen = cluster.seen.lock();
        let last = &seen.attaches.last().unwrap().1;
        (
            seen.registrations[1].adopted.clone(),
            last.attempts.iter().map(|status| (status.phase(), status.last_sequence)).collect::<Vec<_>>(),
            seen.registrations.iter().map(|r| r.session_id.clone()).collect::<Vec<_>>(),
        )
    };
    assert_eq!(adopted, [key.to_wire()]);
    assert_eq!(phases, [(Phase::Ended, 1_000)]);
    assert_ne!(sessions[0], sessions[1]);
    until_empty(&dir.path().join("attempts")).await;
}

#[tokio::test]
async fn the_output_of_short_jobs_needs_no_spool_and_survives_a_restart() {
    let (cluster, dir) = (Cluster::new(Behaviour { ends: false, ..COOPERATIVE }), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let mut keys = Vec::new();
    for number in 0..20 {
        keys.push(cluster.run(script(&format!("echo {number}; echo wrong >&2"))).await);
        cluster.complete_log(0, keys[number]).await;
    }
    // On a busy machine, every job may take so long to end that its lines are written before.
    let has_spool = |key: &AttemptKey| dir.path().join("attempts").join(key.dir_name()).exists();
    assert!(!keys.iter().all(has_spool) || !timing::is_enforced());
    drop(agent);
    cluster.seen.lock().logs.clear();
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    for (number, key) in keys.into_iter().enumerate() {
        let log = cluster.complete_log(0, key).await;
        assert_eq!((text(&log.out), text(&log.err)), (format!("{number}\n"), "wrong\n".to_owned()));
    }
}

#[tokio::test]
async fn two_hundred_thousand_lines_arrive_in_few_batches() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let line = "x".repeat(99);
    let begun = Instant::now();
    let key = cluster.run(shell("bash", &["-c", &format!("yes {line} | head -200000")])).await;
    let log = cluster.complete_log(0, key).await;
    println!("200,000 lines in {:?}, {} batches", begun.elapsed(), log.batches);
    assert_eq!((log.figures.lines, log.figures.bytes), (200_000, 20_000_000));
    assert!(log.batches <= 2_100, "{} messages", log.batches);
}

#[tokio::test]
async fn a_full_spool_drops_and_counts_output_if_the_job_allows_it() {
    let (cluster, dir) = (Cluster::new(Behaviour { durable: false, ..COOPERATIVE }), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let line = "x".repeat(9_999);
    let mut job = shell("bash", &["-c", &format!("yes {line} | head -10000")]);
    job.output_policy = OutputPolicy::Drop.into();
    let key = cluster.run(job).await;
    let figures = cluster.complete_log(0, key).await.figures;
    assert_eq!(figures.lines + figures.dropped, 10_000);
    assert!(figures.dropped > 2_000 && figures.bytes <= 66 << 20, "{figures:?}");
}

/// An unfinished line is a prompt, for example. In the figures it counts as one line, also if it is sent in two parts.
#[tokio::test]
async fn an_unfinished_line_is_shown_soon() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let asks = "printf 'Continue? '; while [ ! -e go ]; do sleep 0.05; done; echo yes; pwd";
    let key = cluster.run(script(&format!("pwd >&2; {asks}"))).await;
    cluster.until("the prompt", |seen| (seen.logs.get(&(0, key))?.out == b"Continue? ").then_some(())).await;
    let place = cluster.until("the directory", |seen| {
        let said = text(&seen.logs.get(&(0, key))?.err);
        (!said.is_empty()).then(|| said.trim().to_owned())
    });
    std::fs::write(std::path::Path::new(&place.await).join("go"), "").unwrap();
    let log = cluster.complete_log(0, key).await;
    assert!(text(&log.out).starts_with("Continue? yes\n/"), "{}", text(&log.out));
    assert_eq!((log.figures.lines, log.figures.last_sequence), (3, 4));
}

#[tokio::test]
async fn an_agent_started_by_a_provider_ends_when_it_has_no_jobs_and_no_nodes() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let mut agent = Agent::changed(dir.path(), vec![node.address.clone()], |options| {
        options.abandoned_after = Some(SHORT_LEASE / 2);
    });
    // The agent stays although it has no job, because it is connected to a node.
    let beats = |seen: &fake::Seen| (seen.heartbeats.len() >= 4).then_some(());
    cluster.until("four heartbeats without a job", beats).await;
    let key = cluster.run_for(script("sleep 600 & echo $!; wait"), SHORT_LEASE).await;
    let child = printed_pid(&cluster, key).await;
    cluster.behaviour.lock().ends = false;
    let left = Instant::now();
    drop(node);
    // Without a running job, only the lease of its undelivered result keeps the agent.
    signal(child, Signal::SIGKILL);
    let exit = agent.ended().await.unwrap_err();
    assert_eq!(exit.code, UNREACHABLE, "{exit}");
    assert!(left.elapsed() >= SHORT_LEASE, "the agent stays until the job's lease has run out");
}
