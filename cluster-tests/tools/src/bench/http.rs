//! Measures the HTTP API over the connections that gRPC uses: submissions compared with gRPC, pages of a long list of
//! jobs, and logs.

use std::{
    env,
    future::poll_fn,
    io::Write as _,
    pin::Pin,
    time::{Duration, Instant},
};

use cluster_tests::{Client, Cluster, client::shell};
use tonic::{
    Status,
    body::Body,
    client::GrpcService as _,
    codegen::{Body as _, Bytes, http},
    transport::Channel,
};

use super::{
    cpu::Meter,
    load::{self, Figures, Put, both, histogram, micros, to_f64},
    started::now,
};

/// Members of each cluster.
const MEMBERS: usize = 3;
/// Clients that submit at the same time.
const CLIENTS: usize = 64;
/// A request that takes longer counts as an error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Milliseconds between two lines whose latency is measured.
const LINE_INTERVAL_MS: &str = "5";
/// The first lines are not counted, because connections are made and caches are filled.
const WARM_UP: usize = 50;

#[derive(Clone, Debug, Default)]
pub struct Http {
    /// Submissions over gRPC, one per round.
    pub grpc: Vec<Figures>,
    /// The same over HTTP.
    pub http: Vec<Figures>,
    /// `GET /jobs`: the median and the 99th percentile in milliseconds.
    pub page_ms: [f64; 2],
    /// How much later a line arrives at a client of another node than at a client of the agent's gateway; median and
    /// 99th percentile in milliseconds. The agent itself sends lines every 100 ms.
    pub line_ms: [f64; 2],
    /// Lines per second when a whole log is read from a node that is not the agent's gateway.
    pub lines_per_second: f64,
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// How often gRPC and HTTP take turns.
    pub rounds: usize,
    /// The duration of each measurement of submissions.
    pub measured: Duration,
    /// The length of the list of jobs.
    pub jobs: u64,
    /// How many pages and lines are timed.
    pub samples: usize,
    /// The length of the log that is read at once.
    pub lines: u64,
}

/// Runs the plan. Prints progress to standard error.
///
/// # Panics
/// If the cluster refuses something.
pub async fn run(plan: Plan) -> Http {
    let mut figures = Http::default();
    submissions(plan, &mut figures).await;
    eprintln!("filling a list of {} jobs", plan.jobs);
    figures.page_ms = pages(plan).await;
    eprintln!("logs");
    logs(plan, &mut figures).await;
    figures
}

async fn submissions(plan: Plan, figures: &mut Http) {
    let mut cluster = Cluster::start(MEMBERS).await;
    let meter = Meter::new(cluster.nodes.iter_mut().map(|node| node.process().pid()).collect());
    let warm_up = Duration::from_secs(1);
    for _ in 0..plan.rounds {
        let clients = (0..CLIENTS).map(|i| GrpcSubmitter(cluster.client(i % MEMBERS))).collect();
        figures.grpc.push(load::run(clients, meter.clone(), warm_up, plan.measured).await);
        let clients = (0..CLIENTS).map(|i| Api::new(&cluster.client(i % MEMBERS))).collect();
        figures.http.push(load::run(clients, meter.clone(), warm_up, plan.measured).await);
    }
}

async fn pages(plan: Plan) -> [f64; 2] {
    let cluster = Cluster::start(1).await;
    let client = cluster.client(0);
    load::fill(&client, plan.jobs).await;
    let mut api = Api::new(&client);
    let mut took = histogram();
    for _ in 0..plan.samples {
        let begun = Instant::now();
        let page = api.text(http::Request::get("/api/v1/jobs"), String::new()).await.expect("a page of jobs");
        took.saturating_record(micros(begun.elapsed()));
        assert!(page.starts_with(r#"{"items":[{"#), "{page}");
    }
    both(&took)
}

async fn logs(plan: Plan, figures: &mut Http) {
    let mut cluster = Cluster::start(MEMBERS).await;
    cluster.agent(&[0], &[]).await;
    let [near, mut api] = [0, 1].map(|node| Api::new(&cluster.client(node)));
    let program = env::current_exe().expect("a running process has an executable");
    let lines = plan.samples + WARM_UP;
    let job = cluster.submit(&[], &[&program.to_string_lossy(), "ticker", &lines.to_string(), LINE_INTERVAL_MS]).await;
    let (near, far) = tokio::join!(tokio::spawn(arrivals(near, job.clone())), arrivals(api.clone(), job));
    let near = near.expect("a reader does not panic");
    assert_eq!([near.len(), far.len()], [lines; 2], "each line arrives once");
    let mut took = histogram();
    for (near, far) in near.iter().zip(&far).skip(WARM_UP) {
        took.saturating_record(micros(far.saturating_duration_since(*near)));
    }
    figures.line_ms = both(&took);

    let job = cluster.submit(&[], &["seq", "1000000000", &(1_000_000_000 + plan.lines - 1).to_string()]).await;
    cluster.wait_state(&job, "Succeeded").await;
    let (begun, mut lines) = (Instant::now(), 0);
    let mut stream = api.open(&format!("/jobs/{job}/logs/stream?batch=true")).await;
    while let Some(text) = stream.line().await {
        lines += text.matches(r#""line":"#).count() as u64;
    }
    assert_eq!(lines, plan.lines, "each line arrives once");
    figures.lines_per_second = to_f64(lines) / begun.elapsed().as_secs_f64();
}

/// The time at which each line of a job arrives.
async fn arrivals(mut api: Api, job: String) -> Vec<Instant> {
    let mut stream = api.open(&format!("/jobs/{job}/logs/stream")).await;
    let mut seen = Vec::new();
    while let Some(line) = stream.line().await {
        if line.contains(r#""line":"#) {
            seen.push(Instant::now());
        }
    }
    seen
}

/// The program of the job whose lines are timed. It prints the time at short intervals.
///
/// # Errors
/// If standard output is closed.
pub fn ticker(lines: u64, pause: Duration) -> std::io::Result<()> {
    for _ in 0..lines {
        let mut out = std::io::stdout().lock();
        writeln!(out, "{}", now().as_micros())?;
        out.flush()?;
        drop(out);
        std::thread::sleep(pause);
    }
    Ok(())
}

struct GrpcSubmitter(Client);

impl Put for GrpcSubmitter {
    async fn put(&mut self) -> Result<(), Status> {
        self.0.submit(shell("/bin/sh", &["-c", "true"]), REQUEST_TIMEOUT).await.map(drop)
    }
}

/// Calls the HTTP API over a gRPC connection.
#[derive(Clone)]
pub(super) struct Api(Channel);

impl Put for Api {
    async fn put(&mut self) -> Result<(), Status> {
        let body = r#"{"spec": {"command": {"shell": {"cmd": "/bin/sh", "args": ["-c", "true"]}}}}"#;
        let request = http::Request::post("/api/v1/jobs").header("content-type", "application/json");
        self.text(request, body.to_owned()).await.map(drop)
    }
}

impl Api {
    pub(super) fn new(client: &Client) -> Self {
        Self(client.channel())
    }

    async fn send(&mut self, request: http::request::Builder, body: String) -> Result<Events, Status> {
        let lost = |error: tonic::transport::Error| Status::unavailable(error.to_string());
        poll_fn(|cx| self.0.poll_ready(cx)).await.map_err(lost)?;
        let request = request.body(Body::new(body)).map_err(|error| Status::internal(error.to_string()))?;
        let answer = self.0.call(request).await.map_err(lost)?;
        let status = answer.status();
        let mut events = Events { body: answer.into_body(), rest: Vec::new(), at: 0 };
        if status.is_success() {
            return Ok(events);
        }
        Err(Status::unknown(format!("{status}: {}", events.all().await)))
    }

    pub(super) async fn text(&mut self, request: http::request::Builder, body: String) -> Result<String, Status> {
        Ok(self.send(request, body).await?.all().await)
    }

    async fn open(&mut self, path: &str) -> Events {
        let request = http::Request::get(format!("/api/v1{path}"));
        self.send(request, String::new()).await.expect("a log can be followed")
    }
}

/// Reads an answer while it arrives.
struct Events {
    body: Body,
    rest: Vec<u8>,
    /// The lines before this offset in `rest` have been returned.
    at: usize,
}

impl Events {
    async fn extensions(&mut self) -> Option<Bytes> {
        loop {
            let frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await?;
            if let Ok(data) = frame.expect("the answer is whole").into_data() {
                return Some(data);
            }
        }
    }

    async fn all(&mut self) -> String {
        while let Some(data) = self.extensions().await {
            self.rest.extend_from_slice(&data);
        }
        String::from_utf8_lossy(&self.rest).into_owned()
    }

    /// The next line; `None` at the end.
    async fn line(&mut self) -> Option<String> {
        let mut searched = self.at;
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.rest[searched..]) {
                let line = String::from_utf8_lossy(&self.rest[self.at..searched + end]).into_owned();
                self.at = searched + end + 1;
                return Some(line);
            }
            self.rest.drain(..self.at);
            (self.at, searched) = (0, self.rest.len());
            let data = self.extensions().await?;
            self.rest.extend_from_slice(&data);
        }
    }
}
