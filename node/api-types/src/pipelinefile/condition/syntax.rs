//! Parses `if`. References are substituted only after parsing, so their values cannot inject syntax.
//!
//! ```text
//! any     = all { "||" all }
//! all     = term { "&&" term }
//! term    = { "!" } ( "(" any ")" | operand ) | operand ( "==" | "!=" | "<" | "<=" | ">" | ">=" | "matches" ) operand
//! operand = 'string' | "string" | bare words
//! ```

use std::cmp::Ordering;

use crate::pipelinefile::references;

/// The maximum nesting depth of parentheses. It bounds the recursion here and in the core.
const MAX_DEPTH: usize = 16;
/// The comparison operators. The first match wins, so `<=` must come before `<`.
const OPERATORS: [(&str, Operator); 6] = [
    ("==", Operator::Equal),
    ("!=", Operator::NotEqual),
    ("<=", Operator::AtMost),
    (">=", Operator::AtLeast),
    ("<", Operator::Less),
    (">", Operator::Greater),
];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Operator {
    Equal,
    NotEqual,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

impl Operator {
    pub(super) fn holds(self, order: Ordering) -> bool {
        match self {
            Self::Equal => order.is_eq(),
            Self::NotEqual => order.is_ne(),
            Self::Less => order.is_lt(),
            Self::AtMost => order.is_le(),
            Self::Greater => order.is_gt(),
            Self::AtLeast => order.is_ge(),
        }
    }

    pub(super) fn negated(self) -> Self {
        match self {
            Self::Equal => Self::NotEqual,
            Self::NotEqual => Self::Equal,
            Self::Less => Self::AtLeast,
            Self::AtMost => Self::Greater,
            Self::Greater => Self::AtMost,
            Self::AtLeast => Self::Less,
        }
    }

    /// The operator that means the same when the operands change sides.
    pub(super) fn mirrored(self) -> Self {
        match self {
            Self::Equal | Self::NotEqual => self,
            Self::Less => Self::Greater,
            Self::AtMost => Self::AtLeast,
            Self::Greater => Self::Less,
            Self::AtLeast => Self::AtMost,
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Word<'a> {
    /// The word without its quotes.
    pub text: &'a str,
    pub is_quoted: bool,
}

pub(super) enum Expression<'a> {
    Any(Vec<Self>),
    All(Vec<Self>),
    Not(Box<Self>),
    Compare(Word<'a>, Operator, Word<'a>),
    /// `value matches pattern`.
    Matches(&'a str, &'a str),
    Operand(&'a str),
}

/// # Errors
/// The expression has a syntax error.
pub(super) fn parse(text: &str) -> Result<Expression<'_>, String> {
    let mut parser = Parser { rest: text };
    let expression = parser.any(0)?;
    if parser.rest.trim().is_empty() { Ok(expression) } else { Err(parser.expected("&&, || or the end")) }
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn expected(&self, what: &str) -> String {
        match self.rest.trim().chars().take(20).collect::<String>() {
            rest if rest.is_empty() => format!("expected {what} at the end"),
            rest => format!("expected {what} at `{rest}`; put a string with special characters in quotes"),
        }
    }

    fn take(&mut self, symbol: &str) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(symbol) else { return false };
        self.rest = rest;
        true
    }

    fn any(&mut self, depth: usize) -> Result<Expression<'a>, String> {
        let mut parts = vec![self.all(depth)?];
        while self.take("||") {
            parts.push(self.all(depth)?);
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { Expression::Any(parts) })
    }

    fn all(&mut self, depth: usize) -> Result<Expression<'a>, String> {
        let mut parts = vec![self.term(depth)?];
        while self.take("&&") {
            parts.push(self.term(depth)?);
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { Expression::All(parts) })
    }

    /// Parses any number of `!`, followed by an expression in parentheses, a comparison or a single operand.
    fn term(&mut self, depth: usize) -> Result<Expression<'a>, String> {
        let mut negations = 0_usize;
        while self.take("!") {
            negations += 1;
        }

        let term = if self.take("(") {
            if depth == MAX_DEPTH {
                return Err(format!("expected at most {MAX_DEPTH} levels of parentheses"));
            }
            let inner = self.any(depth + 1)?;
            if !self.take(")") {
                return Err(self.expected("&&, || or )"));
            }
            inner
        } else {
            let left = self.operand()?;
            let comparison = match OPERATORS.into_iter().find(|(symbol, _)| self.take(symbol)) {
                Some((_, operator)) => Some(Expression::Compare(left, operator, self.operand()?)),
                None => self.pattern(left)?,
            };
            if comparison.is_some() && negations > 0 {
                return Err("expected parentheses after !, as in !(a == b)".to_owned());
            }
            comparison.unwrap_or(Expression::Operand(left.text))
        };

        Ok(if negations % 2 == 1 { Expression::Not(Box::new(term)) } else { term })
    }

    /// Parses `left matches pattern`, after no other operator was found. An unquoted operand may contain spaces, so
    /// `left` may already include the word `matches` and the pattern.
    fn pattern(&mut self, left: Word<'a>) -> Result<Option<Expression<'a>>, String> {
        let (text, rest) = match split(left.text, |rest| rest == " matches" || rest.starts_with(" matches "))? {
            _ if left.is_quoted && self.take("matches") => (left.text, ""),
            (text, rest) if !left.is_quoted && !rest.is_empty() => (text.trim_end(), rest[" matches".len()..].trim()),
            _ => return Ok(None),
        };
        Ok(Some(Expression::Matches(text, if rest.is_empty() { self.operand()?.text } else { rest })))
    }

    fn operand(&mut self) -> Result<Word<'a>, String> {
        let text = self.rest.trim_start();
        if let Some(quote) = text.chars().next().filter(|first| ['"', '\''].contains(first)) {
            let (string, rest) = split(&text[1..], |rest| rest.starts_with(quote))?;
            self.rest = rest.strip_prefix(quote).ok_or_else(|| format!("expected a closing {quote}"))?;
            return Ok(Word { text: string, is_quoted: true });
        }

        let is_special = |c: char| "=<>&|()\"'".contains(c);
        let (words, rest) = split(text, |rest| rest.starts_with(is_special) || rest.starts_with("!="))?;
        if words.is_empty() || words.starts_with(['!', '~']) {
            return Err(self.expected("a value"));
        }

        let is_keyword = |word: &str| ["and", "or", "not", "in"].iter().any(|other| word.eq_ignore_ascii_case(other));
        if words.split_whitespace().nth(1).is_some() && words.split_whitespace().any(is_keyword) {
            return Err("expected &&, || and ! instead of and, or, not and in; put such a string in quotes".to_owned());
        }

        self.rest = rest;
        Ok(Word { text: words.trim_end(), is_quoted: false })
    }
}

/// Splits a string at the first position outside of references where the rest satisfies `ends`.
fn split(text: &str, ends: impl Fn(&str) -> bool) -> Result<(&str, &str), String> {
    let mut rest = text;
    while let Some(next) = rest.chars().next()
        && !ends(rest)
    {
        let length = if rest.starts_with("$${") {
            3
        } else if rest.starts_with("${") {
            let expected =
                "expected a reference such as ${params.channel} or ${build.version}; write $${ for a plain ${";
            references::leading_length(rest).filter(|_| !rest.starts_with("${{")).ok_or(expected)?
        } else {
            next.len_utf8()
        };
        rest = &rest[length..];
    }
    Ok(text.split_at(text.len() - rest.len()))
}
