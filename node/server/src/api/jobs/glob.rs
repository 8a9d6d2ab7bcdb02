//! Shell-style patterns for the names of jobs. Unlike in patterns for files, `/` and `.` are ordinary characters.

use std::{ops::RangeInclusive, str::Chars};

/// Bounds the cost of a match. A name has at most 128 bytes.
const MAX_PATTERN_BYTES: usize = 256;

/// A pattern with `*`, `?`, sets such as `[a-z]` or `[!0-9]`, and `\` before a literal character.
pub struct Glob(Vec<Token>);

enum Token {
    Star,
    AnyChar,
    Literal(char),
    Set { ranges: Vec<RangeInclusive<char>>, is_negated: bool },
}

impl Glob {
    /// Parses a pattern. The error says what was expected.
    pub fn parse(pattern: &str) -> Result<Self, &'static str> {
        if pattern.len() > MAX_PATTERN_BYTES {
            return Err("at most 256 bytes");
        }

        let mut tokens = Vec::new();
        let mut chars = pattern.chars();
        while let Some(next) = chars.next() {
            tokens.push(match next {
                '*' => Token::Star,
                '?' => Token::AnyChar,
                '[' => parse_set(&mut chars).ok_or("a ] after each [")?,
                '\\' => Token::Literal(chars.next().ok_or("a character after \\")?),
                literal => Token::Literal(literal),
            });
        }
        Ok(Self(tokens))
    }

    /// Whether the whole name matches.
    pub fn matches(&self, name: &str) -> bool {
        let name: Vec<char> = name.chars().collect();
        let fits = |part: &[Token], chars: &[char]| {
            part.len() == chars.len() && part.iter().zip(chars).all(|(token, char)| token.accepts(*char))
        };

        // The parts between stars have fixed lengths. The first and the last one are anchored.
        let mut parts = self.0.split(|token| matches!(token, Token::Star));
        let first = parts.next().unwrap_or_default();
        let Some(last) = parts.next_back() else { return fits(first, &name) };
        let Some(middle_len) = name.len().checked_sub(first.len() + last.len()) else { return false };
        let (start, rest) = name.split_at(first.len());
        let (mut middle, end) = rest.split_at(middle_len);

        for part in parts.filter(|part| !part.is_empty()) {
            let Some(at) = middle.windows(part.len()).position(|chars| fits(part, chars)) else { return false };
            middle = &middle[at + part.len()..];
        }
        fits(first, start) && fits(last, end)
    }
}

impl Token {
    fn accepts(&self, char: char) -> bool {
        match self {
            Self::Star | Self::AnyChar => true,
            Self::Literal(literal) => *literal == char,
            Self::Set { ranges, is_negated } => ranges.iter().any(|range| range.contains(&char)) != *is_negated,
        }
    }
}

/// Parses the rest of a set after its `[`.
fn parse_set(chars: &mut Chars<'_>) -> Option<Token> {
    let (set, after_set) = chars.as_str().split_once(']')?;
    *chars = after_set.chars();
    let negated = set.strip_prefix(['!', '^']);
    let members: Vec<char> = negated.unwrap_or(set).chars().collect();

    let mut ranges = Vec::new();
    let mut unread = members.as_slice();
    loop {
        let (range, rest) = match unread {
            [first, '-', last, rest @ ..] => (*first..=*last, rest),
            [only, rest @ ..] => (*only..=*only, rest),
            [] => return Some(Token::Set { ranges, is_negated: negated.is_some() }),
        };
        ranges.push(range);
        unread = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names() {
        for (pattern, matching, other) in [
            ("train", "train", "train2"),
            ("resnet*", "resnet/50.a", "my-resnet"),
            ("a*a", "aa", "a"),
            ("*b**c*", "abxcd", "acb"),
            ("a?o", "año", "ao"),
            ("run-[1-3x]", "run-2", "run-4"),
            ("[!a-]", "b", "-"),
            (r"a\[\*", "a[*", "a[b"),
        ] {
            let glob = Glob::parse(pattern).unwrap();
            assert!(glob.matches(matching) && !glob.matches(other), "{pattern}");
        }
        for bad in ["a[b", "a\\", &"*".repeat(257)] {
            assert!(Glob::parse(bad).is_err(), "{bad}");
        }
    }
}
