//! Runs many seeds, each in a process of its own, and adds up their results.

use std::{
    env,
    path::Path,
    process::{Command, Output},
    sync::Mutex,
    thread,
};

use clap::ValueEnum as _;
use cluster_tests::check::Verdict;
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike as _,
};

use crate::options::{Options, RACED_TOKENS_PREFIX, UNKNOWN_EXIT_CODE};

/// Runs with an unknown verdict are replaced by further seeds, but at most one for every this many requested runs.
const UNKNOWN_ONE_IN: u64 = 20;
/// How many lines of stderr are shown for a run that has exited without a verdict.
const SHOWN_LINES: usize = 20;

#[derive(Default)]
struct Tally {
    begun: u64,
    valid: u64,
    unknown: u64,
    failed: Vec<u64>,
    simulated_ms: u64,
    raced_tokens: u64,
}

/// Runs seeds in parallel until `count` of them have a verdict.
pub fn run(options: &Options, count: u64) -> anyhow::Result<Verdict> {
    let program = env::current_exe()?;
    let shared_tally = Mutex::new(Tally::default());
    let lock_tally = || shared_tally.lock().expect("counting does not panic");

    // Each worker thread runs one seed at a time in a child process, and holds the lock only between runs.
    let next_seed = || lock_tally().next_seed(options, count);
    let run_seeds = || -> anyhow::Result<()> {
        while let Some(seed) = next_seed() {
            let arguments = arguments(options, seed);
            let output = Command::new(&program).args(&arguments).output()?;
            lock_tally().add(seed, &output);
            if !output.status.success() {
                print_repeat_command(&program, &arguments);
            }
        }
        Ok(())
    };

    let worker_count = match options.jobs {
        Some(jobs) => jobs,
        None => thread::available_parallelism()?.get(),
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..worker_count).map(|_| scope.spawn(run_seeds)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })?;

    let tally = lock_tally();
    tally.print_totals()?;
    Ok(tally.verdict(count))
}

fn print_repeat_command(program: &Path, arguments: &[String]) {
    let bugs = env::var("FAILPOINTS").map_or_default(|bugs| format!("FAILPOINTS='{bugs}' "));
    let arguments = arguments.join(" ");
    println!("  repeat it: {bugs}{} {arguments} --log hodei=info --history history.jsonl", program.display());
}

fn arguments(options: &Options, seed: u64) -> Vec<String> {
    let workload = options.workload.and_then(|workload| workload.to_possible_value());
    let workload = workload.map(|workload| format!("--workload={}", workload.get_name()));
    let kinds = options.kind.iter().map(|kind| format!("--kind={}", kind.name));
    let checker = options.until_violation.map(|checker| format!("--until-violation={}", checker.name));
    [format!("--seed={seed}")].into_iter().chain(workload).chain(kinds).chain(checker).collect()
}

impl Tally {
    /// Claims the next seed. Returns `None` if enough runs have begun, or if a failure ends the series.
    fn next_seed(&mut self, options: &Options, count: u64) -> Option<u64> {
        let replacements = self.unknown.min(count / UNKNOWN_ONE_IN);
        if self.begun == count + replacements || options.until_failure && !self.failed.is_empty() {
            return None;
        }
        self.begun += 1;
        Some(options.seed + self.begun - 1)
    }

    fn verdict(&self, count: u64) -> Verdict {
        if !self.failed.is_empty() {
            Verdict::Invalid
        } else if self.valid < count {
            Verdict::Unknown
        } else {
            Verdict::Valid
        }
    }

    fn print_totals(&self) -> anyhow::Result<()> {
        let Self { valid, unknown, failed, simulated_ms, raced_tokens, .. } = self;
        let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
        let cpu_ms = (usage.user_time() + usage.system_time()).num_milliseconds().max(1);
        let speed = *simulated_ms as f64 / cpu_ms as f64;

        println!("{valid} runs are valid, {unknown} unknown; invalid seeds: {failed:?}");
        println!("{} simulated seconds, {speed:.1} for each second of CPU time", simulated_ms / 1_000);
        println!("count: simulated clusters: {valid}\n{RACED_TOKENS_PREFIX}{raced_tokens}");
        Ok(())
    }

    /// Counts a finished run, and prints its last line and its findings.
    fn add(&mut self, seed: u64, output: &Output) {
        let printed = String::from_utf8_lossy(&output.stdout);
        let summary = printed.lines().next_back().filter(|line| line.starts_with("seed "));
        if let Some(summary) = summary {
            println!("{summary}");
            let ms = summary.split("; ").find_map(|field| field.strip_suffix(" ms")?.parse::<u64>().ok());
            self.simulated_ms += ms.unwrap_or(0);
            let raced = printed.lines().find_map(|line| line.strip_prefix(RACED_TOKENS_PREFIX)?.parse::<u64>().ok());
            self.raced_tokens += raced.unwrap_or(0);
            let is_finding = |line: &&str| line.starts_with(' ') || line.contains(" INVALID ");
            printed.lines().filter(is_finding).for_each(|line| println!("  {line}"));
        } else {
            println!("seed {seed}: no verdict; {}", output.status);
            let complaints = String::from_utf8_lossy(&output.stderr);
            let skipped = complaints.lines().count().saturating_sub(SHOWN_LINES);
            complaints.lines().skip(skipped).for_each(|line| println!("  {line}"));
        }

        match output.status.code() {
            Some(0) => self.valid += 1,
            Some(code) if code == i32::from(UNKNOWN_EXIT_CODE) => self.unknown += 1,
            _ => self.failed.push(seed),
        }
    }
}
