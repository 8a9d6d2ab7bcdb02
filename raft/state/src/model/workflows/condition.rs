//! Conditions on values that upstream jobs wrote: the part of a job's `if` that is decided when its dependencies have
//! ended.
//!
//! A list of `==` and `!=` that must all hold is stored as [`Comparison`]s, which level 3 reads. Anything else is a
//! [`Condition`] and needs level 4. Negation is pushed down into the operators, so the tree has no node for it.

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        codec,
        invalid::{InvalidField, check},
    },
    model::{
        dependencies::{Comparison, MAX_COMPARISONS_BYTES},
        ids::JobId,
    },
};

/// The feature level of [`Predicate::Matches`], [`Predicate::NotMatches`] and [`HAS_RUN`].
pub const PATTERNS_LEVEL: u32 = 5;
/// A reserved value name with which a condition tests whether an upstream job has run. Its value is `true` for every
/// ended job that was not skipped. Pipeline files cannot refer to it.
pub const HAS_RUN: &str = "";

/// A condition. `J` identifies an upstream job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition<J = JobId> {
    /// Tests one value.
    Value {
        /// The job that writes the value. `None`: the job ran in an earlier run, and `default` has its value.
        job: Option<J>,
        key: String,
        /// The value to test if the upstream job wrote none under this key. Without a default, the dependent job
        /// fails in that case.
        default: Option<String>,
        /// What the value is compared with.
        test: Predicate,
    },
    /// `&&`, from left to right until a part is false.
    All(Vec<Self>),
    /// `||`, from left to right until a part is true.
    Any(Vec<Self>),
}

/// An operator with its right operand. Equality compares strings, and order compares integers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Predicate {
    /// `==`
    Equal(String),
    /// `!=`
    NotEqual(String),
    /// `<`
    Less(i64),
    /// `<=`
    AtMost(i64),
    /// `>`
    Greater(i64),
    /// `>=`
    AtLeast(i64),
    /// `matches`
    Matches(String),
    /// `matches`, negated
    NotMatches(String),
}

/// Whether a string matches a pattern in which `*` matches any sequence of characters.
pub fn matches(text: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(rest) = text.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)).is_some_and(|rest| rest.ends_with(last))
}

impl Predicate {
    /// `None` if the operator needs an integer and the value is not one.
    fn holds(&self, value: &str) -> Option<bool> {
        let integer = || value.trim().parse::<i64>().ok();
        Some(match self {
            Self::Equal(other) => value == other,
            Self::NotEqual(other) => value != other,
            Self::Less(other) => integer()? < *other,
            Self::AtMost(other) => integer()? <= *other,
            Self::Greater(other) => integer()? > *other,
            Self::AtLeast(other) => integer()? >= *other,
            Self::Matches(pattern) => matches(value, pattern),
            Self::NotMatches(pattern) => !matches(value, pattern),
        })
    }
}

impl<J: Copy> Condition<J> {
    /// Evaluates the condition. `value_of` returns the value that a job wrote under a key.
    ///
    /// # Errors
    /// A message for the user: a value that decides the result is missing or is not an integer.
    pub fn evaluate<'a>(&'a self, value_of: &impl Fn(J, &str) -> Option<&'a str>) -> Result<bool, String> {
        let (parts, short_circuits_on) = match self {
            Self::Value { job, key, default, test } => {
                let value = job.and_then(|job| value_of(job, key)).or(default.as_deref());
                let value = value.ok_or_else(|| format!("an earlier job wrote no value {key}"))?;
                return test.holds(value).ok_or_else(|| format!("the value {key} of an earlier job is not an integer"));
            }
            Self::All(parts) => (parts, false),
            Self::Any(parts) => (parts, true),
        };

        for part in parts {
            if part.evaluate(value_of)? == short_circuits_on {
                return Ok(short_circuits_on);
            }
        }
        Ok(!short_circuits_on)
    }

    /// Returns the condition with each job reference converted by `change`, which gets the job and the value's key.
    ///
    /// `change` returns `Ok` with the new reference, or `Err` if the job has already run. `Err` holds the value that
    /// the job wrote, if any, which then replaces the reference as a constant.
    pub fn map_jobs<K>(&self, change: &impl Fn(J, &str) -> Result<K, Option<String>>) -> Condition<K> {
        let map_all = |parts: &[Self]| parts.iter().map(|part| part.map_jobs(change)).collect();
        match self {
            Self::Value { job, key, default, test } => {
                let (job, default) = match job.map(|job| change(job, key)).transpose() {
                    Ok(job) => (job, default.clone()),
                    Err(written) => (None, written.or_else(|| default.clone())),
                };
                Condition::Value { job, key: key.clone(), default, test: test.clone() }
            }
            Self::All(parts) => Condition::All(map_all(parts)),
            Self::Any(parts) => Condition::Any(map_all(parts)),
        }
    }
}

impl Condition {
    /// The jobs for which the condition tests whether they have run ([`HAS_RUN`]). These are failure handlers, and the
    /// job with this condition is a step that runs only after them.
    pub(crate) fn handlers(&self) -> Vec<JobId> {
        match self {
            Self::Value { job, key, .. } => job.iter().copied().filter(|_| key == HAS_RUN).collect(),
            Self::All(parts) | Self::Any(parts) => parts.iter().flat_map(Self::handlers).collect(),
        }
    }

    pub(crate) fn has_pattern(&self) -> bool {
        match self {
            Self::Value { test, .. } => matches!(test, Predicate::Matches(_) | Predicate::NotMatches(_)),
            Self::All(parts) | Self::Any(parts) => parts.iter().any(Self::has_pattern),
        }
    }

    /// Checks the size of the condition, which shares a row with the other job options.
    ///
    /// # Errors
    /// If the condition is too large.
    pub fn check(&self) -> Result<(), InvalidField> {
        check(codec::encoded_len(self) <= MAX_COMPARISONS_BYTES, "if", "comparisons of at most 1,000 bytes")
    }
}

impl From<&Comparison> for Condition {
    fn from(comparison: &Comparison) -> Self {
        let Comparison { job, key, default, is_equal, operand } = comparison.clone();
        Self::Value {
            job: Some(job),
            key,
            default,
            test: if is_equal { Predicate::Equal(operand) } else { Predicate::NotEqual(operand) },
        }
    }
}
