//! Keeps the jobs after an approval from running if that approval is skipped.
//!
//! An **approval** is a job with `hold`. The core lets the jobs after a skipped job run, so each `success` job gets the
//! conditions of all approvals among its ancestors:
//!
//! ```text
//! approve (hold, if: ${params.event} == tag) ──► publish ──► announce      both get that `if`
//!                                                   └──────► cleanup       a handler runs as after a rejection
//! ```
//!
//! An approval that [handles a failure](super::flow) guards only its own steps. It is skipped whenever nothing fails,
//! which is when the other jobs after it run.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{codec, condition::Condition};

use super::{
    PlannedJob, RunWhen,
    file::field_error,
    flow::{DeclaredJob, has_run},
    graph,
};
use crate::jobfile::JobFileError;

/// Limits the encoded size of the conditions that all jobs of a file inherit.
const MAX_INHERITED_BYTES: usize = 4 << 20;

/// What must hold for an approval not to be skipped. Approvals with equal guards, as in a matrix, share one.
struct Guard {
    /// `None` if the approval is disabled.
    condition: Option<Condition<u32>>,
    handles_failure: bool,
    bytes: usize,
}

impl Guard {
    /// The guard of the job at this position; `None` unless it is an approval that a condition can skip.
    fn of(at: usize, job: &PlannedJob, declared: &DeclaredJob) -> Option<Self> {
        let condition = match job.when {
            _ if !declared.is_held => return None,
            RunWhen::Never => None,
            RunWhen::Failure => Some(has_run(at as u32)),
            _ if job.conditions().next().is_none() => return None,
            _ => Some(Condition::All(job.conditions().collect())),
        };
        let handles_failure = declared.when == RunWhen::Failure || job.is_handler_step;
        Some(Self { bytes: codec::encode(&condition).len(), condition, handles_failure })
    }
}

/// Adds to each job the conditions of the approvals before it, or disables the job if one of those is disabled.
pub(super) fn guard_descendants(jobs: &mut [PlannedJob], declared: &[DeclaredJob]) -> Result<(), JobFileError> {
    // Guards are numbered in topological order, so that no condition reads a value that an earlier one has ruled out.
    let mut guards = Vec::<Guard>::new();
    let mut numbers = BTreeMap::new();
    let mut passed_on = vec![BTreeSet::<usize>::new(); jobs.len()];
    let mut passed_to_wildcard = BTreeSet::new();
    let mut inherited_bytes = 0;

    for at in graph::order(jobs) {
        let job = &mut jobs[at];
        let too_many = || {
            let expected = "expected fewer or shorter conditions on the held jobs before it";
            field_error(format!("jobs.{}.depends_on", declared[at].name), expected)
        };

        // Collect the guards of the job's ancestors.
        let parents = job.dependencies.iter().map(|parent| &passed_on[*parent as usize]);
        let wildcard = job.after_rest.then_some(&passed_to_wildcard);
        let mut inherited: BTreeSet<usize> = parents.chain(wildcard).flatten().copied().collect();
        inherited.retain(|number| job.is_handler_step || !guards[*number].handles_failure);
        inherited_bytes += inherited.iter().map(|number| guards[*number].bytes).sum::<usize>();
        if inherited_bytes > MAX_INHERITED_BYTES {
            return Err(too_many());
        }

        // Apply them, after noting the job's own conditions.
        let own = Guard::of(at, job, &declared[at]);
        if job.when == RunWhen::Success {
            let all = inherited.iter().map(|number| &guards[*number]);
            let applying = all.filter(|guard| guard.handles_failure == job.is_handler_step);
            match applying.map(|guard| guard.condition.clone()).collect::<Option<Vec<_>>>() {
                None => job.disable(),
                Some(conditions) if conditions.is_empty() => {}
                Some(conditions) => {
                    job.require_first(conditions);
                    job.check_condition().map_err(|_| too_many())?;
                }
            }
        }

        // Pass them on, together with the job's own guard.
        if let Some(own) = own {
            let number = numbers.entry((codec::encode(&own.condition), own.handles_failure)).or_insert_with(|| {
                guards.push(own);
                guards.len() - 1
            });
            inherited.insert(*number);
        }
        if !job.after_rest {
            passed_to_wildcard.extend(&inherited);
        }
        passed_on[at] = inherited;
    }
    Ok(())
}
