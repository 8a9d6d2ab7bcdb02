//! Resolves the names that a job can refer to: parameters, its matrix values, and other jobs.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    ops::Range,
};

use super::{
    budget::Cost,
    matrix::{Combination, Variable},
    params::Params,
    references::{self, Reference, Replacement},
    suggest::hint,
};

/// The values that are known while the file is expanded: parameters and matrix values.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub params: &'a Params,
    pub matrix: &'a [Variable],
    /// All combinations of the job's matrix. It is filled only while the first combination is expanded, so that checks
    /// of the whole matrix run once.
    pub all: &'a [Combination],
}

impl<'a> Scope<'a> {
    pub(super) fn from_params(params: &'a Params) -> Self {
        Self { params, matrix: &[], all: &[] }
    }

    /// Resolves the content of one `${…}`: `params.x` or `matrix.x`. Any other reference is to the value of an upstream
    /// job, and is kept for run time.
    pub(super) fn value(&self, inner: &str) -> Result<Replacement, String> {
        // Resolve nested references first.
        let mut inner = Cow::Borrowed(inner);
        if inner.contains("${") {
            inner = Cow::Owned(self.text(&inner)?);
            if inner.contains(['$', '}']) {
                return Err(format!("expected no $ and }} within a reference, but it is ${{{inner}}}"));
            }
        }

        let unknown = |what: &str, hint: String| format!("expected {what} in ${{{inner}}}{hint}");
        let value = if let Some(name) = inner.strip_prefix("params.") {
            let suggestion = || hint(name, self.params.values.keys().map(String::as_str));
            self.params.values.get(name).ok_or_else(|| unknown("a parameter of this file", suggestion()))?
        } else if let Some(name) = inner.strip_prefix("matrix.") {
            // A matrix reference may have a default, because `include` can add a key to only some combinations.
            let (name, default) = name.split_once(":-").map_or((name, None), |(name, default)| (name, Some(default)));
            self.params.budget.spend(Cost::values(self.matrix.len() / 64))?;
            let value =
                self.matrix.iter().rfind(|variable| *variable.key == *name).map(|variable| variable.value.as_str());
            let suggestion = || hint(name, self.matrix.iter().map(|variable| &*variable.key));
            value.or(default).ok_or_else(|| unknown("a list of this job's matrix", suggestion()))?
        } else {
            return Ok(Replacement::Deferred(inner.into_owned()));
        };

        self.params.budget.replace(value)?;
        Ok(Replacement::Text(value.to_owned()))
    }

    /// Substitutes all references in a string. A reference to an upstream job is an error.
    pub(super) fn text(&self, text: &str) -> Result<String, String> {
        if !text.contains("${") {
            return Ok(text.to_owned());
        }

        self.params.budget.spend(Cost::references(text))?;
        let value = |inner: &str| match self.value(inner)? {
            Replacement::Deferred(inner) => Err(format!(
                "expected no value of another job here, but found ${{{inner}}}: only command.shell, env, working_directory and \
                 if can have one; write $${{ for a plain ${{"
            )),
            text @ Replacement::Text(_) => Ok(text),
        };
        Ok(references::unescape(&references::replace(text, value)?))
    }
}

/// The positions of all jobs by their names.
#[derive(Default)]
pub(super) struct JobIndex<'a> {
    jobs: HashMap<&'a str, u32>,
    /// All jobs, by position.
    by_position: Vec<IndexedJob<'a>>,
    /// The combinations of jobs that have a matrix.
    matrices: HashMap<&'a str, Range<u32>>,
    /// Arrays and gangs. Other jobs cannot refer to their values.
    arrays: HashSet<&'a str>,
}

struct IndexedJob<'a> {
    name: &'a str,
    has_outputs: bool,
}

impl<'a> JobIndex<'a> {
    /// Adds the job at the next position.
    pub(super) fn add_job(&mut self, name: &'a str, has_outputs: bool) {
        self.jobs.insert(name, self.by_position.len() as u32);
        self.by_position.push(IndexedJob { name, has_outputs });
    }

    pub(super) fn add_array(&mut self, name: &'a str) {
        self.arrays.insert(name);
    }

    pub(super) fn add_matrix(&mut self, name: &'a str, jobs: Range<u32>) {
        self.matrices.insert(name, jobs);
    }

    /// The positions that a name refers to: a single job, or all combinations of a matrix.
    pub(super) fn positions(&self, name: &str) -> Result<Range<u32>, String> {
        let job = self.jobs.get(name).map(|&at| at..at + 1);
        job.or_else(|| self.matrices.get(name).cloned())
            .ok_or_else(|| format!("expected a job of this file{}", self.hint(name)))
    }

    /// Whether `${job.key}` would refer to a parameter, a matrix value or a job of this file.
    pub(super) fn knows(&self, job: &str) -> bool {
        ["params", "matrix"].contains(&job) || self.jobs.contains_key(job)
    }

    /// Like [`JobIndex::positions`], but requires the jobs to declare outputs, and also returns their names.
    pub(super) fn with_outputs(&self, name: &str) -> Result<impl ExactSizeIterator<Item = (u32, &'a str)>, String> {
        let jobs = self.positions(name)?;
        if jobs.clone().any(|at| !self.by_position[at as usize].has_outputs) {
            return Err(format!("expected a job with outputs, but {name} declares none"));
        }
        Ok(jobs.map(|at| (at, self.by_position[at as usize].name)))
    }

    /// The position of the job that writes the referenced value.
    pub(super) fn producer(&self, reference: Reference<'_>) -> Result<u32, String> {
        let Reference { job, key, .. } = reference;
        match (self.jobs.get(job), self.matrices.get(job)) {
            _ if key.is_empty() => Err(format!("expected a key after {job}. in ${{{job}.}}")),
            (Some(_), _) if self.arrays.contains(job) => {
                Err(format!("expected a job without tasks in ${{{job}.{key}}}: the tasks of an array write no values"))
            }
            (Some(at), _) => Ok(*at),
            (None, Some(_)) => Err(format!("expected one combination, such as {job}/…, in ${{{job}.{key}}}")),
            (None, None) => Err(format!(
                "expected a job of this file in ${{{job}.{key}}}{}; write $${{ for a plain ${{",
                self.hint(job)
            )),
        }
    }

    fn hint(&self, name: &str) -> String {
        hint(name, self.jobs.keys().chain(self.matrices.keys()).copied())
    }
}
