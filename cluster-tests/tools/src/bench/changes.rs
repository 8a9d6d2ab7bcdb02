//! How much travels after a small change of large files: an edit of a project, and an append to a checkpoint's log.
//!
//! The figures are all traffic on the loopback interface, so they include the second copy, Raft and TLS. Nothing else on
//! the machine should use that interface.

use std::{fs, path::Path, time::Duration};

use cluster_tests::{Cluster, wait};

use super::files::{time, write_random};

const SMALL_FILES: u64 = 1_000;
const APPENDED_BYTES: u64 = 1_000_000;
const SAVE_TIMEOUT: Duration = Duration::from_secs(1_800);
/// The cache of digests ignores files that are younger than two seconds.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// The rows for a project of `mib`, of which a quarter is in small files.
pub(super) async fn edit(cluster: &Cluster, mib: u32) -> Vec<Vec<String>> {
    let project = cluster.dir().join("project");
    let bytes = u64::from(mib) << 20;
    fs::create_dir_all(project.join("data")).expect("a folder can be made");
    write_random(&project.join("model"), bytes / 4 * 3);
    for number in 0..SMALL_FILES {
        write_random(&project.join(format!("data/{number}")), bytes / 4 / SMALL_FILES);
    }
    tokio::time::sleep(SETTLING_TIME).await;

    let cli = cluster.cli();
    let submit = |code: &str| {
        fs::write(project.join("a.sh"), code).expect("the file can be written");
        time(cli.command(&["job", "submit", "--name", "edit", "--hold", "--send", "project", "--", "sh", "a.sh"]))
    };
    let run = || time(cli.command(&["job", "release", "edit"])) + time(cli.command(&["job", "wait", "edit"]));
    submit("true\n");
    run();

    let (upload_seconds, uploaded) = traffic(async || submit("echo one more line\ntrue\n")).await;
    let (run_seconds, downloaded) = traffic(async || run()).await;
    fs::remove_dir_all(project).expect("the project is there");
    vec![
        row("one line of code changed: to two nodes", uploaded, upload_seconds),
        row("one line of code changed: from there into a job", downloaded, run_seconds),
    ]
}

/// The row for a checkpoint whose log has `mib`.
pub(super) async fn append(cluster: &Cluster, mib: u32) -> Vec<String> {
    let (log, gate) = (cluster.dir().join("log"), cluster.dir().join("gate"));
    write_random(&log, (u64::from(mib) << 20) + APPENDED_BYTES);
    let script = format!(
        "mv {log} ckpt/log && touch ckpt/first
         until [ -e {gate} ]; do sleep 0.1; done
         head -c {APPENDED_BYTES} /dev/urandom >> ckpt/log",
        log = log.display(),
        gate = gate.display(),
    );
    let submit = ["job", "submit", "--name", "append", "--checkpoint", "ckpt", "--checkpoint-every", "10s"];
    time(cluster.cli().command(&[&submit[..], &["--", "sh", "-c", &script]].concat()));
    wait::until_true("the first checkpoint is saved", SAVE_TIMEOUT, || async {
        cluster.cli().run(&["job", "files", "append", "--checkpoint"]).await.text().contains("first")
    })
    .await;

    let (seconds, bytes) = traffic(async || {
        fs::write(&gate, "").expect("the file can be written");
        time(cluster.cli().command(&["job", "wait", "append"]))
    })
    .await;
    row("1 MB appended to a checkpoint's log: to two nodes", bytes, seconds)
}

/// Returns the result of `work`, and the bytes that have passed the loopback interface meanwhile.
async fn traffic<T>(work: impl AsyncFnOnce() -> T) -> (T, u64) {
    let counter = Path::new("/sys/class/net/lo/statistics/rx_bytes");
    let read = || fs::read_to_string(counter).expect("Linux has it").trim().parse::<u64>().expect("it is a number");

    let before = read();
    let result = work().await;
    (result, read() - before)
}

fn row(what: &str, bytes: u64, seconds: f64) -> Vec<String> {
    vec![what.to_owned(), format!("{:.1} MB in {seconds:.1} s", bytes as f64 / 1e6), String::new(), String::new()]
}
