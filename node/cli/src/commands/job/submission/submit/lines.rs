//! Reads a file with many jobs.
//!
//! A file with one job on each line is streamed. Other layouts are read as a whole: a JSON array, jobs that span
//! several lines, and files in UTF-16.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::Path,
    thread,
};

use hodei_api_types::jobfile::{JobFileError, encoding};
use hodei_client::bounded;
use serde::de::IgnoredAny;
use tokio::sync::mpsc;

use crate::exit::Failure;

/// The size limit of a line. The cluster would reject a larger job anyway.
const MAX_LINE_BYTES: u64 = 8 << 20;
/// The size limit of a file that is read as a whole, in bytes.
const MAX_DOCUMENT_BYTES: u64 = 256 << 20;
/// How many lines are read ahead.
const READ_AHEAD_LINES: usize = 64;

/// The unparsed JSON of one job.
#[derive(Debug, PartialEq, Eq)]
pub struct Line {
    /// The line on which the job starts, counted from 1.
    pub number: u64,
    /// The JSON without surrounding whitespace, or the error from reading it.
    pub text: Result<String, Failure>,
}

/// An item that [`read`] yields.
#[derive(Debug, PartialEq, Eq)]
pub enum InputItem {
    /// One job of a file with a job on each line.
    Line(Line),
    /// All jobs of a file that is read as a whole, or the error that makes it invalid. This is then the only item.
    Document(Result<Vec<Line>, Failure>),
}

/// Reads a file; `-` is stdin. Reading stops after a line that is too long or cannot be read.
pub fn read(path: &Path) -> Result<mpsc::Receiver<InputItem>, Failure> {
    let read_error = |error| Failure::bad_input(format!("cannot read {}: {error}", path.display()));
    let input: Box<dyn Read + Send> =
        if path.as_os_str() == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path).map_err(read_error)?) };

    let (items, receiver) = mpsc::channel(READ_AHEAD_LINES);
    // Use a plain thread: a blocking task of the runtime would keep the process from exiting while stdin is idle.
    let reading = move || send_items(BufReader::new(input), &items);
    thread::Builder::new().name("lines".to_owned()).spawn(reading).map_err(read_error)?;
    Ok(receiver)
}

/// Sends an item for each non-blank line of `input`, or a single item if the file must be read as a whole.
fn send_items(mut input: impl BufRead, items: &mpsc::Sender<InputItem>) {
    // The bytes up to and including the first non-blank line. A file that is read as a whole starts with them.
    let mut consumed = Vec::new();
    let mut is_first = true;

    for number in 1.. {
        let Some(line) = read_line(&mut input) else { return };

        // The first non-blank line decides whether the file is read as a whole.
        if let Ok(bytes) = &line
            && is_first
            // Endless blank lines must not fill the memory.
            && consumed.len() as u64 <= MAX_LINE_BYTES
        {
            consumed.extend_from_slice(bytes);
            if begins_document(bytes) {
                let _ = items.blocking_send(InputItem::Document(read_document(&consumed, input)));
                return;
            }
        }

        let is_last = line.is_err();
        let text = line.and_then(|bytes| decode_line(&bytes));
        if text.as_ref().is_ok_and(String::is_empty) {
            continue;
        }

        is_first = false;
        let sent = items.blocking_send(InputItem::Line(Line { number, text }));
        if sent.is_err() || is_last {
            return;
        }
    }
}

/// Decodes and trims a line. Also removes trailing commas, which are common in handwritten lists.
fn decode_line(bytes: &[u8]) -> Result<String, Failure> {
    // The decoder sees only this line, so its errors say "line 1". Drop that: the real line number is added later.
    let unreadable = |bad: JobFileError| Failure::bad_input(bad.to_string().replace("line 1 has", "it has"));
    let text = encoding::decode(bytes).map_err(unreadable)?;
    Ok(text.trim().trim_end_matches(',').trim_end().to_owned())
}

/// Returns `None` at the end of the input.
fn read_line(input: &mut impl BufRead) -> Option<Result<Vec<u8>, Failure>> {
    let mut line = Vec::new();
    match input.take(MAX_LINE_BYTES + 1).read_until(b'\n', &mut line) {
        Ok(0) => None,
        Ok(read) if read as u64 > MAX_LINE_BYTES => Some(Err(Failure::bad_input("expected a line of at most 8 MiB"))),
        Ok(_) => Some(Ok(line)),
        Err(error) => Some(Err(Failure::other(format!("cannot be read: {error}")))),
    }
}

/// Whether a file with this first non-blank line must be read as a whole.
fn begins_document(line: &[u8]) -> bool {
    let is_utf16 =
        line.starts_with(b"\xff\xfe") || line.starts_with(b"\xfe\xff") || line.iter().take(2).any(|b| *b == 0);
    let text = String::from_utf8_lossy(line);
    let text = text.trim_start_matches('\u{feff}').trim();
    let is_unclosed = || serde_json::from_str::<IgnoredAny>(text).is_err_and(|error| error.is_eof());
    is_utf16 || text.starts_with('[') || (text.starts_with('{') && is_unclosed())
}

fn read_document(start: &[u8], rest: impl Read) -> Result<Vec<Line>, Failure> {
    let bytes = bounded::read(start.chain(rest), MAX_DOCUMENT_BYTES).map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => Failure::bad_input(format!("{error}, or a file with one job on each line")),
        _ => Failure::other(format!("cannot be read: {error}")),
    })?;
    jobs(&encoding::decode(&bytes).map_err(|bad| Failure::bad_input(bad.to_string()))?)
}

/// Splits a JSON array, or a sequence of JSON objects, into jobs.
fn jobs(text: &str) -> Result<Vec<Line>, Failure> {
    let invalid =
        |line: usize, problem: &str| Failure::bad_input(format!("line {line}: {problem}; no job was submitted"));

    // `rest` is the unparsed text, and `line` the number of the line on which it starts.
    let mut jobs = Vec::new();
    let mut line = 1;
    let mut rest = text.trim_end();
    // Counts the newlines that are skipped when the unparsed text shrinks from `from` to its suffix `to`.
    let newlines_between = |from: &str, to: &str| from[..from.len() - to.len()].matches('\n').count();

    if let Some(after_bracket) = rest.trim_start().strip_prefix('[') {
        line += newlines_between(rest, after_bracket);
        let Some(elements) = after_bracket.strip_suffix(']') else {
            let last_line = 1 + text.trim_end().matches('\n').count();
            return Err(invalid(last_line, "the array ends without a ]"));
        };
        rest = elements;
    }

    loop {
        let job = rest.trim_start_matches(|c: char| c.is_whitespace() || c == ',');
        line += newlines_between(rest, job);
        if job.is_empty() {
            return Ok(jobs);
        }
        if !job.starts_with('{') {
            return Err(invalid(line, "expected a job as a JSON object"));
        }

        // Parse one object, only to find its end.
        let mut values = serde_json::Deserializer::from_str(job).into_iter::<IgnoredAny>();
        if let Some(Err(error)) = values.next() {
            let problem = error.to_string();
            let problem = problem.split(" at line ").next().unwrap_or_default();
            return Err(invalid(line + error.line().saturating_sub(1), problem));
        }

        let (object, after) = job.split_at(values.byte_offset());
        if object.len() as u64 > MAX_LINE_BYTES {
            return Err(invalid(line, "expected a job of at most 8 MiB"));
        }
        jobs.push(Line { number: line as u64, text: Ok(object.to_owned()) });
        line += newlines_between(job, after);
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn items(content: &[u8]) -> Vec<InputItem> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        let mut items = read(file.path()).unwrap();
        let mut found = Vec::new();
        while let Some(part) = items.recv().await {
            found.push(part);
        }
        found
    }

    #[tokio::test]
    async fn lines_keep_their_numbers() {
        let long = "x".repeat(usize::try_from(MAX_LINE_BYTES).unwrap() + 1);
        let text = b"\xef\xbb\xbf{\"a\":1}\r\n\n  \n {2} ,\n\xfc\n{3}\n";
        let found = items(&[text, long.as_bytes(), b"\n{4}"].concat()).await;
        let lines = found.iter().map(|part| match part {
            InputItem::Line(line) => line,
            InputItem::Document(read_document) => panic!("{read_document:?}"),
        });
        let lines: Vec<_> = lines.collect();
        let texts: Vec<_> = lines.iter().filter_map(|line| Some((line.number, line.text.as_deref().ok()?))).collect();
        assert_eq!(texts, [(1, "{\"a\":1}"), (4, "{2}"), (6, "{3}")]);
        let invalid =
            |number| &lines.iter().find(|line| line.number == number).unwrap().text.as_ref().unwrap_err().message;
        assert!(invalid(5).starts_with("it has the byte 0xfc") && invalid(7).contains("at most 8 MiB"), "{lines:?}");
        assert_eq!(lines.len(), 5, "nobody knows where the next line begins");
    }

    /// What is read as a whole: the jobs with their lines.
    async fn read_document(content: &[u8]) -> Result<Vec<(u64, String)>, String> {
        let found = items(content).await;
        let [InputItem::Document(read_document)] = <[InputItem; 1]>::try_from(found).unwrap() else {
            panic!("read by lines")
        };
        let read_document = read_document.map_err(|failure| failure.message)?;
        Ok(read_document.into_iter().map(|line| (line.number, line.text.unwrap())).collect())
    }

    #[tokio::test]
    async fn what_programs_write_is_read_as_a_whole() {
        let jobs = |jobs: &[(u64, &str)]| Ok(jobs.iter().map(|(line, text)| (*line, (*text).to_owned())).collect());
        assert_eq!(read_document(b"[{\"a\":1},{\"b\":2}]").await, jobs(&[(1, "{\"a\":1}"), (1, "{\"b\":2}")]));
        assert_eq!(
            read_document(b"\n[\n{\"a\":1},\n\n{\"b\":2},\n]\n").await,
            jobs(&[(3, "{\"a\":1}"), (5, "{\"b\":2}")])
        );
        assert_eq!(
            read_document(b"{\n\"a\": 1\n}\n{\n\"b\": 2\n}\n").await,
            jobs(&[(1, "{\n\"a\": 1\n}"), (4, "{\n\"b\": 2\n}")])
        );
        assert_eq!(read_document(b"[]").await, jobs(&[]));
        let wide: Vec<u8> = "\u{feff}{\"a\":1}\r\n{\"b\":2}\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read_document(&wide).await, jobs(&[(1, "{\"a\":1}"), (2, "{\"b\":2}")]));
        for (text, expected) in [
            (&b"[\n{\"a\":1},\n{\"b\":}\n]"[..], "line 3: expected value; no job was submitted"),
            (b"[\n{\"a\":1},\n{\"b\":2}\n", "line 3: the array ends without a ]"),
            (b"[\n{\"a\":1},\n7]", "line 3: expected a job as a JSON object"),
            (b"{\n\"a\": 1", "line 2: EOF while parsing"),
        ] {
            let said = read_document(text).await.unwrap_err();
            assert!(said.starts_with(expected), "{said}");
        }
    }

    #[test]
    fn a_job_in_a_document_has_the_size_limit_of_a_line() {
        let document = format!("[\n{{\"run\": \"{}\"}}]", "x".repeat(8 << 20));
        assert!(jobs(&document).unwrap_err().message.starts_with("line 2: expected a job of at most 8 MiB"));
    }
}
