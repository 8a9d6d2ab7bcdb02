//! Patterns for outputs, inputs and downloads.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};
use std::str::{Chars, FromStr};

use crate::entry::MAX_PATH;
use crate::{Error, Result};

/// A glob that matches relative paths. A pattern that matches a directory matches everything below it, and `.` matches
/// everything.
///
/// Within a name, `*` matches any characters, including a leading dot. `?` matches one character, `[a-z]` and `[!a-z]`
/// match a set, and `\` escapes the next character. `**` between slashes matches zero or more directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    text: String,
    parts: Vec<Part>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    AnyDirs,
    Name(Vec<Token>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    Star,
    Char(char),
    Set { negated: bool, ranges: Vec<(char, char)> },
}

/// How far a pattern has matched a path, which is fed to it one component at a time. `**` allows several states at
/// once, as in an NFA. Each is the index of a pattern part that may match next, in ascending order.
pub(crate) struct Position(Vec<usize>);

impl Pattern {
    pub fn parse(text: &str) -> Result<Self> {
        if text.len() > MAX_PATH {
            return Err(Error::Invalid(format!("a pattern must not be longer than {MAX_PATH} bytes")));
        }
        let parts = parse_parts(text).map_err(|reason| Error::Invalid(format!("the pattern `{text}` {reason}")))?;
        Ok(Self { text: text.to_owned(), parts })
    }

    /// The pattern's source.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn matches(&self, path: impl AsRef<Path>) -> bool {
        let names = path.as_ref().components().filter(|name| *name != Component::CurDir);
        self.is_match(&names.fold(self.start(), |position, name| self.step(&position, name.as_os_str())))
    }

    pub(crate) fn start(&self) -> Position {
        let mut position = Position(Vec::new());
        self.reach(&mut position, 0);
        position
    }

    pub(crate) fn step(&self, from: &Position, name: &OsStr) -> Position {
        let mut to = Position(Vec::new());
        for &part in &from.0 {
            match self.parts.get(part) {
                None | Some(Part::AnyDirs) => self.reach(&mut to, part),
                Some(Part::Name(tokens)) if name_matches(tokens, name.as_bytes()) => self.reach(&mut to, part + 1),
                Some(Part::Name(_)) => {}
            }
        }
        to
    }

    pub(crate) fn is_match(&self, position: &Position) -> bool {
        position.0.last() == Some(&self.parts.len())
    }

    /// Like [`Self::step`], for a name that is a link. As in a shell, `**` does not follow links.
    pub(crate) fn step_into_link(&self, from: &Position, name: &OsStr) -> Position {
        let names = from.0.iter().copied().filter(|part| matches!(self.parts.get(*part), Some(Part::Name(_))));
        self.step(&Position(names.collect()), name)
    }

    /// Adds a part to a position. `**` can match nothing, so the part after it is added too.
    fn reach(&self, position: &mut Position, part: usize) {
        if position.0.last() < Some(&part) {
            position.0.push(part);
            if self.parts.get(part) == Some(&Part::AnyDirs) {
                position.0.push(part + 1);
            }
        }
    }
}

impl Position {
    /// Whether nothing at or below this path can match.
    pub fn is_dead(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for Pattern {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::parse(text)
    }
}

fn parse_parts(text: &str) -> Result<Vec<Part>, &'static str> {
    if text.is_empty() {
        return Err("is empty; `.` means everything");
    } else if text.starts_with('/') {
        return Err("must be relative to the job's directory");
    } else if text.contains('\0') {
        return Err("must not contain a zero byte");
    }

    let mut parts = Vec::new();
    for name in text.split('/') {
        match name {
            ".." => return Err("must not contain `..`"),
            "" | "." => {}
            "**" if parts.last() == Some(&Part::AnyDirs) => {}
            "**" => parts.push(Part::AnyDirs),
            _ => parts.push(Part::Name(parse_name(name)?)),
        }
    }

    // `dist/**` matches the content of `dist`, but not a file or an empty directory of that name.
    if let Some(last @ Part::AnyDirs) = parts.last_mut() {
        *last = Part::Name(vec![Token::Star]);
    }
    Ok(parts)
}

fn parse_name(name: &str) -> Result<Vec<Token>, &'static str> {
    let mut chars = name.chars();
    let mut tokens = Vec::new();
    while let Some(char) = chars.next() {
        tokens.push(match char {
            '*' => Token::Star,
            '?' => Token::Set { negated: true, ranges: Vec::new() },
            '[' => parse_set(&mut chars)?,
            '\\' => Token::Char(chars.next().ok_or("has a `\\` at the end of a name")?),
            _ => Token::Char(char),
        });
    }
    Ok(tokens)
}

/// Parses a character set such as `[!a-z]`. `chars` starts after the `[`, and is advanced past the `]`.
fn parse_set(chars: &mut Chars<'_>) -> Result<Token, &'static str> {
    let member = |chars: &mut Chars<'_>| {
        let char = chars.next().and_then(|char| if char == '\\' { chars.next() } else { Some(char) });
        char.ok_or("has a `[` without `]`; write `\\[` for the character")
    };

    let negated = chars.as_str().starts_with(['!', '^']);
    if negated {
        chars.next();
    }

    // A `]` in the first place is a member of the set.
    let mut ranges = Vec::new();
    while ranges.is_empty() || !chars.as_str().starts_with(']') {
        if chars.as_str().starts_with("[:") {
            return Err("has a class like `[:digit:]`; write a range like `[0-9]`");
        }

        let first = member(chars)?;
        let is_range = chars.as_str().starts_with('-') && !chars.as_str().starts_with("-]");
        // In a range, skip the `-` and read the upper bound.
        let last = if is_range { member(chars).and_then(|_| member(chars))? } else { first };
        if last < first {
            return Err("has a range that runs backwards");
        }
        ranges.push((first, last));
    }

    chars.next();
    Ok(Token::Set { negated, ranges })
}

/// Whether a file name matches a glob's tokens. Backtracks only to the last star, so it takes O(tokens × name) time.
fn name_matches(mut tokens: &[Token], mut name: &[u8]) -> bool {
    // The backtracking point: the tokens after the last star, and the part of the name that the star has not consumed.
    let mut after_star: Option<(&[Token], &[u8])> = None;
    while !name.is_empty() {
        let (char, rest) = first_char(name);
        match (tokens.split_first(), after_star) {
            (Some((Token::Star, later)), _) => {
                tokens = later;
                after_star = Some((tokens, name));
            }
            (Some((token, later)), _) if token.accepts(char) => {
                tokens = later;
                name = rest;
            }
            // On a mismatch, let the last star consume one more character.
            (_, Some((later, tried))) => {
                tokens = later;
                name = first_char(tried).1;
                after_star = Some((tokens, name));
            }
            (_, None) => return false,
        }
    }

    tokens.iter().all(|token| *token == Token::Star)
}

/// Splits off the first character of a nonempty name. An invalid UTF-8 byte counts as one character, `None`.
fn first_char(name: &[u8]) -> (Option<char>, &[u8]) {
    let char = name[..name.len().min(4)].utf8_chunks().next().and_then(|chunk| chunk.valid().chars().next());
    (char, &name[char.map_or(1, char::len_utf8)..])
}

impl Token {
    fn accepts(&self, char: Option<char>) -> bool {
        match self {
            Self::Star => true,
            Self::Char(own) => char == Some(*own),
            Self::Set { negated, ranges } => {
                *negated != char.is_some_and(|char| ranges.iter().any(|(first, last)| (*first..=*last).contains(&char)))
            }
        }
    }
}
