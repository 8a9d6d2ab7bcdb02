//! Keeps jobs away from agents that would ignore a part of them. An agent says what it can do in its label `hodei.agent`.

use crate::spec::Constraint;

const ATTRIBUTE: &str = "label.hodei.agent";
const AT_LEAST: &str = ">=";

/// The first agents that run interactive jobs.
pub const ATTENDED: u32 = 2;
/// The first agents that read what a job writes for later jobs.
pub const VALUES: u32 = 2;
/// The first agents that transfer files.
pub const FILES: u32 = 3;

/// The constraint that admits no agent older than `version`.
#[must_use]
pub fn at_least(version: u32) -> Constraint {
    Constraint { attribute: ATTRIBUTE.to_owned(), operator: AT_LEAST.to_owned(), value: version.to_string() }
}

/// The oldest agent that a constraint admits; `None` if it is about something else.
#[must_use]
pub fn required_by(constraint: &Constraint) -> Option<u32> {
    (constraint.attribute == ATTRIBUTE && constraint.operator == AT_LEAST).then(|| constraint.value.parse().ok())?
}

/// Makes the constraints admit no agent older than `version`. It adds none that is there, so a spec can be submitted again.
pub fn require(constraints: &mut Vec<Constraint>, version: u32) {
    match constraints.iter_mut().find_map(|constraint| Some((required_by(constraint)?, constraint))) {
        Some((required, constraint)) => *constraint = at_least(required.max(version)),
        None => constraints.push(at_least(version)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_constraint_asks_for_the_newest_agent_that_is_needed() {
        let other = Constraint { operator: "<".to_owned(), ..at_least(9) };
        let mut constraints = vec![other.clone()];
        for version in [ATTENDED, FILES, VALUES, FILES] {
            require(&mut constraints, version);
        }
        assert_eq!(constraints, [other, at_least(FILES)]);
    }
}
