//! Measures the time from the submission of a job to the first instruction of its process.

use std::{
    env, fs,
    io::Write as _,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use cluster_tests::{Client, Cluster, client::shell};
use hodei_proto::v1::{JobSelector, JobState, WatchJobsRequest};
use rand::RngExt as _;
use tokio::process::Command;

use super::load::{histogram, micros, millis};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The first jobs are not counted, because connections are made and caches are filled.
const WARM_UP: usize = 20;

/// What was measured, in milliseconds.
#[derive(Clone, Debug)]
pub struct StartLatency {
    /// Median of the same process when it is started directly.
    pub alone_ms: f64,
    pub samples: u64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

/// Runs `samples` jobs one after the other on three idle nodes with one agent, submitting to each node in turn.
///
/// # Panics
/// If a job does not run.
pub async fn run(samples: usize) -> StartLatency {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &[]).await;
    let clients: Vec<_> = (0..3).map(|node| cluster.client(node)).collect();
    let (mut latencies, mut alone) = (histogram(), histogram());
    for i in 0..samples + WARM_UP {
        let path = cluster.dir().join(format!("witness-{i}"));
        let took = one(&clients[i % 3], &path).await;
        let direct = by_itself(&cluster.dir().join(format!("alone-{i}"))).await;
        if i >= WARM_UP {
            latencies.saturating_record(micros(took));
            alone.saturating_record(micros(direct));
        }
        // A random pause, so that submissions do not run in step with a timer.
        let pause = rand::rng().random_range(20..60);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    StartLatency {
        alone_ms: millis(alone.value_at_quantile(0.5)),
        samples: latencies.len(),
        p50_ms: millis(latencies.value_at_quantile(0.5)),
        p99_ms: millis(latencies.value_at_quantile(0.99)),
        max_ms: millis(latencies.max()),
    }
}

async fn one(client: &Client, path: &Path) -> Duration {
    let program = env::current_exe().expect("a running process has an executable");
    let spec = shell(&program.to_string_lossy(), &["witness", &path.to_string_lossy()]);
    let sent = now();
    let job = client.submit(spec, REQUEST_TIMEOUT).await.expect("an idle cluster takes a job");
    let end = end_of(client, &job).await;
    assert_eq!(end, JobState::Succeeded, "the witness failed");
    since(sent, path)
}

/// Starts the same process without Hodei.
async fn by_itself(path: &Path) -> Duration {
    let program = env::current_exe().expect("a running process has an executable");
    let sent = now();
    let status = Command::new(program).arg("witness").arg(path).status().await.expect("the witness can be started");
    assert!(status.success(), "the witness failed");
    since(sent, path)
}

/// The time from `sent` to the moment that the witness has written down.
fn since(sent: Duration, path: &Path) -> Duration {
    let started = fs::read_to_string(path).expect("the witness has written");
    let started = Duration::from_nanos(started.trim().parse().expect("the witness writes a number"));
    started.saturating_sub(sent)
}

pub(super) async fn end_of(client: &Client, job: &str) -> JobState {
    let request = WatchJobsRequest { jobs: vec![JobSelector { text: job.to_owned() }] };
    let mut watch = client.jobs().watch_jobs(request).await.expect("a job can be watched").into_inner();
    let mut state = JobState::Unspecified;
    while let Some(event) = watch.message().await.expect("the watch lasts") {
        state = event.job.map_or(state, |job| job.state());
    }
    state
}

/// The program of the job: writes down the time at which its `main` began.
pub fn witness(started: Duration, path: &Path) -> std::io::Result<()> {
    let mut file = fs::File::create(path)?;
    writeln!(file, "{}", started.as_nanos())
}

/// The current time of CLOCK_REALTIME.
///
/// # Panics
/// If the clock is before 1970.
pub fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is past 1970")
}
