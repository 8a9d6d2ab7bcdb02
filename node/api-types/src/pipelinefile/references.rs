//! Substitutes `${…}` references in strings.
//!
//! ```text
//! ${params.x}  ${matrix.x}       filled in when the file is read
//! ${job.key}  ${job.key:-text}   filled in when the job is sent, from the values that the upstream job wrote
//! ${image/${matrix.arch}.digest}  references can nest one level deep
//! ${HOME}                        not a reference, because it has no dot
//! $${                            stands for ${
//! ```
//!
//! While a string still has unresolved references, everything else in it is [escaped](EscapedText). So a substituted
//! value that contains `${` is never mistaken for a reference.

use hodei_proto::v1::{self, command::Kind};

/// A token of a string with references.
enum Token<'a> {
    /// Literal text.
    Text(&'a str),
    /// The content between `${` and `}`.
    Reference(&'a str),
}

/// A reference to a value of an upstream job: `job.key` or `job.key:-default`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reference<'a> {
    pub job: &'a str,
    pub key: &'a str,
    pub default: Option<&'a str>,
}

impl<'a> Reference<'a> {
    /// Splits a reference at its last dot, because the name of a matrix combination may contain dots.
    pub(super) fn new(inner: &'a str) -> Self {
        let (name, default) = inner.split_once(":-").map_or((inner, None), |(name, text)| (name, Some(text)));
        let (job, key) = name.rsplit_once('.').unwrap_or((name, ""));
        Self { job, key, default }
    }
}

/// Splits a string into literal text and references, and resolves the escapes `$${` and `${$}`.
fn tokenize(mut text: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    while let Some(at) = text.find("${") {
        let before = &text[..at];
        let rest = &text[at + "${".len()..];
        if let Some(before) = before.strip_suffix('$') {
            tokens.extend([Token::Text(before), Token::Text("${")]);
            text = rest;
            continue;
        }

        // `${$}` is a literal `$`. Anything else that is not a reference, such as `${HOME}`, stays as it is.
        tokens.push(Token::Text(before));
        text = match braced_content(rest) {
            Some("$") => {
                tokens.push(Token::Text("$"));
                &rest["$}".len()..]
            }
            Some(inner) if is_reference(inner) => {
                tokens.push(Token::Reference(inner));
                &rest[inner.len() + "}".len()..]
            }
            _ => {
                tokens.push(Token::Text("${"));
                rest
            }
        };
    }

    tokens.push(Token::Text(text));
    tokens
}

/// Given the text after a `${`, returns the content up to the matching `}`. Allows only one level of nesting, which
/// keeps parsing linear.
fn braced_content(text: &str) -> Option<&str> {
    let mut is_nested = false;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'}' if !is_nested => return Some(&text[..at]),
            b'}' => is_nested = false,
            b'$' if text[at + 1..].starts_with('{') && is_nested => return None,
            b'$' if text[at + 1..].starts_with('{') => is_nested = true,
            _ => {}
        }
    }
    None
}

/// The length of the reference or `${$}` at the start of a string, if there is one.
pub(super) fn leading_length(text: &str) -> Option<usize> {
    let inner = braced_content(text.strip_prefix("${")?)?;
    (inner == "$" || is_reference(inner)).then_some(inner.len() + "${}".len())
}

/// Whether a string begins with a reference.
pub(super) fn starts_with_reference(text: &str) -> bool {
    leading_length(text).is_some() && !text.starts_with("${$}")
}

/// Whether the content of `${…}` is a reference: it has a dot before any `:-` and outside of nested references.
fn is_reference(inner: &str) -> bool {
    let mut parts = inner.split("${");
    let first = parts.next().unwrap_or_default();
    let outer = parts.filter_map(|part| Some(part.split_once('}')?.1));
    let outer = std::iter::once(first).chain(outer).collect::<String>();
    outer.split(":-").next().is_some_and(|name| name.contains('.'))
}

/// What [`replace`] writes for a reference.
pub(super) enum Replacement {
    Text(String),
    /// Keeps the reference for later, with this content between `${` and `}`.
    Deferred(String),
}

/// Builds a string that still contains references, and escapes the literal text between them.
#[derive(Default)]
struct EscapedText {
    output: String,
    /// The literal text after `output`, which is not escaped yet.
    plain: String,
}

impl EscapedText {
    fn reference(&mut self, inner: &str) {
        // A `$` directly before `${` would escape it, so it's written as `${$}`.
        let rest = self.plain.trim_end_matches('$');
        let dollars = "${$}".repeat(self.plain.len() - rest.len());
        self.output.extend([&rest.replace("${", "$${"), &dollars, "${", inner, "}"]);
        self.plain.clear();
    }

    fn into_text(self) -> String {
        self.output + &self.plain.replace("${", "$${")
    }
}

/// Substitutes the references that `value` resolves, and keeps the others. The result is escaped, so that [`fill`] can
/// process it later.
pub(super) fn replace<E>(text: &str, mut value: impl FnMut(&str) -> Result<Replacement, E>) -> Result<String, E> {
    let mut escaped = EscapedText::default();
    for token in tokenize(text) {
        match token {
            Token::Text(text) => escaped.plain.push_str(text),
            Token::Reference(inner) => match value(inner)? {
                Replacement::Text(text) => escaped.plain.push_str(&text),
                Replacement::Deferred(inner) => escaped.reference(&inner),
            },
        }
    }
    Ok(escaped.into_text())
}

/// The literal parts of a string.
pub(super) fn literals(text: &str) -> impl Iterator<Item = &str> {
    tokenize(text).into_iter().filter_map(|token| if let Token::Text(text) = token { Some(text) } else { None })
}

/// The references in a script, except those that are escaped for the shell with a backslash.
pub(super) fn find_in_script(text: &str) -> impl Iterator<Item = &str> {
    let mut is_escaped = false;
    tokenize(text).into_iter().filter_map(move |token| match token {
        Token::Text(text) => {
            is_escaped = text.ends_with('\\');
            None
        }
        Token::Reference(inner) => (!is_escaped).then_some(inner),
    })
}

/// Returns the reference if the string consists of exactly one reference.
pub(super) fn single_reference(text: &str) -> Option<Reference<'_>> {
    let mut tokens = tokenize(text).into_iter().filter(|token| !matches!(token, Token::Text("")));
    match (tokens.next(), tokens.next()) {
        (Some(Token::Reference(inner)), None) => Some(Reference::new(inner)),
        _ => None,
    }
}

/// Substitutes all references, and unescapes the rest.
pub(super) fn fill<E>(text: &str, mut value: impl FnMut(Reference<'_>) -> Result<String, E>) -> Result<String, E> {
    let mut filled = String::new();
    for token in tokenize(text) {
        match token {
            Token::Text(text) => filled.push_str(text),
            Token::Reference(inner) => filled.push_str(&value(Reference::new(inner))?),
        }
    }
    Ok(filled)
}

/// Unescapes a string, which must have no references.
pub(super) fn unescape(text: &str) -> String {
    let filled = fill(text, |reference| Err(format!("{reference:?}")));
    filled.expect("the text has no references")
}

/// Applies `change` to the strings that may refer to upstream jobs: the command, environment and working directory.
pub(super) fn map_strings<E>(
    spec: &mut v1::JobSpec,
    mut change: impl FnMut(&str) -> Result<String, E>,
) -> Result<(), E> {
    let shell = match spec.command.as_mut().and_then(|command| command.kind.as_mut()) {
        Some(Kind::Shell(shell)) => Some(shell),
        _ => None,
    };
    let command = shell.into_iter().flat_map(|shell| std::iter::once(&mut shell.cmd).chain(&mut shell.args));
    for text in command.chain(spec.env.values_mut()).chain([&mut spec.working_directory]) {
        if text.contains("${") {
            *text = change(text)?;
        }
    }
    Ok(())
}

/// Unescapes a spec in which all references are resolved.
pub(super) fn unescape_spec(spec: &mut v1::JobSpec) {
    let Ok(()) = map_strings::<!>(spec, |text| Ok(unescape(text)));
}

/// Substitutes the values that upstream jobs wrote. `value` looks one up by job name and key. Call this only once, and
/// only if [`uses_values`](super::PlannedJob::uses_values) is set, because the strings of other jobs are not escaped.
///
/// # Errors
/// A value is missing, the values are too large, or the resulting working directory is relative. The message is for users.
pub fn fill_values(spec: &mut v1::JobSpec, value: &dyn Fn(&str, &str) -> Option<String>) -> Result<(), String> {
    let has_directory = !spec.working_directory.is_empty();
    let filled_bytes = std::cell::Cell::new(0);
    map_strings(spec, |text| {
        fill(text, |Reference { job, key, default }| {
            let value = value(job, key).or_else(|| default.map(str::to_owned)).ok_or_else(|| missing(job, key))?;
            filled_bytes.update(|bytes| bytes + value.len());
            if filled_bytes.get() > super::budget::MAX_SUBSTITUTED_BYTES {
                return Err("expected at most 16 MiB of values in one job".to_owned());
            }
            Ok(value)
        })
    })?;

    if has_directory && !spec.working_directory.starts_with('/') {
        return Err(format!(
            "expected an absolute path as the working directory, but it is {:?}",
            spec.working_directory
        ));
    }
    Ok(())
}

pub(super) fn missing(job: &str, key: &str) -> String {
    format!("job {job} did not write the value {key}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn replaced(text: &str) -> String {
        let value = |inner: &str| match inner.strip_prefix("params.") {
            Some(name) => Replacement::Text(format!("<{name}>")),
            None => Replacement::Deferred(inner.to_owned()),
        };
        replace(text, |inner| Ok::<_, ()>(value(inner))).unwrap()
    }

    #[test]
    fn repeated_references_cannot_inflate_a_job() {
        let mut spec = v1::JobSpec { env: [("A".to_owned(), "${a.b}".repeat(10_000))].into(), ..Default::default() };
        let filled = fill_values(&mut spec, &|_, _| Some("x".repeat(1_990)));
        assert_eq!(filled.unwrap_err(), "expected at most 16 MiB of values in one job");
    }

    #[test]
    fn what_is_no_reference_stays() {
        for (text, later, filled) in [
            ("a ${params.x} b", "a <x> b", "a <x> b"),
            ("${HOME}/${params.x}", "$${HOME}/<x>", "${HOME}/<x>"),
            ("${HOME:-${params.x}.d}", "$${HOME:-<x>.d}", "${HOME:-<x>.d}"),
            ("$${params.x}", "$${params.x}", "${params.x}"),
            ("${FILE/${params.x}}", "$${FILE/<x>}", "${FILE/<x>}"),
            ("${a${b${params.x}}}", "$${a$${b<x>}}", "${a${b<x>}}"),
            ("$$${params.x}", "$$${params.x}", "$${params.x}"),
            ("${build.v}", "${build.v}", "[build v None]"),
            ("${t/3.12.v:-a.b}", "${t/3.12.v:-a.b}", "[t/3.12 v Some(\"a.b\")]"),
            ("$5 ${params.x", "$5 $${params.x", "$5 ${params.x"),
        ] {
            assert_eq!(replaced(text), later);
            let value =
                |Reference { job, key, default }: Reference<'_>| Ok::<_, ()>(format!("[{job} {key} {default:?}]"));
            assert_eq!(fill(later, value).unwrap(), filled);
        }
    }

    proptest! {
        /// Whatever the values of parameters are, they come out as they are, and only real references are filled in.
        #[test]
        fn a_value_is_never_read_as_a_reference(before in "[$\\{\\}ab.:-]{0,9}", after in "[$\\{\\}ab.:-]{0,9}") {
            let value = |inner: &str| Ok::<_, ()>(match inner {
                "params.before" => Replacement::Text(before.clone()),
                "params.after" => Replacement::Text(after.clone()),
                inner => Replacement::Deferred(inner.to_owned()),
            });
            let text = replace("${params.before}${job.key}${params.after}", value).unwrap();
            let filled = fill(&text, |reference| {
                assert_eq!((reference.job, reference.key), ("job", "key"));
                Ok::<_, ()>("VALUE".to_owned())
            });
            prop_assert_eq!(filled.unwrap(), format!("{before}VALUE{after}"));
        }
    }
}
