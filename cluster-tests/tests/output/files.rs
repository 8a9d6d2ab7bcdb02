//! Files go into jobs and come out of them, whatever dies meanwhile.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{
    Cluster,
    cluster::SETTLE_TIMEOUT,
    disk::{self, Disk},
    failpoints::Failpoints,
    wait,
};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use tokio::time::sleep;

/// Where a node dies in a transfer.
pub const NODE_SITES: [&str; 3] = ["bundle::chunk-received", "bundle::before-commit", "bundle::chunk-sent"];
/// Where an agent does.
pub const AGENT_SITES: [&str; 3] = ["inputs::chunk-received", "outputs::before-upload", "outputs::before-result"];
const MIB: usize = 1 << 20;
/// A whole bundle, and one in parts.
const BUNDLE_SIZES_MIB: [usize; 2] = [2, 9];
const ROUND_TRIP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Writes bytes that do not compress, and returns them.
pub(super) fn write_random(path: &Path, len: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    fs::write(path, &bytes).unwrap();
    bytes
}

#[track_caller]
pub(super) fn assert_content(path: &Path, wanted: &[u8]) {
    let found = fs::read(path).unwrap();
    assert!(found == wanted, "{} differs: {} bytes instead of {}", path.display(), found.len(), wanted.len());
}

/// Nodes and an agent, all with failpoints.
pub(super) async fn mortal_cluster(nodes: usize) -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.failpoints = Some(cluster.dir().to_owned());
    let first = cluster.prepare();
    cluster.nodes[first].start(&["init"]).await;
    while cluster.nodes.len() < nodes {
        cluster.join().await;
    }
    cluster.wait_healthy(nodes).await;
    cluster.agent(&[0], &[]).await;
    cluster
}

#[tokio::test]
async fn a_directory_goes_there_and_results_come_back_although_any_node_is_lost() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &[]).await;
    let (project, key) = (cluster.dir().join("project"), cluster.agents[0].data.join("pki/key.pem"));
    fs::create_dir_all(project.join("empty")).unwrap();
    let data = write_random(&project.join("data"), 2 * MIB, 1);
    fs::create_dir(project.join(".git")).unwrap();
    fs::write(project.join(".gitignore"), "*.o\n").unwrap();
    fs::write(project.join("stale.o"), "").unwrap();
    symlink("data", project.join("link")).unwrap();
    let script = format!("#!/bin/sh\nls -A; mkdir dist; cp -a data link empty dist; ln -s {} dist/key", key.display());
    fs::write(project.join("build"), script).unwrap();
    fs::set_permissions(project.join("build"), fs::Permissions::from_mode(0o755)).unwrap();

    let run = ["job", "run", "--name", "big", "--send", "project", "--output-file", "dist/*", "--fetch", "out"];
    let listed = cluster.cli().ok(&[&run[..], &["--", "./build"]].concat()).await;
    assert_eq!(listed, ".gitignore\nbuild\ndata\nempty\nlink");
    let dist = cluster.dir().join("out/dist");
    assert_content(&dist.join("link"), &data);
    assert_eq!(fs::read_link(dist.join("key")).unwrap(), key, "the link comes back, not the content");
    assert!(dist.join("empty").is_dir());
    let modified = |path: &Path| fs::metadata(path).unwrap().modified().unwrap();
    assert_eq!(modified(&dist.join("data")), modified(&project.join("data")));
    let sweep = ["job", "run", "--name", "small", "--array", "1-3", "--output-file", "n", "--", "sh", "-c"];
    cluster.cli().ok(&[&sweep[..], &["echo $HODEI_TASK_ID > n"]].concat()).await;

    for lost in 0..3 {
        cluster.nodes[lost].kill();
        cluster.leader().await;
        let (cli, to) = (cluster.cli(), format!("without-{lost}"));
        cli.ok(&["job", "download", "big", "--to", &to]).await;
        cli.ok(&["job", "download", "big", "--inputs", "--to", &to]).await;
        cli.ok(&["job", "download", "small", "--to", &to]).await;
        let to = cluster.dir().join(to);
        assert_content(&to.join("dist/data"), &data);
        assert_content(&to.join("data"), &data);
        assert_content(&to.join("3/n"), b"3\n");
        cluster.nodes[lost].restart().await;
        cluster.wait_healthy(3).await;
    }
}

#[tokio::test]
async fn small_outputs_outlive_their_gateway_and_their_agent_from_the_end_of_their_job_on() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &[]).await;
    cluster.cli().ok(&["job", "run", "--name", "small", "--output-file", "n", "--", "sh", "-c", "echo 7 > n"]).await;
    cluster.nodes[0].kill();
    cluster.agents[0].kill();
    cluster.leader().await;
    cluster.cli().ok(&["job", "download", "small", "--to", "out"]).await;
    assert_content(&cluster.dir().join("out/n"), b"7\n");
}

#[tokio::test]
async fn a_failed_job_has_outputs_and_a_missing_output_fails_a_job() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let run = async |options: &[&str], script: &str| {
        let head = ["job", "run", "--output-file", "report", "--fetch", "out"];
        cluster.cli().run(&[&head, options, &["--", "sh", "-c", script]].concat()).await
    };
    run(&[], "echo failed > report; exit 7").await.expect(7);
    assert_content(&cluster.dir().join("out/report"), b"failed\n");
    let missing = run(&[], "true").await;
    assert!(missing.code != 0 && missing.stderr.contains("report"), "{missing:?}");
    let job = cluster.job("last").await;
    assert!(job["state"] == "Failed" && job["reason"]["kind"] == "outputs_missing" && job["exit_code"] == 0, "{job}");
}

#[tokio::test]
async fn a_download_right_after_a_cancel_has_what_the_job_saves_as_it_stops() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    let script = "trap 'sleep 1; echo last > model; exit' TERM; echo begun; while :; do sleep 0.1; done";
    for (options, file) in [(&[][..], "out/model"), (&["--array", "1-1"], "out/1/model")] {
        let job = cluster.submit(&[options, &["--output-file", "model"]].concat(), &["sh", "-c", script]).await;
        let has_begun = || async { cli.run(&["job", "logs", &job]).await.text().contains("begun") };
        wait::until_true("the job has set its trap", ROUND_TRIP_TIMEOUT, has_begun).await;
        cli.ok(&["job", "cancel", &job]).await;
        cli.run(&["job", "download", &job, "--to", "out"]).await;
        assert_content(&cluster.dir().join(file), b"last\n");
        assert_eq!(cluster.job(&job).await["state"], "Cancelled");
    }
}

#[tokio::test]
async fn a_download_warns_unless_a_stopped_job_has_exited_by_itself() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    for (on_term, timeout, warning) in [
        ("exit", "1h", ""),
        ("", "1h", "was killed after its grace period"),
        ("-", "1h", "was stopped by a signal"),
        ("", "1s", "timed out"),
    ] {
        let script = format!("trap '{on_term}' TERM; touch model; echo begun; while :; do sleep 0.1; done");
        let grace_period = if on_term.is_empty() { "1s" } else { "1m" };
        let options = ["--output-file", "model", "--grace-period", grace_period, "--timeout", timeout];
        let job = cluster.submit(&options, &["sh", "-c", &script]).await;
        let has_begun = || async { cli.run(&["job", "logs", &job]).await.text().contains("begun") };
        wait::until_true("the job has set its trap", ROUND_TRIP_TIMEOUT, has_begun).await;
        if timeout == "1h" {
            cli.ok(&["job", "cancel", &job]).await;
        }
        cli.run(&["job", "wait", &job]).await;
        let said = cli.run(&["job", "download", &job, "--to", "out"]).await.expect(0).stderr;
        assert!(said.contains(warning) && said.contains("warning") != warning.is_empty(), "{on_term:?}: {said}");
    }
}

/// The second task fails until the file `mended` exists.
const SWEEP: &str = r#"
name = "sweep"
params.dir = {type = "string"}
defaults.env.DIR = "${params.dir}"

[jobs.fit]
array = {count = 3}
run = 'echo $HODEI_TASK_ID >> "$DIR/runs"; echo $(cat seed) $HODEI_TASK_ID > result; [ $HODEI_TASK_ID != 2 ] || [ -e "$DIR/mended" ]'
outputs = ["result"]

[jobs.collect]
inputs = [{job = "fit", to = "results"}]
run = "cat results/*/result > all"
outputs = ["all"]
"#;

#[tokio::test]
async fn a_retry_keeps_its_inputs_and_a_later_job_collects_the_outputs_of_both_runs() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let (cli, dir) = (cluster.cli(), cluster.dir());
    fs::write(dir.join("sweep.toml"), SWEEP).unwrap();
    fs::write(dir.join("seed"), "s").unwrap();
    let param = format!("dir={}", dir.display());
    cli.run(&["pipeline", "run", "-f", "sweep.toml", "--param", &param, "--input-file", "seed"]).await.expect(1);
    fs::remove_file(dir.join("seed")).unwrap();
    fs::write(dir.join("mended"), "").unwrap();
    cli.ok(&["pipeline", "retry", "sweep", "--fetch", "out"]).await;
    assert_content(&dir.join("out/collect/all"), b"s 1\ns 2\ns 3\n");
    assert_content(&dir.join("out/fit/1/result"), b"s 1\n");
    assert_eq!(fs::read_to_string(dir.join("runs")).unwrap().lines().count(), 4);
}

#[tokio::test]
async fn a_task_gets_only_its_own_part_of_an_upload() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let project = cluster.dir().join("project");
    fs::create_dir_all(project.join(".hodei-tasks/10")).unwrap();
    for name in ["all", ".hodei-tasks/1", ".hodei-tasks/10/part", ".hodei-tasks/2"] {
        fs::write(project.join(name), "").unwrap();
    }
    let (cli, list) = (cluster.cli(), ["--send", "project", "--", "sh", "-c", "find . -type f | LC_ALL=C sort"]);
    cli.ok(&[&["job", "run", "--array", "1,10,11"], &list[..]].concat()).await;
    for (task, files) in [("1", "./.hodei-tasks/1\n./all"), ("10", "./.hodei-tasks/10/part\n./all"), ("11", "./all")] {
        assert_eq!(cli.ok(&["job", "logs", "-f", "last", "--task", task]).await, files);
    }
    assert_eq!(
        cli.ok(&[&["job", "run"], &list[..]].concat()).await.lines().count(),
        4,
        "a job that is no task gets all"
    );
}

/// Runs a job that copies its input to its output, while the first of these processes to reach `site` dies there. Checks that
/// the job runs once, and that the bytes come back.
async fn round_trip(cluster: &mut Cluster, mortals: &[Failpoints], site: &str, mib: usize) {
    let (dir, name) = (cluster.dir().to_owned(), format!("{}-{mib}", site.replace("::", "-")));
    let data = write_random(&dir.join("data"), mib * MIB, name.bytes().map(u64::from).sum());
    for mortal in mortals {
        mortal.arm(site, u32::from(site.contains("chunk")));
    }
    let script = format!("echo ran >> {}/{name}.runs; cp data copy", dir.display());
    let run = ["job", "run", "--input-file", "data", "--output-file", "copy", "--fetch", &name, "--", "sh", "-c"];
    let mut client = cluster.cli().request_timeout(ROUND_TRIP_TIMEOUT).spawn(&name, &[&run[..], &[&script]].concat());
    wait::until_true(site, ROUND_TRIP_TIMEOUT, || async { mortals.iter().any(|it| it.ended_at(site) > 0) }).await;
    for mortal in mortals {
        mortal.disarm(site);
    }
    // The transfer may have reached the next node before that was disarmed.
    let deadline = Instant::now() + ROUND_TRIP_TIMEOUT;
    while !client.is_gone() {
        assert!(Instant::now() < deadline, "{site}: {}", client.stderr_text());
        restart_the_dead(cluster);
        sleep(POLL_INTERVAL).await;
    }
    restart_the_dead(cluster);
    assert!(client.exit(ROUND_TRIP_TIMEOUT).await.success(), "{site}: {}", client.stderr_text());
    assert_content(&dir.join(&name).join("copy"), &data);
    assert_content(&dir.join(format!("{name}.runs")), b"ran\n");
}

fn restart_the_dead(cluster: &mut Cluster) {
    for node in &mut cluster.nodes {
        if node.process().is_gone() {
            node.kill();
            node.launch(&["run"]);
        }
    }
    if cluster.agents[0].process().is_gone() {
        cluster.agents[0].kill();
        cluster.agents[0].start();
    }
}

#[tokio::test]
async fn transfers_go_on_when_a_node_dies_in_them() {
    let mut cluster = mortal_cluster(3).await;
    let mortals: Vec<_> = cluster.nodes.iter().filter_map(|node| node.failpoints.clone()).collect();
    for site in NODE_SITES {
        for mib in BUNDLE_SIZES_MIB {
            round_trip(&mut cluster, &mortals, site, mib).await;
            cluster.wait_healthy(3).await;
        }
    }
}

#[tokio::test]
async fn a_job_runs_once_when_its_agent_dies_in_a_transfer() {
    let mut cluster = mortal_cluster(1).await;
    let mortals = [cluster.agents[0].failpoints.clone().unwrap()];
    for site in AGENT_SITES {
        for mib in BUNDLE_SIZES_MIB {
            round_trip(&mut cluster, &mortals, site, mib).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn uploads_go_past_a_full_disk_or_are_refused() {
    disk::mount_apart();
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(dir.path(), "disk", 256);
    let places = [dir.path().join("first"), disk.path().join("data"), dir.path().join("third")];
    let mut cluster = Cluster::start_on(places.to_vec()).await;
    cluster.lead(0).await;
    disk::fill(&disk.path().join("filler")).unwrap();
    let addresses = [1, 0, 2].map(|node| cluster.nodes[node].address.to_string());
    let cli = cluster.cli().at(addresses);
    let submit = ["job", "submit", "--input-file", "data", "--", "true"];
    write_random(&cluster.dir().join("data"), 2 * MIB, 1);
    cli.ok(&submit).await;

    cluster.nodes[2].kill();
    write_random(&cluster.dir().join("data"), 2 * MIB, 2);
    let refused = cli.run(&submit).await;
    assert!(refused.code != 0 && refused.stderr.contains("disk"), "{refused:?}");

    // The majority needs the full node now, which would stop at the end of its log's segment.
    let plain = || cli.run(&["job", "submit", "--", "true"]);
    let is_refused = || async { plain().await.stderr.contains("disk space is short") };
    wait::until_true("new work is refused", SETTLE_TIMEOUT, is_refused).await;
    disk::empty(&disk.path().join("filler"));
    wait::until_true("new work is accepted", SETTLE_TIMEOUT, || async { plain().await.code == 0 }).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_waits_for_a_worker_with_room_for_its_input_and_the_bundle() {
    disk::mount_apart();
    let mut cluster = Cluster::start(1).await;
    let disk = Disk::in_memory(cluster.dir(), "disk", 100);
    let token = cluster.token("agent").await;
    let small = cluster.prepare_agent(&uuid::Uuid::now_v7().to_string(), &[0], &["--token", &token]);
    cluster.agents[small].data = disk.path().join("agent");
    cluster.start_agent(small).await;
    write_random(&cluster.dir().join("data"), 60 * MIB, 1);
    let job = cluster.cli().ok(&["job", "submit", "--input-file", "data", "--output", "quiet", "--", "true"]).await;
    assert!(cluster.cli().ok(&["job", "explain", &job]).await.contains("storage"));
    cluster.agent(&[0], &[]).await;
    cluster.cli().ok(&["job", "wait", &job]).await;
    assert_eq!(cluster.cli().json(&["job", "get", &job]).await["attempt"], 1);
    drop(cluster);
}
