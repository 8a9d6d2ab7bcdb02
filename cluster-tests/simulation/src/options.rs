//! The command line, and the conventions by which a run reports its result.

use std::path::PathBuf;

use clap::Parser;
use cluster_tests::check::Checker;

use crate::{
    kinds::{self, Kind},
    plan::Workload,
};

/// The exit code if a history does not show whether a promise was kept.
pub const UNKNOWN_EXIT_CODE: u8 = 3;
/// The start of the output line that counts token races. A release needs more of them than the runs of real processes
/// provide (`cluster-tests/system/reliability/counts.sh`).
pub const RACED_TOKENS_PREFIX: &str = "count: tokens raced across a cut: ";

/// Simulates whole clusters under faults, and judges what happened
///
/// Exit codes: 0 valid, 1 invalid, 3 unknown.
#[derive(Debug, Parser)]
pub struct Options {
    /// The seed of the run, or of the first one
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Run seeds until so many have a verdict, and print a line for each
    #[arg(long, value_name = "N", conflicts_with_all = ["log", "history"])]
    pub seeds: Option<u64>,
    /// How many runs at a time [default: the number of cores]
    #[arg(long, value_name = "N", requires = "seeds")]
    pub jobs: Option<usize>,
    /// Stop after the first invalid run
    #[arg(long, requires = "seeds")]
    pub until_failure: bool,
    /// Stop a run at the first violation that this checker finds, if it can judge an unfinished run
    #[arg(long, value_name = "CHECKER", value_parser = Checker::named)]
    pub until_violation: Option<&'static Checker>,
    /// [default: the seed decides]
    #[arg(long)]
    pub workload: Option<Workload>,
    /// These kinds of fault, one after the other [default: the seed decides]
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = kinds::named)]
    pub kind: Vec<&'static Kind>,
    /// What nodes and agents log to standard error, as RUST_LOG: for example hodei=info
    #[arg(long, value_name = "FILTER")]
    pub log: Option<String>,
    /// Write the history to this file. Findings name its lines
    #[arg(long, value_name = "FILE")]
    pub history: Option<PathBuf>,
}
