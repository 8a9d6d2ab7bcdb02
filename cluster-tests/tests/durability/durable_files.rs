//! Checks that the table of durable files ([`hodei_damage::FILES`]) is complete, and that a process with a damaged file
//! names that file.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use cluster_tests::{Cluster, wait};
use hodei_damage::{FILES, How, Of, Shown, row};
use nix::sys::signal::{Signal, kill};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two looks. Many files exist for a moment only.
const SCAN_INTERVAL: Duration = Duration::from_millis(2);
/// These files exist so briefly that the test may miss them.
const FLEETING: [&str; 4] = ["pki/nonce", "pki/enrolment.toml", "pki/replacement.key", "pki/replacement.toml"];
/// Files that do not appear here. Snapshots need a much longer log: `raft/tests/state_damage.rs` checks their files.
/// The mark of a process exists only for jobs without a control group. Only version 0.1.0 of the agent writes the last
/// two.
const RARE: [&str; 5] =
    ["snapshots/*.snap", "snapshots/*.partial", "attempts/*/process", "attempts/*/intent", "attempts/*/result"];

/// The number of a directory, and a path in it.
type SeenPaths = BTreeSet<(usize, PathBuf)>;

/// A thread that records every file that ever exists below some directories.
struct Watcher {
    stop: Arc<AtomicBool>,
    dirs: Vec<PathBuf>,
    thread: thread::JoinHandle<SeenPaths>,
}

impl Watcher {
    fn start(dirs: Vec<PathBuf>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, looked) = (stop.clone(), dirs.clone());
        let thread = thread::spawn(move || {
            let mut seen = SeenPaths::new();
            while !stopped.load(Ordering::Relaxed) {
                look_at(&looked, &mut seen);
                thread::sleep(SCAN_INTERVAL);
            }
            seen
        });
        Self { stop, dirs, thread }
    }

    fn end(self, mut seen: SeenPaths) -> SeenPaths {
        self.stop.store(true, Ordering::Relaxed);
        seen.extend(self.thread.join().expect("the thread that collects files does not panic"));
        look_at(&self.dirs, &mut seen);
        seen
    }
}

fn look_at(dirs: &[PathBuf], seen: &mut SeenPaths) {
    for (at, dir) in dirs.iter().enumerate() {
        look(dir, dir, at, seen);
    }
}

fn look(root: &Path, dir: &Path, at: usize, seen: &mut SeenPaths) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            look(root, &path, at, seen);
        } else {
            seen.insert((at, path.strip_prefix(root).expect("it is below").to_owned()));
        }
    }
}

/// Lets a cluster of three nodes and an agent do everything that creates files: enrol, run small and large jobs, die,
/// and be replaced. Returns the files that exist while no process runs.
async fn live(cluster: &mut Cluster, dirs: &[PathBuf]) -> SeenPaths {
    let mut seen = SeenPaths::new();
    while cluster.nodes.len() < 3 {
        cluster.join().await;
    }
    let agent = cluster.agent(&[1], &[]).await;
    assert!(
        cluster.agents[agent].data == dirs[3] && cluster.nodes[2].data == dirs[2],
        "the test watches these directories"
    );
    // The output is long enough to get an index.
    let large = format!("# {}\nseq 60000", "x".repeat(8_000));
    let script = cluster.dir().join("large.sh");
    fs::write(&script, large).expect("the directory of the cluster can be written to");
    let file = cluster.dir().join("large.json");
    let text = serde_json::json!({"command": {"script": {"content": fs::read_to_string(&script).unwrap_or_default()}}});
    fs::write(&file, text.to_string()).expect("the same");
    // A bundle that is too large for a segment, and a small one.
    fs::create_dir(cluster.dir().join("sent")).expect("the same");
    let noise: Vec<u8> = SmallRng::seed_from_u64(1).random_iter().take(100_000).collect();
    fs::write(cluster.dir().join("sent/noise"), noise).expect("the same");
    let submit = ["--output", "quiet", "job", "submit", "--send", "sent", "--input-file", "large.sh", "-f"];
    let job = cluster.cli().ok(&[&submit[..], &[&file.to_string_lossy()]].concat()).await;
    cluster.wait_job(job.trim(), "ended", |job| job["finished_at"].is_string()).await;

    // One job ends while no node takes its output, and one loses its watchdog together with its agent.
    let gate = cluster.dir().join("gate");
    let waits = format!("echo begun; while [ ! -e {} ]; do sleep 0.02; done; seq 100; seq 100 >&2", gate.display());
    let left = cluster.submit(&["--lost-after", "60s"], &["bash", "-c", &waits]).await;
    cluster.wait_state(&left, "Running").await;
    wait::until_true("the job's output is in a spool", WAIT_TIMEOUT, || async {
        let mut there = SeenPaths::new();
        look_at(dirs, &mut there);
        there.iter().any(|(_, path)| path.to_string_lossy().contains("/spool-"))
    })
    .await;
    look_at(dirs, &mut seen);
    cluster.agents[agent].kill();
    fs::write(&gate, "").expect("the same");
    wait::until_true("the job has ended", WAIT_TIMEOUT, || async { cluster.watchdogs().is_empty() }).await;
    look_at(dirs, &mut seen);
    cluster.agents[agent].start();
    cluster.wait_job(&left, "ended", |job| job["finished_at"].is_string()).await;
    let killed = cluster.submit(&["--lost-after", "60s"], &["sleep", "600"]).await;
    cluster.wait_state(&killed, "Running").await;
    cluster.agents[agent].kill();
    for watchdog in cluster.watchdogs() {
        kill(watchdog, Signal::SIGKILL).expect("it lives");
    }
    wait::until_true("all guardians have ended", WAIT_TIMEOUT, || async { cluster.guardians().is_empty() }).await;
    cluster.agents[agent].start();

    // The node has lost its log.
    cluster.nodes[2].stop().await;
    fs::remove_dir_all(cluster.nodes[2].data.join("wal")).expect("it has one");
    cluster.nodes[2].restart().await;
    cluster.wait_healthy(3).await;
    seen
}

#[tokio::test]
async fn every_file_of_a_node_and_of_an_agent_is_in_the_table() {
    let mut cluster = Cluster::empty();
    let names = ["node1", "node2", "node3", "agent1"];
    let dirs: Vec<PathBuf> = names.iter().map(|name| cluster.dir().join(name)).collect();
    let watcher = Watcher::start(dirs.clone());
    let first = cluster.prepare();
    cluster.nodes[first].start(&["init"]).await;
    let seen = live(&mut cluster, &dirs).await;
    let seen = watcher.end(seen);

    let of = |at: &usize| if *at < 3 { Of::Node } else { Of::Agent };
    let found = |(at, path): &(usize, PathBuf)| row(of(at), &path.to_string_lossy());
    let unknown: Vec<_> = seen.iter().filter(|file| found(file).is_none()).collect();
    assert!(unknown.is_empty(), "without a row in cluster-tests/damage/src/files.rs: {unknown:#?}");
    let known: BTreeSet<_> = seen.iter().filter_map(found).map(|row| (row.of == Of::Agent, row.path)).collect();
    let wanted = FILES.iter().filter(|row| matches!(row.shown, Shown::By(_)));
    let wanted = wanted.filter(|row| !FLEETING.contains(&row.path) && !RARE.contains(&row.path));
    let missed: Vec<_> = wanted.filter(|row| !known.contains(&(row.of == Of::Agent, row.path))).collect();
    println!("{} files seen, of {} rows", seen.len(), known.len());
    assert!(missed.is_empty(), "these files of the table never appeared, so their names may be wrong: {missed:?}");
}

#[test]
fn the_test_of_each_row_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace").to_owned();
    for row in FILES {
        if let Shown::By(test) = row.shown {
            let text = fs::read_to_string(root.join(test)).unwrap_or_default();
            assert!(
                text.contains("Matrix::new("),
                "{test} has no damage matrix, but the table names it for {}",
                row.path
            );
        }
    }
}

/// Damages a file while `run` runs.
async fn with_damaged<T>(path: &Path, run: impl AsyncFnOnce() -> T) -> T {
    let content = fs::read(path).expect("it is there");
    let mut damaged = content.clone();
    How::Flip.apply(&mut damaged, content.len() / 2, 3);
    fs::write(path, damaged).expect("it can be written");
    let result = run().await;
    fs::write(path, content).expect("it can be written");
    result
}

#[tokio::test]
async fn a_process_with_a_damaged_file_names_it_and_ends() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &[]).await;
    cluster.agents[agent].kill();
    cluster.nodes[0].stop().await;
    let data = cluster.nodes[0].data.clone();
    let names = ["identity.toml", "pki/ca.pem", "pki/ca.key", "pki/node.pem", "pki/node.key", "pki/secrets.key"];
    for path in names.map(|name| data.join(name)) {
        let node = &mut cluster.nodes[0];
        with_damaged(&path, async || {
            node.launch(&["run"]);
            let status = node.process().exit(WAIT_TIMEOUT).await;
            assert!(!status.success(), "{}: {status}", path.display());
            node.kill();
        })
        .await;
        let said = node.stderr();
        assert!(said.contains(&format!("{} is damaged", path.display())), "{said}");
    }
    cluster.nodes[0].restart().await;
    let data = cluster.agents[agent].data.clone();
    for path in ["place", "pki/ca.pem", "pki/cert.pem", "pki/key.pem"].map(|name| data.join(name)) {
        let agent = &mut cluster.agents[agent];
        with_damaged(&path, async || {
            agent.start();
            let status = agent.process().exit(WAIT_TIMEOUT).await;
            assert!(!status.success(), "{}: {status}", path.display());
        })
        .await;
        let said = agent.process().stderr_text();
        agent.kill();
        assert!(said.contains(&format!("{} is damaged", path.display())), "{said}");
    }
    cluster.agents[agent].start();
    let job = cluster.submit(&[], &["true"]).await;
    cluster.wait_job(&job, "succeeded", |job| job["state"] == "Succeeded").await;
}
