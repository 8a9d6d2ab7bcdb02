//! Measures durable single writes per second: job submissions compared with etcd's puts.
//!
//! Each [`System`] gets a fresh cluster in each round. A client is a connection with one request in flight.

use std::{
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

use cluster_tests::{Client, Cluster, client::shell};
use hodei_proto::v1::{
    JobSpec, QueueJobRequest, QueueJobsRequest, QueueJobsResponse, queue_jobs_response::Result as Answer,
};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use uuid::Uuid;

use super::{
    cpu::Meter,
    etcd::Etcd,
    load::{self, Figures, Put},
};

/// The size of a value in etcd, and of an encoded job spec.
pub const SIZE: usize = 512;
/// Members of each cluster.
const MEMBERS: usize = 3;
/// A request that takes longer counts as an error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct Plan {
    /// The numbers of clients to measure with.
    pub clients: Vec<usize>,
    /// How often each number of clients is measured.
    pub rounds: usize,
    /// The time before each measurement.
    pub warm_up: Duration,
    pub measured: Duration,
    pub without_etcd: bool,
    /// The directory with the binaries of another build, which is measured too.
    pub beside: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    /// Puts of etcd; the clients are spread over its members.
    Etcd,
    /// Calls of `QueueJob`; the clients are spread over the nodes.
    Calls,
    /// `QueueJobs`: a stream for each client, all of them at the leader.
    Streams,
    /// The calls, with the other build.
    OtherCalls,
    /// The streams, with the other build.
    OtherStreams,
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Etcd => "etcd",
            Self::Calls => "hodei, calls",
            Self::Streams => "hodei, streams",
            Self::OtherCalls => "other, calls",
            Self::OtherStreams => "other, streams",
        })
    }
}

/// All measurements of one system with one number of clients.
#[derive(Clone, Debug)]
pub struct Row {
    pub clients: usize,
    pub system: System,
    /// One per round.
    pub rounds: Vec<Figures>,
}

/// Runs the plan. Prints progress to standard error.
pub async fn run(plan: &Plan) -> Vec<Row> {
    let mut systems = vec![System::Etcd, System::Calls, System::OtherCalls, System::Streams, System::OtherStreams];
    systems.retain(|system| match system {
        System::Etcd => !plan.without_etcd,
        System::Calls | System::Streams => true,
        System::OtherCalls | System::OtherStreams => plan.beside.is_some(),
    });
    let row = |clients, system| Row { clients, system, rounds: Vec::new() };
    let mut rows: Vec<_> =
        plan.clients.iter().flat_map(|&clients| systems.iter().map(move |&system| row(clients, system))).collect();
    for _ in 0..plan.rounds {
        for &system in &systems {
            let rows = rows.iter_mut().filter(|row| row.system == system);
            match system {
                System::Etcd => etcd_round(plan, rows).await,
                System::Calls | System::Streams => hodei_round(plan, None, rows).await,
                System::OtherCalls | System::OtherStreams => hodei_round(plan, plan.beside.as_deref(), rows).await,
            }
        }
        // The first system finds the machine in another state than the others, so the systems take turns.
        systems.rotate_left(1);
    }
    rows
}

async fn hodei_round(plan: &Plan, binaries: Option<&Path>, rows: impl Iterator<Item = &mut Row>) {
    let mut cluster = Cluster::start_of(MEMBERS, binaries).await;
    let meter = Meter::new(cluster.nodes.iter_mut().map(|node| node.process().pid()).collect());
    let leader = cluster.leader().await;
    for row in rows {
        let figures = if matches!(row.system, System::Streams | System::OtherStreams) {
            let mut clients = Vec::new();
            for _ in 0..row.clients {
                clients.push(Streamer::open(&cluster.client(leader)).await);
            }
            load::run(clients, meter.clone(), plan.warm_up, plan.measured).await
        } else {
            let clients = (0..row.clients).map(|i| Submitter { client: cluster.client(i % MEMBERS), spec: spec(SIZE) });
            load::run(clients.collect(), meter.clone(), plan.warm_up, plan.measured).await
        };
        row.note(figures);
    }
}

async fn etcd_round(plan: &Plan, rows: impl Iterator<Item = &mut Row>) {
    let etcd = Etcd::start(MEMBERS).await;
    for row in rows {
        let figures = load::run(etcd.clients(row.clients, SIZE), etcd.meter(), plan.warm_up, plan.measured).await;
        row.note(figures);
    }
}

impl Row {
    fn note(&mut self, figures: Figures) {
        let Figures { per_second, p50_ms, p99_ms, servers_us, clients_us, errors, first_error } = &figures;
        eprintln!(
            "{:>14} {:>4} clients: {per_second:>9.0}/s  p50 {p50_ms:.2} ms  p99 {p99_ms:.2} ms  \
             CPU {servers_us:.0} + {clients_us:.0} us",
            self.system.to_string(),
            self.clients
        );
        if let Some(error) = first_error {
            eprintln!("       {errors} errors, the first: {error}");
        }
        self.rounds.push(figures);
    }
}

struct Submitter {
    client: Client,
    spec: JobSpec,
}

impl Put for Submitter {
    async fn put(&mut self) -> Result<(), Status> {
        self.client.submit(self.spec.clone(), REQUEST_TIMEOUT).await.map(|_| ())
    }
}

/// A client with a stream.
struct Streamer {
    requests: mpsc::Sender<QueueJobsRequest>,
    answers: Streaming<QueueJobsResponse>,
    next: QueueJobsRequest,
}

impl Streamer {
    async fn open(client: &Client) -> Self {
        let (requests, sent) = mpsc::channel(1);
        let answers = client.jobs().queue_jobs(ReceiverStream::new(sent)).await.expect("the leader takes submissions");
        let job = QueueJobRequest { spec: Some(spec(SIZE)), ..QueueJobRequest::default() };
        let timeout_ms = u64::try_from(REQUEST_TIMEOUT.as_millis()).expect("the deadline is short");
        Self {
            requests,
            answers: answers.into_inner(),
            next: QueueJobsRequest { number: 0, job: Some(job), timeout_ms },
        }
    }
}

impl Put for Streamer {
    async fn put(&mut self) -> Result<(), Status> {
        self.next.number += 1;
        self.next.job.get_or_insert_default().id = Uuid::now_v7().to_string();
        let ended = || Status::unavailable("the stream has ended");
        self.requests.send(self.next.clone()).await.map_err(|_| ended())?;
        let answer = self.answers.message().await?.ok_or_else(ended)?;
        assert_eq!(answer.number, self.next.number, "one request is in flight");
        match answer.result {
            Some(Answer::Job(_)) => Ok(()),
            Some(Answer::Error(error)) => Err(Status::new(Code::from(error.code), error.message)),
            None => Err(Status::internal("an answer without a result")),
        }
    }
}

/// A job whose encoded spec is `size` bytes: `true` with one long argument.
fn spec(size: usize) -> JobSpec {
    let mut pad = size;
    loop {
        let spec = shell("true", &[&"x".repeat(pad)]);
        match spec.encoded_len().checked_sub(size) {
            Some(0) | None => return spec,
            Some(over) => pad -= over.min(pad),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spec_has_the_size_of_etcds_value() {
        assert_eq!(spec(SIZE).encoded_len(), SIZE);
    }
}
