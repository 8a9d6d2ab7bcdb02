//! Expands a job of the file into the jobs that run: applies the defaults, takes each combination of the matrix, and
//! replaces `${…}`.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashSet},
    ops::Range,
};

use hodei_state::condition::Condition;
use serde_json::Value;

use super::{
    PlannedJob, RunWhen, Version,
    budget::Cost,
    condition::{self, Part},
    defaults::{FORBIDDEN_KEYS, JobFields, with_defaults},
    file::{JobKeys, field_error, scalar},
    flow::DeclaredJob,
    inputs,
    matrix::{Combination, combinations},
    params::Params,
    references::{self, Reference, Replacement},
    scope::{JobIndex, Scope},
};
use crate::jobfile::{FLAG_KEYS_LEVEL, Ids, JobFile, JobFileError, flag_keys, read};

type Conditions = Vec<Condition<u32>>;

/// The field for which `run` is short.
const SCRIPT_FIELD: &str = "command.script.content";
const MAX_JOB_DEPENDENCIES: usize = 1_000;
/// Parsing this many numbers of `array.ids` costs as much budget as one value.
const IDS_PER_VALUE: usize = 64;
/// Keys are truncated to this many bytes in the path of an error.
const MAX_KEY_SHOWN: usize = 128;

/// The keys that a job keeps even if its `if` is false: every job needs a command, and the others link jobs together.
const KEYS_KEPT_IF_DISABLED: [&str; 5] = ["command", "inputs", "outputs", "output_file", "optional_output_file"];

/// The result of expanding one combination of a job.
pub(super) struct Expanded {
    pub job: PlannedJob,
    pub declared: DeclaredJob,
    /// The jobs whose values this job uses, each with the path of a field that refers to it.
    pub used: BTreeMap<u32, String>,
}

/// A job as the file declares it. It expands to one [`PlannedJob`] per combination.
pub(super) struct Job<'a> {
    pub name: &'a str,
    own: JobFields,
    /// The file's `defaults`. They are merged on demand, because a copy in every job could take a lot of memory.
    defaults: &'a JobFields,
    params: &'a Params,
    /// The parsed pipeline-specific keys, such as `depends_on` and `if`. Cached only if several combinations need them.
    cached_keys: Option<JobKeys>,
    pub has_matrix: bool,
    pub combinations: Vec<Combination>,
    /// The number of names in `depends_on`, summed over all combinations.
    pub dependencies: usize,
    /// The size of one combination, before references are replaced.
    pub cost: Cost,
}

impl<'a> Job<'a> {
    /// Reads a job's table, and computes the combinations of its matrix. Their cost is charged to the budget that
    /// limits the expansion of the whole file.
    pub(super) fn new(
        name: &'a str,
        written: Value,
        defaults: &'a JobFields,
        params: &'a Params,
    ) -> Result<Self, JobFileError> {
        let field = || format!("jobs.{}", name.escape_debug());
        if name.chars().any(|c| c.is_whitespace() || c.is_control() || "/.${}*".contains(c)) {
            return Err(field_error(field(), "expected a name without spaces and / . $ { } *"));
        }

        // Charge the budget for the matrix and the first combination.
        let own = JobFields::new(written, &field())?;
        let spend = |cost| params.budget.spend(cost).map_err(|problem| field_error("jobs", problem));
        let cost = own.cost + defaults.cost;
        spend(cost + own.matrix_cost + defaults.matrix_cost)?;
        params.budget.next_job();

        let mut job = Self {
            name,
            own,
            defaults,
            params,
            cached_keys: None,
            has_matrix: false,
            combinations: Vec::new(),
            dependencies: 0,
            cost,
        };

        // Expand the matrix, and charge the budget for the other combinations.
        let mut keys = job.keys()?;
        job.has_matrix = !keys.matrix.is_empty();
        job.combinations = combinations(name, &keys, params)?;
        spend(cost.times(job.combinations.len() - 1))?;
        job.dependencies = keys.depends_on.each().count() * job.combinations.len();

        if job.combinations.len() > 1 {
            keys.matrix.clear();
            job.cached_keys = Some(keys);
        }
        Ok(job)
    }

    /// Whether the job is an array or a gang.
    pub(super) fn has_tasks(&self) -> bool {
        self.field("array").is_some() || self.field("machines").is_some_and(|count| *count != 1 && *count != "1")
    }

    pub(super) fn has_outputs(&self) -> bool {
        let mut values =
            ["outputs", "output_file", "optional_output_file"].into_iter().filter_map(|key| self.field(key));
        values.any(|outputs| outputs.as_array().is_none_or(|list| !list.is_empty()))
    }

    fn field(&self, key: &str) -> Option<&Value> {
        let is_overridden = || self.own.overridden_synonyms().any(|path| path == key);
        let inherited = || self.defaults.table.get(key).filter(|_| !is_overridden());
        self.own.table.get(key).or_else(inherited).filter(|value| !value.is_null())
    }

    fn keys(&self) -> Result<JobKeys, JobFileError> {
        read::from_value(with_defaults(&self.own.keys, &self.defaults.keys)).map_err(|error| self.locate(error))
    }

    /// Builds the planned job for one combination of the matrix. A job without a matrix has a single combination.
    pub(super) fn expand(&self, combination: &Combination, names: &JobIndex<'_>) -> Result<Expanded, JobFileError> {
        self.params.budget.next_job();
        // Only the first combination sees the whole matrix, so that checks of the matrix run once.
        let is_first = combination.name == self.combinations[0].name;
        let all = if is_first { &self.combinations[..] } else { &[] };
        let scope = Scope { params: self.params, matrix: &combination.values, all };
        let error_at = |field: &str, problem: String| self.locate(field_error(field, problem));
        let keys = match &self.cached_keys {
            Some(keys) => Cow::Borrowed(keys),
            None => Cow::Owned(self.keys()?),
        };

        // Resolve `depends_on` and `if`. A condition that is already known to be false disables the job.
        let (mut dependencies, after_rest) = self.needs(&keys, scope, names)?;
        let mut compared_jobs = Vec::new();
        let (when, conditions) = self.condition(&keys, scope, names, &mut compared_jobs)?;
        let is_disabled = conditions.is_none();
        let (comparisons, condition) = condition::to_stored_form(conditions.unwrap_or_default());
        let depends_on = dependencies.iter().copied().collect();

        // Build the spec from the other fields.
        let mut resolver = ReferenceResolver { scope, names, used: BTreeMap::new() };
        let table = self.resolve_table(&mut resolver, is_disabled)?;
        let resolve_switch = |key: &str, value: &Value| match value {
            Value::Null => Ok(false),
            value => resolve_bool(value, scope).map_err(|problem| error_at(key, problem)),
        };
        let allow_failure = resolve_switch("allow_failure", &keys.allow_failure.0)?;
        let is_held = resolve_switch("hold", &keys.hold.0)?;
        let file = self.job_file(table, &combination.name).map_err(|error| self.locate(error))?;
        let has_flag_keys = [&self.own, self.defaults].iter().any(|fields| fields.has_flag_keys || fields.has("hold"));
        let level = file.feature_level().max(if has_flag_keys { FLAG_KEYS_LEVEL } else { 1 });
        let mut spec = file.into_spec();

        // Inputs imply dependencies.
        let input_jobs = inputs::resolve(&mut spec, names, &self.params.budget).map_err(|error| self.locate(error))?;
        dependencies.extend(input_jobs);
        if dependencies.len() > MAX_JOB_DEPENDENCIES {
            return Err(error_at("inputs", "expected at most 1,000 jobs, together with depends_on".to_owned()));
        }
        let dependencies: Vec<_> = dependencies.into_iter().collect();

        if when == RunWhen::Failure && dependencies.is_empty() && !after_rest {
            let expected = "expected `depends_on` with the jobs whose failure it handles";
            self.params.diagnostics.reject(self.path("if"), "failure", expected)?;
        }

        // A literal `${` is still escaped as `$${`. Unescape it now, unless `fill_values` will do so when it
        // substitutes the values of upstream jobs.
        let uses_values = !resolver.used.is_empty();
        if !uses_values {
            references::unescape_spec(&mut spec);
        }
        let mut used = resolver.used;
        used.extend(compared_jobs.into_iter().map(|upstream| (upstream, "if".to_owned())));

        let mut job = PlannedJob {
            name: combination.name.clone(),
            spec,
            declared_dependencies: dependencies.clone(),
            dependencies,
            after_rest,
            when,
            comparisons,
            condition,
            allow_failure,
            is_held,
            undoes: self.undoes(&keys, scope, names)?,
            is_handler_step: false,
            uses_values,
            level,
        };
        if is_disabled {
            job.disable();
        }
        let declared = DeclaredJob { name: self.name.to_owned(), when, is_held, depends_on };
        Ok(Expanded { job, declared, used })
    }

    /// Builds the job's table in the form of a job file: merges in the defaults, and substitutes `${…}` references.
    fn resolve_table(&self, resolver: &mut ReferenceResolver<'_>, is_disabled: bool) -> Result<Value, JobFileError> {
        let mut table = self.own.table_with(self.defaults);
        self.check_script(&table, resolver.names)?;
        let unresolved = is_disabled.then(|| table.clone());
        resolver.fill(&mut table, &String::new, FieldKind::Job).map_err(|error| self.locate(error))?;

        // If the job's `if` is false, drop the fields that substitution has changed, because they may be invalid. For
        // example, a parameter with the value 0 may both disable the job and set its `array.count`.
        if let Some(unresolved) = unresolved
            && let Some(table) = table.as_object_mut()
        {
            table.retain(|key, value| KEYS_KEPT_IF_DISABLED.contains(&key.as_str()) || unresolved[key] == *value);
            if !table.contains_key("array") {
                table.remove("max_parallel");
                table.remove("max_fails");
            }
        }

        // A reference expands to a string, but these fields must be booleans.
        for key in ["preemptible", "exclusive"] {
            if let Some(value) = table.get_mut(key) {
                *value = resolve_bool(value, resolver.scope)
                    .map_err(|problem| self.locate(field_error(key, problem)))?
                    .into();
            }
        }
        Ok(table)
    }

    /// Parses and validates a resolved table as a job file. The paths in errors are relative to the job.
    fn job_file(&self, table: Value, name: &str) -> Result<JobFile, JobFileError> {
        let mut file: JobFile = read::from_value(table)?;
        file.check()?;

        let ids = file.array.as_ref().and_then(|array| array.ids.as_ref()).map_or(0, Ids::count);
        self.params
            .budget
            .spend(Cost::values(ids / IDS_PER_VALUE))
            .map_err(|problem| field_error("array.ids", problem))?;

        if file.command.is_none() {
            return Err(field_error("run", "expected a script; or command.shell, which runs without a shell"));
        }
        file.name = Some(name.to_owned());
        Ok(file)
    }

    /// Reports a reference inside a script, where references are not substituted.
    fn check_script(&self, table: &Value, names: &JobIndex<'_>) -> Result<(), JobFileError> {
        let script = table["command"]["script"]["content"].as_str().unwrap_or_default();
        let Some(inner) = references::find_in_script(script).find(|inner| names.knows(Reference::new(inner).job))
        else {
            return Ok(());
        };

        let field = self.path(SCRIPT_FIELD).replace(SCRIPT_FIELD, "run");
        let expected = format!("expected a variable from `env`, because ${{{inner}}} is not replaced in a script");
        self.params.diagnostics.reject(field, &format!("${{{inner}}}"), &expected)
    }

    /// Resolves `depends_on` to job positions, and returns whether it contains `*`.
    fn needs(
        &self,
        keys: &JobKeys,
        scope: Scope<'_>,
        names: &JobIndex<'_>,
    ) -> Result<(BTreeSet<u32>, bool), JobFileError> {
        let mut dependencies = BTreeSet::new();
        let mut seen_ranges = HashSet::new();
        let mut after_rest = false;
        for (at, text) in keys.depends_on.each() {
            let to_error = |problem| self.locate(field_error(element_path("depends_on", at), problem));
            let name = scope.text(text).map_err(to_error)?;
            if name == "*" {
                after_rest = true;
                continue;
            }

            let jobs = names.positions(&name).map_err(to_error)?;
            if seen_ranges.insert(jobs.clone()) {
                dependencies.extend(jobs);
            }
            if dependencies.len() > MAX_JOB_DEPENDENCIES {
                return Err(self.locate(field_error("depends_on", "expected at most 1,000 jobs")));
            }
        }
        Ok((dependencies, after_rest))
    }

    fn undoes(
        &self,
        keys: &JobKeys,
        scope: Scope<'_>,
        names: &JobIndex<'_>,
    ) -> Result<Option<Vec<Range<u32>>>, JobFileError> {
        let Some(undoes) = &keys.undoes else { return Ok(None) };
        if self.params.diagnostics.version == Version::First {
            return Err(self.locate(field_error("undoes", "expected a file of version 2")));
        }

        let jobs = |(at, text)| {
            let jobs = scope.text(text).and_then(|name| names.positions(&name));
            jobs.map_err(|problem| self.locate(field_error(element_path("undoes", at), problem)))
        };
        undoes.each().map(jobs).collect::<Result<_, _>>().map(Some)
    }

    /// Parses `if`. Returns the required result of the upstream jobs, and the conditions that are left for run time.
    /// The conditions are `None` if one is already false, which disables the job.
    fn condition(
        &self,
        keys: &JobKeys,
        scope: Scope<'_>,
        names: &JobIndex<'_>,
        used: &mut Vec<u32>,
    ) -> Result<(RunWhen, Option<Conditions>), JobFileError> {
        let mut when = None;
        let mut comparisons = Vec::new();
        let mut is_disabled = false;

        for (at, text) in keys.condition.each() {
            let to_error = |problem| self.locate(field_error(element_path("if", at), problem));
            let (parts, likely_mistake) = condition::read(text, scope, names, used).map_err(to_error)?;
            if let Some(expected) = likely_mistake {
                self.params.diagnostics.reject(self.path(&element_path("if", at)), text, &expected)?;
            }

            for part in parts {
                match part {
                    Part::When(_) if when.is_some() => {
                        return Err(to_error("expected only one of success, failure and always".to_owned()));
                    }
                    Part::When(required) => when = Some(required),
                    Part::Constant(is_true) => is_disabled |= !is_true,
                    Part::Deferred(condition) => comparisons.push(condition),
                }
            }
        }

        Ok((when.unwrap_or_default(), (!is_disabled).then_some(comparisons)))
    }

    /// Converts an error whose path is relative to this job to one with the full path in the file.
    pub(super) fn locate(&self, error: JobFileError) -> JobFileError {
        let JobFileError::Field { field, mut problem } = error else { return error };
        if problem.starts_with("unknown field") && !field.contains('.') {
            // The message lists the keys of a job file. Change the list to the keys of a pipeline's job.
            problem = problem.replace("`name`, ", "`matrix`, `allow_failure`, `undoes`, ");
            for (key, _) in FORBIDDEN_KEYS {
                problem = problem.replace(&format!(", `{key}`"), "");
            }
        }

        let field = flag_keys::path_as_written(field, |key| self.field(key).is_some());
        JobFileError::Field { field: self.path(&field), problem }
    }

    /// The full path of a field of this job. An inherited field is attributed to `defaults`.
    pub(super) fn path(&self, field: &str) -> String {
        let is_default = !field.is_empty() && !self.own.has(field) && self.defaults.has(field);
        match field {
            "" => format!("jobs.{}", self.name),
            field if is_default => format!("defaults.{field}"),
            field => format!("jobs.{}.{field}", self.name),
        }
    }
}

/// The path `field[at]` of a list element, or just `field` for a single string.
fn element_path(field: &str, at: Option<usize>) -> String {
    at.map_or_else(|| field.to_owned(), |at| format!("{field}[{at}]"))
}

fn resolve_bool(value: &Value, scope: Scope<'_>) -> Result<bool, String> {
    let expected = || "expected true or false".to_owned();
    let written = scalar(value).map_err(|_| expected())?;
    scope.text(&written)?.trim().to_ascii_lowercase().parse().map_err(|_| expected())
}

/// The position within a job, which decides how `${…}` is treated.
#[derive(Clone, Copy)]
enum FieldKind {
    Job,
    Command,
    Script,
    /// A script's content. Nothing is substituted, which prevents code injection.
    Code,
    /// A field that may also refer to values of upstream jobs.
    Deferred,
    /// A field that may refer only to parameters and matrix values.
    Plain,
}

impl FieldKind {
    fn child(self, key: &str) -> Self {
        match (self, key) {
            (Self::Job, "command") => Self::Command,
            (Self::Job, "env" | "working_directory") | (Self::Command, "shell") | (Self::Deferred, _) => Self::Deferred,
            (Self::Command, "script") => Self::Script,
            (Self::Script, "content") => Self::Code,
            _ => Self::Plain,
        }
    }
}

struct ReferenceResolver<'a> {
    scope: Scope<'a>,
    names: &'a JobIndex<'a>,
    /// The upstream jobs whose values are used, each with the first field that refers to it.
    used: BTreeMap<u32, String>,
}

impl ReferenceResolver<'_> {
    /// Substitutes parameters and matrix values recursively. Strings that may refer to upstream jobs are left escaped.
    fn fill(&mut self, value: &mut Value, path: &dyn Fn() -> String, kind: FieldKind) -> Result<(), JobFileError> {
        match value {
            Value::String(text) if text.contains("${") => {
                let filled = match kind {
                    FieldKind::Code => return Ok(()),
                    FieldKind::Deferred => self.resolve_partially(text, path),
                    _ => self.scope.text(text),
                };
                *text = filled.map_err(|problem| field_error(path(), problem))?;
            }
            Value::Array(values) => {
                for (at, value) in values.iter_mut().enumerate() {
                    self.fill(value, &|| format!("{}[{at}]", path()), kind)?;
                }
            }
            Value::Object(map) => {
                for (key, value) in map.iter_mut() {
                    let shown = &key[..key.floor_char_boundary(MAX_KEY_SHOWN)];
                    self.fill(value, &|| read::join(&path(), shown), kind.child(key))?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Substitutes the known references in a string, and records the upstream jobs that the remaining ones refer to.
    fn resolve_partially(&mut self, text: &str, path: &dyn Fn() -> String) -> Result<String, String> {
        self.scope.params.budget.spend(Cost::references(text))?;
        references::replace(text, |inner| {
            let replaced = self.scope.value(inner)?;
            if let Replacement::Deferred(inner) = &replaced {
                self.used.entry(self.names.producer(Reference::new(inner))?).or_insert_with(path);
            }
            Ok(replaced)
        })
    }
}
