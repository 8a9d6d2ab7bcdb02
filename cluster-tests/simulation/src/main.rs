//! Simulates whole clusters in one thread: nodes, model agents and clients, under faults that a seed decides.
//!
//! A [`node`] is the product from `startup::app::serve_on` down: Raft, authentication, handlers, gateways, the leader's loops, logs,
//! bundles and the archiver. Only its [`machine`] is simulated. The agents are those of `hodei-fleet`, and run [`programs`]. The
//! clients of the [`workload`] record a history while the [`faults`] of the [`plan`] happen, and the checkers of `cluster-tests`
//! judge it. Time advances only when all tasks wait, so a busy machine excuses no missed deadline.
//!
//! The same seed gives the same history. Each [`run`] needs a process of its own, so this program starts itself for each seed.
//!
//! Only the runs of real processes cover the agent's own code, sled, the HTTP API, providers, backups, disks that fail and power cuts.

mod faults;
mod files;
mod kinds;
mod log;
mod machine;
mod node;
mod options;
mod plan;
mod programs;
mod run;
mod seeds;
mod workload;
mod world;

use std::process::ExitCode;

use clap::Parser as _;
use cluster_tests::check::Verdict;

use crate::{
    options::{Options, RACED_TOKENS_PREFIX, UNKNOWN_EXIT_CODE},
    plan::Plan,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    let verdict = match options.seeds {
        Some(count) => seeds::run(&options, count)?,
        None => run_one(&options)?,
    };
    Ok(ExitCode::from(match verdict {
        Verdict::Valid => 0,
        Verdict::Invalid => 1,
        Verdict::Unknown => UNKNOWN_EXIT_CODE,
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
