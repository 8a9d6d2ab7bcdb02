//! Dependencies between jobs.
//!
//! A **dependent** waits until its **upstream jobs** have ended. Each open dependency is a row. When the upstream job
//! has ended, the dependency is **settled**: its row is deleted, and [`DependencyState::unsettled`] is decremented.
//!
//! ```text
//! job a ends ──► (a, b) and (a, c) are settled, ten at a time ──► b has no other dependency: it is queued or skipped
//!                └ the leader proposes to settle the rest      └► c still waits for another job
//! ```
//!
//! A pipeline with a file is **planned**: its jobs are submitted one by one, and start once all have been submitted.
//! Its jobs may also depend on **barriers**, which are pseudo job ids:
//!
//! | barrier | ends when |
//! | --- | --- |
//! | [`start_barrier`] | the pipeline starts |
//! | [`rest_barrier`] | the **rest** has ended: all jobs of the pipeline without [`Dependencies::after_rest`] |
//! | [`ancestors_barrier`] | all dependencies of a given job are settled |
//!
//! From [`ANCESTRY_LEVEL`] on, dependencies are transitive ([`crate::State::upstream_result`]). A job that does not run
//! propagates the failure of its ancestors. If it is cancelled while it waits, its dependents still wait for them.
//!
//! From [`SHARED_DEPENDENCIES_LEVEL`] on, if jobs of a pipeline file have the same dependencies, only the first job
//! gets their rows. The others depend on its [`ancestors_barrier`]. So a matrix that depends on a matrix costs the sum
//! of their sizes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    format::{
        codec,
        extensions::{Extensions, RowExtensions, row_fields},
        invalid::{InvalidField, check},
    },
    model::{
        ids::{JobId, PipelineId},
        spec::Body,
    },
};

/// From this feature level on, dependencies are transitive, and a retry keeps its dependencies.
pub const ANCESTRY_LEVEL: u32 = 4;
/// From this feature level on, the jobs of a new pipeline that have equal dependencies can share one set of dependency
/// rows ([`ancestors_barrier`]).
pub const SHARED_DEPENDENCIES_LEVEL: u32 = 5;
/// From this feature level on, new runs of pipeline files with `version = 2` treat only jobs that undo other jobs as
/// rollbacks, instead of every failure handler. Retries of such runs keep finished work.
pub const ROLLBACK_LEVEL: u32 = 6;
/// From this feature level on, neither a cancel nor a replacement leaves half a deployment behind in a new run. Also, a
/// retry can repeat chosen jobs and use changed files, and a schedule can run for a past due time.
pub const REPAIR_LEVEL: u32 = 7;
/// Maximum number of jobs that a rollback undoes.
pub const MAX_UNDONE: usize = 10_000;
/// Maximum number of dependencies of a job.
pub const MAX_DEPENDENCIES: usize = 1_000;
/// The feature level of [`crate::command::SubmitWithOptions::AFTER_SAME_NAME`].
pub const SAME_NAME_LEVEL: u32 = 8;
/// Maximum size of the values that a job writes for its dependents, in bytes.
pub const MAX_VALUES_BYTES: usize = 2_048;
/// Maximum size of a job's comparisons, in bytes. They share a row with the other job options.
pub(crate) const MAX_COMPARISONS_BYTES: usize = 1_000;

/// Decides whether a job runs or is skipped, once its upstream jobs have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunWhen {
    /// Run if no upstream job has failed.
    #[default]
    Success,
    /// Run if an upstream job has failed.
    Failure,
    /// Always run, even if the pipeline was cancelled.
    Always,
    /// Never run, because a comparison in the pipeline file is already known to be false.
    Never,
}

/// Compares a value that an upstream job wrote with a constant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The upstream job.
    pub job: JobId,
    pub key: String,
    /// Used if the upstream job wrote no such value. Without a default, the dependent fails in that case.
    pub default: Option<String>,
    /// `true` for `==`, and `false` for `!=`.
    pub is_equal: bool,
    pub operand: String,
}

/// The dependencies of a new job, as submitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependencies {
    /// The upstream jobs. If they come from a pipeline file, they may be submitted later than the job that depends on
    /// them.
    pub jobs: Vec<JobId>,
    /// If set, the job also depends on all jobs of its pipeline that do not set this flag.
    pub after_rest: bool,
    /// For which results of the upstream jobs the job runs.
    pub when: RunWhen,
    /// The job runs only if all of these comparisons are true.
    pub comparisons: Vec<Comparison>,
    /// Whether a failure of the job counts as success for its dependents and its pipeline.
    pub allow_failure: bool,
    /// Whether the job's command refers to values of upstream jobs.
    pub uses_values: bool,
}

/// The jobs that a rollback undoes. The rollback runs only if one of them may have started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackTargets {
    /// Jobs of the same pipeline. They may be submitted after the rollback.
    pub jobs: Vec<JobId>,
    /// Whether one of the jobs to undo may have started in an earlier run that this pipeline retries.
    pub has_earlier_work: bool,
}

/// The state of a job's dependencies, stored with its job options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DependencyState {
    /// The number of unsettled dependencies.
    pub unsettled: u32,
    /// An upstream job that has failed.
    pub failed: Option<JobId>,
    /// See [`Dependencies::after_rest`].
    pub after_rest: bool,
    /// See [`Dependencies::when`].
    pub when: RunWhen,
    /// See [`Dependencies::comparisons`].
    pub comparisons: Vec<Comparison>,
    /// See [`Dependencies::allow_failure`].
    pub allow_failure: bool,
    /// See [`Dependencies::uses_values`].
    pub uses_values: bool,
}

/// The row of one dependency between two jobs. It is either an open dependency, which is deleted after the upstream job
/// has ended, or a record that is kept for retries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    pub extensions: RowExtensions<Self>,
}

row_fields!(Dependency {
    /// Marks a row that blocks no job, and only records a dependency so that a retry can restore it. Its key is
    /// (dependent, upstream job), the reverse of the key of an open dependency.
    1, level 4, RECORD: ();
});

impl Dependency {
    pub(crate) fn record() -> Self {
        Self { extensions: Extensions::default().with(Self::RECORD, &()) }
    }

    pub(crate) fn is_record(&self) -> bool {
        self.extensions.has(Self::RECORD)
    }
}

/// The values that an ended job wrote for its dependents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Values {
    pub values: BTreeMap<String, String>,
    pub extensions: Extensions,
}

/// The file from which a pipeline was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipelineFile {
    /// The file with its parameters, as encoded by the node.
    pub body: Body,
    pub extensions: Extensions,
}

/// The progress of a planned pipeline, that is, a pipeline with a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipelineProgress {
    /// Whether all jobs have been submitted, which starts the pipeline.
    pub started: bool,
    /// The number of unfinished jobs without [`Dependencies::after_rest`].
    pub unfinished_rest: u32,
    /// The first failed job among those without [`Dependencies::after_rest`].
    pub failed: Option<JobId>,
    /// Whether any job has failed.
    pub has_failed: bool,
    /// The pipeline whose unsuccessful jobs this pipeline retries.
    pub retry_of: Option<PipelineId>,
}

/// Derives the id of a job in a pipeline file from the pipeline's id and the job's name. The new id has the same UUID
/// timestamp as the pipeline's id.
pub fn planned_job_id(pipeline: PipelineId, name: &str) -> JobId {
    let mut seed = pipeline.0.to_be_bytes().to_vec();
    seed.extend_from_slice(name.as_bytes());
    derive_id(pipeline.0, &seed)
}

/// Derives an id that has the timestamp of the UUID `parent`, and a hash of `seed` as its random bits.
pub(crate) fn derive_id(parent: u128, seed: &[u8]) -> JobId {
    /// The timestamp, version and variant bits of a UUID.
    const PARENT_MASK: u128 = !((1 << 76) - 1) | (3 << 62);
    JobId((parent & PARENT_MASK) | (xxh3_128(seed) & !PARENT_MASK))
}

/// A pseudo job id that counts as ended once the pipeline starts. Jobs depend on it to wait for that start. It never
/// equals a real job id.
pub(crate) fn start_barrier(pipeline: PipelineId) -> JobId {
    JobId(!pipeline.0)
}

/// A pseudo job id that counts as ended once all jobs of the pipeline without [`Dependencies::after_rest`] have ended.
/// The jobs with that flag depend on it.
pub(crate) fn rest_barrier(pipeline: PipelineId) -> JobId {
    JobId(!(pipeline.0 ^ (1 << 63)))
}

/// A pseudo job id that counts as ended once all upstream jobs of `job` have ended. A job with the same upstream jobs
/// can depend on this one id instead.
///
/// The function is its own inverse: given the pseudo id, it returns `job`.
pub fn ancestors_barrier(job: JobId) -> JobId {
    JobId(!(job.0 ^ (1 << 62)))
}

/// The pseudo job id under which the jobs that `rollback` undoes are stored in the table of dependencies.
pub(crate) fn undone_key(rollback: JobId) -> JobId {
    JobId(!rollback.0)
}

/// The inverse of [`start_barrier`] and [`rest_barrier`]. An id does not show which of the two produced it, so this
/// returns both possible pipeline ids: with `true` for the start barrier, and with `false` for the rest barrier. The
/// caller must check which pipeline exists, if any.
pub(crate) fn pipelines_of_barrier(barrier: JobId) -> [(PipelineId, bool); 2] {
    [(PipelineId(!barrier.0), true), (PipelineId(!barrier.0 ^ (1 << 63)), false)]
}

/// Validates the dependencies of a submission.
///
/// # Errors
/// If there are too many dependencies or comparisons, or if a dependency is repeated or names the job itself.
pub fn validate_dependencies(dependencies: &Dependencies, job: JobId) -> Result<(), InvalidField> {
    let Dependencies { jobs, comparisons, .. } = dependencies;
    check(jobs.len() <= MAX_DEPENDENCIES, "depends_on", "at most 1,000 jobs")?;

    let is_sorted_set = jobs.is_sorted_by(|a, b| a < b);
    check(is_sorted_set && jobs.binary_search(&job).is_err(), "depends_on", "other jobs, each once")?;
    check(codec::encoded_len(comparisons) <= MAX_COMPARISONS_BYTES, "if", "comparisons of at most 1,000 bytes")
}

/// Checks the size of the values that a job wrote for its dependents.
///
/// # Errors
/// If the values exceed [`MAX_VALUES_BYTES`].
pub fn check_values(values: &BTreeMap<String, String>) -> Result<(), InvalidField> {
    let bytes: usize = values.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
    check(bytes <= MAX_VALUES_BYTES, "values", "at most 2 KiB of values")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_a_pipelines_jobs_follow_from_its_own() {
        let pipeline = PipelineId(0x0199_a1b2_0001_7000_8000_0000_0000_0001);
        let job = planned_job_id(pipeline, "build");
        assert!(job != planned_job_id(pipeline, "test") && job == planned_job_id(pipeline, "build"));
        assert_eq!((job.0 >> 76, (job.0 >> 62) & 3), (pipeline.0 >> 76, 2));
        assert_eq!(pipelines_of_barrier(start_barrier(pipeline))[0], (pipeline, true));
        assert_eq!(pipelines_of_barrier(rest_barrier(pipeline))[1], (pipeline, false));
        assert_eq!(ancestors_barrier(ancestors_barrier(job)), job);
        let variants =
            [ancestors_barrier(job), start_barrier(pipeline), rest_barrier(pipeline)].map(|id| (id.0 >> 62) & 3);
        assert_eq!(variants, [0, 1, 3], "none can be the id of a job");
    }
}
