//! Pipeline files: jobs that start when other jobs have ended, as people write them in TOML, YAML or JSON.
//!
//! [`parse`] makes plain data of a file. A [`Plan`] has only jobs that are ready to be submitted, and says which of them have
//! to end first:
//!
//! ```text
//! text ── read ──► File ── params, defaults, matrix, ${…} ──► Plan ── rest ──► Plan of what did not succeed
//!                                                              └─ fill_values, when a job is sent
//! ```
//!
//! A job of a file has the keys of a [job file](crate::jobfile), and those of `file::Keys`. Its texts may have [references]
//! such as `${params.channel}`.
//!
//! The [`schema()`] is made from the same definitions. Their doc comments are the descriptions in `docs/pipeline-schema.json`.

use std::collections::BTreeMap;

use hodei_proto::v1;
use prost::Message;
use serde_json::Value;

use self::{
    defaults::Written,
    file::{File, bad},
    job::Job,
    scope::Names,
};
use crate::jobfile::{BadJobFile, hidden, read};

mod condition;
mod defaults;
mod describe;
mod file;
mod graph;
mod job;
mod limits;
mod matrix;
#[cfg(test)]
mod model;
mod nearest;
mod params;
mod references;
mod rest;
mod run;
mod schema;
mod scope;
#[cfg(test)]
mod tests;

pub use describe::{is_pipeline, params};
pub use references::fill_values;
pub use run::Run;
pub use schema::text as schema;

const MAX_JOBS: usize = 100_000;
/// All dependencies together: a few lines with a matrix can stand for a hundred million.
const MAX_NEEDS: usize = 1_000_000;
const NEEDS: &str = "expected at most 1,000,000 dependencies in all";
/// All specs together. Defaults and matrices can make much of a small file.
const MAX_BYTES: usize = 256 << 20;

/// A pipeline as it will run: parameters, matrix and defaults are worked in.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// 1 to 128 bytes.
    pub name: String,
    /// At most 1,024 bytes; empty: none.
    pub description: String,
    /// The limits that the pipeline holds as a whole.
    pub limits: Vec<String>,
    /// In the order of their names in the file.
    pub jobs: Vec<PlannedJob>,
}

/// A job of a [`Plan`].
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedJob {
    /// No other job has it. A combination of a matrix is `image/x86_64`.
    pub name: String,
    /// With the name, but without `depends_on` and `run_if`.
    pub spec: v1::JobSpec,
    /// Positions of the jobs that have to end first, sorted, each once.
    pub needs: Vec<u32>,
    /// The job has `*` in `depends_on`: it also comes after all jobs without `*`.
    pub after_rest: bool,
    /// How these jobs have to end.
    pub when: When,
    /// All of them have to hold, too.
    pub comparisons: Vec<Comparison>,
    /// If the job fails, the pipeline goes on as if it had succeeded.
    pub allow_failure: bool,
    /// The command, the environment or the directory have `${job.key}`: [`fill_values`] has to fill them in before the job is
    /// sent. It must not be called for other jobs.
    pub uses_values: bool,
}

/// How earlier jobs have to end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum When {
    /// All have succeeded.
    #[default]
    Success,
    /// At least one has failed.
    Failure,
    /// In any way.
    Always,
    /// The job is skipped: a comparison of constants does not hold.
    Never,
}

/// Compares a value that an earlier job writes with a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The position of the earlier job.
    pub job: u32,
    /// The name of the value.
    pub key: String,
    /// What counts if the job has not written it.
    pub default: Option<String>,
    /// `==`; otherwise `!=`.
    pub is_equal: bool,
    /// The text.
    pub other: String,
}

/// Reads a pipeline file in any format, with these values of its parameters.
///
/// # Errors
/// [`BadJobFile`] with the path of the first field that is wrong, or the character that nobody sees and that makes it wrong.
pub fn parse(text: &str, params: &BTreeMap<String, String>) -> Result<Plan, BadJobFile> {
    let parse = |text: &str| read::read(text, "pipeline").and_then(|file| plan(file, params));
    parse(text).map_err(|bad| hidden::find(text, parse).unwrap_or(bad))
}

fn plan(file: File, params: &BTreeMap<String, String>) -> Result<Plan, BadJobFile> {
    if !(1..=128).contains(&file.name.len()) || file.name.contains(char::is_control) {
        return Err(bad("name", "expected 1 to 128 bytes without control characters"));
    }
    if file.description.len() > 1_024 {
        return Err(bad("description", "expected at most 1,024 bytes"));
    }
    let params = params::values(&file.params, params)?;
    let limits = limits::read(&file.limits, &params)?;
    let defaults = match file.defaults.0 {
        Value::Null => Written::default(),
        defaults => Written::new(defaults, "defaults")?,
    };
    let (mut jobs, mut count, mut dependencies) = (Vec::new(), 0, 0);
    let (names, written): (Vec<_>, Vec<_>) = file.jobs.into_iter().unzip();
    for (name, written) in names.iter().zip(written) {
        let job = Job::new(name, written.0, &defaults, &params)?;
        count += job.combinations.len();
        if count > MAX_JOBS {
            return Err(bad("jobs", "expected at most 100,000 jobs"));
        }
        dependencies += job.dependencies;
        if dependencies > MAX_NEEDS {
            return Err(bad("jobs", NEEDS));
        }
        jobs.push(job);
    }
    if jobs.is_empty() {
        return Err(bad("jobs", "expected at least one job"));
    }
    Ok(Plan { name: file.name, description: file.description, limits, jobs: planned(&jobs)? })
}

/// The jobs for which those of the file stand.
fn planned(jobs: &[Job<'_>]) -> Result<Vec<PlannedJob>, BadJobFile> {
    let mut names = Names::default();
    let mut next = 0;
    for job in jobs {
        let first = next;
        for combination in &job.combinations {
            names.add_job(&combination.name, next);
            if job.has_tasks() {
                names.add_array(&combination.name);
            }
            next += 1;
        }
        if job.has_matrix {
            names.add_matrix(job.name, first..next);
        }
    }
    let (mut planned, mut uses, mut needs, mut bytes) = (Vec::<PlannedJob>::new(), Vec::new(), 0, 0);
    for (job, combination) in jobs.iter().flat_map(|job| job.combinations.iter().map(move |one| (job, one))) {
        let job = job.planned(combination, planned.len() as u32, &names, &mut uses)?;
        needs += job.needs.len();
        if needs > MAX_NEEDS {
            return Err(bad("jobs", NEEDS));
        }
        bytes += job.spec.encoded_len();
        if bytes > MAX_BYTES {
            return Err(bad("jobs", "expected at most 256 MiB for all jobs together"));
        }
        planned.push(job);
    }
    graph::check(&planned, &uses)?;
    Ok(planned)
}
