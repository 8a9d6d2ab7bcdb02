//! A batch script, and the lines in it that Slurm treats as directives.

use std::{fs::File, io::Read as _, path::Path};

const DIRECTIVE: &str = "#SBATCH";
/// Directives that Slurm translates, and Hodei does not.
const FOREIGN_DIRECTIVES: [&str; 3] = ["#PBS", "#BSUB", "#SLURM"];
/// How many bytes at the start of a file [`ignored_directives_warning`] searches.
const HEAD_BYTES: u64 = 64 << 10;

#[derive(Debug)]
pub struct Script {
    pub text: String,
    /// The script's origin, such as its path, for messages.
    pub source: String,
    /// The default name of its job.
    pub name: String,
    pub arguments: Vec<String>,
}

/// A line that is, or looks like, a directive.
#[derive(Debug, PartialEq, Eq)]
pub enum Line<'a> {
    /// The text after `#SBATCH`.
    Directive(&'a str),
    /// A directive of another scheduler, such as `#PBS`.
    Foreign,
    /// A line that Slurm treats as a comment, because it is indented, in lower case, or after the first command.
    Inactive,
}

impl Script {
    pub fn wrapping(command: &str) -> Self {
        // `:` is a no-op command, after which no line of `command` can count as a directive.
        let text = format!("#!/bin/sh\n:\n{command}\n");
        Self { text, source: "--wrap".to_owned(), name: "wrap".to_owned(), arguments: Vec::new() }
    }

    /// The program of the `#!` line and its one argument, as the kernel reads them.
    pub fn interpreter(&self) -> Option<Vec<&str>> {
        let line = self.text.lines().next()?.strip_prefix("#!")?.trim();
        (!line.is_empty()).then(|| line.splitn(2, [' ', '\t']).map(str::trim).collect())
    }

    /// The lines that are or look like directives, with their line numbers.
    pub fn lines(&self) -> impl Iterator<Item = (usize, Line<'_>)> {
        let mut is_head = true;
        (1..).zip(self.text.lines()).filter_map(move |(number, line)| {
            let text = line.trim_start();
            is_head &= text.is_empty() || text.starts_with('#');
            let starts = |word: &str| text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
            let is_foreign =
                |word: &&str| line.strip_prefix(word).is_some_and(|rest| rest.trim_start().starts_with('-'));

            match line.strip_prefix(DIRECTIVE) {
                Some(rest) if is_head => Some((number, Line::Directive(rest))),
                _ if is_head && FOREIGN_DIRECTIVES.iter().any(is_foreign) => Some((number, Line::Foreign)),
                _ => (starts(DIRECTIVE) && text.contains(" -")).then_some((number, Line::Inactive)),
            }
        })
    }
}

/// Splits a directive as Slurm does: quotes join words, a backslash escapes any character but whitespace, and `#`
/// starts a comment even inside a word. Returns `None` if a quote is not closed.
pub fn words(directive: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut characters = directive.chars().peekable();

    while let Some(character) = characters.next() {
        match character {
            '\\' => {
                let escaped = characters.next_if(|next| quote.is_some() || !next.is_whitespace());
                word.get_or_insert_default().extend(escaped);
            }
            _ if quote == Some(character) => quote = None,
            '"' | '\'' if quote.is_none() => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            '#' if quote.is_none() => break,
            _ if quote.is_none() && character.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }

    words.extend(word);
    quote.is_none().then_some(words)
}

/// Returns a warning if a command runs a local batch script, directly or through a shell, which ignores its directives.
pub fn ignored_directives_warning(command: &[String]) -> Option<String> {
    let is_shell = |program: &str| ["sh", "bash", "zsh"].iter().any(|shell| Path::new(program).ends_with(shell));
    let path = match command {
        [shell, rest @ ..] if is_shell(shell) => rest.iter().find(|word| !word.starts_with('-')),
        _ => command.first(),
    };
    let path = path.filter(|path| Path::new(path).is_file())?;

    let mut head = Vec::new();
    File::open(path).ok()?.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
    let has_directives = head.split(|byte| *byte == b'\n').any(|line| line.starts_with(DIRECTIVE.as_bytes()));
    has_directives
        .then(|| format!("the {DIRECTIVE} lines of {path} have no effect here; use `hodei-node sbatch {path}`"))
}
