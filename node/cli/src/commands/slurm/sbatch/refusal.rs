//! Decides whether a failed `sbatch` also fails the batch job in which it runs.
//!
//! A script can expect the errors that Slurm has too, so it decides what follows from them. It cannot expect that Hodei
//! rejects what Slurm accepts, and would succeed with work left undone. In doubt, an error counts as such a refusal.

use hodei_api_types::error::code::{CLUSTER_FULL, REFUSED, UNKNOWN_JOB};
use hodei_slurm::batch::REFUSED_FILE;

use super::{OPTIONS, SCRIPT};
use crate::{
    commands::slurm::job_directory,
    exit::{Failure, code},
    output,
};

/// The fields for which Hodei accepts the values that Slurm accepts.
const COMPLETE_FIELDS: [&str; 15] = [
    SCRIPT,
    OPTIONS,
    "--array",
    "--cores-per-socket",
    "--cpus-per-task",
    "--mem",
    "--mem-per-cpu",
    "--mem-per-gpu",
    "--mincpus",
    "--open-mode",
    "--sockets-per-node",
    "--threads-per-core",
    "--time",
    "--tmp",
    "--wrap",
];

/// Makes the enclosing batch job fail at its end, if there is one and the failure is a refusal.
pub fn record(failure: &Failure) {
    if let Some(directory) = job_directory().filter(|_| !exists_in_slurm(failure))
        && let Err(error) = std::fs::write(directory.join(REFUSED_FILE), format!("sbatch: error: {failure}\n"))
    {
        output::warn(&[format!("cannot make this job fail: {error}")]);
    }
}

fn exists_in_slurm(failure: &Failure) -> bool {
    let is_outage = [code::UNREACHABLE, code::UNKNOWN].contains(&failure.exit);
    let is_rejected_by_cluster = [CLUSTER_FULL, REFUSED, UNKNOWN_JOB].contains(&failure.code.as_str());
    let is_mistake = failure.field.as_deref().is_some_and(|field| COMPLETE_FIELDS.contains(&field));
    is_outage || is_rejected_by_cluster || is_mistake
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_belongs_to_the_script_but_a_missing_feature_does_not() {
        assert!(exists_in_slurm(&Failure::unreachable("no quorum")));
        assert!(exists_in_slurm(&Failure::unknown("timed out")));
        assert!(!exists_in_slurm(&Failure::bad_input("expected gpu").with_field("--gres")));
    }
}
