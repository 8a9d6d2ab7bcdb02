//! Replays a cluster's log through the scheduler on simulated time, beside EASY backfill on the same workers.
//!
//! `scripts/bench.sh replay LOG.swf` runs it, with the log on stdin. `tests/replay.rs` includes the modules.
//!
//! ```text
//! stdin ── swf::parse ──► Log ── Workload::new ──► jobs ─┬─ easy::starts ───────┬─► Figures
//!                                                        └─ simulation::starts ─┘
//! ```

#![allow(clippy::disallowed_methods, reason = "a program reads its arguments")]

mod easy;
mod figures;
mod options;
mod simulation;
mod swf;
mod workload;

use std::{io::Read, process::ExitCode};

use self::{
    figures::Figures,
    options::{HELP, Options},
    workload::{Cluster, Workload},
};

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).map(|it| it.to_string_lossy().into_owned()).collect();
    if arguments.iter().any(|argument| argument == "--help") {
        print!("{HELP}");
        return ExitCode::SUCCESS;
    }
    match run(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &[String]) -> Result<(), String> {
    let options = Options::parse(arguments)?;
    let mut bytes = Vec::new();
    std::io::stdin().read_to_end(&mut bytes).map_err(|error| format!("cannot read the log: {error}"))?;
    let mut log = swf::parse(&bytes)?;
    log.records.truncate(options.jobs.unwrap_or(usize::MAX));

    let cluster = Cluster::new(options.workers, options.cores, log.processors)?;
    let workload = Workload::new(&log.records, cluster);
    print!("{workload}");
    if workload.jobs.is_empty() {
        return Err("the log has no job to replay".to_string());
    }

    let easy = Figures::new(&workload.jobs, &easy::starts(&workload.jobs, cluster));
    println!("\n{}\n{}", figures::HEADER, easy.row("EASY backfill"));
    let hodei = Figures::new(&workload.jobs, &simulation::starts(&workload.jobs, cluster, options.settings)?);
    println!("{}\n{}", hodei.row("Hodei"), hodei.ratio_row("Hodei / EASY", &easy));
    Ok(())
}
