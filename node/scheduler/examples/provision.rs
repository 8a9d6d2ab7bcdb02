//! What it costs the leader to decide which workers to make, while a thousand are wanted: processor time for each decision.
//!
//! `cargo run --release -p hodei-scheduler --example provision [WORKERS]`

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "measuring takes /proc and fractions")]

use std::{fs, time::Duration};

use hodei_scheduler::{Liveness, Plan, provision};
use hodei_state::{
    Now, State,
    codec::encode_execution,
    command::{Command, Envelope, Init, OrderWorker, PutPool, PutProvider, SubmitJob},
    extensions::Extensions,
    ids::{Caller, ClusterId, JobId, Millis, Mono, UserId, WorkerId},
    outcome::Outcome,
    provider::Pull,
    registry::Capacity,
    spec::{Action, Body, Execution, Extras, JobSpec, defaults},
};

const NODE: Caller = Caller::Node(1);
const ADMIN: Caller = Caller::Admin(UserId(1));
/// The time of everything.
const NOW: Millis = Millis(1_700_000_000_000);
const TIMES: u32 = 1_000;

fn main() {
    let workers = std::env::args().nth(1).map_or(1_000, |text| text.parse().expect("a number of workers"));
    let (state, jobs) = wanted(workers);
    let liveness = Liveness::elected(1, &state, Mono(0));
    let start = cpu();
    for _ in 0..TIMES {
        let decided = provision(&state, liveness.memory(), Now { mono: Mono(1), stamp: NOW }, &Plan::default());
        assert!(decided.orders.is_empty(), "every job has its worker");
    }
    let each = (cpu() - start).as_secs_f64() * 1_000.0 / f64::from(TIMES);
    println!("{workers} wanted workers, {jobs} waiting jobs: {each:.2} ms for a decision, the mean of {TIMES}");
}

/// A pool with so many wanted workers, and a job for each. The jobs name ten images.
fn wanted(workers: u32) -> (State, u32) {
    let (mut state, mut index) = (State::new(), 0);
    let mut apply = |caller, command| {
        index += 1;
        let outcome = state.apply(index, 0, NOW, &Envelope { caller, command });
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    };
    apply(
        NODE,
        Command::Init(Init {
            cluster: ClusterId(1),
            ca: vec![1; 600],
            address: "127.0.0.1:50051".to_string(),
            key: [1; 32],
            version: "0.1.0".to_string(),
            feature_level: hodei_state::level::FEATURE_LEVEL,
            admin: (UserId(1), [2; 32]),
        }),
    );
    let (name, kind) = ("docker".to_string(), "docker".to_string());
    let provider = PutProvider { name, kind, settings: [].into(), node: Some(1), extensions: Extensions::default() };
    apply(ADMIN, Command::PutProvider(Box::new(provider)));
    let pool = PutPool {
        name: "builders".to_string(),
        providers: vec!["docker".to_string()],
        image: None,
        allowed_images: Vec::new(),
        size: Capacity { slots: 1, ..Capacity::default() },
        labels: [].into(),
        max: workers,
        warm: 0,
        idle_ms: 60_000,
        jobs_per_worker: 1,
        pull: Pull::Missing,
        extensions: Extensions::default(),
    };
    apply(ADMIN, Command::PutPool(Box::new(pool)));
    for number in 0..workers {
        let image = Some(format!("image:{}", number % 10));
        let action = Action::Exec { cmd: "make".to_string(), args: Vec::new() };
        let execution = Execution { action, env: [].into(), working_directory: None, captured: [].into() };
        let spec = JobSpec {
            lost_after_ms: defaults::LOST_AFTER_MS,
            grace_period_ms: defaults::GRACE_PERIOD_MS,
            body: Body::Inline(encode_execution(&execution)),
            extras: Some(Box::new(Extras { image: image.clone(), ..Extras::default() })),
            ..JobSpec::default()
        };
        let (job, mut digest) = (JobId(u128::from(number) + 1), [7; 32]);
        digest[..4].copy_from_slice(&number.to_be_bytes());
        apply(ADMIN, Command::SubmitJob(Box::new(SubmitJob { job, digest, idempotency_key: None, spec })));
        let wanted = OrderWorker {
            worker: WorkerId(u128::from(number) + 1),
            pool: "builders".to_string(),
            number: u64::from(number) + 1,
            provider: "docker".to_string(),
            image,
            size: Capacity { slots: 1, cpu_millis: 2_000, memory_mb: 4_096, ..Capacity::default() },
            secret: digest,
            extensions: Extensions::default(),
        };
        apply(NODE, Command::OrderWorker(Box::new(wanted)));
    }
    (state, workers)
}

/// What this thread has had of a processor, whatever else the machine does.
fn cpu() -> Duration {
    let text = fs::read_to_string("/proc/thread-self/schedstat").expect("Linux");
    let first = text.split_whitespace().next().and_then(|nanos| nanos.parse().ok());
    Duration::from_nanos(first.expect("nanoseconds on the processor"))
}
