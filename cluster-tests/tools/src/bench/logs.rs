//! Measures the output of jobs and their terminals, as the command line receives them.
//!
//! A rate counts from the start of the command to its end. Of three nodes, the first is the agent's gateway, the second
//! keeps the copy, and the reader asks the third.

use std::{
    env,
    process::Command,
    time::{Duration, Instant},
};

use cluster_tests::{
    Cli, Cluster,
    terminal::{self, Terminal},
};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use super::{
    load::{both, histogram, micros, to_f64},
    median,
    started::now,
};

/// Bytes of a line, with its end.
pub const LINE: usize = 100;
/// Milliseconds between two timed lines. An agent gathers lines that follow each other within 100 ms.
const LINE_INTERVAL_MS: &str = "120";
/// The first lines and keys are not counted, because connections are made.
const WARM_UP: usize = 5;

/// Lines per second in several ways, as medians. The first way is a plain pipe.
///
/// # Panics
/// If a line is missing.
pub async fn rates(lines: u64, rounds: usize) -> Vec<(&'static str, f64)> {
    let names = [
        "a pipe, without Hodei",
        "live, one node",
        "read again",
        "live, two copies, from the third node",
        "read again from the third node",
        "searched from the third node",
    ];
    let mut all = Vec::new();
    for _ in 0..rounds {
        all.push(round(lines).await);
    }
    let rate = |at: usize| to_f64(lines) / median(&all.iter().map(|round| round[at]).collect::<Vec<_>>());
    names.into_iter().enumerate().map(|(at, name)| (name, rate(at))).collect()
}

/// The seconds that each way takes.
async fn round(lines: u64) -> Vec<f64> {
    let (script, bytes) = (format!("yes {} | head -n {lines}", "x".repeat(LINE - 1)), lines * LINE as u64);
    let mut pipe = Command::new("sh");
    pipe.args(["-c", &script]);
    let mut took = vec![read(pipe, bytes).await];
    for nodes in [1, 3] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.agent(&[0], &[]).await;
        let cli = cluster.cli_at(nodes - 1);
        took.push(read(cli.command(&["job", "run", "--", "sh", "-c", &script]), bytes).await);
        took.push(read(cli.command(&["job", "logs", "last"]), bytes).await);
        if nodes > 1 {
            took.push(read(cli.command(&["job", "logs", "last", "--grep", "error.*disk"]), 0).await);
        }
    }
    took
}

/// The seconds that a command takes to print so many bytes.
async fn read(command: Command, bytes: u64) -> f64 {
    let begun = Instant::now();
    let mut child = terminal::piped(command);
    let mut output = child.stdout.take().expect("a pipe");
    let (mut buffer, mut got) = (vec![0; 1 << 20], 0);
    while let Ok(len @ 1..) = output.read(&mut buffer).await {
        got += len as u64;
    }
    assert!(child.wait().await.is_ok_and(|status| status.success()), "the command succeeds");
    assert_eq!(got, bytes, "each line arrives once");
    begun.elapsed().as_secs_f64()
}

/// Delays at the third node, as median and 99th percentile in milliseconds.
pub async fn delays(samples: usize) -> Vec<(&'static str, [f64; 2])> {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &["--capacity", "2"]).await;
    let cli = cluster.cli_at(2);
    let line = line(&cli, samples).await;
    let job = cluster.submit(&[], &["sleep", "3600"]).await;
    cluster.wait_state(&job, "Running").await;
    vec![
        ("a line, from the job to the reader", line),
        ("key to echo, job exec -it", echo(&cli, &["job", "exec", "-it", &job], samples).await),
        ("key to echo, job run -it", echo(&cli, &["job", "run", "-it"], samples).await),
    ]
}

async fn line(cli: &Cli, samples: usize) -> [f64; 2] {
    let program = env::current_exe().expect("a running process has an executable");
    let (program, count) = (program.to_string_lossy(), (samples + WARM_UP).to_string());
    let mut child = terminal::piped(cli.command(&["job", "run", "--", &program, "ticker", &count, LINE_INTERVAL_MS]));
    let (mut lines, mut took) = (BufReader::new(child.stdout.take().expect("a pipe")).lines(), histogram());
    for at in 0..samples + WARM_UP {
        let line = lines.next_line().await.ok().flatten().expect("each line arrives");
        let printed = Duration::from_micros(line.parse().expect("the ticker prints numbers"));
        if at >= WARM_UP {
            took.saturating_record(micros(now().saturating_sub(printed)));
        }
    }
    both(&took)
}

async fn echo(cli: &Cli, verb: &[&str], samples: usize) -> [f64; 2] {
    let mut terminal = Terminal::open();
    let _client = terminal.run(cli.command(&[verb, &["--", "sh", "-c", "read _; echo ready; exec cat"]].concat()));
    // Until the client passes keys on, this machine's terminal echoes them.
    terminal.press("\r").await;
    terminal.until("ready").await;
    let mut took = histogram();
    for at in 0..samples + WARM_UP {
        let pressed = Instant::now();
        terminal.press("x").await;
        terminal.until("x").await;
        if at >= WARM_UP {
            took.saturating_record(micros(pressed.elapsed()));
        }
    }
    both(&took)
}
