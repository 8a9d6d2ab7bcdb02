//! Slurm's notations, which the command line (`commands/slurm`) and the agent (`slurm`) both read and write.
//!
//! - Input: [`getopt`] splits [`options`], and [`values`], [`hostlist`], [`mpi`] and [`pattern`] read their values.
//! - From `sbatch` to the agent: [`batch`], with the submitter's [`limits`].
//! - Job ids as decimal [`numbers`].
//! - Output: the table of jobs is a list of [`row::Row`], a [`filter`] selects from it, and [`squeue`], [`sacct`],
//!   [`sstat`], [`seff`] and [`scontrol`] show it. [`sinfo`] shows the table of machines, [`node`].
//!
//! Nothing here reads a file, a clock or the network. The crate has few dependencies, to keep the agent small.

pub mod batch;
pub mod clock;
mod columns;
pub mod filter;
pub mod getopt;
pub mod gpu_binding;
pub mod hostlist;
pub mod limits;
pub mod mpi;
pub mod node;
pub mod numbers;
pub mod options;
pub mod pattern;
pub mod row;
pub mod sacct;
pub mod scancel;
pub mod scontrol;
pub mod seff;
pub mod sinfo;
pub mod squeue;
pub mod sstat;
pub mod values;

/// The output of `--version`. Tools choose their options by this version number.
pub const VERSION: &str = "slurm 23.02.0-hodei";
/// Slurm's words for an unreachable cluster. Tools that do not find them conclude that their job has ended.
pub const OUTAGE: &str = "Unable to contact slurm controller (connect failure)";
/// The name of every cluster.
pub const CLUSTER: &str = "hodei";
