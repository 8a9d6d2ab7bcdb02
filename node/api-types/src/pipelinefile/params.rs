//! Declares and validates parameters: the values that a user chooses for each run of a pipeline.

use std::collections::BTreeMap;

use hodei_proto::v1::TemplateParam;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    budget::Budget,
    file::{field_error, scalar},
    schema::Scalar,
    suggest::hint,
    version::Diagnostics,
};
use crate::jobfile::{Dialect, JobFileError, unique::Tree, units};

/// A parameter, whose value is chosen for each run.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table such as {type = \"string\"}")]
pub(super) struct Param {
    /// The parameter's type.
    #[serde(default, rename = "type")]
    kind: Kind,
    /// The allowed values. If absent, any value of the type is allowed.
    #[serde(default)]
    #[schemars(with = "Vec<Scalar>")]
    one_of: Vec<Tree>,
    /// The default value. Without one, the parameter is required.
    #[schemars(with = "Option<Scalar>")]
    default: Option<Tree>,
    /// What the parameter is for.
    #[serde(default)]
    description: String,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "ParamType")]
pub(super) enum Kind {
    /// Any string.
    #[default]
    String,
    /// A whole number.
    Int,
    /// `true` or `false`.
    Bool,
    /// A duration such as `1h30m`.
    Duration,
    /// A size such as `2GiB`.
    Size,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Int => "int",
            Self::Bool => "bool",
            Self::Duration => "duration",
            Self::Size => "size",
        }
    }

    /// Normalizes a value, so that different notations such as `1h` and `60m` compare equal.
    fn canonical(self, text: &str) -> Result<String, String> {
        if self == Self::String { Ok(text.to_owned()) } else { self.number(text).map(|number| number.to_string()) }
    }

    /// Parses a value of this type to a number, for comparisons.
    pub(super) fn number(self, text: &str) -> Result<i128, String> {
        let (number, expected) = match self {
            Self::String | Self::Int => (text.trim().parse::<i64>().ok().map(i128::from), "a whole number"),
            Self::Bool => (text.trim().parse::<bool>().ok().map(i128::from), "true or false"),
            Self::Duration => (units::duration_ms(text).ok().map(i128::from), units::DURATION),
            Self::Size => (units::size_mb(text).ok().map(i128::from), units::SIZE),
        };
        number.ok_or_else(|| format!("expected {expected}"))
    }
}

impl Param {
    /// Converts the parameter's declaration to its protobuf message.
    ///
    /// # Errors
    /// The default or an allowed value is not a string, an integer or a boolean.
    pub(super) fn to_proto(&self, name: &str) -> Result<TemplateParam, JobFileError> {
        let text = |Tree(value): &Tree| scalar(value).map_err(|problem| field_error(format!("params.{name}"), problem));
        Ok(TemplateParam {
            name: name.to_owned(),
            r#type: self.kind.name().to_owned(),
            description: self.description.clone(),
            default: self.default.as_ref().map(text).transpose()?,
            one_of: self.one_of.iter().map(text).collect::<Result<_, _>>()?,
        })
    }

    /// Returns the validated value of the parameter `name`: the `given` one, or else the default.
    fn resolve(&self, name: &str, given: Option<&String>) -> Result<String, JobFileError> {
        let field = format!("params.{name}");
        if !is_name(name) {
            return Err(field_error(field, EXPECTED_NAME));
        }

        // Validate the default even if this run does not use it.
        let default = match &self.default {
            Some(Tree(value)) => {
                let field = format!("{field}.default");
                let text = scalar(value).map_err(|problem| field_error(&field, problem))?;
                Some(self.check(&field, text)?)
            }
            None => None,
        };

        match given {
            Some(text) => self.check(&field, text.clone()),
            None => default.ok_or_else(|| field_error(field, "expected a value, because it has no default")),
        }
    }

    /// Validates a value against the type and `one_of`, and returns it unchanged.
    fn check(&self, field: &str, text: String) -> Result<String, JobFileError> {
        let canonical = self.kind.canonical(&text).map_err(|problem| field_error(field, problem))?;
        let allowed = self.one_of.iter().map(|Tree(value)| scalar(value)).collect::<Result<Vec<_>, _>>();
        let allowed = allowed.map_err(|problem| field_error(format!("{field}.one_of"), problem))?;
        if !allowed.is_empty() && !allowed.iter().any(|one| self.kind.canonical(one).as_ref() == Ok(&canonical)) {
            return Err(field_error(field, format!("expected {}", one_of(&allowed))));
        }
        Ok(text)
    }
}

/// Formats alternatives, such as `alpha, beta or stable`.
fn one_of(values: &[String]) -> String {
    match values {
        [first @ .., last] if !first.is_empty() => format!("{} or {last}", first.join(", ")),
        values => values.concat(),
    }
}

/// Whether a name is valid in `${params.NAME}` and `${matrix.NAME}`.
pub(super) fn is_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || c == '_' || c == '-')
}

/// The error message for an invalid name of a parameter or a matrix list.
pub(super) const EXPECTED_NAME: &str = "expected a name of letters, digits, - and _";

/// The parameter values of one run, and the state that is shared while its file is expanded.
pub(super) struct Params {
    pub values: BTreeMap<String, String>,
    pub kinds: BTreeMap<String, Kind>,
    /// The `one_of` of each parameter.
    allowed: BTreeMap<String, Vec<String>>,
    pub diagnostics: Diagnostics,
    pub dialect: Dialect,
    pub budget: Budget,
    /// See [`Plan::has_compound_condition`](super::Plan::has_compound_condition).
    pub has_compound_condition: std::cell::Cell<bool>,
}

impl Params {
    /// Returns an error message if the parameter's `one_of` does not allow this value.
    pub(super) fn excludes(&self, name: &str, value: &str) -> Option<String> {
        let allowed = self.allowed.get(name).filter(|all| !all.is_empty())?;
        let kind = self.kinds.get(name)?;
        let is_allowed = allowed.iter().any(|one| kind.canonical(one) == kind.canonical(value));
        (!is_allowed).then(|| format!("expected a value of params.{name}: {}", one_of(allowed)))
    }
}

/// Checks the values that were given, and adds the defaults.
///
/// # Errors
/// A parameter is unknown, or a value is invalid or missing.
pub(super) fn values(
    params: &BTreeMap<String, Param>,
    given: &BTreeMap<String, String>,
    dialect: Dialect,
    diagnostics: Diagnostics,
) -> Result<Params, JobFileError> {
    if let Some(name) = given.keys().find(|name| !params.contains_key(*name)) {
        let hint = hint(name, params.keys().map(String::as_str));
        return Err(field_error(format!("params.{name}"), format!("expected a parameter of this file{hint}")));
    }

    let mut values = BTreeMap::new();
    for (name, param) in params {
        values.insert(name.clone(), param.resolve(name, given.get(name))?);
    }
    let kinds = params.iter().map(|(name, param)| (name.clone(), param.kind)).collect();
    let texts = |param: &Param| param.one_of.iter().filter_map(|Tree(value)| scalar(value).ok()).collect();
    let allowed = params.iter().map(|(name, param)| (name.clone(), texts(param))).collect();
    Ok(Params {
        values,
        kinds,
        allowed,
        diagnostics,
        dialect,
        budget: Budget::new(dialect),
        has_compound_condition: false.into(),
    })
}
