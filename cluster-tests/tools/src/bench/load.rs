//! A closed loop of clients: each client sends its next request when the last one is answered.

use std::{
    future::Future,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster_tests::{Client, client::shell};
use hdrhistogram::Histogram;
use tonic::Status;

use super::cpu::{CpuTime, Meter};

/// The number of clients that fill a queue.
const FILLING: u64 = 512;
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// One client with a connection of its own.
pub trait Put: Send + 'static {
    /// One durable write. It is done when it is acknowledged.
    fn put(&mut self) -> impl Future<Output = Result<(), Status>> + Send;
}

#[derive(Clone, Debug)]
pub struct Figures {
    /// Acknowledged writes per second.
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// Processor time of all servers per acknowledged write, in microseconds.
    pub servers_us: f64,
    /// Processor time of all clients per acknowledged write, in microseconds.
    pub clients_us: f64,
    /// Writes that were not acknowledged.
    pub errors: u64,
    pub first_error: Option<String>,
}

/// What one client measured after the warm-up.
struct Tally {
    latencies: Histogram<u64>,
    errors: u64,
    first_error: Option<String>,
}

/// Lets all `clients` write for `warm_up + measured`. Returns the results of the second part.
///
/// # Panics
/// If a client panics.
pub async fn run<P: Put>(clients: Vec<P>, meter: Meter, warm_up: Duration, measured: Duration) -> Figures {
    let begin = Instant::now() + warm_up;
    let end = begin + measured;
    let barrier = Arc::new(tokio::sync::Barrier::new(clients.len()));
    let tasks: Vec<_> = clients
        .into_iter()
        .map(|client| {
            let barrier = barrier.clone();
            tokio::spawn(async move {
                barrier.wait().await;
                one(client, begin, end).await
            })
        })
        .collect();
    let spent = tokio::spawn(spent(meter, begin, end));
    let mut total = Tally::new();
    for task in tasks {
        total.add(&task.await.expect("a client does not panic"));
    }
    let spent = spent.await.expect("reading the time does not panic");
    let (count, seconds) = (to_f64(total.latencies.len()), measured.as_secs_f64());
    let per_write = |seconds: f64| seconds * 1e6 / count.max(1.0);
    let ms = |quantile| millis(total.latencies.value_at_quantile(quantile));
    Figures {
        per_second: count / seconds,
        p50_ms: ms(0.5),
        p99_ms: ms(0.99),
        servers_us: per_write(spent.servers),
        clients_us: per_write(spent.clients),
        errors: total.errors,
        first_error: total.first_error.clone(),
    }
}

async fn spent(meter: Meter, begin: Instant, end: Instant) -> CpuTime {
    tokio::time::sleep_until(begin.into()).await;
    let before = meter.read();
    tokio::time::sleep_until(end.into()).await;
    meter.read() - before
}

async fn one<P: Put>(mut client: P, begin: Instant, end: Instant) -> Tally {
    let mut tally = Tally::new();
    while Instant::now() < end {
        let sent = Instant::now();
        let answer = client.put().await;
        let done = Instant::now();
        if done < begin || done >= end {
            continue;
        }
        match answer {
            Ok(()) => tally.latencies.saturating_record(micros(done - sent)),
            Err(status) => {
                tally.errors += 1;
                tally.first_error.get_or_insert_with(|| format!("{:?}: {}", status.code(), status.message()));
            }
        }
    }
    tally
}

impl Tally {
    fn new() -> Self {
        Self { latencies: histogram(), errors: 0, first_error: None }
    }

    fn add(&mut self, other: &Self) {
        self.latencies.add(&other.latencies).expect("all histograms have the same bounds");
        self.errors += other.errors;
        if self.first_error.is_none() {
            self.first_error.clone_from(&other.first_error);
        }
    }
}

/// Submits so many jobs as fast as possible.
///
/// # Panics
/// If one is refused.
pub async fn fill(client: &Client, jobs: u64) {
    let tasks = (0..FILLING).map(|task| {
        let client = client.clone();
        tokio::spawn(async move {
            for _ in 0..jobs / FILLING + u64::from(task < jobs % FILLING) {
                client.submit(shell("true", &[]), SUBMIT_TIMEOUT).await.expect("a job is taken");
            }
        })
    });
    futures::future::try_join_all(tasks).await.expect("no client panics");
}

/// An empty histogram of microseconds, up to a minute.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_max(60_000_000, 3).expect("the bounds are valid")
}

/// The median and the 99th percentile, in milliseconds.
pub fn both(took: &Histogram<u64>) -> [f64; 2] {
    [0.5, 0.99].map(|quantile| millis(took.value_at_quantile(quantile)))
}

pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[allow(clippy::cast_precision_loss, reason = "a figure for people")]
pub fn millis(micros: u64) -> f64 {
    micros as f64 / 1000.0
}

#[allow(clippy::cast_precision_loss, reason = "a figure for people")]
pub fn to_f64(count: u64) -> f64 {
    count as f64
}
