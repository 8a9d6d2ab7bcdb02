//! Diagnoses invisible and look-alike characters: no-break spaces, zero-width characters, typographic quotes.
//!
//! They come from text that was copied from a web page, a chat or a word processor. Inside a string they are
//! legitimate. Elsewhere they cause a confusing parse error, often at a later position. So if a file is invalid,
//! [`parse_with_diagnosis`] replaces one such character at a time, and blames the first whose replacement improves the
//! result.

use std::time::{Duration, Instant};

use super::JobFileError;

/// How many suspicious characters are tried as the cause of an error. Each try parses the whole file again.
const MAX_ATTEMPTS: usize = 64;
const SEARCH_TIMEOUT: Duration = Duration::from_millis(400);

/// The description of a suspicious character and its plain replacement; `None` for an ordinary character.
fn classify(c: char) -> Option<(&'static str, &'static str)> {
    Some(match c {
        '\u{a0}' => ("a no-break space", " "),
        '\u{202f}' => ("a narrow no-break space", " "),
        '\u{3000}' => ("an ideographic space", " "),
        '\u{1680}' | '\u{2000}'..='\u{200a}' | '\u{205f}' => ("a special space", " "),
        '\u{feff}' => ("a byte order mark", ""),
        '\u{200b}'..='\u{200d}' | '\u{2060}' => ("a zero-width character", ""),
        '\u{ad}' => ("a soft hyphen", ""),
        '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => ("a mark of text direction", ""),
        '\u{85}' | '\u{2028}' | '\u{2029}' => ("a special line break", " "),
        '“' | '”' | '„' | '‟' | '«' | '»' | '＂' => ("a typographic quote", "\""),
        '‘' | '’' | '‚' | '‛' | '＇' => ("a typographic quote", "'"),
        '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a typographic dash", "-"),
        '：' => ("a wide colon", ":"),
        '，' => ("a wide comma", ","),
        _ => return None,
    })
}

/// Finds an invisible character at either end of a string, or a typographic quote that encloses the string.
pub(super) fn find_at_edges(text: &str) -> Option<char> {
    let is_quote = |c: char| classify(c).is_some_and(|(_, plain)| is_quote(plain));
    let is_invisible = |c: char| classify(c).is_some_and(|(_, plain)| plain.trim().is_empty());
    let first = text.chars().next()?;
    let last = text.chars().next_back()?;
    let in_quotes = is_quote(first) && is_quote(last) && text.chars().nth(1).is_some();
    [first, last].into_iter().find(|c| is_invisible(*c)).or(in_quotes.then_some(first))
}

/// The error for a suspicious character. `line` and `column` count from 1.
pub(super) fn character_error(c: char, line: usize, column: usize) -> JobFileError {
    let (description, plain) = classify(c).unwrap_or(("a strange character", ""));
    let remedy = match plain {
        "" => "remove it".to_owned(),
        " " => "type a plain one".to_owned(),
        plain => format!("type {plain}"),
    };
    JobFileError::Syntax(format!("{description} (U+{:04X}) at line {line} column {column}: {remedy}", u32::from(c)))
}

/// Runs `parse`. If it fails because of a suspicious character, returns an error that names the character instead.
pub(crate) fn parse_with_diagnosis<T>(
    text: &str,
    parse: impl Fn(&str) -> Result<T, JobFileError>,
) -> Result<T, JobFileError> {
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    parse(text).map_err(|error| find_culprit(text, &parse, &error, deadline).unwrap_or(error))
}

/// The error for the first suspicious character whose replacement lets the parser get further.
fn find_culprit<T>(
    text: &str,
    parse: impl Fn(&str) -> Result<T, JobFileError>,
    error: &JobFileError,
    deadline: Instant,
) -> Option<JobFileError> {
    let suspicious = text.char_indices().filter(|(_, c)| classify(*c).is_some());
    // Compare the result after replacing one character with the original error.
    let helps = |at: usize, c: char| match (parse(&replace_at(text, at)), error) {
        (Ok(_), _) | (Err(JobFileError::Field { .. }), JobFileError::Syntax(_)) => true,
        // The syntax error has moved to a later position.
        (Err(JobFileError::Syntax(now)), JobFileError::Syntax(before)) => error_position(&now) > error_position(before),
        // The original error quoted the character, and is gone now.
        (Err(now @ JobFileError::Field { .. }), before) => now != *before && before.to_string().contains(c),
        (Err(JobFileError::Syntax(_)), JobFileError::Field { .. }) => false,
    };

    let (at, c) =
        suspicious.take(MAX_ATTEMPTS).take_while(|_| Instant::now() < deadline).find(|(at, c)| helps(*at, *c))?;

    let line = 1 + text[..at].matches('\n').count();
    let column = 1 + text[..at].chars().rev().take_while(|&c| c != '\n').count();
    Some(character_error(c, line, column))
}

/// Extracts the line and column from an error message. `None` sorts before every position.
fn error_position(message: &str) -> Option<(usize, usize)> {
    let (line, column) = message.rsplit_once(" at line ")?.1.split_once(" column ")?;
    let digits = column.find(|c: char| !c.is_ascii_digit()).unwrap_or(column.len());
    Some((line.parse().ok()?, column[..digits].parse().ok()?))
}

/// Replaces the suspicious character at byte `at`. For a quote, also replaces the closing quote on the same line.
fn replace_at(text: &str, at: usize) -> String {
    let replacement = |c: char| classify(c).map(|(_, plain)| plain);
    let mut rest = text[at..].chars();
    let first = rest.next().and_then(replacement).expect("the caller has found a suspicious character");
    let mut fixed = format!("{}{first}", &text[..at]);

    let mut is_quote_open = is_quote(first);
    for c in rest {
        match replacement(c) {
            Some(plain) if is_quote_open && is_quote(plain) => {
                fixed.push_str(plain);
                is_quote_open = false;
            }
            _ => fixed.push(c),
        }
        if c == '\n' {
            is_quote_open = false;
        }
    }
    fixed
}

fn is_quote(plain: &str) -> bool {
    plain == "\"" || plain == "'"
}

#[cfg(test)]
mod tests {
    use crate::jobfile::parse;

    #[test]
    fn the_character_that_nobody_sees_is_named_with_its_place() {
        let command = "command:\n  shell:\n    cmd: \"true\"\n";
        for (text, expected) in [
            (
                format!("name:\u{a0}nightly\n{command}"),
                "a no-break space (U+00A0) at line 1 column 6: type a plain one",
            ),
            (format!("name: nightly\n\u{a0}{command}"), "a no-break space (U+00A0) at line 2 column 1"),
            (format!("name: \u{a0}nightly\n{command}"), "a no-break space (U+00A0) at line 1 column 7"),
            (
                format!("name: nightly\u{200b}\n{command}"),
                "a zero-width character (U+200B) at line 1 column 14: remove it",
            ),
            (format!("\u{200b}name: nightly\n{command}"), "a zero-width character (U+200B) at line 1 column 1"),
            (format!("na\u{ad}me: nightly\n{command}"), "a soft hyphen (U+00AD) at line 1 column 3"),
            (format!("{command}\u{feff}name: nightly\n"), "a byte order mark (U+FEFF) at line 4 column 1"),
            (
                "command:\n  shell:\n    cmd: “true”\n".to_owned(),
                "a typographic quote (U+201C) at line 3 column 10: type \"",
            ),
            (
                "command:\n  shell:\n    cmd: ls\n    args:\n      – a\n".to_owned(),
                "a typographic dash (U+2013) at line 5",
            ),
            ("name =\u{a0}\"a\"\n".to_owned(), "a no-break space (U+00A0) at line 1 column 7"),
            ("name = “a”\n".to_owned(), "a typographic quote (U+201C) at line 1 column 8"),
            (
                "labels = {a = \"–\", b\u{200b} = \"c\"}\n".to_owned(),
                "a zero-width character (U+200B) at line 1 column 21",
            ),
            (
                "{\"labels\": {\"a\": \"«b»\"},\u{a0}\"name\": \"a\"}".to_owned(),
                "a no-break space (U+00A0) at line 1 column 25",
            ),
            ("{“name”: \"a\"}".to_owned(), "a typographic quote (U+201C) at line 1 column 2"),
            ("{\"name\u{200b}\": \"a\"}".to_owned(), "a zero-width character (U+200B) at line 1 column 7"),
            ("\u{2060}{\"name\": \"a\"}".to_owned(), "a zero-width character (U+2060) at line 1 column 1"),
        ] {
            let said = parse(&text).expect_err(&text).to_string();
            assert!(said.starts_with(expected), "{text:?}: {said}");
        }
    }

    #[test]
    fn within_a_text_such_characters_are_meant() {
        for text in [
            "name: prix 5\u{a0}€ – « bon »\n",
            "name: \" a\u{a0}\"\n",
            "name: “a” and b\n",
            "name = \"“a”\u{200b}\"\n",
            "{\"name\": \"a\u{a0}b\"}",
        ] {
            parse(text).unwrap_or_else(|bad| panic!("{text:?}: {bad}"));
        }
        let said = parse("{\"name\": \"a\u{a0}b\", \"frob\": 1}").unwrap_err().to_string();
        assert!(said.starts_with("frob: unknown field"), "another mistake is not blamed on them: {said}");
    }
}
