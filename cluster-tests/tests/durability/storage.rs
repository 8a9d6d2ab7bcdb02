//! Power cuts, full disks and damaged files lose nothing that was acknowledged.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use cluster_tests::{
    Cluster,
    client::STDOUT,
    disk::{self, Disk},
    submitters::{Submitters, check_submissions},
    wait,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs root"]
fn a_power_cut_takes_what_was_not_synced_and_nothing_else() {
    disk::mount_apart();
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(dir.path(), "disk", 64);
    let (kept, lost) = (disk.path().join("kept"), disk.path().join("lost"));
    fs::write(&kept, "synced").unwrap();
    fs::File::open(&kept).unwrap().sync_all().unwrap();
    fs::File::open(disk.path()).unwrap().sync_all().unwrap();
    fs::write(&lost, "not synced").unwrap();
    disk.cut_power();
    disk.restore_power();
    assert_eq!(fs::read_to_string(&kept).unwrap(), "synced");
    assert!(fs::read(&lost).map_or(true, |bytes| bytes.is_empty()), "data that was not synced is lost");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_power_cut_of_all_nodes_at_once_loses_nothing_that_was_acknowledged() {
    disk::mount_apart();
    // Declared before the cluster, so that it is unmounted after all processes have ended.
    let dir = tempfile::tempdir().unwrap();
    let disks: Vec<_> = (1..=3).map(|i| Disk::new(dir.path(), &format!("disk{i}"), 512)).collect();
    let mut cluster = Cluster::start_on(disks.iter().map(|disk| disk.path().join("data")).collect()).await;

    let submitters = Submitters::start(&cluster, 6);
    for _ in 0..5 {
        submitters.wait_for(100).await;
        cut_power(&mut cluster, &disks).await;
    }
    let field = submitters.stop().await;
    check_submissions(&cluster, &field).await;
}

/// The agent forgets each log that is acknowledged. Every fifth one moves from a segment to a file of its own.
#[tokio::test]
#[ignore = "needs root"]
async fn a_power_cut_of_all_nodes_loses_no_small_log() {
    disk::mount_apart();
    let dir = tempfile::tempdir().unwrap();
    let disks: Vec<_> = (1..=3).map(|i| Disk::new(dir.path(), &format!("disk{i}"), 512)).collect();
    let mut cluster = Cluster::start_on(disks.iter().map(|disk| disk.path().join("data")).collect()).await;
    cluster.agent(&[0, 1, 2], &["--capacity", "2"]).await;
    let task = "echo first; sleep 0.05; [ $((HODEI_TASK_ID % 5)) != 0 ] || printf '%20000s\\n' long";
    let array = cluster.submit(&["--array", "1-100"], &["sh", "-c", task]).await;
    for succeeded in [20, 50] {
        cluster.wait_job(&array, "tasks end", |job| job["array"]["succeeded"].as_u64() >= Some(succeeded)).await;
        cut_power(&mut cluster, &disks).await;
    }
    cluster.wait_state(&array, "Succeeded").await;
    let read = cluster.cli().run(&["job", "logs", "-f", &array]).await.expect(0);
    let found: BTreeSet<_> = read.text().lines().map(str::to_owned).collect();
    let long = (5..=100).step_by(5).map(|task| format!("{task} | {:>20000}", "long"));
    let expected: BTreeSet<_> = (1..=100).map(|task| format!("{task} | first")).chain(long).collect();
    assert!(found == expected, "{} of {} lines: {}", found.len(), expected.len(), read.stderr);
    assert!(cluster.nodes.iter().any(|node| node.data.join("logs/segments").exists()));
}

/// Cuts the power of all nodes at once, and starts them again.
async fn cut_power(cluster: &mut Cluster, disks: &[Disk]) {
    for disk in disks {
        disk.cut_power();
    }
    for node in &mut cluster.nodes {
        node.kill();
    }
    for disk in disks {
        disk.restore_power();
    }
    for node in &mut cluster.nodes {
        node.launch(&["run"]);
    }
    for node in &mut cluster.nodes {
        node.process().ready(WAIT_TIMEOUT).await;
    }
    cluster.wait_healthy(3).await;
}

/// A job whose last lines do not fit on the disk of its gateway, which is the second node.
struct OverflowingJob {
    agent: usize,
    /// The id of the agent's gateway when the disk was filled.
    gateway: u64,
    job: String,
    filler: PathBuf,
    log: String,
}

impl OverflowingJob {
    async fn of(cluster: &mut Cluster, gateways: &[usize], dir: &Path, disk: &Disk) -> Self {
        let agent = cluster.agent(gateways, &[]).await;
        let (gate, filler) = (dir.join("gate"), disk.path().join("filler"));
        let script = format!("echo 0; while [ ! -e {} ]; do sleep 0.02; done; seq -f %0200.f 50", gate.display());
        let job = cluster.submit(&[], &["bash", "-c", &script]).await;
        // The next lines are one batch, which does not fit into the first block of the file.
        let began = || async { cluster.cli().run(&["job", "logs", &job]).await.text() == "0" };
        wait::until_true("the first line is there", WAIT_TIMEOUT, began).await;
        let row = cluster.wait_worker(&cluster.agents[agent].worker, |row| row["gateway"].is_u64()).await;
        let gateway = row["gateway"].as_u64().unwrap();
        disk::fill(&filler).expect("a disk can be filled");
        fs::write(&gate, "").expect("a gate can be opened");
        cluster.wait_state(&job, "Succeeded").await;
        let lines: String = (1..=50).map(|line| format!("{line:0200}\n")).collect();
        Self { agent, gateway, job, filler, log: format!("0\n{lines}") }
    }

    /// Waits until the third node has the whole log, and the agent has forgotten the attempt.
    async fn is_whole_in_the_end(&self, cluster: &Cluster) {
        let log = tokio::time::timeout(WAIT_TIMEOUT, cluster.client(2).follow(&self.job)).await;
        let log = log.expect("the log ends in time").expect("a log can be followed");
        let lines = log.bytes(STDOUT);
        assert!(lines == self.log.as_bytes(), "{} of {} bytes", lines.len(), self.log.len());
        let attempts = cluster.agents[self.agent].data.join("attempts");
        let forgotten = || async { fs::read_dir(&attempts).expect("an agent has attempts").next().is_none() };
        wait::until_true("the agent has forgotten the attempt, because the log is durable", WAIT_TIMEOUT, forgotten)
            .await;
    }
}

/// Three nodes. The second one has a small disk of its own. Fields are dropped in this order: processes first.
struct SmallDiskCluster {
    cluster: Cluster,
    disk: Disk,
    dir: tempfile::TempDir,
}

impl SmallDiskCluster {
    async fn new() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = Disk::new(dir.path(), "disk", 256);
        let places = [dir.path().join("first"), disk.path().join("data"), dir.path().join("third")];
        Self { cluster: Cluster::start_on(places.to_vec()).await, disk, dir }
    }

    async fn short(&mut self, gateways: &[usize]) -> OverflowingJob {
        OverflowingJob::of(&mut self.cluster, gateways, self.dir.path(), &self.disk).await
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_last_lines_of_a_log_are_stored_when_a_full_disk_has_space_again() {
    disk::mount_apart();
    let mut small = SmallDiskCluster::new().await;
    let short = small.short(&[1]).await;
    fs::remove_file(&short.filler).unwrap();
    short.is_whole_in_the_end(&small.cluster).await;
}

/// The jobs of the agent continue, and their output can be read, because another gateway has space.
#[tokio::test]
#[ignore = "needs root"]
async fn an_agent_leaves_a_gateway_whose_disk_is_full() {
    disk::mount_apart();
    let mut small = SmallDiskCluster::new().await;
    small.cluster.lead(0).await;
    let agent = small.cluster.agent(&[1, 0], &[]).await;
    let cluster = &small.cluster;
    let counting = "for ((i = 1; ; i++)); do echo line $i; sleep 0.01; done";
    let job = cluster.submit(&["--lost-after", "10s"], &["bash", "-c", counting]).await;
    let read = cluster.cli_at(2).spawn("logs", &["job", "logs", "-f", &job]);
    wait::until_true("some of the job's lines", WAIT_TIMEOUT, || async { read.stdout().len() > 1_000 }).await;
    disk::fill(&small.disk.path().join("filler")).expect("a disk can be filled");
    let before = read.stdout().len();
    let full = cluster.id_of(1).await;
    cluster.wait_worker(&cluster.agents[agent].worker, |row| !row["gateway"].is_null() && row["gateway"] != full).await;
    // More lines than can have been on their way.
    wait::until_true("lines that another gateway forwards", WAIT_TIMEOUT, || async {
        read.stdout().len() > before + 5_000
    })
    .await;
    let row = cluster.wait_worker(&cluster.agents[agent].worker, |row| !row["gateway"].is_null()).await;
    assert_ne!(row["gateway"], full, "{row}");
    assert_eq!(cluster.job(&job).await["attempt"], 1);
    let text = read.stdout_text();
    let whole: Vec<_> = text.rsplit_once('\n').unwrap().0.lines().collect();
    let expected: Vec<_> = (1..=whole.len()).map(|i| format!("line {i}")).collect();
    assert_eq!(whole, expected);
}

/// Its disk has room, but its logs may not take more of it.
#[tokio::test]
async fn an_agent_leaves_a_gateway_whose_logs_take_too_much() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(0).await;
    cluster.agent(&[1], &[]).await;
    let job = cluster.submit(&[], &["sh", "-c", "yes 0123456789 | head -c 3000000"]).await;
    cluster.wait_state(&job, "Succeeded").await;
    // The result may reach the node before most of the output does.
    let attempts = cluster.agents[0].data.join("attempts");
    let forgotten = || async { fs::read_dir(&attempts).expect("an agent has attempts").next().is_none() };
    wait::until_true("the node has the whole log", WAIT_TIMEOUT, forgotten).await;
    let config = cluster.dir().join("small.toml");
    fs::write(&config, "log_space = \"1M\"\n").unwrap();
    cluster.nodes[1].env.push(("HODEI_CONFIG".to_owned(), config.to_str().unwrap().to_owned()));
    cluster.nodes[1].stop().await;
    cluster.nodes[1].restart().await;
    let agent = cluster.agent(&[1], &[]).await;
    let full = cluster.id_of(1).await;
    cluster.wait_worker(&cluster.agents[agent].worker, |row| !row["gateway"].is_null() && row["gateway"] != full).await;
    let said = cluster.nodes[1].stderr();
    assert!(said.contains("the logs take too much of this node's disk"), "{said}");
}

/// The result is already known. The only news is that the rest of the log is on another node.
#[tokio::test]
#[ignore = "needs root"]
async fn the_last_lines_of_a_log_go_to_another_node_if_the_disk_is_full() {
    disk::mount_apart();
    let mut small = SmallDiskCluster::new().await;
    small.cluster.lead(0).await;
    let short = small.short(&[1]).await;
    let cluster = &mut small.cluster;
    let worker = cluster.agents[short.agent].worker.clone();
    // At once, because after a few seconds the node sends the agent away by itself.
    cluster.nodes[1].freeze();
    assert_eq!(short.gateway, cluster.id_of(1).await, "the full disk is that of the gateway");
    cluster.wait_worker(&worker, |row| !row["gateway"].is_null() && row["gateway"] != short.gateway).await;
    fs::remove_file(&short.filler).unwrap();
    cluster.nodes[1].thaw();
    short.is_whole_in_the_end(cluster).await;
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let mut found = Vec::new();
    for entry in entries.filter_map(Result::ok) {
        let path = entry.path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

#[tokio::test]
async fn a_damaged_log_is_repaired_or_refused_and_the_others_go_on() {
    let mut cluster = Cluster::start(3).await;
    let submitters = Submitters::start(&cluster, 4);
    submitters.wait_for(300).await;
    let victim = (cluster.leader().await + 1) % 3;
    cluster.nodes[victim].stop().await;

    // Flip a bit in the first half of the written part of the log.
    let wal = files(&cluster.nodes[victim].data.join("wal"));
    let largest = wal.iter().max_by_key(|path| fs::metadata(path).map_or(0, |meta| meta.len())).unwrap();
    let mut bytes = fs::read(largest).unwrap();
    let written = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    let at = SmallRng::seed_from_u64(42).random_range(written / 4..written / 2);
    bytes[at] ^= 0x10;
    fs::write(largest, bytes).unwrap();

    cluster.nodes[victim].launch(&["run"]);
    // The node must not serve damaged data. It ends with an error code, does not serve, or has repaired itself.
    let cli = cluster.cli_at(victim).request_timeout(Duration::from_secs(2));
    let refused = {
        let process = cluster.nodes[victim].process();
        wait::until("the damaged node ends or answers", WAIT_TIMEOUT, || {
            let gone = process.is_gone();
            let cli = cli.clone();
            async move { if gone { Some(true) } else { (cli.run(&["job", "list"]).await.code == 0).then_some(false) } }
        })
        .await
    };
    if refused {
        let said = cluster.nodes[victim].process().stderr_text();
        assert!(said.contains("HODEI-"), "no error code: {said}");
        cluster.nodes[victim].kill();
    }
    submitters.wait_for(100).await;
    let field = submitters.stop().await;
    check_submissions(&cluster, &field).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_single_node_outlasts_a_disk_that_another_program_fills() {
    disk::mount_apart();
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(dir.path(), "disk", 64);
    // With failpoints, segments are small and snapshots frequent.
    let cluster = Cluster::start_with([disk.path().join("data")], |node, data| {
        node.data = data;
        node.die_by(Some(dir.path()));
    })
    .await;
    let before = cluster.submit(&[], &["true"]).await;
    let filler = disk.path().join("filler");
    disk::fill(&filler).unwrap();
    let (cli, value) = (cluster.cli().request_timeout(Duration::from_secs(2)), "x".repeat(30_000));
    wait::until_true("the log has no room", WAIT_TIMEOUT, || async {
        cli.run_with_input(&["secret", "put", "s"], Some(&value)).await;
        cluster.nodes[0].stderr().contains("the disk is full")
    })
    .await;
    disk::empty(&filler);
    let takes_jobs = || async { cli.run(&["job", "submit", "--", "true"]).await.code == 0 };
    wait::until_true("the node takes jobs", WAIT_TIMEOUT, takes_jobs).await;
    assert_eq!(cluster.job(&before).await["state"], "Pending");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_node_that_starts_on_a_full_disk_waits_for_space() {
    disk::mount_apart();
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(dir.path(), "disk", 128);
    let mut cluster = Cluster::start_on(vec![disk.path().join("data")]).await;
    let job = cluster.submit(&[], &["true"]).await;
    cluster.nodes[0].stop().await;
    let filler = disk.path().join("filler");
    disk::fill(&filler).unwrap();
    cluster.nodes[0].launch(&["run"]);
    let waits = || async { cluster.nodes[0].stderr().contains("the node starts as soon as") };
    wait::until_true("the node says that it waits", WAIT_TIMEOUT, waits).await;
    disk::empty(&filler);
    let knows_job = || async { cluster.cli().run(&["job", "get", &job]).await.code == 0 };
    wait::until_true("the node serves", WAIT_TIMEOUT, knows_job).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_log_that_would_fill_the_disk_is_held_back_and_other_jobs_keep_lines_and_files() {
    disk::mount_apart();
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(dir.path(), "disk", 256);
    let mut cluster = Cluster::start_on(vec![disk.path().join("data")]).await;
    cluster.agent(&[0], &[]).await;
    let printer = cluster.submit(&["--name", "loop"], &["base64", "-w", "30000", "/dev/zero"]).await;
    let is_held = || async { cluster.job(&printer).await["log_held_back"] == true };
    wait::until_true("the log is held back", 4 * WAIT_TIMEOUT, is_held).await;
    let cli = cluster.cli();
    assert!(cli.ok(&["job", "get", &printer]).await.contains("held back"));
    let script = "seq 20000; head -c 2M /dev/urandom > result";
    let printed = cli.ok(&["job", "run", "--output-file", "result", "--fetch", "out", "--", "sh", "-c", script]).await;
    assert_eq!(printed.lines().count(), 20_000);
    assert_eq!(fs::metadata(cluster.dir().join("out/result")).unwrap().len(), 2 << 20);
    let is_named = || async { cli.run(&["doctor"]).await.text().contains("(loop), with ") };
    wait::until_true("doctor names the job", WAIT_TIMEOUT, is_named).await;

    let read = cli.run(&["job", "logs", &printer, "--tail", "1"]).await;
    assert!(read.stderr.contains("is incomplete"), "{}", read.stderr);

    // The worker cannot leave with the rest of the log.
    let worker = &cluster.agents[0].worker;
    cli.ok(&["job", "cancel", &printer]).await;
    cluster.wait_state(&printer, "Cancelled").await;
    assert!(cli.run(&["worker", "remove", worker]).await.expect(1).stderr.contains(&printer));
    cli.ok(&["job", "remove", &printer]).await;
    cli.ok(&["worker", "drain", worker]).await;
}
