//! Measures the CPU time of planning a long queue under fair share: with one timeout for all jobs, and with an
//! individual timeout for each. `scripts/bench.sh planning` runs it.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a benchmark measures time")]
#![allow(dead_code, reason = "it uses a part of the replay's modules")]

#[path = "replay/simulation.rs"]
mod simulation;
#[path = "replay/swf.rs"]
mod swf;
#[path = "replay/workload.rs"]
mod workload;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::{
    simulation::{Settings, Simulation},
    workload::{Cluster, Job},
};

const JOBS: u64 = 10_000;
const USERS: u64 = 50;
const CLUSTER: Cluster = Cluster { workers: 100, cores: 16 };
/// The measured events. In each, a job ends, and the scheduler plans until it has nothing more to propose.
const EVENTS: u32 = 1_000;
const LONGEST_RUN_SECONDS: u64 = 4 * 3_600;
/// Individual timeouts may cost this many times as much as one timeout.
const MAX_RATIO: f64 = 4.0;
/// The unit of the times in `/proc`.
const TICK_MS: f64 = 10.0;

fn main() -> Result<(), String> {
    println!("{JOBS} jobs of {USERS} weighted users on {} workers; CPU time for each event\n", CLUSTER.workers);
    println!("| cores of a job | one timeout | individual timeouts | ratio |\n| --- | ---: | ---: | ---: |");

    // Small jobs fill every gap. Without them, cores stay free, and each plan walks through the whole queue.
    let mut worst_ratio = 0.0;
    for fewest_cores in [1, 3] {
        let individual: Vec<_> = (0..JOBS).map(|index| job(index, fewest_cores)).collect();
        let uniform: Vec<_> = individual.iter().map(|job| Job { limit: 2 * LONGEST_RUN_SECONDS, ..*job }).collect();

        let uniform_ms = event_ms(&uniform)?;
        let individual_ms = event_ms(&individual)?;
        let ratio = individual_ms / uniform_ms;
        println!(
            "| {fewest_cores} to {} | {uniform_ms:.1} ms | {individual_ms:.1} ms | {ratio:.1} |",
            fewest_cores + 9
        );
        worst_ratio = ratio.max(worst_ratio);
    }

    if worst_ratio > MAX_RATIO { Err(format!("the ratio exceeds {MAX_RATIO}")) } else { Ok(()) }
}

/// A job of one of ten sizes, with an individual timeout.
fn job(index: u64, fewest_cores: usize) -> Job {
    let random = |seed, bound| xxh3_64_with_seed(&index.to_le_bytes(), seed) % bound;
    let run_time = 1 + random(1, LONGEST_RUN_SECONDS);
    Job {
        submit: 0,
        run_time,
        limit: run_time + random(2, LONGEST_RUN_SECONDS),
        machines: 1,
        cores: fewest_cores + random(3, 10) as usize,
        user: (index % USERS) as u32,
    }
}

/// The mean CPU time of an event, after the first one has submitted all jobs and filled the cluster.
fn event_ms(jobs: &[Job]) -> Result<f64, String> {
    let mut simulation = Simulation::new(jobs, CLUSTER, Settings { equal_weights: true, ..Settings::default() })?;
    let mut step = || simulation.step()?.continue_value().ok_or("the queue is empty too early".to_owned());
    step()?;

    let before_ms = cpu_ms()?;
    for _ in 0..EVENTS {
        step()?;
    }
    Ok((cpu_ms()? - before_ms) / f64::from(EVENTS))
}

/// The user and system time of this process: the 12th and 13th field after its name.
fn cpu_ms() -> Result<f64, String> {
    let stat =
        std::fs::read_to_string("/proc/self/stat").map_err(|error| format!("cannot read the CPU time: {error}"))?;
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: Result<f64, _> = fields.skip(11).take(2).map(str::parse::<f64>).sum();
    Ok(ticks.map_err(|error| format!("invalid CPU time: {error}"))? * TICK_MS)
}
