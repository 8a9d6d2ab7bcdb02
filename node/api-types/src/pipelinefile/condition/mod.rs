//! Evaluates a job's `if`, which consists of `success`, `failure` or `always`, and comparisons.
//!
//! [`syntax`] parses the expression. Comparisons of parameters and matrix values are evaluated here. Comparisons with
//! values of upstream jobs become a [`Condition`], which the core evaluates at run time.

use hodei_state::condition::{Condition, PATTERNS_LEVEL, Predicate, matches};

use self::syntax::{Expression, Operator, Word};
use super::{
    Comparison, RunWhen,
    budget::Cost,
    params::Kind,
    references::{self, Reference},
    scope::{JobIndex, Scope},
};
use crate::jobfile::Dialect;

mod legacy;
mod syntax;
#[cfg(test)]
mod tests;

const EXPECTED: &str = "expected success, failure, always or a comparison";

/// A term of an `if`. All terms must be true for the job to run.
pub(super) enum Part {
    When(RunWhen),
    /// The result is already known.
    Constant(bool),
    /// The result depends on values of upstream jobs.
    Deferred(Condition<u32>),
}

enum ConditionError {
    /// The expression is invalid for any parameter values.
    Expression(String),
    /// A parameter or matrix value of this run has the wrong type.
    Value(String),
}

impl From<String> for ConditionError {
    fn from(problem: String) -> Self {
        Self::Expression(problem)
    }
}

/// Evaluates one expression of `if` as far as possible, and adds the upstream jobs whose values it reads to `used`.
/// Returns the expression's `&&` terms, and a message if it has a likely mistake. The caller rejects such an expression.
///
/// # Errors
/// The expression is invalid, or a value has the wrong type.
pub(super) fn read(
    text: &str,
    scope: Scope<'_>,
    names: &JobIndex<'_>,
    used: &mut Vec<u32>,
) -> Result<(Vec<Part>, Option<String>), String> {
    scope.params.budget.spend(Cost::values(text.len() / 16))?;
    let mut evaluator = Evaluator { scope, names, used: Vec::new(), likely_mistake: None };
    let mut parts = Vec::new();

    let parse_result = syntax::parse(text).map_err(ConditionError::Expression);
    let evaluation = parse_result.and_then(|expression| evaluator.parts(&expression, &mut parts));
    match evaluation {
        Ok(()) => {
            if text.contains("&&") || text.contains("||") || text.trim_start().starts_with(['!', '(']) {
                scope.params.has_compound_condition.set(true);
            }
            used.append(&mut evaluator.used);
            Ok((parts, evaluator.likely_mistake))
        }
        // A file that release 0.3.0 stored may use that release's looser syntax.
        Err(ConditionError::Expression(_)) if scope.params.dialect == Dialect::Legacy => {
            legacy::read(text, scope, names, used).map(|part| (vec![part], None))
        }
        Err(ConditionError::Expression(problem) | ConditionError::Value(problem)) => Err(problem),
    }
}

/// Converts conditions that must all be true to the form that the core stores. If all are `==` or `!=`, they become a
/// list of comparisons, which needs only feature level 3. Otherwise they become a single [`Condition`].
pub(super) fn to_stored_form(all: Vec<Condition<u32>>) -> (Vec<Comparison>, Option<Condition<u32>>) {
    let comparison = |condition: &Condition<u32>| match condition {
        Condition::Value { job, key, default, test: test @ (Predicate::Equal(other) | Predicate::NotEqual(other)) } => {
            let key = key.clone();
            let default = default.clone();
            let other = other.clone();
            Some(Comparison {
                job: (*job)?,
                key,
                default,
                is_equal: matches!(test, Predicate::Equal(_)),
                operand: other,
            })
        }
        _ => None,
    };

    match all.iter().map(comparison).collect() {
        Some(comparisons) => (comparisons, None),
        None => (Vec::new(), Some(Condition::All(all))),
    }
}

/// One side of a comparison, after references are replaced.
enum Operand {
    Resolved(ResolvedOperand),
    Deferred { job: u32, key: String, default: Option<String> },
}

struct ResolvedOperand {
    text: String,
    /// The parameter's type if the operand is exactly one parameter; otherwise `String`.
    kind: Kind,
    is_literal: bool,
}

impl ResolvedOperand {
    fn integer(&self) -> Result<i64, ConditionError> {
        let expected = || format!("expected an integer operand for <, <=, > and >=, but it is {:?}", self.text);
        self.text.trim().parse().map_err(|_| self.error(expected()))
    }

    fn error(&self, problem: String) -> ConditionError {
        if self.is_literal { ConditionError::Expression(problem) } else { ConditionError::Value(problem) }
    }
}

struct Evaluator<'a> {
    scope: Scope<'a>,
    names: &'a JobIndex<'a>,
    used: Vec<u32>,
    /// The message about the first comparison that is likely a mistake.
    likely_mistake: Option<String>,
}

impl Evaluator<'_> {
    /// Splits an expression into terms at the top-level `&&`. `success`, `failure` and `always` are allowed only at
    /// this level.
    fn parts(&mut self, expression: &Expression<'_>, parts: &mut Vec<Part>) -> Result<(), ConditionError> {
        if let Expression::All(all) = expression {
            return all.iter().try_for_each(|part| self.parts(part, parts));
        }

        if let Expression::Operand(text) = expression
            && let Operand::Resolved(known) = self.operand(text)?
            && let Some(when) = status(&known.text)
        {
            parts.push(Part::When(when));
        } else {
            parts.push(self.part(expression, false)?);
        }
        Ok(())
    }

    /// Evaluates an expression. Negations are pushed down to the comparisons by De Morgan's laws.
    fn part(&mut self, expression: &Expression<'_>, is_negated: bool) -> Result<Part, ConditionError> {
        match expression {
            Expression::Not(inner) => self.part(inner, !is_negated),
            Expression::All(parts) => self.join(parts, is_negated, is_negated),
            Expression::Any(parts) => self.join(parts, !is_negated, is_negated),
            Expression::Compare(left, operator, right) => {
                if matches!(operator, Operator::Equal | Operator::NotEqual) && self.likely_mistake.is_none() {
                    self.likely_mistake =
                        self.find_likely_mistake(*left, *right).or_else(|| self.find_likely_mistake(*right, *left));
                }
                self.compare(left.text, if is_negated { operator.negated() } else { *operator }, right.text)
            }
            Expression::Matches(text, pattern) => self.matches(text, pattern, is_negated),
            Expression::Operand(text) => match self.operand(text)? {
                Operand::Resolved(ResolvedOperand { text, kind: Kind::Bool, .. }) => {
                    Ok(Part::Constant((text.trim() == "true") != is_negated))
                }
                _ if status(text).is_some() => Err(format!("expected {text} outside of || and !").into()),
                _ => Err(EXPECTED.to_owned().into()),
            },
        }
    }

    /// Joins parts with `||` if `is_any`, otherwise with `&&`. All parts are checked, even if one decides the result.
    fn join(&mut self, parts: &[Expression<'_>], is_any: bool, is_negated: bool) -> Result<Part, ConditionError> {
        let mut deferred = Vec::new();
        let mut is_decided = false;
        for part in parts {
            match self.part(part, is_negated)? {
                Part::Deferred(condition) => deferred.push(condition),
                // A true constant decides `||`, and a false one decides `&&`.
                part => is_decided |= matches!(part, Part::Constant(holds) if holds == is_any),
            }
        }

        Ok(match deferred.len() {
            _ if is_decided => Part::Constant(is_any),
            0 => Part::Constant(!is_any),
            1 => Part::Deferred(deferred.remove(0)),
            _ => Part::Deferred(if is_any { Condition::Any(deferred) } else { Condition::All(deferred) }),
        })
    }

    /// Returns a message if `subject == value` or `subject != value` is likely a mistake.
    fn find_likely_mistake(&self, subject: Word<'_>, value: Word<'_>) -> Option<String> {
        // An unquoted value with special characters was probably meant as a pattern or an expression.
        if !value.is_quoted && references::literals(value.text).any(|text| text.contains('*')) {
            let pattern = value.text;
            return Some(format!("expected `matches '{pattern}'` for a pattern, or quotes around a plain *"));
        }

        let is_plain = |c: char| c.is_alphanumeric() || "._-+/:@".contains(c);
        if !value.is_quoted
            && let Some(other) = references::literals(value.text).flat_map(str::chars).find(|c| !is_plain(*c))
        {
            return Some(format!("expected one plain value, or quotes around a value with {other:?}"));
        }

        // The remaining checks find a reference that can never equal the literal on the other side.
        if value.text.contains("${") {
            return None;
        }
        let reference = references::single_reference(subject.text)?;
        if reference.job == "params" {
            return self.scope.params.excludes(reference.key, value.text);
        }

        if reference.job == "matrix" && reference.default.is_none() {
            self.warn_if_not_in_matrix(reference.key, value.text);
        }
        None
    }

    /// Warns if no combination of the matrix gives `key` this value. This is not an error, because a run with other
    /// parameters may have other combinations.
    fn warn_if_not_in_matrix(&self, key: &str, value: &str) {
        // `scope.all` is filled only for a job's first combination, so the check runs once per job.
        let Some(first) = self.scope.all.first() else { return };

        let mut variables = self.scope.all.iter().flat_map(|combination| &combination.values);
        if !variables.any(|variable| *variable.key == *key && variable.value == value) {
            let job = first.name.split('/').next().unwrap_or_default();
            self.scope.params.diagnostics.warn(format!("jobs.{job}.if: matrix.{key} is never {value}"));
        }
    }

    /// Evaluates `text matches pattern`, or defers it to run time if `text` is the value of an upstream job.
    fn matches(&mut self, text: &str, pattern: &str, is_negated: bool) -> Result<Part, ConditionError> {
        self.scope.params.diagnostics.require_level(PATTERNS_LEVEL);

        if let Some(other) = references::literals(pattern).flat_map(str::chars).find(|c| "?[]{}|^$\\".contains(*c)) {
            return Err(format!("expected a pattern without {other}: only * has a meaning").into());
        }
        // Reject sequences that suggest a regular expression. `.*` by itself is allowed, as in the pattern `v1.*`.
        let occurs = |sequence: &&str| references::literals(pattern).any(|part| part.contains(sequence));
        if let Some(other) = ["/.*", "-.*", "_.*", ".+"].into_iter().find(occurs) {
            return Err(format!("expected a pattern without {other}: * alone stands for any characters").into());
        }

        match (self.operand(text)?, self.operand(pattern)?) {
            (Operand::Resolved(text), Operand::Resolved(pattern)) if !text.is_literal => {
                Ok(Part::Constant(matches(&text.text, &pattern.text) != is_negated))
            }
            (Operand::Deferred { job, key, default }, Operand::Resolved(pattern)) => {
                let test =
                    if is_negated { Predicate::NotMatches(pattern.text) } else { Predicate::Matches(pattern.text) };
                Ok(Part::Deferred(Condition::Value { job: Some(job), key, default, test }))
            }
            _ => Err("expected a value and a pattern, as in ${params.branch} matches 'release/*'".to_owned().into()),
        }
    }

    fn compare(&mut self, left: &str, operator: Operator, right: &str) -> Result<Part, ConditionError> {
        match (self.operand(left)?, self.operand(right)?) {
            (Operand::Resolved(left), Operand::Resolved(right)) => {
                compare_resolved(&left, operator, &right).map(Part::Constant)
            }
            (Operand::Deferred { job, key, default }, Operand::Resolved(other)) => {
                deferred_comparison(job, key, default, operator, other)
            }
            (Operand::Resolved(other), Operand::Deferred { job, key, default }) => {
                deferred_comparison(job, key, default, operator.mirrored(), other)
            }
            _ => Err("expected the value of an earlier job on one side only".to_owned().into()),
        }
    }

    fn operand(&mut self, written: &str) -> Result<Operand, ConditionError> {
        let replaced = references::replace(written, |inner| self.scope.value(inner))?;
        if let Some(reference) = references::single_reference(&replaced) {
            let job = self.names.producer(reference)?;
            self.used.push(job);
            let key = reference.key.to_owned();
            let default = reference.default.map(str::to_owned);
            return Ok(Operand::Deferred { job, key, default });
        }

        let param = references::single_reference(written).filter(|reference| reference.job == "params");
        let kind = param.and_then(|param| self.scope.params.kinds.get(param.key)).copied().unwrap_or_default();
        Ok(Operand::Resolved(ResolvedOperand { text: constant(&replaced)?, kind, is_literal: !written.contains("${") }))
    }
}

fn status(text: &str) -> Option<RunWhen> {
    match text.trim() {
        "success" => Some(RunWhen::Success),
        "failure" => Some(RunWhen::Failure),
        "always" => Some(RunWhen::Always),
        _ => None,
    }
}

/// Unescapes an operand. Fails if it still refers to an upstream job.
fn constant(operand: &str) -> Result<String, String> {
    references::fill(operand, |Reference { job, key, .. }| {
        Err(format!("expected ${{{job}.{key}}} alone on its side of the comparison"))
    })
}

/// Compares two known operands by their parameter type. For `<`, `<=`, `>` and `>=`, strings are parsed as integers.
fn compare_resolved(
    left: &ResolvedOperand,
    operator: Operator,
    right: &ResolvedOperand,
) -> Result<bool, ConditionError> {
    if left.is_literal && right.is_literal {
        return Err(format!("{EXPECTED} such as ${{params.channel}} == stable").into());
    }

    let is_equality = matches!(operator, Operator::Equal | Operator::NotEqual);
    // If only one side is a typed parameter, the other side is parsed as the same type.
    let kind = match (left.kind, right.kind) {
        (kind, Kind::String) | (Kind::String, kind) => kind,
        (kind, other) if kind == other => kind,
        _ => return Err("expected parameters of the same type on both sides".to_owned().into()),
    };

    match kind {
        Kind::String if is_equality => return Ok(operator.holds(left.text.cmp(&right.text))),
        Kind::String => return Ok(operator.holds(left.integer()?.cmp(&right.integer()?))),
        Kind::Bool if !is_equality => return Err("expected == or != for a bool".to_owned().into()),
        _ => {}
    }

    // All other types are compared as numbers.
    let number = |side: &ResolvedOperand| {
        kind.number(&side.text).map_err(|expected| side.error(format!("{expected}, but it is {:?}", side.text)))
    };
    match (number(left), number(right)) {
        (Ok(left), Ok(right)) => Ok(operator.holds(left.cmp(&right))),
        // A parameter or matrix value that does not parse as this type is simply unequal.
        (Err(ConditionError::Value(_)), _) | (_, Err(ConditionError::Value(_))) if is_equality => {
            Ok(operator == Operator::NotEqual)
        }
        (Err(error), _) | (_, Err(error)) => Err(error),
    }
}

fn deferred_comparison(
    job: u32,
    key: String,
    default: Option<String>,
    operator: Operator,
    other: ResolvedOperand,
) -> Result<Part, ConditionError> {
    let test = match operator {
        Operator::Equal => Predicate::Equal(other.text),
        Operator::NotEqual => Predicate::NotEqual(other.text),
        Operator::Less => Predicate::Less(other.integer()?),
        Operator::AtMost => Predicate::AtMost(other.integer()?),
        Operator::Greater => Predicate::Greater(other.integer()?),
        Operator::AtLeast => Predicate::AtLeast(other.integer()?),
    };
    Ok(Part::Deferred(Condition::Value { job: Some(job), key, default, test }))
}
