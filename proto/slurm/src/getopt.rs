//! Splits a command line as `getopt_long` does: `-n4`, `-n 4`, `-hj7`, `--ntasks=4`, `--ntasks 4`, and abbreviations
//! such as `--nt`.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Takes {
    Nothing,
    Value,
    /// The value, if any, must be in the same word: `-K1`, `--kill-on-bad-exit=1`.
    OptionalValue,
}

/// One option of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opt {
    pub name: &'static str,
    alias: Option<&'static str>,
    letter: Option<char>,
    takes: Takes,
}

impl Opt {
    pub const fn switch(name: &'static str) -> Self {
        Self { name, alias: None, letter: None, takes: Takes::Nothing }
    }

    pub const fn value(name: &'static str) -> Self {
        Self { takes: Takes::Value, ..Self::switch(name) }
    }

    pub const fn optional_value(name: &'static str) -> Self {
        Self { takes: Takes::OptionalValue, ..Self::switch(name) }
    }

    #[must_use]
    pub const fn short(self, letter: char) -> Self {
        Self { letter: Some(letter), ..self }
    }

    /// Adds a second long name.
    #[must_use]
    pub const fn alias(self, alias: &'static str) -> Self {
        Self { alias: Some(alias), ..self }
    }

    pub fn is_switch(&self) -> bool {
        self.takes == Takes::Nothing
    }

    fn names(&self) -> impl Iterator<Item = &'static str> {
        [self.name].into_iter().chain(self.alias)
    }
}

/// Where the options end, unless `--` comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// Options end at the first operand, because it starts a command with options of its own.
    FirstOperand,
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionErrorKind {
    Unknown,
    Ambiguous,
    NotAscii,
    MissingValue,
    UnexpectedValue,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub word: String,
    pub kind: OptionErrorKind,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problem = match self.kind {
            OptionErrorKind::Unknown => "Hodei does not have this option",
            OptionErrorKind::Ambiguous => "this abbreviation fits several options",
            OptionErrorKind::NotAscii => "expected ASCII characters; an editor may have replaced a hyphen",
            OptionErrorKind::MissingValue => "expected a value",
            OptionErrorKind::UnexpectedValue => "expected no value",
        };
        write!(f, "{}: {problem}", self.word)
    }
}

impl std::error::Error for Error {}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParsedArgs {
    /// The long name and the value of each option, in command-line order. A missing value is empty.
    pub options: Vec<(&'static str, String)>,
    pub operands: Vec<String>,
}

impl ParsedArgs {
    /// The last value of an option.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.options.iter().rfind(|option| option.0 == name).map(|option| option.1.as_str())
    }

    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Parses the last value of an option.
    pub fn read<T, E: fmt::Display>(&self, name: &str, parse: fn(&str) -> Result<T, E>) -> Result<Option<T>, String> {
        self.get(name).map(|value| parse(value).map_err(|problem| format!("--{name}={value}: {problem}"))).transpose()
    }
}

/// Splits `words` into the options of `table` and operands.
pub fn parse(table: &[Opt], words: &[String], until: Until) -> Result<ParsedArgs, Error> {
    let mut parsed = ParsedArgs::default();
    let mut words = words.iter();
    while let Some(word) = words.next().filter(|word| *word != "--") {
        let Some(typed) = word.strip_prefix('-').filter(|typed| !typed.is_empty()) else {
            parsed.operands.push(word.clone());
            match until {
                Until::FirstOperand => break,
                Until::End => continue,
            }
        };

        let error = |problem| Error { word: word.clone(), kind: problem };
        let matches = match typed.strip_prefix('-') {
            Some(typed) => match_long(table, typed).map(|matches| vec![matches]),
            None => match_short(table, typed),
        };
        for (option, attached) in matches.map_err(error)? {
            let value = match (option.takes, attached) {
                (Takes::Nothing, Some(_)) => return Err(error(OptionErrorKind::UnexpectedValue)),
                (Takes::Value, None) => words.next().ok_or_else(|| error(OptionErrorKind::MissingValue))?,
                (_, value) => value.unwrap_or_default(),
            };
            parsed.options.push((option.name, value.to_owned()));
        }
    }

    parsed.operands.extend(words.cloned());
    Ok(parsed)
}

/// An option, and its value if that is attached in the same word.
type OptionMatch<'a> = (&'a Opt, Option<&'a str>);

fn match_long<'a>(table: &'a [Opt], word: &'a str) -> Result<OptionMatch<'a>, OptionErrorKind> {
    let (typed, value) = word.split_once('=').map_or((word, None), |(typed, value)| (typed, Some(value)));
    let candidates: Vec<_> = table.iter().filter(|option| option.names().any(|name| name.starts_with(typed))).collect();
    let exact = candidates.iter().find(|option| option.names().any(|name| name == typed));
    match (exact, &candidates[..]) {
        (Some(option), _) | (None, [option]) => Ok((option, value)),
        (None, []) if typed.is_ascii() => Err(OptionErrorKind::Unknown),
        (None, []) => Err(OptionErrorKind::NotAscii),
        (None, _) => Err(OptionErrorKind::Ambiguous),
    }
}

fn match_short<'a>(table: &'a [Opt], word: &'a str) -> Result<Vec<OptionMatch<'a>>, OptionErrorKind> {
    let mut matches = Vec::new();
    for (at, letter) in word.char_indices() {
        let unknown = if letter.is_ascii() { OptionErrorKind::Unknown } else { OptionErrorKind::NotAscii };
        let option = table.iter().find(|option| option.letter == Some(letter)).ok_or(unknown)?;
        if !option.is_switch() {
            matches.push((option, Some(&word[at + 1..]).filter(|value| !value.is_empty())));
            break;
        }
        matches.push((option, None));
    }
    Ok(matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: [Opt; 4] = [
        Opt::switch("noheader").short('h'),
        Opt::value("nodes").short('N'),
        Opt::value("nodes-max").alias("max"),
        Opt::optional_value("kill").short('K'),
    ];

    fn split(line: &str, until: Until) -> String {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        match parse(&TABLE, &words, until) {
            Ok(parsed) => format!("{:?} {:?}", parsed.options, parsed.operands).replace('"', ""),
            Err(error) => format!("{:?}", error.kind),
        }
    }

    #[test]
    fn options_are_read_as_getopt_reads_them() {
        for (line, expected) in [
            ("-hN2 -N 3", "[(noheader, ), (nodes, 2), (nodes, 3)] []"),
            ("--nodes 2 --noh --ma=", "[(nodes, 2), (noheader, ), (nodes-max, )] []"),
            ("-K0 -K a -h", "[(kill, 0), (kill, )] [a, -h]"),
            ("-- -h", "[] [-h]"),
            ("--no", "Ambiguous"),
            ("-x", "Unknown"),
            ("-—nodes", "NotAscii"),
            ("-N", "MissingValue"),
            ("--noheader=1", "UnexpectedValue"),
        ] {
            assert_eq!(split(line, Until::FirstOperand), expected, "{line}");
        }
        assert_eq!(split("a -h - -- -K", Until::End), "[(noheader, )] [a, -, -K]");
    }
}
