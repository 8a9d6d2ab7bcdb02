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

use std::{collections::BTreeMap, ops::Range};

use hodei_proto::v1;
use hodei_state::{condition::Condition, limit::check_job_limits, needs::When, validate};
use serde_json::Value;

use self::{
    defaults::JobFields,
    file::{Document, bad, scalar},
    graph::ValueUse,
    job::{Expanded, Job},
    params::Params,
    scope::{Names, Scope},
    version::Findings,
};
use crate::jobfile::{BadJobFile, Dialect, hidden, read, unique::Tree};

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
mod nearest;
mod params;
mod references;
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

pub use describe::{is_pipeline, params};
pub use references::fill_values;
pub use run::{Run, add_env};
pub use schema::text as schema;
pub use version::Version;

const MAX_JOBS: usize = 100_000;
/// All dependencies together: a few lines with a matrix can stand for a hundred million.
const MAX_NEEDS: usize = 1_000_000;
const NEEDS: &str = "expected at most 1,000,000 dependencies in all";
/// The size limit of a new file, in bytes.
const MAX_FILE: usize = 1 << 20;
/// The most memory for specs, in bytes, before the whole file is known to be right. Further specs are made again then.
const MAX_UNCHECKED: usize = 16 << 20;
/// About how much memory a value of a spec takes beside its bytes, with its share of a map's node.
const VALUE_BYTES: usize = 200;

/// A pipeline as it will run: parameters, matrix and defaults are worked in.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// 1 to 128 bytes.
    pub name: String,
    /// At most 1,024 bytes; empty: none.
    pub description: String,
    pub labels: BTreeMap<String, String>,
    /// The limits that the pipeline holds as a whole.
    pub limits: Vec<String>,
    /// In the order of their names in the file.
    pub jobs: Vec<PlannedJob>,
    /// The rules by which the file was read. The names of jobs can depend on them.
    pub dialect: Dialect,
    /// Whether an `if` joins or negates comparisons. Release 0.3.0 would take that for one comparison with a long word.
    pub has_compound_condition: bool,
    pub version: Version,
    /// What is probably not meant as it is written, each with its field.
    pub warnings: Vec<String>,
    /// The feature level that the file needs beside that of its jobs.
    level: u32,
}

/// Why a file is read.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Start,
    Retry,
    /// To show the dependencies as they are written.
    Graph,
}

impl Plan {
    /// The feature level from which all nodes can read its file.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.jobs.iter().map(|job| job.level).fold(self.level, u32::max)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct PlannedJob {
    /// No other job has it. A combination of a matrix is `image/x86_64`.
    pub name: String,
    /// With the name, but without `depends_on` and `run_if`. Each input has the name of one job in place of its id.
    pub spec: v1::JobSpec,
    /// Positions of the jobs that have to end first, sorted, each once.
    pub needs: Vec<u32>,
    /// Those of them that the file names. The others stand behind a handler. Positions are those of the whole plan.
    pub named_needs: Vec<u32>,
    /// The job has `*` in `depends_on`: it also comes after all jobs without `*`.
    pub after_rest: bool,
    /// How these jobs have to end.
    pub when: When,
    /// All of them have to hold, too.
    pub comparisons: Vec<Comparison>,
    /// It has to hold, too. Only what `comparisons` cannot express is here, because it needs feature level 4.
    pub condition: Option<Condition<u32>>,
    /// If the job fails, the pipeline goes on as if it had succeeded.
    pub allow_failure: bool,
    /// The positions in the whole plan of the jobs whose effect it takes back. `None`: the file does not say.
    pub undoes: Option<Vec<Range<u32>>>,
    /// It continues a `failure` handler.
    pub is_handler_step: bool,
    /// The command, the environment or the directory have `${job.key}`: [`fill_values`] has to fill them in before the job is
    /// sent. It must not be called for other jobs.
    pub uses_values: bool,
    /// See [`JobFile::feature_level`](crate::jobfile::JobFile::feature_level).
    pub level: u32,
}

/// Compares a value that an earlier job writes with a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The position of the earlier job.
    pub job: u32,
    pub key: String,
    /// What counts if the job has not written it.
    pub default: Option<String>,
    /// `==`; otherwise `!=`.
    pub is_equal: bool,
    pub other: String,
}

/// Reads a new pipeline file in any format, with these values of its parameters. Finds every mistake that the cluster
/// would refuse whatever its state is.
///
/// # Errors
/// [`BadJobFile`] with the path of the first field that is wrong, or the character that nobody sees and that makes it wrong.
pub fn parse(text: &str, params: &BTreeMap<String, String>) -> Result<Plan, BadJobFile> {
    if text.len() > MAX_FILE {
        return Err(bad("file", "expected at most 1 MiB"));
    }
    hidden::explained(text, |text| parse_in(text, params, Dialect::Current, Purpose::Start))
}

/// Reads the file of a template or a schedule whose dialect is not recorded. If the current rules refuse it, it is read as release 0.3.0 read it.
///
/// # Errors
/// As for [`parse`], if both refuse it.
pub fn parse_stored(text: &str, params: &BTreeMap<String, String>) -> Result<Plan, BadJobFile> {
    parse(text, params).or_else(|bad| parse_in(text, params, Dialect::Legacy, Purpose::Start).map_err(|_| bad))
}

/// Reads the file of a pipeline that has started, by the same rules as then.
///
/// # Errors
/// As for [`parse`].
pub fn parse_source(source: &v1::PipelineSource) -> Result<Plan, BadJobFile> {
    parse_again(source, Purpose::Retry)
}

/// As [`parse_source`], but jobs need only what the file says. Such a plan is for people, and must not run.
///
/// # Errors
/// As for [`parse`].
pub fn parse_graph(source: &v1::PipelineSource) -> Result<Plan, BadJobFile> {
    parse_again(source, Purpose::Graph)
}

fn parse_again(source: &v1::PipelineSource, purpose: Purpose) -> Result<Plan, BadJobFile> {
    let dialect = if source.is_current_dialect { Dialect::Current } else { Dialect::Legacy };
    parse_in(&source.file, &source.params, dialect, purpose)
}

fn parse_in(
    text: &str,
    params: &BTreeMap<String, String>,
    dialect: Dialect,
    purpose: Purpose,
) -> Result<Plan, BadJobFile> {
    let Document { file, has_extensions } = read::read(text, "pipeline", dialect)?;
    let version = Version::read(file.version.as_ref(), dialect)?;
    let has_new_keys = file.version.is_some() || has_extensions || !file.labels.is_empty();
    let findings = Findings::new(version, if has_new_keys { version::LEVEL } else { 1 });
    if !(1..=128).contains(&file.name.len()) || file.name.contains(char::is_control) {
        return Err(bad("name", "expected 1 to 128 bytes without control characters"));
    }
    if file.description.len() > 1_024 {
        return Err(bad("description", "expected at most 1,024 bytes"));
    }
    validate::description(Some(file.description.as_str()).filter(|text| !text.is_empty()))
        .map_err(|invalid| bad(invalid.field, format!("expected {}", invalid.expected)))?;
    let params = params::values(&file.params, params, dialect, findings)?;
    let name = name(file.name, &params)?;
    let labels = labels(&file.labels, &params)?;
    let limits = limits::read(&file.limits, &params)?;
    let defaults = match file.defaults.0 {
        Value::Null => JobFields::default(),
        defaults => JobFields::new(defaults, "defaults")?,
    };
    let mut jobs = Vec::new();
    let mut count = 0;
    let mut dependencies = 0;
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
    let jobs = planned(&jobs, &params, purpose)?;
    let plan = Plan {
        name,
        description: file.description,
        labels,
        limits,
        jobs,
        dialect,
        has_compound_condition: params.has_compound_condition.get(),
        version,
        level: params.findings.level.get(),
        warnings: params.findings.into_warnings(),
    };
    if !plan.limits.is_empty() {
        check_job_limits(&plan.job_limits())
            .map_err(|wrong| bad(wrong.field, format!("expected {}", wrong.expected)))?;
    }
    Ok(plan)
}

/// The name with its parameters. No value is refused for its sake: it is made to fit.
fn name(written: String, params: &Params) -> Result<String, BadJobFile> {
    match Scope::of(params).text(&written) {
        Ok(name) if name.is_empty() => Ok(written),
        Ok(name) => {
            let name = name.replace(char::is_control, " ");
            Ok(name[..name.floor_char_boundary(128)].to_owned())
        }
        Err(expected) => params.findings.refuse_in_second("name".to_owned(), &written, &expected).map(|()| written),
    }
}

fn labels(written: &BTreeMap<String, Tree>, params: &Params) -> Result<BTreeMap<String, String>, BadJobFile> {
    let label = |(key, Tree(value)): (&String, &Tree)| {
        let value = scalar(value).and_then(|text| Scope::of(params).text(&text));
        Ok((key.clone(), value.map_err(|problem| bad(format!("labels.{key}"), problem))?))
    };
    let labels = written.iter().map(label).collect::<Result<_, BadJobFile>>()?;
    validate::labels(&labels).map_err(|invalid| bad(invalid.field, format!("expected {}", invalid.expected)))?;
    Ok(labels)
}

/// The jobs for which those of the file stand.
fn planned(jobs: &[Job<'_>], params: &Params, purpose: Purpose) -> Result<Vec<PlannedJob>, BadJobFile> {
    let mut names = Names::default();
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
    let all: Vec<_> = jobs.iter().flat_map(|job| job.combinations.iter().map(move |one| (job, one))).collect();
    let mut planned = Vec::with_capacity(all.len());
    let mut uses = Vec::new();
    let mut needs = 0;
    let mut memory = 0;
    let mut kept = 0;
    let mut all_written = Vec::with_capacity(all.len());
    for (later, (job, combination)) in (0..).zip(&all) {
        let Expanded { job: mut one, written, used } = job.planned(combination, &names)?;
        all_written.push(written);
        if purpose == Purpose::Start {
            one.check().map_err(|wrong| job.place(bad(wrong.field, format!("expected {}", wrong.expected))))?;
        }
        uses.extend(used.into_keys().map(|earlier| ValueUse { later, earlier }));
        needs += one.needs.len();
        if needs > MAX_NEEDS {
            return Err(bad("jobs", NEEDS));
        }
        memory += prost::Message::encoded_len(&one.spec) + job.cost.bytes + job.cost.values * VALUE_BYTES;
        if memory <= MAX_UNCHECKED {
            kept += 1;
        } else {
            (one.spec, one.comparisons, one.condition) = Default::default();
        }
        planned.push(one);
    }
    params.budget.renew();
    graph::check(&planned, &uses, |early| {
        let (job, combination) = all[early.later as usize];
        let field = job.planned(combination, &names).ok().and_then(|mut it| it.used.remove(&early.earlier));
        job.path(&field.unwrap_or_default())
    })?;
    for (one, (job, combination)) in planned.iter_mut().zip(&all).skip(kept) {
        *one = job.planned(combination, &names)?.job;
    }
    if purpose != Purpose::Graph {
        flow::translate(&mut planned, &all_written, &params.findings)?;
    }
    Ok(planned)
}
