//! Parses a job or pipeline file: detects its format, and turns parser errors into messages for users.
//!
//! JSON begins with `{`. Otherwise, the first line that is neither empty nor a comment decides: `[table]` and
//! `key = value` are TOML; `---`, `- item` and `key: value` are YAML. The rest of the file has no influence, so that
//! errors are always about the format that the author meant.

use serde::de::{self, DeserializeOwned};
use serde_json::Value;
use toml::de::{DeTable, DeValue};
use toml_parser::{Source, lexer::TokenKind};

use super::{Dialect, JobFile, JobFileError, hidden, unique, yaml};
use crate::toml_error;

/// The maximum number of tables in a file. Each takes over 1 KB of memory during parsing, and a TOML key such as
/// `a.a.a` creates a table for every two bytes.
pub(super) const MAX_TABLES: usize = 100_000;
/// The maximum number of values in a TOML file. It bounds memory, because the whole file is loaded before any field is
/// checked. It is this high because a job array may have a million entries.
const MAX_TOML_VALUES: usize = 1_500_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Json,
    Toml,
    Yaml,
}

/// Parses a job file in any format.
///
/// # Errors
/// The first invalid field, or the invisible character that makes the file invalid.
pub fn parse(text: &str) -> Result<JobFile, JobFileError> {
    hidden::parse_with_diagnosis(text, |text| parse_in(text, Dialect::Current))
}

/// Parses the stored job file of a schedule. Falls back to the rules of release 0.3.0 if the current rules reject it.
///
/// # Errors
/// As for [`parse`], if both dialects reject the file.
pub fn parse_stored(text: &str) -> Result<JobFile, JobFileError> {
    parse(text).or_else(|error| parse_in(text, Dialect::Legacy).map_err(|_| error))
}

fn parse_in(text: &str, dialect: Dialect) -> Result<JobFile, JobFileError> {
    let file: JobFile = read(text, "job", dialect)?;
    file.check()?;
    Ok(file)
}

/// Deserializes an object in any format. `noun` names the object in errors: "job" or "pipeline".
pub(crate) fn read<T: DeserializeOwned>(text: &str, noun: &str, dialect: Dialect) -> Result<T, JobFileError> {
    let not_an_object = || JobFileError::Syntax(format!("expected one {noun}: an object"));
    let result = match detect_format(text) {
        Some(Format::Json) if text.trim_start().starts_with('{') => parse_json(text),
        Some(Format::Json) => Err(not_an_object()),
        Some(Format::Toml) => parse_toml(text),
        Some(Format::Yaml) => yaml::parse(text, dialect)
            .and_then(|value| if value.is_object() { from_value(value) } else { Err(not_an_object()) }),
        None => Err(unknown_format(text, noun)),
    };

    // An error about the whole document has no field, so name the object instead.
    result.map_err(|error| match error {
        JobFileError::Field { field, problem } if field.is_empty() => {
            JobFileError::Field { field: noun.to_owned(), problem }
        }
        error => error,
    })
}

/// Deserializes an already parsed tree. An error about the root has an empty field path.
pub(crate) fn from_value<T: DeserializeOwned>(value: Value) -> Result<T, JobFileError> {
    serde_path_to_error::deserialize(value).map_err(|error| {
        let problem = error.inner().to_string();
        field_error(&error.path().to_string(), &problem)
    })
}

/// The error for a file in no known format. It quotes the first significant line, which is typically prose, a `//`
/// comment or a Markdown fence.
fn unknown_format(text: &str, noun: &str) -> JobFileError {
    let mut lines =
        (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty() && !line.trim().starts_with('#'));
    let (number, line) = lines.next().unwrap_or((1, ""));
    let excerpt: String = line.trim().chars().take(40).collect();
    JobFileError::Syntax(format!(
        "expected a {noun} file in TOML, YAML or JSON, but line {number} begins with {excerpt:?}"
    ))
}

/// Detects a file's format from its first line that is neither blank nor a comment. `None` if no format fits.
fn detect_format(text: &str) -> Option<Format> {
    if text.trim_start().starts_with('{') || is_json(text) {
        return Some(Format::Json);
    }

    let line = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    let Some(line) = line else {
        // An empty file is a job without a command. A later check reports that the command is missing.
        return Some(Format::Toml);
    };
    if line.starts_with('[') {
        return Some(Format::Toml);
    }
    if ["---", "%", "- ", "? ", "!"].iter().any(|begin| line.starts_with(begin)) || line == "-" {
        return Some(Format::Yaml);
    }

    // The separator after the first key decides. Skip a quoted key, because it may contain `=` or `:`.
    let quote = line.chars().next().filter(|first| ['"', '\''].contains(first));
    let quoted_len = quote.and_then(|quote| line[1..].find(quote)).map_or(0, |end| end + 2);
    let rest = &line[quoted_len..];
    match rest.find(['=', ':']).map(|at| &rest[at..]) {
        Some(rest) if rest.starts_with('=') => Some(Format::Toml),
        Some(rest) if rest == ":" || rest.starts_with(": ") || rest.starts_with(":\t") => Some(Format::Yaml),
        _ => None,
    }
}

/// Whether a file is JSON although it does not begin with `{`. A JSON array and a TOML table both begin with `[`, but
/// only an array of objects begins with `[{`.
fn is_json(text: &str) -> bool {
    let is_object_array = text.trim_start().strip_prefix('[').is_some_and(|rest| rest.trim_start().starts_with('{'));
    is_object_array || serde_json::from_str::<de::IgnoredAny>(text).is_ok()
}

fn parse_json<T: DeserializeOwned>(text: &str) -> Result<T, JobFileError> {
    if count_json_objects(text) > MAX_TABLES {
        return Err(JobFileError::Syntax("expected at most 100,000 objects".to_owned()));
    }

    let mut json = serde_json::Deserializer::from_str(text);
    let value = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let problem = error.inner().to_string();
        if !error.inner().is_data() {
            return JobFileError::Syntax(problem);
        }
        let location = format!(" at line {} column {}", error.inner().line(), error.inner().column());
        field_error(&error.path().to_string(), problem.strip_suffix(&location).unwrap_or(&problem))
    })?;
    json.end().map_err(|error| JobFileError::Syntax(format!("expected one JSON object: {error}")))?;
    Ok(value)
}

/// Counts the objects in a JSON document without parsing it.
fn count_json_objects(text: &str) -> usize {
    let mut count = 0;
    let mut is_in_string = false;
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b'{' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, JobFileError> {
    if count_toml_tables(text) > MAX_TABLES {
        return Err(JobFileError::Syntax("expected at most 100,000 tables, lists and dots in keys".to_owned()));
    }
    if values(text) > MAX_TOML_VALUES {
        return Err(JobFileError::Syntax("expected at most 1,500,000 values".to_owned()));
    }

    let mut document =
        DeTable::parse(text).map_err(|error| JobFileError::Syntax(toml_error::describe(text, &error)))?;
    document.get_mut().iter_mut().for_each(|(_, value)| dates_to_strings(value, text));
    serde_path_to_error::deserialize(toml::Deserializer::from(document))
        .map_err(|error| field_error(&error.path().to_string(), error.inner().message()))
}

/// An upper bound on the number of tables in a TOML document.
fn count_toml_tables(text: &str) -> usize {
    let opens_table =
        |kind| matches!(kind, TokenKind::Dot | TokenKind::LeftCurlyBracket | TokenKind::LeftSquareBracket);
    Source::new(text).lex().filter(|token| opens_table(token.kind())).count()
}

/// Roughly the number of values in a TOML text.
fn values(text: &str) -> usize {
    Source::new(text).lex().filter(|token| matches!(token.kind(), TokenKind::Comma | TokenKind::Equals)).count()
}

/// Replaces TOML's dates and times by their source text, because all fields expect them as strings.
fn dates_to_strings<'a>(value: &mut toml::Spanned<DeValue<'a>>, text: &'a str) {
    let span = value.span();
    match value.get_mut() {
        date @ DeValue::Datetime(_) => *date = DeValue::String(text[span].into()),
        DeValue::Array(values) => values.iter_mut().for_each(|value| dates_to_strings(value, text)),
        DeValue::Table(table) => table.iter_mut().for_each(|(_, value)| dates_to_strings(value, text)),
        _ => {}
    }
}

/// Converts a serde error to an error about a field. For unknown, missing and duplicate fields, `path` may lack the
/// field's own name, which is then taken from the message.
fn field_error(path: &str, problem: &str) -> JobFileError {
    let problem = &replace_type_names(problem);

    let mut field = if path == "." { String::new() } else { path.to_owned() };
    let field_name = |adjective: &str| problem.strip_prefix(adjective)?.strip_prefix(" field `")?.split('`').next();
    let mut problem = problem.as_str();

    if let Some(name) = field_name("unknown")
        && field.rsplit('.').next() != Some(name)
    {
        field = join(&field, name);
    }
    if let Some(name) = field_name("missing") {
        field = join(&field, name);
    }
    if let Some(name) = field_name("duplicate") {
        field = join(&field, name);
        problem = unique::DUPLICATE;
    }
    JobFileError::Field { field, problem: problem.to_owned() }
}

/// Replaces names of Rust types by words that an author of job files knows.
fn replace_type_names(problem: &str) -> String {
    const WORDS: [(&str, &str); 4] = [
        ("expected i32", "expected a whole number from -2,147,483,648 to 2,147,483,647"),
        ("expected u32", "expected a whole number from 0 to 4,294,967,295"),
        ("expected a sequence", "expected a list"),
        ("expected a boolean", "expected true or false"),
    ];
    let word = WORDS.into_iter().find_map(|(rust_name, word)| Some(problem.strip_suffix(rust_name)?.to_owned() + word));
    word.unwrap_or_else(|| problem.to_owned())
}

pub(crate) fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}
