//! Checks an agent that has no file descriptors left when its jobs exit.

use std::{env, fs, path::Path, process::Command};

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::{
    fake::{script, started, until_true},
    files::{World, keeping},
};

/// Set in the process that runs the test. It needs its own, because the limit applies to all threads.
const IS_ALONE: &str = "HODEI_TEST_IS_ALONE";

#[tokio::test]
async fn jobs_that_exit_during_a_shortage_succeed_with_their_values_and_outputs() {
    if env::var_os(IS_ALONE).is_none() {
        let name = "shortage::jobs_that_exit_during_a_shortage_succeed_with_their_values_and_outputs";
        let alone = Command::new(env::current_exe().unwrap()).args(["--exact", name]).env(IS_ALONE, "1").output();
        let printed = String::from_utf8(alone.unwrap().stdout).unwrap();
        assert!(printed.contains("1 passed"), "{printed}");
        return;
    }

    let mut world = World::without_agent(1);
    world.start_agent_with(|options| options.capacity = 3);
    let cluster = &world.cluster;
    let gate = world.dir.path().join("gate");
    let gated = |command: &str| script(&format!("until [ -e {} ]; do sleep 0.01; done; {command}", gate.display()));
    let silent = cluster.run(gated("true")).await;
    let with_value = cluster.run(gated("echo a=1 >$HODEI_VALUES")).await;
    let with_output = cluster.run(keeping(&["a"], gated("echo 1 >a"))).await;
    let mut pids = Vec::new();
    for key in [silent, with_value, with_output] {
        pids.push(started(cluster, key).await);
    }

    // The shortage lasts until the jobs have exited, and the agent has had two heartbeats' time to notice.
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, 3, hard).unwrap();
    fs::create_dir(&gate).unwrap();
    until_true("the jobs have exited", || pids.iter().all(|pid| !Path::new(&format!("/proc/{pid}")).exists())).await;
    let heartbeats = cluster.seen.lock().heartbeats.len();
    cluster.until("two heartbeats", |seen| (seen.heartbeats.len() >= heartbeats + 2).then_some(())).await;
    setrlimit(Resource::RLIMIT_NOFILE, soft, hard).unwrap();

    for (key, outputs) in [(silent, Vec::new()), (with_value, Vec::new()), (with_output, vec!["a: 1".to_owned()])] {
        assert_eq!(world.end(key).await, ("exited".to_owned(), String::new(), outputs));
    }
    assert_eq!(cluster.result(with_value).await.values["a"], "1");
}
