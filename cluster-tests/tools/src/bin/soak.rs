//! Runs clusters under faults: the given kinds of fault, a stored plan, or random runs for some hours.
//!
//! Exit codes: 0 all runs are valid, 1 at least one is not, 2 bad usage, or this machine cannot run the faults.

use std::{
    fs,
    io::{self, Write as _},
    num::NonZeroUsize,
    path::PathBuf,
    pin::pin,
    process::ExitCode,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use cluster_tests::{
    check::Checker,
    context::task::caught,
    nemesis::{self, Class, Kind},
    report::{self, Summary},
    run::{first_violation, interrupted, ready, run_in},
    schedule::Plan,
    world::World,
};

/// The number of named places per run. More faults would make a run longer than the checkers can judge.
const POINTS_AT_ONCE: usize = 12;

#[derive(Debug, Parser)]
#[command(
    about = "Runs clusters under faults and checks the results. Exit code 0: all runs are valid, 1: at least one is not, 2: bad usage, or this machine cannot run the faults"
)]
struct Cli {
    /// Starts random runs until this many hours have passed. The default is one run
    #[arg(long, value_parser = hours)]
    hours: Option<Duration>,
    /// Starts this many random runs
    #[arg(long, conflicts_with_all = ["hours", "points", "plan"])]
    runs: Option<usize>,
    /// How many runs may be active at the same time
    #[arg(long, default_value = "1")]
    jobs: NonZeroUsize,
    /// The seed of the first run. Each further run has the next number
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of nodes: 3 or 5
    #[arg(long, default_value = "3", value_parser = nodes)]
    nodes: usize,
    /// The number of faults in a random run
    #[arg(long, default_value_t = 7)]
    faults: usize,
    /// Uses these kinds of fault instead of random ones
    #[arg(long, value_delimiter = ',', value_parser = kind)]
    kind: Vec<&'static Kind>,
    /// How many faults of --kind may be active at the same time
    #[arg(long, default_value_t = 1)]
    overlap: usize,
    /// Takes a snapshot every few kilobytes of log in every run. Otherwise every other run does so
    #[arg(long)]
    small_logs: bool,
    /// Kills a process at each failpoint in the code, over several runs
    #[arg(long, conflicts_with_all = ["hours", "kind"])]
    points: bool,
    /// Repeats an earlier run: the path of its plan.json
    #[arg(long, conflicts_with_all = ["hours", "kind", "points", "seed", "nodes", "faults", "overlap", "small_logs"])]
    plan: Option<PathBuf>,
    /// Stops a run at the first violation that this checker finds, if it can judge an unfinished run. Such a run keeps no files
    #[arg(long, value_name = "CHECKER", value_parser = Checker::named, conflicts_with_all = ["hours", "runs", "points"])]
    until_violation: Option<&'static Checker>,
    /// Prints the kinds of fault, and runs nothing
    #[arg(long)]
    list: bool,
    /// Checks the arguments and runs nothing
    #[arg(long, hide = true)]
    check: bool,
    /// Keeps the files of each run in this folder
    #[arg(long)]
    keep: Option<PathBuf>,
    /// Removes the files of valid runs if --hours or --runs is given. They take about 15 MB for each run
    #[arg(long, requires = "keep")]
    forget_valid: bool,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.list {
        let row = |kind: &Kind| format!("{:<28} {:?}, {} nodes or more\n", kind.name, kind.class, kind.nodes);
        // The reader of the list may have closed the pipe.
        let _ = io::stdout().write_all(nemesis::kinds().map(row).collect::<String>().as_bytes());
        return ExitCode::SUCCESS;
    }
    let plans = match plans(&cli) {
        Ok(plans) => plans,
        Err(why) => {
            eprintln!("soak: {why}");
            return ExitCode::from(2);
        }
    };
    if cli.check {
        return ExitCode::SUCCESS;
    }
    let Progress { summaries, is_able, .. } = soak(&cli, plans);
    if cli.points {
        let struck = report::kinds(&summaries);
        println!("processes were killed at {} of {} failpoints", struck.len(), points().len());
    }
    report::count_lines(&summaries).iter().for_each(|line| println!("{line}"));
    let bad = summaries.iter().filter(|run| !run.is_valid()).count();
    println!("{} passed, {bad} failed", summaries.len() - bad);
    match is_able {
        true => ExitCode::from(u8::from(bad > 0 || summaries.is_empty())),
        false => ExitCode::from(2),
    }
}

/// What the threads of a soak share.
struct Progress {
    plans: Plans,
    /// In the order of their seeds.
    summaries: Vec<Summary>,
    /// Whether the cluster of the last run has started.
    came_up: bool,
    /// Whether this machine can run the plans.
    is_able: bool,
}

impl Progress {
    fn next_plan(&mut self) -> Option<Plan> {
        let plan = self.plans.next().filter(|_| self.is_able)?;
        if let Err(why) = ready(&plan) {
            eprintln!("soak: {why}");
            self.is_able = false;
            return None;
        }
        Some(plan)
    }

    fn add(&mut self, cli: &Cli, summary: Summary, is_up: bool) {
        self.summaries.push(summary);
        self.summaries.sort_by_key(Summary::seed);
        if let Some(dir) = &cli.keep
            && let Err(error) = report::write(dir, &self.summaries)
        {
            eprintln!("soak: {}: {error}", dir.display());
        }
        // If the first cluster does not start, or two in a row do not, the next one would not either.
        self.is_able &= is_up || self.came_up;
        self.came_up = is_up;
    }
}

/// Runs the plans. Each active run needs a thread of its own, which it moves into its network.
fn soak(cli: &Cli, plans: Plans) -> Progress {
    let progress = Mutex::new(Progress { plans, summaries: Vec::new(), came_up: false, is_able: true });
    thread::scope(|scope| {
        for _ in 0..cli.jobs.get() {
            scope.spawn(|| run_plans(cli, &progress));
        }
    });
    progress.into_inner().expect("counting does not panic")
}

/// Runs one plan after the other, until none is left, the time is over or a signal arrives.
#[tokio::main(flavor = "current_thread")]
async fn run_plans(cli: &Cli, progress: &Mutex<Progress>) {
    let progress = || progress.lock().expect("counting does not panic");
    let next_plan = || progress().next_plan();
    let begun = Instant::now();
    let mut interrupted = pin!(interrupted());
    while let Some(plan) = next_plan() {
        // A dropped run ends its processes and removes its mounts and networks.
        let ended = tokio::select! {
            biased;
            signal = &mut interrupted => {
                println!("seed {} was ended by {signal} and is not checked", plan.seed);
                break;
            }
            ended = caught(once(cli, &plan)) => ended,
        };
        let (summary, is_up) = ended.unwrap_or_else(|words| {
            println!("seed {} could not be checked, so it is not valid: {words}", plan.seed);
            (Summary::without_evidence(plan.seed, "not judged"), true)
        });
        progress().add(cli, summary, is_up);
        if cli.hours.is_some_and(|hours| begun.elapsed() >= hours) {
            break;
        }
    }
}

/// The plans to run, in the order in which they begin.
type Plans = Box<dyn Iterator<Item = Plan> + Send>;

fn plans(cli: &Cli) -> Result<Plans, String> {
    let (seed, nodes, faults, overlap) = (cli.seed, cli.nodes, cli.faults, cli.overlap);
    let kinds = cli.kind.clone();
    let plans: Vec<Plan> = if let Some(file) = &cli.plan {
        let failed = |error: &dyn std::fmt::Display| format!("--plan {}: {error}", file.display());
        let text = fs::read(file).map_err(|error| failed(&error))?;
        let plan: Plan = serde_json::from_slice(&text).map_err(|error| failed(&error))?;
        plan.check().map_err(|error| failed(&error))?;
        vec![plan]
    } else if cli.points {
        let batch = |(batch, seed): (&[&'static Kind], u64)| Plan::of("points", seed, nodes, batch, 1);
        points().chunks(POINTS_AT_ONCE).zip(seed..).map(batch).collect()
    } else {
        let names: Vec<&str> = kinds.iter().map(|kind| kind.name).collect();
        let scenario = names.join("-");
        let small_logs = cli.small_logs;
        let plan = move |seed| {
            let plan = match kinds.as_slice() {
                [] => Plan::random(seed, nodes, faults),
                kinds => Plan::of(&scenario, seed, nodes, kinds, overlap),
            };
            Plan { small_logs: small_logs || plan.small_logs, ..plan }
        };
        plan(seed).check()?;
        if cli.hours.is_some() {
            return Ok(Box::new((seed..).map(plan)));
        }
        (seed..).take(cli.runs.unwrap_or(1)).map(plan).collect()
    };
    plans.iter().try_for_each(Plan::check)?;
    Ok(Box::new(plans.into_iter()))
}

fn points() -> Vec<&'static Kind> {
    nemesis::kinds().filter(|kind| kind.class == Class::Points).collect()
}

fn hours(text: &str) -> Result<Duration, String> {
    let hours: f64 = text.parse().map_err(|_| "not a number of hours".to_owned())?;
    Duration::try_from_secs_f64(hours * 3600.0).map_err(|error| error.to_string())
}

fn nodes(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|nodes| [3, 5].contains(nodes)).ok_or_else(|| "3 or 5".to_owned())
}

fn kind(name: &str) -> Result<&'static Kind, String> {
    nemesis::kinds()
        .find(|kind| kind.name == name)
        .ok_or_else(|| "there is no such kind of fault: see --list".to_owned())
}

/// Runs a plan. Returns the result, and whether the cluster started.
async fn once(cli: &Cli, plan: &Plan) -> (Summary, bool) {
    let kinds: Vec<_> =
        plan.lasting.iter().chain(plan.steps.iter().map(|step| &step.kind)).map(String::as_str).collect();
    let logs = if plan.small_logs { " (small logs)" } else { "" };
    println!("seed {}{logs}: {}", plan.seed, kinds.join(", "));
    // The folder of a repeated plan stays as it is.
    let again = if cli.plan.is_some() { "-again" } else { "" };
    let keep = cli.keep.as_ref().map(|dir| dir.join(format!("seed-{}{again}", plan.seed)));
    if let Some(dir) = &keep {
        // Remove the results of an earlier run with this seed.
        let _ = fs::remove_dir_all(dir);
    }
    let world = match caught(World::new(&plan.setup())).await {
        Ok(world) => world,
        Err(words) => {
            println!("seed {}: the cluster does not start: {words}", plan.seed);
            return (Summary::without_evidence(plan.seed, "no cluster"), false);
        }
    };

    let context = world.context.clone();
    let violation = async { first_violation(context, cli.until_violation?).await };
    let judged = tokio::select! {
        judged = run_in(world, plan, keep.as_deref()) => judged,
        Some((evidence, reports)) = violation => {
            println!("seed {} has stopped at its first violation:\n{reports}", plan.seed);
            return (Summary::of(&evidence, &reports), true);
        }
    };

    println!("seed {} has ended:\n{}", plan.seed, judged.reports);
    let is_series = cli.hours.is_some() || cli.runs.is_some();
    if let (Some(dir), true) = (keep, judged.is_valid() && is_series && cli.forget_valid) {
        let _ = fs::remove_dir_all(dir);
    }
    (Summary::of(&judged.evidence, &judged.reports), true)
}
