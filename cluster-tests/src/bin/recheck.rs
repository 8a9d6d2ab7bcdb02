//! Checks recorded histories again, with the checkers of this build.
//!
//! Exit codes: 0 all are valid, 1 at least one is invalid, 2 bad usage or no history, 3 none is invalid and at least
//! one is unknown.

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use cluster_tests::{
    check::{self, Verdict},
    history::Evidence,
    report::{self, Summary},
};

#[derive(Debug, Parser)]
#[command(about = "Checks recorded histories. Exit code 0: valid, 1: invalid, 2: bad usage or no history, 3: unknown")]
struct Cli {
    /// Folders of runs, whose files *.jsonl are read, or single files *.jsonl
    #[arg(required = true, value_name = "HISTORY")]
    histories: Vec<PathBuf>,
    /// Writes report.md and timeline.svg about all histories to this folder, and prints the lines that
    /// cluster-tests/system/reliability/counts.sh counts
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let mut summaries = Vec::new();
    let mut verdicts = Vec::new();
    for history in &cli.histories {
        let evidence = match Evidence::read(history) {
            Ok(evidence) => evidence,
            Err(malformed) => {
                eprintln!("recheck: {malformed}");
                return ExitCode::from(2);
            }
        };

        let run = evidence.run();
        println!("{} records; scenario {:?}, seed {}", evidence.len(), run.scenario, run.seed);
        let reports = check::check_all(&evidence);
        println!("{reports}");
        verdicts.push(reports.verdict());
        summaries.push(Summary::of(&evidence, &reports));
    }

    if let Some(dir) = cli.report {
        for line in report::count_lines(&summaries) {
            println!("{line}");
        }
        if let Err(error) = report::write(&dir, &summaries) {
            eprintln!("recheck: {}: {error}", dir.display());
            return ExitCode::from(2);
        }
    }

    ExitCode::from(if verdicts.contains(&Verdict::Invalid) {
        1
    } else if verdicts.contains(&Verdict::Unknown) {
        3
    } else {
        0
    })
}
