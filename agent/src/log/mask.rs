//! Masks secrets in a job's output before the output reaches a disk.
//!
//! Every byte of a secret becomes a `*`. The length must stay the same, because [`super::progress`] counts the bytes of
//! the stream, masked or not. The module looks for each line of a secret, and for the secret as JSON writes it, since a
//! job can get its secrets as JSON. Texts that are shorter than [`SHORTEST`] are not masked, because they would be
//! found everywhere. A secret that a job writes in another form, such as base64, is not masked either.
//!
//! The watchdog keeps the list of these texts in memory, beside the output, for the next agent process.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Write as _},
    sync::Arc,
};

use aho_corasick::{AhoCorasick, AhoCorasickKind};

use super::{split::MAX_ENTRY, stream_buffer::memory};
use crate::host::disk;

/// Shorter texts are not masked.
pub const SHORTEST: usize = 4;
/// Longer texts get an NFA. A DFA searches faster, but takes quadratic time to build for a text that repeats itself.
const MAX_DFA_BYTES: usize = 1_024;

#[derive(Clone, Debug, Default)]
pub struct Mask(Option<Arc<Needles>>);

#[derive(Debug)]
struct Needles {
    automaton: AhoCorasick,
    longest: usize,
    texts: Vec<Vec<u8>>,
}

/// The texts by which secrets are found in the output.
#[must_use]
pub fn texts<'a>(values: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let mut texts = BTreeSet::new();
    for value in values {
        texts.extend(value.lines().map(str::to_owned));
        let json = serde_json::Value::from(value).to_string();
        texts.insert(json[1..json.len() - 1].to_owned());
    }
    texts.retain(|text| text.len() >= SHORTEST);
    texts
}

/// Writes texts to a file in memory that can be passed to another process. A zero byte follows each text.
pub fn write<T: AsRef<[u8]>>(texts: impl IntoIterator<Item = T>) -> io::Result<File> {
    let mut file = memory()?;
    for text in texts {
        file.write_all(&[text.as_ref(), b"\0"].concat())?;
    }
    Ok(file)
}

impl Mask {
    /// Reads what [`write()`] has written.
    pub fn read(file: &File) -> io::Result<Self> {
        Self::of(disk::read_all(file)?.split(|byte| *byte == 0))
    }

    /// The mask for these [`texts`].
    pub fn of<'a>(texts: impl Iterator<Item = &'a [u8]>) -> io::Result<Self> {
        let texts: Vec<_> = texts.filter(|text| !text.is_empty()).collect();
        if texts.is_empty() {
            return Ok(Self(None));
        }
        let longest = texts.iter().map(|text| text.len()).max().unwrap_or_default();
        let is_large = texts.iter().map(|text| text.len()).sum::<usize>() > MAX_DFA_BYTES;
        let kind = is_large.then_some(AhoCorasickKind::ContiguousNFA);
        let automaton = AhoCorasick::builder().kind(kind).build(&texts).map_err(io::Error::other)?;
        let texts = texts.into_iter().map(<[u8]>::to_owned).collect();
        Ok(Self(Some(Arc::new(Needles { automaton, longest, texts }))))
    }

    /// Whether the bytes contain a secret.
    #[must_use]
    pub fn matches(&self, bytes: &[u8]) -> bool {
        self.0.as_ref().is_some_and(|needles| needles.automaton.is_match(bytes))
    }

    /// Masks secrets in bytes that are complete: no secret continues before or after them.
    pub fn apply(&self, bytes: &mut [u8]) {
        if let Some(needles) = &self.0 {
            let raw = bytes.to_owned();
            needles.star(&raw, bytes);
        }
    }
}

impl Needles {
    /// Masks all matches, even if they overlap.
    fn star(&self, raw: &[u8], masked: &mut [u8]) {
        // Matches come in the order of their ends. A text that repeats itself matches at each byte, and must not be filled each time.
        let mut filled = 0..0;
        for found in self.automaton.find_overlapping_iter(raw) {
            if !filled.contains(&found.start()) {
                filled = found.start()..found.start();
            }
            masked[filled.end..found.end()].fill(b'*');
            filled.end = found.end();
        }
    }

    /// How many of the last bytes may be the beginning of a text to mask.
    fn begun(&self, raw: &[u8]) -> usize {
        self.texts.iter().map(|text| overlap(raw, &text[..text.len() - 1])).max().unwrap_or(0)
    }
}

/// The length of the longest end of `raw` with which `text` begins, in linear time (Knuth, Morris and Pratt).
fn overlap(raw: &[u8], text: &[u8]) -> usize {
    let text = &text[..text.len().min(raw.len())];
    let step = |borders: &[usize], mut length: usize, byte: u8| {
        while length > 0 && text[length] != byte {
            length = borders[length - 1];
        }
        length + usize::from(text[length] == byte)
    };
    // For each beginning of the text, the length of its longest proper end that is a beginning, too.
    let mut borders = vec![0; text.len()];
    for at in 1..text.len() {
        borders[at] = step(&borders, borders[at - 1], text[at]);
    }
    raw[raw.len() - text.len()..].iter().fold(0, |length, byte| step(&borders, length, *byte))
}

/// Masks one stream that comes in chunks.
///
/// No text to mask contains a newline, so whole lines can be passed on. If a line is longer than an entry, all of it
/// but its end can be passed on.
#[derive(Debug, Default)]
pub struct Masker {
    mask: Mask,
    /// The bytes as they came, from the beginning of an unfinished line.
    raw: Vec<u8>,
    /// The same bytes, with the secrets masked that were found so far.
    masked: Vec<u8>,
}

impl Masker {
    /// A masker that has seen no bytes yet.
    #[must_use]
    pub fn new(mask: Mask) -> Self {
        Self { mask, ..Self::default() }
    }

    /// Takes bytes, and passes those to `emit` that cannot be part of a secret any more.
    pub fn feed(&mut self, chunk: &[u8], emit: impl FnOnce(&[u8])) {
        let Some(needles) = self.mask.0.clone().filter(|_| !crate::armed!("bug::secret-shown")) else {
            return emit(chunk);
        };
        self.raw.extend_from_slice(chunk);
        self.masked.extend_from_slice(chunk);
        let lines = memchr::memrchr(b'\n', chunk).map_or(0, |at| self.raw.len() - chunk.len() + at + 1);
        let tail = needles.longest - 1;
        let ready = if self.raw.len() - lines > MAX_ENTRY + tail { self.raw.len() - tail } else { lines };
        if ready > 0 {
            needles.star(&self.raw, &mut self.masked);
            self.raw.drain(..ready);
            let rest = self.masked.split_off(ready);
            emit(&std::mem::replace(&mut self.masked, rest));
        }
    }

    /// No bytes have come for a while: passes everything to `emit` that cannot be the beginning of a secret.
    pub fn release(&mut self, emit: impl FnOnce(&[u8])) {
        let Some(needles) = self.mask.0.clone() else { return };
        needles.star(&self.raw, &mut self.masked);
        let ready = self.raw.len() - needles.begun(&self.raw);
        self.raw.drain(..ready);
        let rest = self.masked.split_off(ready);
        emit(&std::mem::replace(&mut self.masked, rest));
    }

    /// The stream has ended or is given up: passes the rest to `emit`.
    pub fn finish(&mut self, emit: impl FnOnce(&[u8])) {
        if let Some(needles) = self.mask.0.clone() {
            needles.star(&self.raw, &mut self.masked);
            self.raw.clear();
            emit(&std::mem::take(&mut self.masked));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask(values: &[&str]) -> Mask {
        Mask::read(&write(texts(values.iter().copied())).unwrap()).unwrap()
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

    #[test]
    fn lines_that_are_longer_than_an_entry_are_masked_across_their_pieces() {
        let (secret, long) = ("0123456789".repeat(10), "x".repeat(MAX_ENTRY - 50));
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
        for texts in (2..64).map(|bits| [word(bits), b"aba".to_vec()]) {
            let needles = Mask::of(texts.iter().map(Vec::as_slice)).unwrap().0.unwrap();
            for raw in (1..256).map(word) {
                let (mut masked, mut expected) = (raw.clone(), raw.clone());
                needles.star(&raw, &mut masked);
                for text in &texts {
                    let starts = (0..raw.len()).filter(|at| raw[*at..].starts_with(text));
                    starts.for_each(|at| expected[at..at + text.len()].fill(b'*'));
                }
                let begun = |text: &Vec<u8>| (0..text.len()).rfind(|length| raw.ends_with(&text[..*length]));
                assert_eq!(
                    (masked, Some(needles.begun(&raw))),
                    (expected, texts.iter().filter_map(begun).max()),
                    "{texts:?} {raw:?}"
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
