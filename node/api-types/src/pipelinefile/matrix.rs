//! Expands a job's `matrix` into at most 1,000 combinations.
//!
//! The combinations are the Cartesian product of the matrix's lists. Then `exclude` removes combinations, and `include`
//! adds values or combinations, as in GitHub Actions.

use std::{collections::HashSet, rc::Rc};

use hodei_state::validate;
use serde_json::Value;

use super::{
    budget::Cost,
    file::{JobKeys, field_error, scalar},
    params::{EXPECTED_NAME, Params, is_name},
    scope::Scope,
    suggest::hint,
};
use crate::jobfile::{JobFileError, unique::Tree};

const MAX_COMBINATIONS: usize = 1_000;
const TOO_MANY: &str = "expected at most 1,000 combinations";

/// A key of the matrix with one of its values.
#[derive(PartialEq, Eq)]
pub(super) struct Binding {
    pub key: Rc<str>,
    pub value: String,
}

/// A matrix key and its value. It is reference-counted, because many combinations contain it.
pub(super) type Variable = Rc<Binding>;

/// One combination of matrix values. It becomes one job.
#[derive(Clone)]
pub(super) struct Combination {
    /// `image/x86_64`, or the job's name if it has no matrix.
    pub name: String,
    /// The values of `${matrix.NAME}`. If a key is repeated, its last value wins.
    pub values: Vec<Variable>,
}

/// Expands a job's matrix: builds the product of its lists, and applies `exclude` and `include`. A job without a matrix
/// has one combination. The lists are processed in alphabetical order, because TOML and JSON maps are unordered.
pub(super) fn combinations(job: &str, keys: &JobKeys, params: &Params) -> Result<Vec<Combination>, JobFileError> {
    let matrix = Matrix { job, keys, params };

    // Build the Cartesian product, one list at a time. The filter skips `include` and `exclude`.
    let mut all = vec![matrix.new_combination(Vec::new())?];
    let mut lists = Vec::new();
    for (list, values) in keys.matrix.iter().filter(|(list, _)| matrix.entries(list).is_none()) {
        if all.len() * values.len() > MAX_COMBINATIONS {
            return Err(matrix.error("", TOO_MANY));
        }
        let values = matrix.list(list, values)?;
        matrix.spend(all.len() * values.len() * (1 + lists.len() / 8))?;

        let mut product = Vec::with_capacity(all.len() * values.len());
        for combination in &all {
            for value in &values {
                product.push(matrix.new_combination(combination.values.iter().chain([value]).cloned().collect())?);
            }
        }
        all = product;
        lists.push(list.as_str());
    }

    // A matrix without lists gets all its combinations from `include`.
    if lists.is_empty() && !keys.matrix.is_empty() {
        all.clear();
    }

    matrix.exclude(&mut all, &lists)?;
    matrix.include(&mut all, &lists)?;

    let mut names = HashSet::new();
    if let Some(duplicate) = all.iter().find(|combination| !names.insert(combination.name.as_str())) {
        return Err(
            matrix.error("", format!("expected distinct names, but two jobs would be named {}", duplicate.name))
        );
    }
    if all.is_empty() { Err(matrix.error("", "expected at least one combination")) } else { Ok(all) }
}

struct Matrix<'a> {
    job: &'a str,
    keys: &'a JobKeys,
    params: &'a Params,
}

impl Matrix<'_> {
    fn error(&self, subpath: &str, problem: impl Into<String>) -> JobFileError {
        field_error(format!("jobs.{}.matrix{subpath}", self.job), problem)
    }

    /// Charges the file's expansion budget for this number of values. Eight cheap operations count as one value.
    fn spend(&self, values: usize) -> Result<(), JobFileError> {
        self.params.budget.spend(Cost::values(values)).map_err(|problem| field_error("jobs", problem))
    }

    /// Creates a combination named `job/value/…`. Each list lengthens the name, so the limit on a name's length also
    /// limits the number of lists.
    fn new_combination(&self, values: Vec<Variable>) -> Result<Combination, JobFileError> {
        let name = values.iter().fold(self.job.to_owned(), |name, variable| name + "/" + &variable.value);
        let to_error =
            |expected| field_error(format!("jobs.{}", self.job.escape_debug()), format!("expected {expected}"));
        // The product starts from a combination without values, which never becomes a job, so its name may be invalid.
        // For example, `last` is a reserved name, but `last/1` is not.
        let is_prefix = values.is_empty() && !self.keys.matrix.is_empty();
        match validate::name(&name) {
            Err(invalid) if !is_prefix => Err(to_error(invalid.expected)),
            _ => Ok(Combination { name, values }),
        }
    }

    /// The tables under `key`, if it is `include` or `exclude`. If such a key has scalars instead, it is an ordinary
    /// list.
    fn entries(&self, key: &str) -> Option<&[Tree]> {
        let entries = self.keys.matrix.get(key).filter(|_| key == "include" || key == "exclude")?;
        entries.first().is_none_or(|Tree(first)| first.is_object()).then_some(entries.as_slice())
    }

    fn variable(&self, key: Rc<str>, value: &Value) -> Result<Variable, String> {
        let scope = Scope::from_params(self.params);
        Ok(Rc::new(Binding { key, value: scope.text(&scalar(value)?)? }))
    }

    fn list(&self, list: &str, values: &[Tree]) -> Result<Vec<Variable>, JobFileError> {
        if !is_name(list) {
            return Err(self.error(&format!(".{list}"), EXPECTED_NAME));
        }
        if values.is_empty() {
            return Err(self.error(&format!(".{list}"), "expected at least one value"));
        }

        let key = Rc::<str>::from(list);
        let parse = |(at, Tree(value)): (usize, &Tree)| {
            self.variable(Rc::clone(&key), value).map_err(|problem| self.error(&format!(".{list}[{at}]"), problem))
        };
        values.iter().enumerate().map(parse).collect()
    }

    /// Parses one table of `include` or `exclude`. `field` is its path below `matrix`, for errors.
    fn entry(&self, field: &str, entry: &Value) -> Result<Vec<Variable>, JobFileError> {
        let table = entry.as_object().filter(|table| !table.is_empty());
        let table = table.ok_or_else(|| self.error(field, "expected a table such as {os = \"linux\"}"))?;
        let parse = |(key, value): (&String, &Value)| {
            let variable =
                if is_name(key) { self.variable(key.as_str().into(), value) } else { Err(EXPECTED_NAME.to_owned()) };
            variable.map_err(|problem| self.error(&format!("{field}.{key}"), problem))
        };
        table.iter().map(parse).collect()
    }

    /// Applies `exclude`: removes the combinations that have all values of an entry.
    fn exclude(&self, all: &mut Vec<Combination>, lists: &[&str]) -> Result<(), JobFileError> {
        for (at, Tree(written)) in self.entries("exclude").unwrap_or_default().iter().enumerate() {
            let field = format!(".exclude[{at}]");
            let entry = self.entry(&field, written)?;

            // Reject an entry that can never match, because it probably has a typo.
            for variable in &entry {
                self.check_excluded_value(&field, variable, written, lists)?;
            }

            self.spend(all.len() * entry.len() / 8)?;
            all.retain(|combination| !entry.iter().all(|variable| combination.values.contains(variable)));
        }
        Ok(())
    }

    /// Checks that one variable of the `exclude` entry at `field` names one of `lists`, and a value of that list.
    /// `raw_entry` is the entry before its parameters were substituted.
    fn check_excluded_value(
        &self,
        field: &str,
        variable: &Variable,
        raw_entry: &Value,
        lists: &[&str],
    ) -> Result<(), JobFileError> {
        let key = &*variable.key;
        let to_error = |problem: String| self.error(&format!("{field}.{key}"), problem);
        if !lists.contains(&key) {
            return Err(to_error(format!("expected a list of this matrix{}", hint(key, lists.iter().copied()))));
        }

        let list = &self.keys.matrix[key];
        self.spend(list.len() / 8)?;

        // A value with a parameter may match in other runs, so it is always accepted.
        let has_parameter = |value: &Value| value.as_str().is_some_and(|text| text.contains("${"));
        let may_match = |Tree(item): &Tree| has_parameter(item) || scalar(item).as_ref() == Ok(&variable.value);
        if has_parameter(&raw_entry[key]) || list.iter().any(may_match) {
            return Ok(());
        }
        Err(to_error(format!("expected a value of the list {key}")))
    }

    /// Applies `include`. If `os` is one of the matrix's `lists`, the entry `{os: linux, cc: gcc}` adds `cc` to every
    /// combination with `os: linux`. If there is no such combination, the entry becomes a new one.
    fn include(&self, all: &mut Vec<Combination>, lists: &[&str]) -> Result<(), JobFileError> {
        let product_len = all.len();
        for (at, Tree(written)) in self.entries("include").unwrap_or_default().iter().enumerate() {
            let entry = self.entry(&format!(".include[{at}]"), written)?;
            self.spend(product_len * entry.len() / 8)?;

            // The variables that name a list select combinations. The other variables are added to those combinations.
            let is_listed = |variable: &Variable| lists.is_empty() || lists.contains(&&*variable.key);
            let (selectors, extras): (Vec<_>, Vec<_>) = entry.into_iter().partition(is_listed);

            // Match only against the Cartesian product, and not against what earlier entries have added.
            let mut is_new = true;
            for combination in &mut all[..product_len] {
                if selectors.iter().all(|variable| combination.values[..lists.len()].contains(variable)) {
                    combination.values.extend(extras.iter().cloned());
                    is_new = false;
                }
            }

            if is_new && !selectors.is_empty() {
                let mut new = self.new_combination(selectors)?;
                new.values.extend(extras);
                all.push(new);
            }
            if all.len() > MAX_COMBINATIONS {
                return Err(self.error("", TOO_MANY));
            }
        }
        Ok(())
    }
}
