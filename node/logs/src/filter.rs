//! Filters the lines of a log. A pattern sees whole lines, although a line that is written slowly, or is very long,
//! takes several entries. Patterns are compiled and matched within [`Budget::Search`].

use std::{
    collections::VecDeque,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use hodei_api_types::{
    error,
    log_entries::{self, GAP, STDERR},
};
use hodei_common::blocking::Budget;
use hodei_proto::v1::LogBatch;
use regex::bytes::{Regex, RegexBuilder};
use tonic::Status;

/// Parsing takes up to 3 KB for each byte of a pattern, before [`MAX_REGEX_BYTES`] can apply.
const MAX_PATTERN_BYTES: usize = 4 << 10;
/// The largest regular expression, in bytes of its compiled form.
const MAX_REGEX_BYTES: usize = 1 << 20;
/// A longer line is searched in parts of this many bytes.
const MAX_LINE_BYTES: usize = 512 << 10;
/// The memory limit of [`TailBuffer`], in bytes.
const MAX_TAIL_BYTES: usize = 64 << 20;
/// The approximate memory that a buffered batch needs besides its data.
const BATCH_OVERHEAD_BYTES: usize = 256;

/// Selects lines by pattern and stream. Gap records always pass, so that readers learn of lost lines.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    pattern: Option<Arc<Regex>>,
    kind: Option<u32>,
}

impl Filter {
    /// `grep` is a regular expression, or empty. `stream` is 1 for stdout, 2 for stderr, and 0 for both.
    pub async fn new(grep: &str, stream: u32) -> Result<Self, Status> {
        let kind = match stream {
            0 => None,
            1 | 2 => Some(stream),
            _ => return Err(error::invalid("stream", "1, 2, or 0 for both")),
        };
        if grep.is_empty() {
            return Ok(Self { pattern: None, kind });
        }
        if grep.len() > MAX_PATTERN_BYTES {
            return Err(error::invalid("grep", "a pattern of at most 4 KiB"));
        }

        let mut builder = RegexBuilder::new(grep);
        let compiling = Budget::Search.run(move || builder.size_limit(MAX_REGEX_BYTES).build());
        let pattern = compiling.await.map_err(error::unavailable)?.map_err(|error| {
            let message = error.to_string();
            error::invalid("grep", format!("a regular expression: {}", message.lines().last().unwrap_or_default()))
        })?;
        Ok(Self { pattern: Some(Arc::new(pattern)), kind })
    }

    /// Whether everything passes.
    pub fn passes_all(&self) -> bool {
        self.pattern.is_none() && self.kind.is_none()
    }

    /// The `grep` and `stream` arguments that would recreate this filter.
    pub fn to_arguments(&self) -> (String, u32) {
        (self.pattern.as_ref().map_or_default(|pattern| pattern.as_str().to_owned()), self.kind.unwrap_or(0))
    }

    fn has_stream(&self, kind: u32) -> bool {
        self.kind.is_none_or(|wanted| wanted == kind)
    }

    fn matches(&self, line: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| matches_line(pattern, line))
    }
}

/// Whether `pattern` matches a line, either raw or as a terminal shows it: without control sequences and without text
/// that a carriage return has overwritten.
fn matches_line(pattern: &Regex, line: &[u8]) -> bool {
    static CONTROL_SEQUENCE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\x1b\[[0-9;:?]*[@-~]").expect("it is valid"));

    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let as_shown = || {
        let plain = CONTROL_SEQUENCE.replace_all(line, b"");
        pattern.is_match(plain.rsplit(|byte| *byte == b'\r').find(|part| !part.is_empty()).unwrap_or_default())
    };
    pattern.is_match(line) || ((line.contains(&b'\r') || line.contains(&0x1b)) && as_shown())
}

/// Applies a [`Filter`] to the batches of one attempt, in their order.
#[derive(Clone, Debug)]
pub struct LineMatcher {
    filter: Filter,
    /// For stdout and stderr: the line whose end has not come yet.
    unfinished: [Option<LogBatch>; 2],
    /// The sequence of the last entry that has passed.
    passed: u64,
}

impl LineMatcher {
    /// The first batch must begin at the start of a line.
    pub fn new(filter: Filter) -> Self {
        Self { filter, unfinished: [None, None], passed: 0 }
    }

    /// Prefilters a batch on the log's holder: returns, unchanged, the entries that may belong to a matching line. The
    /// node that serves the client then applies [`LineMatcher::lines`] to them.
    pub async fn candidates(&mut self, batch: LogBatch) -> Result<Vec<LogBatch>, Status> {
        self.search(|matcher| matcher.find_candidates(batch)).await
    }

    /// The matching lines. A line that came in pieces becomes one entry, with the sequence of its last piece.
    pub async fn lines(&mut self, batch: LogBatch) -> Result<Vec<LogBatch>, Status> {
        self.search(|matcher| matcher.find_lines(batch)).await
    }

    /// Flushes the matching unfinished lines at the end of the log. They are renumbered to follow all earlier results.
    pub async fn finish(&mut self) -> Result<Vec<LogBatch>, Status> {
        self.search(Self::find_unfinished).await
    }

    /// Runs `step`, on a thread of the budget if there is a pattern. Matching one line can take seconds.
    async fn search(
        &mut self,
        step: impl FnOnce(&mut Self) -> Vec<LogBatch> + Send + 'static,
    ) -> Result<Vec<LogBatch>, Status> {
        if self.filter.pattern.is_none() {
            return Ok(step(self));
        }

        let mut matcher = self.clone();
        let searching = Budget::Search.run(move || (step(&mut matcher), matcher));
        let found;
        (found, *self) = searching.await.map_err(error::unavailable)?;
        Ok(found)
    }

    fn find_candidates(&mut self, batch: LogBatch) -> Vec<LogBatch> {
        if self.filter.passes_all() {
            return vec![batch];
        }

        let passes = log_entries::entries(&batch).map(|entry| {
            if entry.kind == GAP || !self.filter.has_stream(entry.kind) {
                return entry.kind == GAP;
            }

            // A fragment of a line cannot be matched alone, so it always passes. Its text need not be kept, so an empty
            // batch in `unfinished` only records that the line continues.
            let is_unfinished = !entry.data.ends_with(b"\n");
            let unfinished = &mut self.unfinished[usize::from(entry.kind == STDERR)];
            let is_continuation = std::mem::replace(unfinished, is_unfinished.then(LogBatch::default)).is_some();
            is_continuation || is_unfinished || self.filter.matches(entry.data)
        });
        let passes: Vec<_> = passes.collect();
        select(&batch, &passes)
    }

    fn find_lines(&mut self, batch: LogBatch) -> Vec<LogBatch> {
        if self.filter.pattern.is_none() {
            return self.find_candidates(batch);
        }

        // `passes` has a flag for each entry that says whether it is sent as it is. `joined` collects the matching
        // lines that were assembled from fragments.
        let mut passes = Vec::with_capacity(batch.lens.len());
        let mut joined = Vec::new();
        for (at, entry) in log_entries::entries_with_times(&batch) {
            let unfinished = &mut self.unfinished[usize::from(entry.kind == STDERR)];
            let is_wanted = entry.kind != GAP && self.filter.has_stream(entry.kind);
            let is_whole = unfinished.is_none() && entry.data.ends_with(b"\n");
            passes.push(entry.kind == GAP || (is_wanted && is_whole && self.filter.matches(entry.data)));
            if !is_wanted || is_whole {
                continue;
            }

            // The entry is only a fragment of a line.
            let line = append_fragment(unfinished.take(), entry.data, at);
            let line = LogBatch {
                attempt: batch.attempt.clone(),
                first_sequence: entry.sequence,
                kinds: vec![entry.kind],
                ..line
            };

            if !line.data.ends_with(b"\n") && line.data.len() < MAX_LINE_BYTES {
                *unfinished = Some(line);
            } else if self.filter.matches(&line.data) {
                joined.push(line);
            }
        }

        let mut parts = select(&batch, &passes);
        parts.extend(joined);
        parts.sort_by_key(|part| part.first_sequence);
        self.passed = parts.last().map_or(self.passed, log_entries::last_sequence);
        parts
    }

    fn find_unfinished(&mut self) -> Vec<LogBatch> {
        let lines = std::mem::take(&mut self.unfinished).into_iter().flatten();
        let mut lines: Vec<_> = lines.filter(|line| !line.lens.is_empty() && self.filter.matches(&line.data)).collect();
        lines.sort_by_key(|line| line.first_sequence);

        for line in &mut lines {
            self.passed = line.first_sequence.max(self.passed + 1);
            line.first_sequence = self.passed;
        }
        self.passed = 0;
        lines
    }
}

/// Appends `fragment` to an unfinished line, or starts a new line at `time_ms`. Sets only the data, length and time.
fn append_fragment(line: Option<LogBatch>, fragment: &[u8], time_ms: i64) -> LogBatch {
    let (times_ms, earlier_data) = line.map_or((vec![time_ms], Bytes::new()), |line| (line.times_ms, line.data));
    let data = Bytes::from([&earlier_data[..], fragment].concat());
    let lens = vec![u32::try_from(data.len()).unwrap_or(u32::MAX)];
    LogBatch { lens, data, times_ms, ..LogBatch::default() }
}

/// Keeps the entries whose flag in `passes` is true. Returns one batch for each consecutive run of such entries.
fn select(batch: &LogBatch, passes: &[bool]) -> Vec<LogBatch> {
    let mut parts = Vec::new();
    let mut at = batch.first_sequence;
    for run in passes.chunk_by(|a, b| a == b) {
        let next = at + run.len() as u64;
        if run[0]
            && let Some(rest) = log_entries::from_sequence(batch.clone(), at)
        {
            let is_last = next > log_entries::last_sequence(&rest);
            parts.push(if is_last { rest } else { log_entries::before(rest, next) });
        }
        at = next;
    }
    parts
}

/// Keeps the last entries of those that have passed a filter.
#[derive(Debug, Default)]
pub struct TailBuffer {
    wanted: u64,
    entries: u64,
    bytes: usize,
    parts: VecDeque<LogBatch>,
}

impl TailBuffer {
    /// Keeps `wanted` entries, or fewer if they exceed 64 MiB.
    pub fn new(wanted: u64) -> Self {
        Self { wanted, ..Self::default() }
    }

    /// Adds newer entries.
    pub fn push(&mut self, mut part: LogBatch) {
        // Copy the data, or a single line would keep its whole read buffer alive.
        part.data = Bytes::copy_from_slice(&part.data);
        self.entries += part.lens.len() as u64;
        self.bytes += part.data.len() + BATCH_OVERHEAD_BYTES;
        self.parts.push_back(part);

        while let Some(oldest) = self.parts.front()
            && (self.entries - oldest.lens.len() as u64 >= self.wanted || self.bytes > MAX_TAIL_BYTES)
        {
            self.entries -= oldest.lens.len() as u64;
            self.bytes -= oldest.data.len() + BATCH_OVERHEAD_BYTES;
            self.parts.pop_front();
        }
    }

    pub fn take(mut self) -> impl Iterator<Item = LogBatch> {
        let extra = self.entries.saturating_sub(self.wanted);
        let oldest = self.parts.pop_front().and_then(|part| {
            let from = part.first_sequence + extra;
            log_entries::from_sequence(part, from)
        });
        oldest.into_iter().chain(self.parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hodei_test_support::batches::lines;

    fn told(parts: impl IntoIterator<Item = LogBatch>) -> Vec<(u64, String)> {
        parts.into_iter().map(|part| (part.first_sequence, String::from_utf8_lossy(&part.data).into_owned())).collect()
    }

    async fn line_matcher(grep: &str, stream: u32) -> LineMatcher {
        LineMatcher::new(Filter::new(grep, stream).await.unwrap())
    }

    #[tokio::test]
    async fn only_what_fits_passes_and_keeps_its_numbers() {
        let batch = lines(5, &["error 1\n", "fine\n", "error 2\n", "error 3\n"]);
        let parts = line_matcher("error [123]$", 0).await.lines(batch.clone()).await.unwrap();
        assert_eq!(told(parts.clone()), [(5, "error 1\n".into()), (7, "error 2\nerror 3\n".into())]);
        for (wanted, expected) in [(1, (8, "error 3\n")), (2, (7, "error 2\nerror 3\n"))] {
            let mut last = TailBuffer::new(wanted);
            parts.iter().cloned().for_each(|part| last.push(part));
            assert_eq!(told(last.take()), [(expected.0, expected.1.into())]);
        }
        assert_eq!(line_matcher("", 0).await.lines(batch.clone()).await.unwrap(), std::slice::from_ref(&batch));
        assert!(line_matcher("", 2).await.lines(batch).await.unwrap().is_empty(), "all of it is standard output");
        assert!(Filter::new("(", 0).await.unwrap_err().message().contains("regular expression"));
        assert!(Filter::new("", 3).await.is_err());
        for pattern in ["^error: disk$", r"\x1b\[31m"] {
            assert!(
                Filter::new(pattern, 0).await.unwrap().matches(b"\x1b[?2004l\r\x1b[31merror\x1b[0m: disk\r\n"),
                "{pattern}"
            );
        }
    }

    #[tokio::test]
    async fn a_pattern_sees_lines_however_they_are_cut_and_wherever_they_are_searched() {
        let pieces = ["a ... ", "ok\n", "fine\n", "b ", "... ", "FAILED\n", "c ... FAILED\n", "d FAIL", "ED"];
        let expected = [(6, "b ... FAILED\n".into()), (7, "c ... FAILED\n".into()), (9, "d FAILED".into())];
        for cut in 1..pieces.len() {
            let mut holder = line_matcher("^. .*FAILED$", 0).await;
            let mut reader = line_matcher("^. .*FAILED$", 0).await;
            let batches = [lines(1, &pieces[..cut]), lines(cut as u64 + 1, &pieces[cut..])];

            let mut found = Vec::new();
            for batch in batches {
                for candidate in holder.candidates(batch).await.unwrap() {
                    found.extend(reader.lines(candidate).await.unwrap());
                }
            }
            found.extend(reader.finish().await.unwrap());
            assert_eq!(told(found), expected, "cut after {cut}");
        }
    }

    #[tokio::test]
    async fn a_long_pattern_is_refused_before_it_is_parsed() {
        assert!(Filter::new(&"a".repeat(MAX_PATTERN_BYTES), 0).await.is_ok());

        let refusal = Filter::new(&"(".repeat(MAX_PATTERN_BYTES + 1), 0).await.unwrap_err();
        assert_eq!(refusal.message(), "grep: expected a pattern of at most 4 KiB");
    }

    #[tokio::test]
    async fn a_pattern_is_matched_on_another_thread() {
        let runtime_thread = std::thread::current().id();
        let step = move |_: &mut LineMatcher| {
            assert_ne!(std::thread::current().id(), runtime_thread);
            Vec::new()
        };
        line_matcher("a", 0).await.search(step).await.unwrap();
    }
}
