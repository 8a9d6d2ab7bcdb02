//! Simulates a fleet of workers in one process, to measure what they cost the nodes.
//!
//! All workers share one thread, and run no processes. Five times a second the program prints their [`Report`] as a line of JSON.

use std::{
    fs,
    io::{self, Write as _},
    path::PathBuf,
    rc::Rc,
    time::Duration,
};

use clap::Parser;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hodei_agent::{
    host::error::FatalError,
    link::{enroll::enroll, identity::Identity},
};
use hodei_fleet::{tally::Report, worker::Worker};
use tokio::{
    sync::Semaphore,
    task::{JoinSet, LocalSet},
    time::sleep,
};
use uuid::Uuid;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Simulates workers that start no processes: a job `sleep SECONDS` lasts that long, and any other job succeeds at once
///
/// The workers report success for jobs that never ran. Use a cluster that has no real work.
#[derive(Parser)]
struct Options {
    /// The addresses of the nodes
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    server: Vec<String>,
    /// A token for agents, with a use for each worker
    #[arg(long)]
    token: String,
    /// For the files of a worker while it enrols. They are synced, so a directory in memory saves minutes
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    scratch: PathBuf,
    /// How many workers there are. Each takes an open file
    #[arg(long, value_name = "N")]
    workers: usize,
    /// How many jobs each worker takes
    #[arg(long, value_name = "N", default_value_t = 1)]
    slots: u32,
    /// How many workers enrol, or open their first stream, at the same time. Later streams have no such limit
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    at_once: u16,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), FatalError> {
    LocalSet::new().run_until(run(&Options::parse())).await
}

async fn run(options: &Options) -> Result<(), FatalError> {
    // Enrolment blocks the thread while it writes files, so all of it comes before the first stream.
    let enrolling = stream::iter(0..options.workers).map(|_| identify(options));
    let identities: Vec<_> = enrolling.buffer_unordered(options.at_once.into()).try_collect().await?;
    let starting = Rc::new(Semaphore::new(options.at_once.into()));
    let (mut tasks, mut tallies) = (JoinSet::new(), Vec::new());
    for (number, identity) in identities.into_iter().enumerate() {
        let worker = Worker::new(number, identity, &options.server, options.slots)?;
        tallies.push(worker.tally());
        tasks.spawn_local(worker.run(Rc::clone(&starting)));
    }
    let mut report = Report::default();
    loop {
        tokio::select! {
            Some(Err(panic)) = tasks.join_next() => return Err(FatalError::other(panic.to_string())),
            () = sleep(REPORT_INTERVAL) => {}
        }
        report = report.next(&tallies);
        let line = serde_json::to_string(&report).expect("numbers are valid JSON");
        writeln!(io::stdout(), "{line}").map_err(|error| FatalError::other(format!("stdout: {error}")))?;
    }
}

async fn identify(options: &Options) -> Result<Identity, FatalError> {
    let pki = options.scratch.join(format!("hodei-fleet-{}", Uuid::now_v7()));
    let identity = enroll(&pki, &options.token, &options.server, "").await;
    let _ = fs::remove_dir_all(pki);
    identity
}
