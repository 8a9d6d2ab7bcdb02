//! Constraints and preferences on the command line: `label.zone=a`, `kernel >= 5.10`, `label.zone in a,b`,
//! `label.ssd exists`. A preference ends with a colon and its weight: `label.zone=a:10`.

use std::{fmt, str::FromStr};

use super::{Constraint, Preference};

/// The operators that are symbols. The first match wins, so `<=` must come before `<`.
const SYMBOL_OPERATORS: [&str; 6] = ["<=", ">=", "!=", "=", "<", ">"];
const OPERATOR_CHARACTERS: [char; 4] = ['=', '~', '<', '>'];
const WORD_OPERATORS: [&str; 4] = ["in", "not_in", "exists", "not_exists"];

/// A syntax error in a constraint or preference.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub struct ConstraintError(&'static str);

const EXPECTED_CONSTRAINT: &str = "ATTRIBUTE OPERATOR VALUE, such as label.zone=a, kernel>=5.10, 'label.zone in a,b' or \
                          'label.ssd exists' (operators: = != < <= > >= in not_in exists not_exists)";
const EXPECTED_PREFERENCE: &str =
    "ATTRIBUTE OPERATOR VALUE:WEIGHT, such as label.zone=a:10, with a weight from -100 to 100";

impl FromStr for Constraint {
    type Err = ConstraintError;

    /// Checks only the syntax. The attribute and the value are validated with the rest of the job.
    fn from_str(text: &str) -> Result<Self, ConstraintError> {
        let bad = ConstraintError(EXPECTED_CONSTRAINT);
        let end = text.find(|c: char| c.is_whitespace() || "=!<>".contains(c)).ok_or_else(|| bad.clone())?;
        let (attribute, rest) = text.split_at(end);
        let rest = rest.trim();

        // The operator is a symbol, with `==` as an alias of `=`, or else a word such as `in`.
        let symbol_and_value = match rest.strip_prefix("==") {
            Some(value) => Some(("=", value)),
            None => SYMBOL_OPERATORS.iter().find_map(|symbol| Some((*symbol, rest.strip_prefix(symbol)?))),
        };
        // Reject other tools' operators, such as `=~` and `<>`. A value that really begins with an operator character
        // needs a space before it.
        if symbol_and_value.is_some_and(|(_, value)| value.starts_with(OPERATOR_CHARACTERS)) {
            return Err(bad);
        }

        let word_and_value = || {
            let (word, value) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            WORD_OPERATORS.contains(&word).then_some((word, value))
        };
        let (operator, value) = symbol_and_value.or_else(word_and_value).ok_or_else(|| bad.clone())?;
        if attribute.is_empty() {
            return Err(bad);
        }

        let attribute = attribute.to_owned();
        let operator = operator.to_owned();
        let value = value.trim().to_owned();
        Ok(Self { attribute, operator, value })
    }
}

impl FromStr for Preference {
    type Err = ConstraintError;

    fn from_str(text: &str) -> Result<Self, ConstraintError> {
        let bad = || ConstraintError(EXPECTED_PREFERENCE);
        let (constraint, weight) = text.rsplit_once(':').ok_or_else(bad)?;
        let weight = weight.trim().parse().map_err(|_| bad())?;
        let Constraint { attribute, operator, value } = constraint.parse()?;
        Ok(Self { attribute, operator, value, weight })
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { attribute, operator, value } = self;
        if SYMBOL_OPERATORS.contains(&operator.as_str()) {
            let gap = if value.starts_with(OPERATOR_CHARACTERS) { " " } else { "" };
            return write!(f, "{attribute}{operator}{gap}{value}");
        }
        let gap = if value.is_empty() { "" } else { " " };
        write!(f, "{attribute} {operator}{gap}{value}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_are_read_as_they_are_shown() {
        for (text, attribute, operator, value) in [
            ("label.zone=a", "label.zone", "=", "a"),
            ("label.zone!=a=b", "label.zone", "!=", "a=b"),
            ("kernel>=5.10", "kernel", ">=", "5.10"),
            ("label.a= =b", "label.a", "=", "=b"),
            ("kernel<6", "kernel", "<", "6"),
            ("label.zone in a,b", "label.zone", "in", "a,b"),
            ("label.zone not_in a b", "label.zone", "not_in", "a b"),
            ("label.ssd exists", "label.ssd", "exists", ""),
        ] {
            let constraint: Constraint = text.parse().unwrap();
            let parts = [&constraint.attribute, &constraint.operator, &constraint.value];
            assert_eq!(parts, [attribute, operator, value]);
            assert_eq!(constraint.to_string(), text);
        }
        assert_eq!(" kernel".trim().parse::<Constraint>(), Err(ConstraintError(EXPECTED_CONSTRAINT)));
        assert_eq!("label.zone==a".parse::<Constraint>(), "label.zone=a".parse());
        assert_eq!("kernel > 5".parse::<Constraint>().unwrap().to_string(), "kernel>5");
        for text in ["", "a", "=a", "a b", "a ~ b", "a inb", "a exist", "a=~b", "a=>1", "a<>b", "a!==b", "a===b"] {
            assert_eq!(text.parse::<Constraint>(), Err(ConstraintError(EXPECTED_CONSTRAINT)), "{text}");
        }
    }

    #[test]
    fn a_preference_has_its_weight_at_the_end() {
        let preference: Preference = "label.addr=host:80:-5".parse().unwrap();
        assert_eq!((preference.value.as_str(), preference.weight), ("host:80", -5));
        let preference: Preference = "label.ssd exists:7".parse().unwrap();
        assert_eq!((preference.operator.as_str(), preference.weight), ("exists", 7));
        for text in ["label.zone=a", "label.zone=a:", "label.zone=a:x", "label.zone:5"] {
            assert!(text.parse::<Preference>().is_err(), "{text}");
        }
    }
}
