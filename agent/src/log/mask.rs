//! Masks secrets in a job's output before the output reaches a disk.
//!
//! Every byte of a secret becomes a `*`. The length must stay the same, because [`super::progress`] counts the bytes of
//! the stream, masked or not. The module searches for two kinds of patterns:
//!
//! - **Literal** patterns are each line of a secret, and its JSON-escaped form, since a job can get its secrets as
//!   JSON. Only these make a job fail if it writes them as values for later jobs ([`Mask::matches`]).
//! - **Derived** patterns are the forms in which scripts commonly print a secret: trimmed lines, shell-quoted lines,
//!   and the strings inside a JSON secret. They may be harmless, such as the name of a region, so they are only masked.
//!
//! Patterns that are shorter than [`MIN_PATTERN_LEN`] or mere punctuation are not masked, because they would match
//! everywhere. A secret that a job writes in another form, such as base64, is not masked either.
//!
//! The watchdog keeps the list of patterns in memory, beside the output, for the next agent process.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Write as _},
    sync::Arc,
};

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use serde::de::IgnoredAny;

use super::{split::MAX_ENTRY, stream_buffer::new_memory_file};
use crate::host::disk;

/// The minimum length of a pattern that is masked, in bytes.
pub const MIN_PATTERN_LEN: usize = 4;
/// The minimum length of a string inside a JSON secret that is masked by itself, in bytes.
const MIN_JSON_STRING_LEN: usize = 8;
/// The prefix that marks a pattern as derived from a secret, such as its shell-quoted form. A newline is unambiguous,
/// because no pattern contains one, and agents of earlier releases can still read a list with this prefix.
const DERIVED_MARKER: char = '\n';
/// A line with only these characters, such as `},`, is a file's structure and not a secret.
const PUNCTUATION: &[u8] = b"{}[]()<>,.;:\"'-=_*#+~|/\\";
/// Above this total size of the patterns, an NFA is used. A DFA searches faster, but takes quadratic time to build for
/// a repetitive pattern.
const MAX_DFA_BYTES: usize = 1_024;

#[derive(Clone, Debug, Default)]
pub struct Mask(Option<Arc<Needles>>);

#[derive(Debug)]
struct Needles {
    automaton: AhoCorasick,
    longest: usize,
    /// In the order of the automaton's patterns.
    patterns: Vec<Needle>,
}

#[derive(Debug)]
struct Needle {
    text: Vec<u8>,
    is_literal: bool,
    is_masked: bool,
}

impl Needle {
    fn of(listed: &[u8]) -> Self {
        match listed.strip_prefix(&[DERIVED_MARKER as u8]) {
            Some(text) => Self { text: text.to_owned(), is_literal: false, is_masked: true },
            None => Self { text: listed.to_owned(), is_literal: true, is_masked: !is_punctuation(listed) },
        }
    }
}

/// The patterns to search the output for, given the values of a job's secrets.
pub fn patterns<'a>(values: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let mut literal = BTreeSet::new();
    let mut derived = BTreeSet::new();
    // The patterns that get the `DERIVED_MARKER` prefix.
    let mut marked = Vec::new();

    for value in values {
        literal.extend(value.lines().map(str::to_owned));
        literal.insert(json_escaped(value));
        derive(value, &mut derived);
        // Literal patterns that are only punctuation are not masked. If the whole secret is punctuation, add its lines
        // as derived patterns, which are always masked.
        if is_punctuation(value.as_bytes()) {
            marked.extend(value.lines().map(|line| line.trim().to_owned()));
        }
    }

    marked.extend(derived.into_iter().filter(|text| !literal.contains(text) && !is_punctuation(text.as_bytes())));
    literal.retain(|text| text.len() >= MIN_PATTERN_LEN);
    literal.extend(
        marked.iter().filter(|text| text.len() >= MIN_PATTERN_LEN).map(|text| format!("{DERIVED_MARKER}{text}")),
    );
    literal
}

fn derive(value: &str, patterns: &mut BTreeSet<String>) {
    patterns.insert(json_escaped(value.trim()));
    // Also split at NUL: a JSON string may contain it, but it terminates a pattern in the list.
    for line in value.split(['\n', '\0']).map(str::trim).filter(|line| line.len() >= MIN_PATTERN_LEN) {
        patterns.insert(line.to_owned());
        patterns.extend(shell_quoted(line));
    }

    for quoted in json_strings(value) {
        let string = serde_json::from_slice::<String>(quoted.as_bytes());
        if let Some(string) = string.ok().filter(|string| string.len() >= MIN_JSON_STRING_LEN) {
            patterns.insert(quoted[1..quoted.len() - 1].to_owned());
            derive(&string, patterns);
        }
    }
}

fn is_punctuation(text: &[u8]) -> bool {
    text.iter().all(|byte| byte.is_ascii_whitespace() || PUNCTUATION.contains(byte))
}

fn json_escaped(value: &str) -> String {
    let json = serde_json::Value::from(value).to_string();
    json[1..json.len() - 1].to_owned()
}

/// The string values of a JSON document, with their quotes and escapes. Empty if `value` is not JSON.
fn json_strings(value: &str) -> Vec<&str> {
    let mut strings = Vec::new();
    if serde_json::from_slice::<IgnoredAny>(value.as_bytes()).is_err() {
        return strings;
    }

    let mut bytes = value.bytes().enumerate();
    let mut opened = None;
    while let Some((at, byte)) = bytes.next() {
        if byte == b'\\' {
            bytes.next();
        } else if byte == b'"' {
            match opened.take() {
                None => opened = Some(at),
                // A string before a colon is an object key.
                Some(_) if value[at + 1..].trim_start().starts_with(':') => {}
                Some(start) => strings.push(&value[start..=at]),
            }
        }
    }
    strings
}

/// The ways in which shells escape a line, without the surrounding quotes.
fn shell_quoted(line: &str) -> [String; 7] {
    let in_double_quotes = line.replace('\'', r#"'"'"'"#);
    let escaped =
        |special: &str| special.chars().fold(line.to_owned(), |text, char| text.replace(char, &format!("\\{char}")));
    [
        // In single quotes: by bash, by dash, and by Python's `shlex`.
        line.replace('\'', r"'\''"),
        in_double_quotes.replace(r#""''""#, "").trim_end_matches('\'').to_owned(),
        in_double_quotes,
        // `export -p`.
        escaped("\\\"$`"),
        // `printf %q`.
        escaped("\\ !\"$&'()*,;<>?[]^`{|}").replace("=~", r"=\~").replace(":~", r":\~"),
        // Both `export -p` and `printf %q` write `$'…'` if a character is not printable. The second form is for the C
        // locale, in which only ASCII is printable.
        ansi_c_quoted(line, |char| !char.is_control()),
        ansi_c_quoted(line, |char| char.is_ascii() && !char.is_control()),
    ]
}

fn ansi_c_quoted(line: &str, is_printable: fn(char) -> bool) -> String {
    let mut quoted = String::new();
    for char in line.chars() {
        match "\\'\x07\x08\t\x0b\x0c\r\x1b".find(char) {
            Some(at) => quoted.extend(['\\', char::from(b"\\'abtvfrE"[at])]),
            None if is_printable(char) => quoted.push(char),
            None => quoted.extend(char.to_string().bytes().map(|byte| format!("\\{byte:03o}"))),
        }
    }
    quoted
}

/// Writes NUL-terminated patterns to an in-memory file that can be passed to another process.
pub fn write<T: AsRef<[u8]>>(patterns: impl IntoIterator<Item = T>) -> io::Result<File> {
    let mut file = new_memory_file()?;
    for text in patterns {
        file.write_all(&[text.as_ref(), b"\0"].concat())?;
    }
    Ok(file)
}

impl Mask {
    /// Builds the mask from a file that [`write()`] has written.
    pub fn read(file: &File) -> io::Result<Self> {
        Self::of(disk::read_all(file)?.split(|byte| *byte == 0))
    }

    /// Builds the mask from the result of [`patterns`].
    pub fn of<'a>(patterns: impl Iterator<Item = &'a [u8]>) -> io::Result<Self> {
        let patterns: Vec<_> = patterns.map(Needle::of).filter(|needle| !needle.text.is_empty()).collect();
        if patterns.is_empty() {
            return Ok(Self(None));
        }

        let texts: Vec<&[u8]> = patterns.iter().map(|needle| needle.text.as_slice()).collect();
        let longest = texts.iter().map(|text| text.len()).max().unwrap_or_default();
        let is_large = texts.iter().map(|text| text.len()).sum::<usize>() > MAX_DFA_BYTES;
        let kind = is_large.then_some(AhoCorasickKind::ContiguousNFA);
        let automaton = AhoCorasick::builder().kind(kind).build(&texts).map_err(io::Error::other)?;
        Ok(Self(Some(Arc::new(Needles { automaton, longest, patterns }))))
    }

    /// Whether the bytes contain a literal pattern of a secret.
    pub fn matches(&self, bytes: &[u8]) -> bool {
        let Some(needles) = &self.0 else { return false };
        let mut matches = needles.automaton.find_overlapping_iter(bytes);
        matches.any(|found| needles.patterns[found.pattern().as_usize()].is_literal)
    }

    /// Masks the secrets in a complete text. For a stream, where a secret may span two chunks, use [`Masker`].
    pub fn apply(&self, bytes: &mut [u8]) {
        if let Some(needles) = &self.0 {
            let raw = bytes.to_owned();
            needles.mask_matches(&raw, bytes);
        }
    }
}

impl Needles {
    /// Masks all matches, even if they overlap.
    fn mask_matches(&self, raw: &[u8], masked: &mut [u8]) {
        // Matches are ordered by their ends. A repetitive pattern matches at every byte, so track the range that is
        // already masked instead of filling it again each time.
        let mut filled = 0..0;
        let found = self.automaton.find_overlapping_iter(raw);
        for found in found.filter(|found| self.patterns[found.pattern().as_usize()].is_masked) {
            if !filled.contains(&found.start()) {
                filled = found.start()..found.start();
            }
            masked[filled.end..found.end()].fill(b'*');
            filled.end = found.end();
        }
    }

    /// How many bytes at the end of `raw` could be the start of a pattern.
    fn partial_match_len(&self, raw: &[u8]) -> usize {
        let masked = self.patterns.iter().filter(|needle| needle.is_masked);
        masked.map(|Needle { text, .. }| overlap(raw, &text[..text.len() - 1])).max().unwrap_or(0)
    }
}

/// The length of the longest suffix of `raw` that is a prefix of `text`, in linear time (Knuth-Morris-Pratt).
fn overlap(raw: &[u8], text: &[u8]) -> usize {
    let text = &text[..text.len().min(raw.len())];
    let step = |borders: &[usize], mut length: usize, byte: u8| {
        while length > 0 && text[length] != byte {
            length = borders[length - 1];
        }
        length + usize::from(text[length] == byte)
    };

    // For each prefix of `text`, the length of its longest proper suffix that is also a prefix.
    let mut borders = vec![0; text.len()];
    for at in 1..text.len() {
        borders[at] = step(&borders, borders[at - 1], text[at]);
    }

    raw[raw.len() - text.len()..].iter().fold(0, |length, byte| step(&borders, length, *byte))
}

/// Masks one stream that comes in chunks.
///
/// No pattern contains a newline, so complete lines can be emitted at once. A line that is longer than an entry is
/// emitted too, except for a tail in which a pattern could start.
#[derive(Debug, Default)]
pub struct Masker {
    mask: Mask,
    /// The unmasked bytes of the current partial line.
    raw: Vec<u8>,
    /// A copy of `raw` in which the secrets found so far are masked.
    masked: Vec<u8>,
}

impl Masker {
    pub fn new(mask: Mask) -> Self {
        Self { mask, ..Self::default() }
    }

    /// Adds a chunk, and emits the bytes that later input can no longer turn into a match.
    pub fn feed(&mut self, chunk: &[u8], emit: impl FnOnce(&[u8])) {
        let Some(needles) = self.mask.0.clone().filter(|_| !crate::armed!("bug::secret-shown")) else {
            return emit(chunk);
        };
        self.raw.extend_from_slice(chunk);
        self.masked.extend_from_slice(chunk);

        let lines_end = memchr::memrchr(b'\n', chunk).map_or(0, |at| self.raw.len() - chunk.len() + at + 1);
        let tail = needles.longest - 1;
        let is_line_too_long = self.raw.len() - lines_end > MAX_ENTRY + tail;
        let ready = if is_line_too_long { self.raw.len() - tail } else { lines_end };

        if ready > 0 {
            needles.mask_matches(&self.raw, &mut self.masked);
            self.emit_prefix(ready, emit);
        }
    }

    /// Emits everything that cannot be the start of a secret. Called when a partial line has waited long enough.
    pub fn release(&mut self, emit: impl FnOnce(&[u8])) {
        let Some(needles) = self.mask.0.clone() else { return };
        needles.mask_matches(&self.raw, &mut self.masked);
        let ready = self.raw.len() - needles.partial_match_len(&self.raw);
        self.emit_prefix(ready, emit);
    }

    fn emit_prefix(&mut self, len: usize, emit: impl FnOnce(&[u8])) {
        self.raw.drain(..len);
        let rest = self.masked.split_off(len);
        emit(&std::mem::replace(&mut self.masked, rest));
    }

    /// Emits all remaining bytes at the end of the stream.
    pub fn finish(&mut self, emit: impl FnOnce(&[u8])) {
        if let Some(needles) = self.mask.0.clone() {
            needles.mask_matches(&self.raw, &mut self.masked);
            self.raw.clear();
            emit(&std::mem::take(&mut self.masked));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask(values: &[&str]) -> Mask {
        Mask::read(&write(patterns(values.iter().copied())).unwrap()).unwrap()
    }

    fn masked(values: &[&str], chunks: &[&[u8]]) -> Vec<u8> {
        let mut masker = Masker::new(mask(values));
        let mut out = Vec::new();
        for chunk in chunks {
            masker.feed(chunk, |bytes| out.extend_from_slice(bytes));
        }
        masker.finish(|bytes| out.extend_from_slice(bytes));
        out
    }

    #[test]
    fn secrets_are_found_however_the_stream_is_cut() {
        let text = b"one hunter2\nhunterhunter22 abcdefgh\nhunter".repeat(3);
        let expected = b"one *******\nhunter*******2 ********\nhunter".repeat(3);
        for size in [1, 2, 3, 7, 11, 1000] {
            let chunks: Vec<_> = text.chunks(size).collect();
            // The last two overlap.
            assert_eq!(masked(&["hunter2", "abcdef", "defgh"], &chunks), expected, "{size}");
        }
    }

    #[test]
    fn single_lines_and_the_json_form_of_secrets_are_found() {
        let key = "-----BEGIN-----\nab\"cd\r\nxyz\n";
        let text = format!("{}\n{key}", serde_json::json!({ "key": key }));
        let shown = String::from_utf8(masked(&[key], &[text.as_bytes()])).unwrap();
        assert!(!shown.contains("BEGIN") && !shown.contains("ab"), "{shown}");
        assert!(shown.ends_with("xyz\n"), "too short to be looked for: {shown}");
        assert_eq!(shown.len(), text.len());
    }

    fn shown(value: &str, text: &str) -> String {
        String::from_utf8(masked(&[value], &[text.as_bytes()])).unwrap()
    }

    #[test]
    fn trimmed_lines_and_long_strings_of_json_are_masked() {
        assert_eq!(shown("  hunter2 \r\n\tsecond\n", "<hunter2> <second>"), "<*******> <******>");
        let json = r#"{"long-name" : "7-bytes", "a": [{"b": "8-bytes!"}, 123456789], "c": "one\/line\nnext\u0000last", "d": "{\"e\": \"in\\\"side!\"}"}"#;
        for hidden in ["8-bytes!", "one/line", "next", "last", r"one\/line\nnext\u0000last", "in\"side!", "in\\\"side!"]
        {
            assert_eq!(shown(json, hidden), "*".repeat(hidden.len()), "{hidden}");
        }
        assert!(!patterns([json]).iter().any(|text| text.contains('\0')));
        assert_eq!(shown(json, "long-name 7-bytes 123456789"), "long-name 7-bytes 123456789");
        assert_eq!(shown("say \"no JSON here\"", "no JSON here"), "no JSON here");
    }

    #[test]
    fn what_shells_quote_is_masked() {
        let script = r#"exec 2>&1; printf '%q\n' "$S"; export -p | grep -A1 ' S='; set -x; : "$S""#;
        for value in ["ZZ'Z Z$Z\"Z\\Z`Z=~Z!Z,Z#Z", "#ZZ''ZZ'", "ZZ'Z\tZ\\Z\x1bZ\x01Z\nZZ Z$Z'Z\n", "ZZ'Z\u{e4}Z\nZZZZ"]
        {
            for (shell, locale) in [("bash", "C"), ("bash", "C.UTF-8"), ("sh", "C")] {
                let mut command = std::process::Command::new(shell);
                let output = command.args(["-c", script]).env("S", value).env("LC_ALL", locale).output().unwrap();
                let shown = shown(value, str::from_utf8(&output.stdout).unwrap());
                assert!(shown.contains("****") && !shown.contains('Z'), "{shell}, {locale}, {value:?}: {shown}");
            }
        }
    }

    #[test]
    fn punctuation_is_spared_unless_it_is_the_whole_secret() {
        let json = "{\n  \"a\": [\n    {\n      \"b\": \"--------\"\n    },\n    \"!@$%^&*?\"\n  ]\n}";
        assert_eq!(shown(json, "    {\n    },\n--------\n!@$%^&*?"), "    {\n    },\n--------\n********");
        assert_eq!(shown("-=(#)=-\n", "a -=(#)=- b"), "a ******* b");
    }

    #[test]
    fn values_for_later_jobs_are_checked_only_for_literal_texts() {
        let mask = mask(&["{\n  \"region\": \"eu-west-1\",\n  \"a\": [\n    [\n    ]]}", " pasted "]);
        assert!(!mask.matches(b"region=eu-west-1") && !mask.matches(b"a=pasted"));
        assert!(mask.matches(b"a= pasted ") && mask.matches(b"a=    ["));
    }

    #[test]
    fn lines_that_are_longer_than_an_entry_are_masked_across_their_pieces() {
        let secret = "0123456789".repeat(10);
        let long = "x".repeat(MAX_ENTRY - 50);
        let text = format!("{long}{secret}{long}{secret}{long}\n");
        for size in [1000, 4096, MAX_ENTRY, text.len()] {
            let chunks: Vec<_> = text.as_bytes().chunks(size).collect();
            let shown = masked(&[&secret], &chunks);
            assert_eq!(shown.len(), text.len());
            assert!(!shown.contains(&b'0'), "{size}");
        }
    }

    #[test]
    fn only_a_possible_secret_of_an_unfinished_line_is_held_back() {
        let mut masker = Masker::new(mask(&["hunter2", "terrible"]));
        let mut seen = Vec::new();
        for (chunk, shown) in [
            ("password: hun", "password: "),
            ("ter", "password: "),
            ("2, and hunt", "password: *******, and "),
            ("ing ", "password: *******, and hunting "),
            ("hunter", "password: *******, and hunting "),
            ("rible", "password: *******, and hunting hun********"),
        ] {
            masker.feed(chunk.as_bytes(), |bytes| seen.extend_from_slice(bytes));
            masker.release(|bytes| seen.extend_from_slice(bytes));
            assert_eq!(String::from_utf8_lossy(&seen), shown);
        }
    }

    #[test]
    fn all_short_texts_of_two_letters_are_masked_and_held_back_as_a_plain_search_says() {
        // The bits below the highest one are the letters.
        let word =
            |bits: u32| (0..bits.ilog2()).map(|at| b"ab"[usize::from((bits >> at) & 1 == 1)]).collect::<Vec<_>>();
        for patterns in (2..64).map(|bits| [word(bits), b"aba".to_vec()]) {
            let needles = Mask::of(patterns.iter().map(Vec::as_slice)).unwrap().0.unwrap();
            for raw in (1..256).map(word) {
                let mut masked = raw.clone();
                let mut expected = raw.clone();
                needles.mask_matches(&raw, &mut masked);
                for text in &patterns {
                    let starts = (0..raw.len()).filter(|at| raw[*at..].starts_with(text));
                    starts.for_each(|at| expected[at..at + text.len()].fill(b'*'));
                }
                let partial_match_len =
                    |text: &Vec<u8>| (0..text.len()).rfind(|length| raw.ends_with(&text[..*length]));
                assert_eq!(
                    (masked, Some(needles.partial_match_len(&raw))),
                    (expected, patterns.iter().filter_map(partial_match_len).max()),
                    "{patterns:?} {raw:?}"
                );
            }
        }
    }

    #[test]
    fn a_long_secret_that_repeats_itself_gets_no_dfa() {
        let secret = "x".repeat(64 << 10);
        assert_ne!(mask(&[&secret[..2 * MAX_DFA_BYTES]]).0.unwrap().automaton.kind(), AhoCorasickKind::DFA);
        assert!(masked(&[&secret], &[secret.repeat(2).as_bytes()]).iter().all(|byte| *byte == b'*'));
    }

    #[test]
    fn without_secrets_no_output_is_held_back() {
        let mut masker = Masker::new(mask(&["abc"]));
        let mut seen = Vec::new();
        masker.feed(b"abc", |bytes| seen.extend_from_slice(bytes));
        assert_eq!(seen, b"abc", "too short to be looked for");
    }
}
