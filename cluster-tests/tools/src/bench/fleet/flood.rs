//! Asks more of a cluster than it can do: commands that submit jobs and read lists, each repeated without a pause.

use std::{
    collections::BTreeMap,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use cluster_tests::cli::Cli;
use futures::future::join_all;
use tokio::process::Command;

use super::{row, seconds, testbed::write_jobs};

const JOBS_PER_FILE: u32 = 5_000;
/// Each command, and how many processes repeat it.
const COMMANDS: [(&str, usize); 5] = [
    ("job submit --each flood", 2),
    ("job submit --array 1-5000 -- true", 1),
    ("job submit -- true", 8),
    ("worker list", 4),
    ("job list", 4),
];

/// Prints how often each command has succeeded, and why it has not.
pub async fn run(cli: &Cli, dir: &Path, length: Duration) {
    write_jobs(&dir.join("flood"), &["true"], JOBS_PER_FILE);
    let end = Instant::now() + length;
    let processes = |(args, count)| join_all((0..count).map(move |_| repeat(cli, args, end)));
    for ((args, count), runs) in COMMANDS.iter().zip(join_all(COMMANDS.map(processes)).await) {
        let (mut outcomes, mut slowest) = (BTreeMap::<_, u32>::new(), Duration::ZERO);
        for (outcome, took) in runs.into_iter().flatten() {
            *outcomes.entry(outcome).or_default() += 1;
            slowest = slowest.max(took);
        }
        let outcomes: Vec<_> = outcomes.iter().map(|(outcome, times)| format!("{times} {outcome}")).collect();
        row(&format!("{count} × `{args}`"), &format!("{}; the slowest took {}", outcomes.join(", "), seconds(slowest)));
    }
}

async fn repeat(cli: &Cli, args: &str, end: Instant) -> Vec<(String, Duration)> {
    let (args, mut runs) = (args.split(' ').collect::<Vec<_>>(), Vec::new());
    while Instant::now() < end {
        let (begun, mut command) = (Instant::now(), Command::from(cli.command(&args)));
        let process = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the command line starts");
        let output = process.wait_with_output().await.expect("the command line ends");
        let outcome = if output.status.success() {
            "succeeded".to_owned()
        } else {
            eprint!("{}", String::from_utf8_lossy(&output.stderr));
            format!("with {}", output.status)
        };
        runs.push((outcome, begun.elapsed()));
    }
    runs
}
