//! Pipeline files: DAGs of jobs, written in TOML, YAML or JSON.
//!
//! [`parse`] expands a file into a [`Plan`]: a list of jobs that are ready to be submitted, with their dependencies.
//! Jobs refer to each other by their *position* in that list.
//!
//! ```text
//! text ── read ──► File ── params, defaults, matrix, ${…} ──► Plan ── without_done ──► Plan of a retry
//!                                                              └─ fill_values, when a job is sent
//! ```
//!
//! A job has the keys of a [job file](crate::jobfile) and those of `file::JobKeys`. Its strings may contain
//! [references] such as `${params.channel}`.
//!
//! The [`schema()`] is generated from the same definitions. Their doc comments are the descriptions in
//! `docs/pipeline-schema.json`.

use std::{collections::BTreeMap, ops::Range};

use hodei_proto::v1;
use hodei_state::{
    condition::Condition,
    dependencies::RunWhen,
    limit::check_job_limits,
    notification::{NOTIFICATIONS_LEVEL, NotifyOn},
    template::SECOND_VERSION_LEVEL,
    validate,
};
use serde::Deserialize as _;
use serde_json::Value;

use self::{
    defaults::JobFields,
    file::{Document, field_error, scalar},
    graph::ValueUse,
    job::{Expanded, Job},
    params::Params,
    scope::{JobIndex, Scope},
    version::Diagnostics,
};
use crate::{
    convert::{files::check_shell_syntax, from_proto::FieldError},
    jobfile::{Dialect, JobFileError, Notify, hidden, read, suggest, unique::Tree},
};

mod approval;
mod budget;
mod condition;
mod defaults;
mod describe;
mod file;
mod flow;
mod graph;
mod inputs;
mod job;
mod limits;
mod matrix;
#[cfg(test)]
mod model;
mod params;
mod references;
mod repair;
mod rest;
mod retry;
mod run;
mod schema;
mod scope;
mod submit;
#[cfg(test)]
mod tests;
mod undo;
mod version;

pub use describe::{FileKind, first_flag_key, is_pipeline, kind, params};
pub use hodei_state::template::Edition;
pub use references::fill_values;
pub use repair::{KeptWork, Repair};
pub use run::{Run, add_env};
pub use schema::text as schema;
pub use version::Version;

const MAX_JOBS: usize = 100_000;
/// The maximum number of dependencies in a file. With matrices, a few lines could expand to a hundred million.
const MAX_TOTAL_DEPENDENCIES: usize = 1_000_000;
const TOO_MANY_DEPENDENCIES: &str = "expected at most 1,000,000 dependencies in total";
/// The size limit of a new file, in bytes.
const MAX_FILE_BYTES: usize = 1 << 20;
/// How much memory the expanded job specs may take before the whole file is known to be valid. Specs beyond this are
/// dropped, and rebuilt after validation.
const MAX_UNVALIDATED_BYTES: usize = 16 << 20;
/// The approximate memory overhead of each value in a spec, including its share of a map's node.
const VALUE_BYTES: usize = 200;

/// A pipeline as it will run, with parameters, matrices and defaults expanded.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// 1 to 128 bytes.
    pub name: String,
    /// At most 1,024 bytes; empty: none.
    pub description: String,
    pub labels: BTreeMap<String, String>,
    /// The concurrency limits that count the entire pipeline once, from its start to its end.
    pub limits: Vec<String>,
    /// Which results of the whole pipeline its owner is notified of.
    pub notify: Option<NotifyOn>,
    /// The jobs, sorted by their names in the file.
    pub jobs: Vec<PlannedJob>,
    /// The dialect in which the file was parsed. It can affect the names of jobs.
    pub dialect: Dialect,
    /// Whether an `if` joins or negates comparisons. Release 0.3.0 would misread that as a single string comparison.
    pub has_compound_condition: bool,
    pub version: Version,
    /// For a file of version 1, the first thing that version 2 would refuse or run differently.
    pub difference: Option<String>,
    /// Likely mistakes in the file, each prefixed with its field.
    pub warnings: Vec<String>,
    /// The feature level that the file's own syntax requires. Its jobs may require a higher one.
    level: u32,
}

/// The purpose for which a file is parsed.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Start,
    Retry,
    /// To show the dependencies as they are written.
    Graph,
}

impl Plan {
    /// The feature level from which all nodes can parse the plan's file.
    pub fn feature_level(&self) -> u32 {
        self.jobs.iter().map(|job| job.level).fold(self.level, u32::max)
    }

    /// Whether the pipeline or one of its jobs asks for a notification.
    pub fn has_notifications(&self) -> bool {
        self.notify.is_some() || self.jobs.iter().any(|job| !job.spec.notify.is_empty())
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct PlannedJob {
    /// The job's unique name. A matrix combination is named like `image/x86_64`.
    pub name: String,
    /// The spec, without `depends_on` and `run_if`. Inputs refer to jobs by name instead of by id.
    pub spec: v1::JobSpec,
    /// The positions of the upstream jobs, sorted and unique.
    pub dependencies: Vec<u32>,
    /// The upstream jobs that the file itself names, without those that [`flow`] adds. The positions refer to the
    /// complete plan, even in a retry that omits some jobs.
    pub declared_dependencies: Vec<u32>,
    /// Whether `depends_on` contains `*`. The job then also depends on all jobs without `*`.
    pub after_rest: bool,
    /// The required result of the upstream jobs.
    pub when: RunWhen,
    /// Comparisons that must all be true for the job to run.
    pub comparisons: Vec<Comparison>,
    /// A further condition that must be true. It requires feature level 4, so it is used only if `comparisons` cannot
    /// express it.
    pub condition: Option<Condition<u32>>,
    /// If the job fails, the pipeline continues as if it had succeeded.
    pub allow_failure: bool,
    /// The job waits until a user releases or marks it.
    pub is_held: bool,
    /// The jobs that this job undoes, as positions in the complete plan; `None` if it has no `undoes` key.
    pub undoes: Option<Vec<Range<u32>>>,
    /// Whether the job depends only on `if: failure` jobs, directly or through other such steps. It then runs only if
    /// one of them has run (see [`flow`]).
    pub is_handler_step: bool,
    /// Whether the command, environment or working directory contains `${job.key}`. If so, [`fill_values`] must be
    /// called before the job is sent to a worker. Otherwise, it must not be called.
    pub uses_values: bool,
    /// See [`JobFile::feature_level`](crate::jobfile::JobFile::feature_level).
    pub level: u32,
}

/// A comparison of an upstream job's value with a string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The position of the upstream job.
    pub job: u32,
    pub key: String,
    /// The value to use if the upstream job has not written `key`.
    pub default: Option<String>,
    /// True for `==`, false for `!=`.
    pub is_equal: bool,
    pub operand: String,
}

/// Parses and expands a new pipeline file in any format. Performs all validation that does not depend on the cluster's
/// state.
///
/// # Errors
/// The first invalid field, or the invisible character that makes the file invalid.
pub fn parse(text: &str, params: &BTreeMap<String, String>) -> Result<Plan, JobFileError> {
    parse_stored(text, params, Edition::Current)
}

/// Parses the file of a template or a schedule, by the rules with which it was put.
///
/// # Errors
/// As for [`parse`].
pub fn parse_stored(text: &str, params: &BTreeMap<String, String>, edition: Edition) -> Result<Plan, JobFileError> {
    if text.len() > MAX_FILE_BYTES {
        return Err(field_error("file", "expected at most 1 MiB"));
    }

    let oldest = if edition == Edition::Current { Version::Second } else { Version::First };
    let parse = |text: &str, dialect| parse_in(text, params, dialect, oldest, Purpose::Start);
    let plan = match hidden::parse_with_diagnosis(text, |text| parse(text, Dialect::Current)) {
        Err(error) if edition == Edition::Release3 => parse(text, Dialect::Legacy).map_err(|_| error),
        parsed => parsed,
    }?;

    if edition == Edition::Current {
        for job in &plan.jobs {
            let locate = |bad: FieldError| FieldError::new(format!("jobs.{}.{}", job.name, bad.field), bad.expected);
            check_shell_syntax(&job.spec).map_err(locate)?;
        }
    }
    Ok(plan)
}

/// Parses the file of an existing pipeline, by the rules with which it was started.
pub fn parse_source(source: &v1::PipelineSource) -> Result<Plan, JobFileError> {
    parse_again(source, Purpose::Retry)
}

/// Like [`parse_source`], but jobs get only the dependencies that the file names. The plan is for display, and must not
/// be run.
pub fn parse_graph(source: &v1::PipelineSource) -> Result<Plan, JobFileError> {
    parse_again(source, Purpose::Graph)
}

fn parse_again(source: &v1::PipelineSource, purpose: Purpose) -> Result<Plan, JobFileError> {
    let dialect = if source.is_current_dialect { Dialect::Current } else { Dialect::Legacy };
    let oldest = if source.is_second_version { Version::Second } else { Version::First };
    parse_in(&source.file, &source.params, dialect, oldest, purpose)
}

/// Parses, validates and expands a file by the rules of `dialect`. A file without `version` has the `oldest`.
fn parse_in(
    text: &str,
    params: &BTreeMap<String, String>,
    dialect: Dialect,
    oldest: Version,
    purpose: Purpose,
) -> Result<Plan, JobFileError> {
    let Document { file, has_extensions } = read::read(text, "pipeline", dialect)?;
    let version = Version::read(file.version.as_ref(), dialect, oldest)?;
    // Older nodes cannot parse these keys, so a file that uses them needs a higher feature level.
    let has_new_keys = file.version.is_some() || has_extensions || !file.labels.is_empty();
    let diagnostics = Diagnostics::new(version, if has_new_keys { version::LEVEL } else { 1 });

    if !(1..=128).contains(&file.name.len()) || file.name.contains(char::is_control) {
        return Err(field_error("name", "expected 1 to 128 bytes without control characters"));
    }
    if file.description.len() > 1_024 {
        return Err(field_error("description", "expected at most 1,024 bytes"));
    }
    validate::description(Some(file.description.as_str()).filter(|text| !text.is_empty()))?;

    let params = params::values(&file.params, params, dialect, diagnostics)?;
    let name = name(file.name, &params)?;
    let labels = labels(&file.labels, &params)?;
    let limits = limits::read(&file.limits, &params)?;
    let notify = notify(file.notify.as_ref(), &params)?;
    let notify_level = if file.notify.is_some() { NOTIFICATIONS_LEVEL } else { 1 };

    let defaults = match file.defaults.0 {
        Value::Null => JobFields::default(),
        defaults => JobFields::new(defaults, "defaults")?,
    };
    let (names, tables): (Vec<_>, Vec<_>) = file.jobs.into_iter().unzip();
    let jobs = read_jobs(&names, tables, &defaults, &params)?;
    let jobs = expand_jobs(&jobs, &params, purpose)?;

    // Older nodes accept `undoes` only beside `version`.
    if file.version.is_none() && jobs.iter().any(|job| job.undoes.is_some()) {
        params.diagnostics.require_level(SECOND_VERSION_LEVEL);
    }

    let plan = Plan {
        name,
        description: file.description,
        labels,
        limits,
        notify,
        jobs,
        dialect,
        has_compound_condition: params.has_compound_condition.get(),
        version,
        difference: params.diagnostics.difference.get().cloned(),
        level: params.diagnostics.level.get().max(notify_level),
        warnings: params.diagnostics.into_warnings(),
    };
    if !plan.limits.is_empty() {
        check_job_limits(&plan.job_limits())?;
    }
    Ok(plan)
}

/// Reads the file's jobs and their matrices, and enforces the limits on their total size.
fn read_jobs<'a>(
    names: &'a [String],
    tables: Vec<Tree>,
    defaults: &'a JobFields,
    params: &'a Params,
) -> Result<Vec<Job<'a>>, JobFileError> {
    if names.is_empty() {
        return Err(field_error("jobs", "expected at least one job"));
    }

    let mut jobs = Vec::new();
    let mut job_count = 0;
    let mut dependency_count = 0;
    for (name, Tree(table)) in names.iter().zip(tables) {
        let job = Job::new(name, table, defaults, params)?;
        job_count += job.combinations.len();
        if job_count > MAX_JOBS {
            return Err(field_error("jobs", "expected at most 100,000 jobs"));
        }
        dependency_count += job.dependencies;
        if dependency_count > MAX_TOTAL_DEPENDENCIES {
            return Err(field_error("jobs", TOO_MANY_DEPENDENCIES));
        }
        jobs.push(job);
    }
    Ok(jobs)
}

/// Substitutes parameters in the pipeline's name. The result is sanitized and truncated, so that no parameter value
/// makes the name invalid.
fn name(written: String, params: &Params) -> Result<String, JobFileError> {
    match Scope::from_params(params).text(&written) {
        Ok(name) if name.is_empty() => Ok(written),
        Ok(name) => {
            let name = name.replace(char::is_control, " ");
            Ok(name[..name.floor_char_boundary(128)].to_owned())
        }
        Err(expected) => params.diagnostics.reject("name".to_owned(), &written, &expected).map(|()| written),
    }
}

fn labels(written: &BTreeMap<String, Tree>, params: &Params) -> Result<BTreeMap<String, String>, JobFileError> {
    let label = |(key, Tree(value)): (&String, &Tree)| {
        let value = scalar(value).and_then(|text| Scope::from_params(params).text(&text));
        Ok((key.clone(), value.map_err(|problem| field_error(format!("labels.{key}"), problem))?))
    };
    let labels = written.iter().map(label).collect::<Result<_, JobFileError>>()?;
    validate::labels(&labels)?;
    Ok(labels)
}

fn notify(written: Option<&Tree>, params: &Params) -> Result<Option<NotifyOn>, JobFileError> {
    let Some(Tree(value)) = written else { return Ok(None) };
    let name = scalar(value).and_then(|text| Scope::from_params(params).text(&text));
    let notify = name.and_then(|name| Notify::deserialize(Value::String(name)).map_err(|error| error.to_string()));
    notify.map(|Notify(on)| on).map_err(|problem| field_error("notify", problem))
}

/// Assigns a position to each combination of each job, and indexes the positions by name.
fn index_names<'a>(jobs: &'a [Job<'_>]) -> JobIndex<'a> {
    let mut names = JobIndex::default();
    let mut next = 0;
    for job in jobs {
        let first = next;
        for combination in &job.combinations {
            names.add_job(&combination.name, job.has_outputs());
            if job.has_tasks() {
                names.add_array(&combination.name);
            }
            next += 1;
        }
        if job.has_matrix {
            names.add_matrix(job.name, first..next);
        }
    }
    names
}

/// Expands each combination of each job, and validates the resulting DAG.
fn expand_jobs(jobs: &[Job<'_>], params: &Params, purpose: Purpose) -> Result<Vec<PlannedJob>, JobFileError> {
    let names = index_names(jobs);
    let combinations: Vec<_> =
        jobs.iter().flat_map(|job| job.combinations.iter().map(move |combination| (job, combination))).collect();

    // Expand the jobs. Meanwhile, collect `declarations` for `flow::translate` and `value_uses` for `graph::check`.
    let mut planned_jobs = Vec::with_capacity(combinations.len());
    let mut declarations = Vec::with_capacity(combinations.len());
    let mut value_uses = Vec::new();
    let mut dependency_count = 0;
    let mut spec_bytes = 0;
    let mut kept_specs = 0;
    for (consumer, (job, combination)) in (0..).zip(&combinations) {
        let Expanded { job: mut planned_job, declared, used } = job.expand(combination, &names)?;
        if purpose == Purpose::Start {
            planned_job.check().map_err(|error| job.locate(error.into()))?;
        }
        declarations.push(declared);
        value_uses.extend(used.into_keys().map(|producer| ValueUse { consumer, producer }));

        dependency_count += planned_job.dependencies.len();
        if dependency_count > MAX_TOTAL_DEPENDENCIES {
            return Err(field_error("jobs", TOO_MANY_DEPENDENCIES));
        }

        // Limit the memory that an invalid file can take. Once the specs exceed the limit, drop the large fields of
        // each further job. Those fields are rebuilt after the graph is validated.
        spec_bytes += prost::Message::encoded_len(&planned_job.spec) + job.cost.bytes + job.cost.values * VALUE_BYTES;
        if spec_bytes <= MAX_UNVALIDATED_BYTES {
            kept_specs += 1;
        } else {
            planned_job.spec = v1::JobSpec::default();
            planned_job.comparisons = Vec::new();
            planned_job.condition = None;
        }
        planned_jobs.push(planned_job);
    }

    // Validate the graph. If a job uses a value that it cannot get, the error must name the job's field. Field names
    // were dropped to save memory, so the callback expands the job again. A second expansion needs a new budget.
    params.budget.renew();
    graph::check(&planned_jobs, &value_uses, |invalid_use| {
        let (job, combination) = combinations[invalid_use.consumer as usize];
        let expanded = job.expand(combination, &names).ok();
        let field = expanded.and_then(|mut expanded| expanded.used.remove(&invalid_use.producer));
        job.path(&field.unwrap_or_default())
    })?;

    // Rebuild the jobs whose fields were dropped.
    for (planned_job, (job, combination)) in planned_jobs.iter_mut().zip(&combinations).skip(kept_specs) {
        *planned_job = job.expand(combination, &names)?.job;
    }

    if purpose != Purpose::Graph {
        flow::translate(&mut planned_jobs, &declarations, &params.diagnostics)?;
        approval::guard_descendants(&mut planned_jobs, &declarations)?;
    }
    Ok(planned_jobs)
}
