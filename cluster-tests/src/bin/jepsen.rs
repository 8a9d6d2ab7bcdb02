//! Runs [`Plan::jepsen`] on real nodes or in the simulation, and writes the report. `scripts/jepsen.sh` builds this program, and
//! starts it in a user namespace.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{ExitCode, Stdio},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Parser;
use cluster_tests::{
    binaries, check,
    context::task::caught,
    history::Evidence,
    report::html::{Page, REPORT_FILE, Setup},
    run::{interrupted, ready, run},
    schedule::Plan,
};
use tokio::process::Command;

const SETUP_FILE: &str = "setup.json";
/// How many `lost_answers` faults stand in for one `lost_client_answers` in the simulation. Several are needed, because
/// `lost_answers` drops only the leader's responses, and drops them less often.
const SIMULATED_LOSSES: usize = 5;

/// Runs five nodes under faults, and writes a report
///
/// FAILPOINTS=bug::NAME=return enables a deliberate bug. Exit codes: 0 valid, 1 not valid, 2 no verdict.
#[derive(Debug, Parser)]
struct Cli {
    /// The directory for the report and the history
    output: PathBuf,
    /// Chooses the faults
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run the simulation instead of real nodes. The report gives this reason
    #[arg(long, value_name = "REASON")]
    simulate: Option<String>,
    /// Run nothing: judge the history in the directory again, and rewrite its report
    #[arg(long, conflicts_with_all = ["seed", "simulate"])]
    recheck: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let cli = Cli::parse();

    // On a signal, the run is dropped, which kills its processes.
    let result = tokio::select! {
        biased;
        signal = interrupted() => Err(anyhow!("interrupted by {signal}")),
        result = run_and_report(&cli) => result,
    };
    result.unwrap_or_else(|error| {
        eprintln!("jepsen: {error:#}");
        ExitCode::from(2)
    })
}

async fn run_and_report(cli: &Cli) -> anyhow::Result<ExitCode> {
    let dir = &cli.output;
    let in_dir = || format!("cannot use the directory {}", dir.display());
    Page::remove(dir).with_context(in_dir)?;
    if cli.recheck {
        return report(dir, &serde_json::from_slice(&fs::read(dir.join(SETUP_FILE)).with_context(in_dir)?)?);
    }

    let setup = Setup { bug: deliberate_bug()?, simulated_because: cli.simulate.clone() };
    fs::create_dir_all(dir).with_context(in_dir)?;
    fs::write(dir.join(SETUP_FILE), serde_json::to_vec(&setup)?).with_context(in_dir)?;

    let plan = Plan::jepsen(cli.seed);
    let history = history_path(dir, &setup);
    match setup.simulated_because {
        None => run_real(&plan, &history).await?,
        Some(_) => run_simulated(&plan, &history).await?,
    }
    report(dir, &setup)
}

/// The bug that nodes and agents inherit from this process's environment.
fn deliberate_bug() -> anyhow::Result<Option<String>> {
    let Ok(failpoints) = env::var("FAILPOINTS") else { return Ok(None) };
    let bug = failpoints.strip_prefix("bug::").and_then(|rest| rest.strip_suffix("=return"));
    let bug = bug.context("FAILPOINTS: expected bug::NAME=return")?;

    // A node without failpoints would ignore the bug, and the run would be valid.
    binaries::find_with_failpoints("hodei-node").map_err(anyhow::Error::msg)?;
    Ok(Some(bug.to_owned()))
}

fn history_path(dir: &Path, setup: &Setup) -> PathBuf {
    dir.join(if setup.simulated_because.is_some() { "simulation.jsonl" } else { "history" })
}

async fn run_real(plan: &Plan, history: &Path) -> anyhow::Result<()> {
    ready(plan).map_err(anyhow::Error::msg)?;
    println!("starting {} nodes and {} agents; the run takes about four minutes:", plan.nodes, plan.agents);
    for step in &plan.steps {
        println!("  at {:3} s, for {:2} s: {}", step.at_ms / 1_000, step.for_ms / 1_000, step.kind);
    }

    if let Err(panic) = caught(run(plan, Some(history))).await {
        bail!("the run has no verdict: {panic}");
    }
    Ok(())
}

async fn run_simulated(plan: &Plan, history: &Path) -> anyhow::Result<()> {
    let kinds = plan.steps.iter().flat_map(|step| match step.kind.as_str() {
        // Simulated processes cannot be paused.
        "pause_leader" | "pause_follower" => Vec::new(),
        "lost_client_answers" => vec!["lost_answers"; SIMULATED_LOSSES],
        kind => vec![kind],
    });
    let kinds: Vec<&str> = kinds.collect();
    println!("simulating {} nodes under {} faults, which takes some minutes", plan.nodes, kinds.len());

    // Ignore the simulation's verdict, because `report` runs the same checkers on the history.
    fs::write(history, "")?;
    let mut command = Command::new(binaries::find("simulate").map_err(anyhow::Error::msg)?);
    command.args(["--workload", "jobs", "--seed", &plan.seed.to_string(), "--kind", &kinds.join(",")]);
    command.arg("--history").arg(history).stdout(Stdio::null()).kill_on_drop(true);
    let status = command.status().await?;
    ensure!(fs::metadata(history)?.len() > 0, "the simulation has written no history ({status})");
    Ok(())
}

fn report(dir: &Path, setup: &Setup) -> anyhow::Result<ExitCode> {
    let evidence = Evidence::read(&history_path(dir, setup))?;
    let reports = check::check_all(&evidence);
    let page = Page::new(&evidence, &reports, setup);
    page.write(dir).with_context(|| format!("cannot write the report to {}", dir.display()))?;

    println!("\n{}", page.table());
    for example in page.counterexamples() {
        println!("{}: {}\n", example.object, example.reason);
    }
    let (verdict, summary) = page.verdict();
    println!("{verdict}. {summary}\nThe report is {}", dir.join(REPORT_FILE).display());
    Ok(ExitCode::from(u8::from(!page.is_valid())))
}
