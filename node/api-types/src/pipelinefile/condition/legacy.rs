//! Parses `if` as release 0.3.0 did: the condition is split at its first `==` or `!=`, and both sides are strings.
//!
//! This is only a fallback for stored files with a condition that the current grammar rejects.

use hodei_state::condition::{Condition, Predicate};

use super::{EXPECTED, Part, constant};
use crate::pipelinefile::{
    references,
    scope::{JobIndex, Scope},
};

/// # Errors
/// The condition is not a valid comparison.
pub(super) fn read(text: &str, scope: Scope<'_>, names: &JobIndex<'_>, used: &mut Vec<u32>) -> Result<Part, String> {
    let operator = ["==", "!="].into_iter().filter_map(|operator| Some((text.find(operator)?, operator))).min();
    let (at, operator) = operator.filter(|_| text.contains("${")).ok_or(EXPECTED)?;
    let is_equal = operator == "==";

    let side = |text: &str| references::replace(unquoted(text.trim()), |inner| scope.value(inner));
    let left = side(&text[..at])?;
    let right = side(&text[at + operator.len()..])?;
    let (reference, other) = match (references::single_reference(&left), references::single_reference(&right)) {
        (Some(value), _) => (value, constant(&right)?),
        (None, Some(value)) => (value, constant(&left)?),
        (None, None) => return Ok(Part::Constant((constant(&left)? == constant(&right)?) == is_equal)),
    };

    let job = names.producer(reference)?;
    used.push(job);
    let key = reference.key.to_owned();
    let default = reference.default.map(str::to_owned);
    let test = if is_equal { Predicate::Equal(other) } else { Predicate::NotEqual(other) };
    Ok(Part::Deferred(Condition::Value { job: Some(job), key, default, test }))
}

fn unquoted(text: &str) -> &str {
    let within = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    within('"').or_else(|| within('\'')).unwrap_or(text)
}
