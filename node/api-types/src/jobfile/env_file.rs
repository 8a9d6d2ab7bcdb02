//! Files of environment variables, in the format of `docker run --env-file`.
//!
//! ```text
//! # A comment.
//! MODEL=small     the value is all that follows `=`, including quotes and spaces
//! SEED            the value comes from the submitter's environment
//! ```
//!
//! Docker Compose and dotenv strip quotes, spaces and trailing comments from such files, so those get a warning. No
//! message quotes a value, because it may be a password.

use std::collections::BTreeMap;

use super::{JobFileError, hidden};

const MAX_WARNINGS: usize = 10;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct EnvFile {
    pub variables: BTreeMap<String, String>,
    /// Each warning begins with its line number.
    pub warnings: Vec<String>,
}

/// Parses a decoded file. `lookup` gives the value for a name without `=`. The last line for a name wins.
pub fn parse(text: &str, lookup: impl Fn(&str) -> Option<String>) -> Result<EnvFile, JobFileError> {
    let line_end = if text.contains('\n') { '\n' } else { '\r' };
    let mut file = EnvFile::default();

    for (number, line) in (1..).zip(text.split(line_end)) {
        let entry = line.trim_start().trim_end_matches('\r');
        if entry.is_empty() || entry.starts_with('#') {
            continue;
        }

        let (name, value) = entry.split_once('=').map_or((entry.trim_end(), None), |(name, value)| (name, Some(value)));
        if let Some(suspicious) = hidden::find_at_edges(name) {
            let column = 1 + line.chars().take_while(|c| *c != suspicious).count();
            return Err(hidden::character_error(suspicious, number, column));
        }
        check_entry(name, value).map_err(|problem| JobFileError::Syntax(format!("line {number}: {problem}")))?;

        let found = value.map(str::to_owned).or_else(|| lookup(name));
        let warning = match value {
            Some(value) => value_warning(value),
            None => found.is_none().then_some("is not set in your environment, so the job does not get it"),
        };
        if let Some(warning) = warning.filter(|_| file.warnings.len() < MAX_WARNINGS) {
            file.warnings.push(format!("line {number}: {name} {warning}"));
        }
        file.variables.extend(found.map(|value| (name.to_owned(), value)));
    }
    Ok(file)
}

fn check_entry(name: &str, value: Option<&str>) -> Result<(), &'static str> {
    let is_identifier = name.chars().all(|c| c.is_alphanumeric() || c == '_');
    match value {
        _ if name.starts_with("export ") => Err("expected NAME=VALUE without `export`"),
        None if !is_identifier => Err("expected NAME=VALUE or NAME; a value cannot span lines"),
        Some(_) if name.is_empty() => Err("expected a name before ="),
        Some(_) if name.contains(|c: char| c.is_whitespace() || c.is_control() || c == '"' || c == '\'') => {
            Err("expected a name without spaces and quotes before =")
        }
        Some(value) if value.contains('\0') => Err("expected a value without NUL"),
        _ => Ok(()),
    }
}

fn value_warning(value: &str) -> Option<&'static str> {
    if value.trim_start().starts_with(['"', '\'']) {
        Some("keeps its quotes, as with `docker run --env-file`")
    } else if value.contains(" #") || value.contains("\t#") {
        Some("keeps the text after #; a comment needs a line of its own")
    } else if value.trim() != value {
        Some("keeps the spaces around its value")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<EnvFile, JobFileError> {
        parse(text, |name| (name == "SEED").then(|| "7".to_owned()))
    }

    #[test]
    fn values_are_taken_as_written() {
        let text = "# comment\n\n  A=old\nA=b=c#d $HOME\nEMPTY=\nSEED\n";
        let expected = [("A", "b=c#d $HOME"), ("EMPTY", ""), ("SEED", "7")];
        let variables = expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let expected = EnvFile { variables, warnings: Vec::new() };

        for line_end in ["\n", "\r\n", "\r"] {
            assert_eq!(read(&text.replace('\n', line_end)).unwrap(), expected, "{line_end:?}");
        }
    }

    #[test]
    fn what_other_tools_read_differently_gets_a_warning() {
        let file = read("A=\"x\"\nB=1 # one\nUNSET\nC=2 ").unwrap();
        assert_eq!(file.variables.into_values().collect::<Vec<_>>(), ["\"x\"", "1 # one", "2 "]);
        assert_eq!(
            file.warnings,
            [
                "line 1: A keeps its quotes, as with `docker run --env-file`",
                "line 2: B keeps the text after #; a comment needs a line of its own",
                "line 3: UNSET is not set in your environment, so the job does not get it",
                "line 4: C keeps the spaces around its value",
            ]
        );
    }

    #[test]
    fn an_error_names_the_line_and_never_the_value() {
        for (line, expected) in [
            ("export A=hunter2", "line 2: expected NAME=VALUE without `export`"),
            ("A = hunter2", "line 2: expected a name without spaces and quotes before ="),
            ("=hunter2", "line 2: expected a name before ="),
            ("A: hunter2", "line 2: expected NAME=VALUE or NAME; a value cannot span lines"),
            ("\u{feff}A=hunter2", "a byte order mark (U+FEFF) at line 2 column 1: remove it"),
        ] {
            assert_eq!(read(&format!("B=1\n{line}")).unwrap_err().to_string(), expected);
        }
    }
}
