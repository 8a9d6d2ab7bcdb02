//! Files of environment variables, in the format of `docker run --env-file`.
//!
//! ```text
//! # A comment.
//! MODEL=small     the value is all that follows `=`
//! SEED            the value comes from the submitter's environment, if that has one
//! ```
//!
//! Docker keeps quotes, spaces and trailing comments in a value, but Docker Compose and dotenv strip them. A file does
//! not say which tool it was written for, so these are errors. No message quotes a value, because it may be a password.

use std::collections::BTreeMap;

use super::{JobFileError, hidden};

/// Parses a decoded file. `lookup` gives the value for a name without `=`. The last line for a name wins.
pub fn parse(text: &str, lookup: impl Fn(&str) -> Option<String>) -> Result<BTreeMap<String, String>, JobFileError> {
    let line_end = if text.contains('\n') { '\n' } else { '\r' };
    let mut variables = BTreeMap::new();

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
        variables.extend(found.map(|value| (name.to_owned(), value)));
    }
    Ok(variables)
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
        Some(value) if value.starts_with(['"', '\'']) => Err("expected a value without quotes around it"),
        Some(value) if value.contains(" #") || value.contains("\t#") => Err("expected a comment on a line of its own"),
        Some(value) if value.trim() != value => Err("expected a value without spaces around it"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<BTreeMap<String, String>, JobFileError> {
        parse(text, |name| (name == "SEED").then(|| "7".to_owned()))
    }

    #[test]
    fn values_are_taken_as_written() {
        let text = "# comment\n\n  A=old\nA=b=c#d $HOME\nEMPTY=\nSEED\nUNSET\n";
        let expected = [("A", "b=c#d $HOME"), ("EMPTY", ""), ("SEED", "7")];
        let expected = BTreeMap::from(expected.map(|(name, value)| (name.to_owned(), value.to_owned())));

        for line_end in ["\n", "\r\n", "\r"] {
            assert_eq!(read(&text.replace('\n', line_end)).unwrap(), expected, "{line_end:?}");
        }
    }

    #[test]
    fn an_error_names_the_line_and_never_the_value() {
        for (line, expected) in [
            ("export A=hunter2", "line 2: expected NAME=VALUE without `export`"),
            ("A = hunter2", "line 2: expected a name without spaces and quotes before ="),
            ("=hunter2", "line 2: expected a name before ="),
            ("A: hunter2", "line 2: expected NAME=VALUE or NAME; a value cannot span lines"),
            ("A=\"hunter2\"", "line 2: expected a value without quotes around it"),
            ("A=hunter2 # old", "line 2: expected a comment on a line of its own"),
            ("A=hunter2 ", "line 2: expected a value without spaces around it"),
            ("\u{feff}A=hunter2", "a byte order mark (U+FEFF) at line 2 column 1: remove it"),
        ] {
            assert_eq!(read(&format!("B=1\n{line}")).unwrap_err().to_string(), expected);
        }
    }
}
