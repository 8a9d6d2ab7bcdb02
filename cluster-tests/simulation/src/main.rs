//! Simulates whole clusters in one thread: nodes, model agents and clients, under faults that a seed decides.
//!
//! A [`node`] is the product from `startup::app::serve_on` down: Raft, authentication, handlers, gateways, the leader's loops, logs,
//! bundles and the archiver. Only its [`machine`] is simulated. The agents are those of `hodei-fleet`, and run [`programs`]. The
//! clients of the [`workload`] record a history while the [`faults`] of the [`plan`] happen, and the checkers of `cluster-tests`
//! judge it. Time moves only when everybody waits, so every bound on time counts.
//!
//! The same seed gives the same history. Each [`run`] needs a process of its own, so this program starts itself for each seed.
//!
//! Left to the real processes: the agent's own code, sled, the HTTP API, providers, backups, disks that fail and power cuts.

mod faults;
mod files;
mod log;
mod machine;
mod node;
mod plan;
mod programs;
mod run;
mod seeds;
mod workload;
mod world;

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use cluster_tests::check::{Checker, Verdict};

use crate::{
    faults::kinds::{self, Kind},
    plan::{Plan, Workload},
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The exit code if a history does not show whether a promise was kept.
const UNKNOWN: u8 = 3;
/// Runs of real processes have too few such races for a release (`cluster-tests/system/reliability/counts.sh`).
const RACED_TOKENS_PREFIX: &str = "count: tokens raced across a cut: ";

/// Simulates whole clusters under faults, and judges what happened
///
/// Exit codes: 0 valid, 1 invalid, 3 unknown.
#[derive(Debug, Parser)]
struct Options {
    /// The seed of the run, or of the first one
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run seeds until so many have a verdict, and print a line for each
    #[arg(long, value_name = "N", conflicts_with_all = ["log", "history"])]
    seeds: Option<u64>,
    /// How many runs at a time [default: the number of cores]
    #[arg(long, value_name = "N", requires = "seeds")]
    jobs: Option<usize>,
    /// Stop after the first invalid run
    #[arg(long, requires = "seeds")]
    until_failure: bool,
    /// Stop a run at the first violation that this checker finds, if it can judge an unfinished run
    #[arg(long, value_name = "CHECKER", value_parser = Checker::named)]
    until_violation: Option<&'static Checker>,
    /// [default: the seed decides]
    #[arg(long)]
    workload: Option<Workload>,
    /// These kinds of fault, one after the other [default: the seed decides]
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = kinds::named)]
    kind: Vec<&'static Kind>,
    /// What nodes and agents log to standard error, as RUST_LOG: for example hodei=info
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Write the history to this file. Findings name its lines
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    let verdict = match options.seeds {
        Some(count) => seeds::run(&options, count)?,
        None => run_one(&options)?,
    };
    Ok(ExitCode::from(match verdict {
        Verdict::Valid => 0,
        Verdict::Invalid => 1,
        Verdict::Unknown => UNKNOWN,
    }))
}

fn run_one(options: &Options) -> anyhow::Result<Verdict> {
    let plan = Plan::new(options.seed, options.workload, &options.kind);
    let what = plan.to_string();
    let outcome = run::run(plan, options)?;
    let verdict = outcome.reports.verdict();
    println!("{}\n{RACED_TOKENS_PREFIX}{}", outcome.reports, outcome.raced_tokens);
    println!(
        "seed {}: {verdict}; {} ms; trace {:016x}; {what}",
        options.seed,
        outcome.simulated.as_millis(),
        outcome.trace
    );
    Ok(verdict)
}
