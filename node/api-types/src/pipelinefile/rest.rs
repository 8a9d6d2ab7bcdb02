//! Reduces a plan to the jobs that a retry still has to run.

use std::collections::BTreeMap;

use hodei_state::condition::{Condition, Predicate};

use super::{
    Comparison, Plan, PlannedJob, RunWhen,
    references::{self, Reference, Replacement},
};

/// The values that each completed job wrote, by job name.
type ValuesByJob = BTreeMap<String, BTreeMap<String, String>>;

impl Comparison {
    /// Evaluates the comparison for the upstream job's value. Returns `None` if there is neither a value nor a default.
    pub fn evaluate(&self, value: Option<&str>) -> Option<bool> {
        value.or(self.default.as_deref()).map(|value| (value == self.operand) == self.is_equal)
    }
}

impl Plan {
    /// Removes the jobs in `done` from the plan, and substitutes their values into the remaining jobs.
    #[must_use]
    pub fn without_done(self, done: &ValuesByJob) -> Self {
        let names: Vec<_> = self.jobs.iter().map(|job| job.name.clone()).collect();
        let mut next = 0..;
        let new_positions: Vec<_> =
            names.iter().map(|name| if done.contains_key(name) { None } else { next.next() }).collect();

        let mut jobs: Vec<_> = self.jobs.into_iter().filter(|job| !done.contains_key(&job.name)).collect();
        for job in &mut jobs {
            job.dependencies = job.dependencies.iter().filter_map(|at| new_positions[*at as usize]).collect();
            resolve_conditions(job, &names, &new_positions, done);
            if job.when == RunWhen::Never {
                job.disable();
            }
            if job.uses_values {
                substitute_values(job, done);
            }
        }
        Self { jobs, ..self }
    }
}

/// Substitutes the values of completed jobs into a job's conditions, and renumbers the other jobs in them. `names` and
/// `new_positions` are indexed by old position, and a completed job has no new position.
fn resolve_conditions(job: &mut PlannedJob, names: &[String], new_positions: &[Option<u32>], done: &ValuesByJob) {
    // Comparisons with completed jobs that cannot be decided here.
    let mut undecided = Vec::new();
    for mut comparison in std::mem::take(&mut job.comparisons) {
        if let Some(at) = new_positions[comparison.job as usize] {
            comparison.job = at;
            job.comparisons.push(comparison);
            continue;
        }

        // The upstream job has completed, so the comparison can be evaluated now.
        let upstream = &names[comparison.job as usize];
        let value = done[upstream].get(&comparison.key).map(String::as_str);
        match comparison.evaluate(value) {
            Some(true) => {}
            Some(false) if undecided.is_empty() => job.when = RunWhen::Never,
            // The value of this comparison or of an earlier one is missing, which is an error. Let the core report it,
            // so that only this job fails, and only once it is ready to start. The upstream job is not part of the
            // retry, so its value is passed as the default.
            _ => {
                let Comparison { key, default, is_equal, operand, .. } = comparison;
                let test = if is_equal { Predicate::Equal(operand) } else { Predicate::NotEqual(operand) };
                undecided.push(Condition::Value {
                    job: None,
                    key,
                    default: value.map(str::to_owned).or(default),
                    test,
                });
            }
        }
    }

    // Do the same for the general condition. `Ok` is a remaining job's new position, and `Err` a completed job's value.
    let position_or_value = |at: u32, key: &str| match new_positions[at as usize] {
        Some(position) => Ok(position),
        None => Err(done[&names[at as usize]].get(key).cloned()),
    };
    job.condition = job.condition.take().map(|condition| condition.map_jobs(&position_or_value));
    if !undecided.is_empty() {
        undecided.extend(job.condition.take());
        job.condition = Some(Condition::All(undecided));
    }
}

/// Substitutes the values of completed jobs into a job's spec.
fn substitute_values(job: &mut PlannedJob, done: &ValuesByJob) {
    let mut has_unresolved = false;
    let Ok(()) = references::map_strings::<!>(&mut job.spec, |text| {
        references::replace(text, |inner| {
            let Reference { job: upstream, key, default } = Reference::new(inner);
            let Some(values) = done.get(upstream) else {
                has_unresolved = true;
                return Ok(Replacement::Deferred(inner.to_owned()));
            };

            let value = values.get(key).cloned().or_else(|| default.map(str::to_owned));
            // Keep a reference to a missing value, so that only this job fails, and only once it is ready to start.
            has_unresolved |= value.is_none();
            Ok(value.map_or_else(|| Replacement::Deferred(inner.to_owned()), Replacement::Text))
        })
    });

    job.uses_values = has_unresolved;
    if !has_unresolved {
        references::unescape_spec(&mut job.spec);
    }
}
