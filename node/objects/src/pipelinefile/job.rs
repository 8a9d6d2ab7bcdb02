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
    PlannedJob, Version, When,
    budget::Cost,
    condition::{self, Part},
    defaults::{JobFields, with_defaults},
    file::{Keys, bad, scalar},
    flow::Written,
    inputs,
    matrix::{Combination, combinations},
    params::Params,
    references::{self, Reference, Replacement},
    scope::{Names, Scope},
};
use crate::{
    convert::files::pattern_warnings,
    jobfile::{BadJobFile, Ids, JobFile, read},
};

type Comparisons = Vec<Condition<u32>>;

const MAX_NEEDS: usize = 1_000;
/// Reading this many numbers of `array.ids` costs as much as one value.
const IDS_PER_VALUE: usize = 64;
/// The most bytes of a key that appear in the path of an error.
const MAX_KEY_SHOWN: usize = 128;

/// The keys that still count in a job that is switched off, because other jobs refer to them, or every job has them.
const KEYS_OF_SKIPPED: [&str; 3] = ["command", "inputs", "outputs"];

/// One of the jobs that run.
pub(super) struct Expanded {
    pub job: PlannedJob,
    pub written: Written,
    /// The jobs whose values it uses, each with a field that does.
    pub used: BTreeMap<u32, String>,
}

pub(super) struct Job<'a> {
    pub name: &'a str,
    own: JobFields,
    /// They are worked in when they are needed: many jobs with long defaults would take much memory.
    defaults: &'a JobFields,
    params: &'a Params,
    /// If there are many combinations: what they share, without the matrix.
    shared: Option<Keys>,
    pub has_matrix: bool,
    pub combinations: Vec<Combination>,
    /// How many names all combinations together have in `depends_on`.
    pub dependencies: usize,
    /// The size of one combination, before references are replaced.
    pub cost: Cost,
}

impl<'a> Job<'a> {
    pub(super) fn new(
        name: &'a str,
        written: Value,
        defaults: &'a JobFields,
        params: &'a Params,
    ) -> Result<Self, BadJobFile> {
        let field = || format!("jobs.{}", name.escape_debug());
        if name.chars().any(|c| c.is_whitespace() || c.is_control() || "/.${}*".contains(c)) {
            return Err(bad(field(), "expected a name without spaces and / . $ { } *"));
        }
        let own = JobFields::new(written, &field())?;
        let spend = |cost| params.budget.spend(cost).map_err(|problem| bad("jobs", problem));
        let cost = own.cost + defaults.cost;
        spend(cost + own.matrix_cost + defaults.matrix_cost)?;
        params.budget.next_job();
        let mut job = Self {
            name,
            own,
            defaults,
            params,
            shared: None,
            has_matrix: false,
            combinations: Vec::new(),
            dependencies: 0,
            cost,
        };
        let mut keys = job.keys()?;
        job.has_matrix = !keys.matrix.is_empty();
        job.combinations = combinations(name, &keys, params)?;
        spend(cost.times(job.combinations.len() - 1))?;
        job.dependencies = keys.depends_on.each().count() * job.combinations.len();
        if job.combinations.len() > 1 {
            keys.matrix.clear();
            job.shared = Some(keys);
        }
        Ok(job)
    }

    /// Whether it is an array or a gang.
    pub(super) fn has_tasks(&self) -> bool {
        self.field("array").is_some() || self.field("machines").is_some_and(|it| *it != 1 && *it != "1")
    }

    pub(super) fn has_outputs(&self) -> bool {
        self.field("outputs").is_some_and(|outputs| outputs.as_array().is_none_or(|list| !list.is_empty()))
    }

    fn field(&self, key: &str) -> Option<&Value> {
        self.own.table.get(key).or_else(|| self.defaults.table.get(key)).filter(|value| !value.is_null())
    }

    fn keys(&self) -> Result<Keys, BadJobFile> {
        read::from_value(with_defaults(&self.own.keys, &self.defaults.keys)).map_err(|bad| self.place(bad))
    }

    pub(super) fn planned(&self, combination: &Combination, names: &Names<'_>) -> Result<Expanded, BadJobFile> {
        self.params.budget.next_job();
        let all = if combination.name == self.combinations[0].name { &self.combinations[..] } else { &[] };
        let scope = Scope { params: self.params, matrix: &combination.values, all };
        let place = |field: &str, problem: String| self.place(bad(field, problem));
        let keys = self.shared.as_ref().map_or_else(|| self.keys().map(Cow::Owned), |keys| Ok(Cow::Borrowed(keys)))?;
        let (mut needs, after_rest) = self.needs(&keys, scope, names)?;
        let mut compared = Vec::new();
        let (when, conditions) = self.condition(&keys, scope, names, &mut compared)?;
        let is_switched_off = conditions.is_none();
        let (comparisons, condition) = condition::stored(conditions.unwrap_or_default());
        let written = Written { name: self.name.to_owned(), when, depends_on: needs.iter().copied().collect() };
        let mut filler = ReferenceResolver { scope, names, used: BTreeMap::new() };
        let mut table = with_defaults(&self.own.table, &self.defaults.table);
        self.check_script(&table, names)?;
        let unfilled = is_switched_off.then(|| table.clone());
        filler.fill(&mut table, &String::new, Area::Job).map_err(|bad| self.place(bad))?;
        if let Some((unfilled, table)) = unfilled.zip(table.as_object_mut()) {
            // The parameters that switch a job off need not fit it, as with `count = 0`.
            table.retain(|key, value| KEYS_OF_SKIPPED.contains(&key.as_str()) || unfilled[key] == *value);
        }
        for key in ["preemptible", "exclusive"] {
            if let Some(value) = table.get_mut(key) {
                *value = flag(value, scope).map_err(|problem| place(key, problem))?.into();
            }
        }
        let allow_failure = match &keys.allow_failure.0 {
            Value::Null => false,
            value => flag(value, scope).map_err(|problem| place("allow_failure", problem))?,
        };
        let mut file: JobFile = read::from_value(table).map_err(|bad| self.place(bad))?;
        file.check().map_err(|bad| self.place(bad))?;
        let ids = file.array.as_ref().and_then(|array| array.ids.as_ref()).map_or(0, Ids::count);
        self.params.budget.spend(Cost::values(ids / IDS_PER_VALUE)).map_err(|problem| place("array.ids", problem))?;
        if file.command.is_none() {
            return Err(place("run", "expected a script; or command.shell, which runs without a shell".to_owned()));
        }
        file.name = Some(combination.name.clone());
        let level = file.feature_level();
        let mut spec = file.into_spec();
        needs.extend(inputs::resolve(&mut spec, names, &self.params.budget).map_err(|bad| self.place(bad))?);
        if needs.len() > MAX_NEEDS {
            return Err(place("inputs", "expected at most 1,000 jobs, together with depends_on".to_owned()));
        }
        for warning in pattern_warnings(&spec) {
            self.params.findings.warn(self.path(&warning));
        }
        if when == When::Failure && needs.is_empty() && !after_rest {
            let expected = "expected `depends_on` with the jobs whose failure it handles";
            self.params.findings.refuse_in_second(self.path("if"), "failure", expected)?;
        }
        let needs: Vec<_> = needs.into_iter().collect();
        let uses_values = !filler.used.is_empty();
        if !uses_values {
            references::finish(&mut spec);
        }
        let mut used = filler.used;
        used.extend(compared.into_iter().map(|earlier| (earlier, "if".to_owned())));
        let name = combination.name.clone();
        let mut job = PlannedJob {
            name,
            spec,
            named_needs: needs.clone(),
            needs,
            after_rest,
            when,
            comparisons,
            condition,
            allow_failure,
            undoes: self.undoes(&keys, scope, names)?,
            is_handler_step: false,
            uses_values,
            level,
        };
        if is_switched_off {
            job.switch_off();
        }
        Ok(Expanded { job, written, used })
    }

    fn check_script(&self, table: &Value, names: &Names<'_>) -> Result<(), BadJobFile> {
        let script = table["command"]["script"]["content"].as_str().unwrap_or_default();
        let Some(inner) = references::in_script(script).find(|inner| names.knows(Reference::new(inner).job)) else {
            return Ok(());
        };
        let field = self.path("command.script.content").replace("command.script.content", "run");
        let expected = format!("expected a variable from `env`, because ${{{inner}}} is not replaced in a script");
        self.params.findings.refuse_in_second(field, &format!("${{{inner}}}"), &expected)
    }

    /// The jobs that have to end first, and whether `*` is among them.
    fn needs(&self, keys: &Keys, scope: Scope<'_>, names: &Names<'_>) -> Result<(BTreeSet<u32>, bool), BadJobFile> {
        let mut needs = BTreeSet::new();
        let mut named = HashSet::new();
        let mut after_rest = false;
        for (at, text) in keys.depends_on.each() {
            let wrong = |problem| self.place(bad(element("depends_on", at), problem));
            let name = scope.text(text).map_err(wrong)?;
            if name == "*" {
                after_rest = true;
                continue;
            }
            let jobs = names.all(&name).map_err(wrong)?;
            if named.insert(jobs.clone()) {
                needs.extend(jobs);
            }
            if needs.len() > MAX_NEEDS {
                return Err(self.place(bad("depends_on", "expected at most 1,000 jobs")));
            }
        }
        Ok((needs, after_rest))
    }

    fn undoes(&self, keys: &Keys, scope: Scope<'_>, names: &Names<'_>) -> Result<Option<Vec<Range<u32>>>, BadJobFile> {
        let Some(undoes) = &keys.undoes else { return Ok(None) };
        if self.params.findings.version == Version::First {
            return Err(self.place(bad("undoes", "expected `version = 2` at the top of the file")));
        }
        let jobs = |(at, text)| {
            let jobs = scope.text(text).and_then(|name| names.all(&name));
            jobs.map_err(|problem| self.place(bad(element("undoes", at), problem)))
        };
        undoes.each().map(jobs).collect::<Result<_, _>>().map(Some)
    }

    /// How the upstream jobs have to end, and what must hold then; `None` if the job is switched off.
    fn condition(
        &self,
        keys: &Keys,
        scope: Scope<'_>,
        names: &Names<'_>,
        used: &mut Vec<u32>,
    ) -> Result<(When, Option<Comparisons>), BadJobFile> {
        let mut when = None;
        let mut comparisons = Vec::new();
        let mut never = false;
        for (at, text) in keys.condition.each() {
            let wrong = |problem| self.place(bad(element("if", at), problem));
            let (parts, doubt) = condition::read(text, scope, names, used).map_err(wrong)?;
            if let Some(expected) = doubt {
                self.params.findings.refuse_in_second(self.path(&element("if", at)), text, &expected)?;
            }
            for part in parts {
                match part {
                    Part::When(_) if when.is_some() => {
                        return Err(wrong("expected only one of success, failure and always".to_owned()));
                    }
                    Part::When(one) => when = Some(one),
                    Part::Constant(holds) => never |= !holds,
                    Part::Later(condition) => comparisons.push(condition),
                }
            }
        }
        Ok((when.unwrap_or_default(), (!never).then_some(comparisons)))
    }

    /// Names the place in the whole file. What the job left out comes from the defaults.
    pub(super) fn place(&self, error: BadJobFile) -> BadJobFile {
        let BadJobFile::Field { field, mut problem } = error else { return error };
        if problem.starts_with("unknown field") && !field.contains('.') {
            // These jobs have other keys than job files, whose reader has made the message.
            problem = problem.replace("`name`, ", "`matrix`, `allow_failure`, `undoes`, ");
            problem = problem.replace(", `idempotency_key`", "").replace(", `bundles`", "").replace(", `team`", "");
            problem = problem.replace(", `captured_env`", "").replace(", `charged_team`", "");
        }
        BadJobFile::Field { field: self.path(&field), problem }
    }

    pub(super) fn path(&self, field: &str) -> String {
        let is_default = !field.is_empty() && !self.own.has(field) && self.defaults.has(field);
        match field {
            "" => format!("jobs.{}", self.name),
            field if is_default => format!("defaults.{field}"),
            field => format!("jobs.{}.{field}", self.name),
        }
    }
}

/// The path of an element, or of the text that stands alone.
fn element(field: &str, at: Option<usize>) -> String {
    at.map_or_else(|| field.to_owned(), |at| format!("{field}[{at}]"))
}

fn flag(value: &Value, scope: Scope<'_>) -> Result<bool, String> {
    let expected = || "expected true or false".to_owned();
    scope.text(&scalar(value).map_err(|_| expected())?)?.trim().to_ascii_lowercase().parse().map_err(|_| expected())
}

/// A part of a job that decides what `${…}` means there.
#[derive(Clone, Copy)]
enum Area {
    Job,
    Command,
    Script,
    /// Nothing is replaced, so no value becomes code.
    Code,
    /// Values of earlier jobs may stand here.
    Later,
    Plain,
}

impl Area {
    fn below(self, key: &str) -> Self {
        match (self, key) {
            (Self::Job, "command") => Self::Command,
            (Self::Job, "env" | "working_directory") | (Self::Command, "shell") | (Self::Later, _) => Self::Later,
            (Self::Command, "script") => Self::Script,
            (Self::Script, "content") => Self::Code,
            _ => Self::Plain,
        }
    }
}

struct ReferenceResolver<'a> {
    scope: Scope<'a>,
    names: &'a Names<'a>,
    /// The earlier jobs whose values are used, each with the first field that has one.
    used: BTreeMap<u32, String>,
}

impl ReferenceResolver<'_> {
    /// Replaces what is known. Texts that may have values of earlier jobs are left escaped.
    fn fill(&mut self, value: &mut Value, path: &dyn Fn() -> String, area: Area) -> Result<(), BadJobFile> {
        match value {
            Value::String(text) if text.contains("${") => {
                let filled = match area {
                    Area::Code => return Ok(()),
                    Area::Later => self.later(text, path),
                    _ => self.scope.text(text),
                };
                *text = filled.map_err(|problem| bad(path(), problem))?;
            }
            Value::Array(values) => {
                for (at, value) in values.iter_mut().enumerate() {
                    self.fill(value, &|| format!("{}[{at}]", path()), area)?;
                }
            }
            Value::Object(map) => {
                for (key, value) in map.iter_mut() {
                    let shown = &key[..key.floor_char_boundary(MAX_KEY_SHOWN)];
                    self.fill(value, &|| read::join(&path(), shown), area.below(key))?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn later(&mut self, text: &str, path: &dyn Fn() -> String) -> Result<String, String> {
        self.scope.params.budget.spend(Cost::references(text))?;
        references::replace(text, |inner| {
            let replaced = self.scope.value(inner)?;
            if let Replacement::Later(inner) = &replaced {
                self.used.entry(self.names.one(Reference::new(inner))?).or_insert_with(path);
            }
            Ok(replaced)
        })
    }
}
