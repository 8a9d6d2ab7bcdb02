//! Expands a job's `matrix` into at most 1,000 combinations.
//!
//! The combinations are the Cartesian product of the matrix's lists. Then `exclude` removes combinations, and `include`
//! adds values or combinations, as in GitHub Actions.

use std::{collections::HashSet, rc::Rc};

use hodei_state::validate;
use serde_json::Value;

use super::{
    budget::Cost,
    file::{Keys, bad, scalar},
    nearest::hint,
    params::{NAME, Params, is_name},
    scope::Scope,
};
use crate::jobfile::{BadJobFile, unique::Tree};

const MAX_COMBINATIONS: usize = 1_000;
const TOO_MANY: &str = "expected at most 1,000 combinations";

/// A key of the matrix with one of its values.
#[derive(PartialEq, Eq)]
pub(super) struct Binding {
    pub key: Rc<str>,
    pub value: String,
}

/// A binding that all combinations with this value share.
pub(super) type Variable = Rc<Binding>;

/// One combination of matrix values. It becomes one job.
#[derive(Clone)]
pub(super) struct Combination {
    /// `image/x86_64`, or the job's name if it has no matrix.
    pub name: String,
    /// The values of `${matrix.NAME}`. If a key is repeated, its last value wins.
    pub values: Vec<Variable>,
}

/// All combinations of a job. The lists are processed in alphabetical order, because TOML and JSON maps are unordered.
pub(super) fn combinations(job: &str, keys: &Keys, params: &Params) -> Result<Vec<Combination>, BadJobFile> {
    let matrix = Matrix { job, keys, params };

    // Build the Cartesian product, one list at a time.
    let mut all = vec![matrix.named(Vec::new())?];
    let mut lists = Vec::new();
    for (list, values) in keys.matrix.iter().filter(|(list, _)| matrix.entries(list).is_none()) {
        if all.len() * values.len() > MAX_COMBINATIONS {
            return Err(matrix.bad("", TOO_MANY));
        }
        let values = matrix.list(list, values)?;
        matrix.spend(all.len() * values.len() * (1 + lists.len() / 8))?;

        let mut product = Vec::with_capacity(all.len() * values.len());
        for one in &all {
            for value in &values {
                product.push(matrix.named(one.values.iter().chain([value]).cloned().collect())?);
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
    if let Some(twice) = all.iter().find(|one| !names.insert(one.name.as_str())) {
        return Err(matrix.bad("", format!("expected distinct names, but two jobs would be named {}", twice.name)));
    }
    if all.is_empty() { Err(matrix.bad("", "expected at least one combination")) } else { Ok(all) }
}

struct Matrix<'a> {
    job: &'a str,
    keys: &'a Keys,
    params: &'a Params,
}

impl Matrix<'_> {
    fn bad(&self, below: &str, problem: impl Into<String>) -> BadJobFile {
        bad(format!("jobs.{}.matrix{below}", self.job), problem)
    }

    /// Charges the budget. Callers divide by 8 for operations that are much cheaper than processing a value.
    fn spend(&self, values: usize) -> Result<(), BadJobFile> {
        self.params.budget.spend(Cost::values(values)).map_err(|problem| bad("jobs", problem))
    }

    /// Creates a combination, named after its values. The length limit of names also bounds the number of lists.
    fn named(&self, values: Vec<Variable>) -> Result<Combination, BadJobFile> {
        let name = values.iter().fold(self.job.to_owned(), |name, variable| name + "/" + &variable.value);
        let wrong = |expected| bad(format!("jobs.{}", self.job.escape_debug()), format!("expected {expected}"));
        // A matrix job's bare name is only a prefix, so it need not be valid: `last` is reserved, but `last/1` is not.
        let is_prefix = values.is_empty() && !self.keys.matrix.is_empty();
        match validate::name(&name) {
            Err(invalid) if !is_prefix => Err(wrong(invalid.expected)),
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
        let scope = Scope::of(self.params);
        Ok(Rc::new(Binding { key, value: scope.text(&scalar(value)?)? }))
    }

    fn list(&self, list: &str, values: &[Tree]) -> Result<Vec<Variable>, BadJobFile> {
        if !is_name(list) {
            return Err(self.bad(&format!(".{list}"), NAME));
        }
        if values.is_empty() {
            return Err(self.bad(&format!(".{list}"), "expected at least one value"));
        }

        let key = Rc::<str>::from(list);
        let parse = |(at, Tree(value)): (usize, &Tree)| {
            self.variable(Rc::clone(&key), value).map_err(|problem| self.bad(&format!(".{list}[{at}]"), problem))
        };
        values.iter().enumerate().map(parse).collect()
    }

    /// Parses one table of `include` or `exclude`. `field` is its path below `matrix`, for errors.
    fn entry(&self, field: &str, entry: &Value) -> Result<Vec<Variable>, BadJobFile> {
        let table = entry.as_object().filter(|table| !table.is_empty());
        let table = table.ok_or_else(|| self.bad(field, "expected a table such as {os = \"linux\"}"))?;
        let parse = |(key, value): (&String, &Value)| {
            let variable = if is_name(key) { self.variable(key.as_str().into(), value) } else { Err(NAME.to_owned()) };
            variable.map_err(|problem| self.bad(&format!("{field}.{key}"), problem))
        };
        table.iter().map(parse).collect()
    }

    /// Applies `exclude`: removes the combinations that have all values of an entry.
    fn exclude(&self, all: &mut Vec<Combination>, lists: &[&str]) -> Result<(), BadJobFile> {
        for (at, Tree(written)) in self.entries("exclude").unwrap_or_default().iter().enumerate() {
            let field = format!(".exclude[{at}]");
            let entry = self.entry(&field, written)?;

            // Reject an entry that can never match, because it probably has a typo.
            for (key, value) in entry.iter().map(|variable| (&*variable.key, &variable.value)) {
                let wrong = |problem: String| self.bad(&format!("{field}.{key}"), problem);
                if !lists.contains(&key) {
                    return Err(wrong(format!("expected a list of this matrix{}", hint(key, lists.iter().copied()))));
                }

                let list = &self.keys.matrix[key];
                self.spend(list.len() / 8)?;
                // A value with a parameter may match in other runs, so it is always accepted.
                let varies = |value: &Value| value.as_str().is_some_and(|text| text.contains("${"));
                let matches = |Tree(listed): &Tree| varies(listed) || scalar(listed).as_ref() == Ok(value);
                if !varies(&written[key]) && !list.iter().any(matches) {
                    return Err(wrong(format!("expected a value of the list {key}")));
                }
            }

            self.spend(all.len() * entry.len() / 8)?;
            all.retain(|one| !entry.iter().all(|variable| one.values.contains(variable)));
        }
        Ok(())
    }

    /// Applies `include`. An entry's keys that name lists select combinations, and its other keys are added to those.
    /// An entry that selects nothing becomes a new combination.
    fn include(&self, all: &mut Vec<Combination>, lists: &[&str]) -> Result<(), BadJobFile> {
        let multiplied = all.len();
        for (at, Tree(written)) in self.entries("include").unwrap_or_default().iter().enumerate() {
            let entry = self.entry(&format!(".include[{at}]"), written)?;
            self.spend(multiplied * entry.len() / 8)?;
            let is_listed = |variable: &Variable| lists.is_empty() || lists.contains(&&*variable.key);
            let (listed, others): (Vec<_>, Vec<_>) = entry.into_iter().partition(is_listed);

            // Only the original combinations can be selected, and only by their original values.
            let mut is_new = true;
            for one in &mut all[..multiplied] {
                if listed.iter().all(|variable| one.values[..lists.len()].contains(variable)) {
                    one.values.extend(others.iter().cloned());
                    is_new = false;
                }
            }

            if is_new && !listed.is_empty() {
                let mut new = self.named(listed)?;
                new.values.extend(others);
                all.push(new);
            }
            if all.len() > MAX_COMBINATIONS {
                return Err(self.bad("", TOO_MANY));
            }
        }
        Ok(())
    }
}
