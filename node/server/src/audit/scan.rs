//! Reads the files of this node for a page of `hodei-node audit`.
//!
//! A file is not sorted: a line has the time of its request but is written after the response, and clocks can go back.
//! So a scan reads whole days and keeps the earliest lines. It stops after the day that fills the page or uses up
//! [`SCAN_BUDGET_BYTES`].

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read as _},
    path::{Path, PathBuf},
};

use hodei_api_types::jobfile::Instant;
use hodei_proto::v1::{AuditCursor, AuditLine, ScanAuditRequest, ScanAuditResponse, ScannedAuditLine};
use hodei_state::ids::NodeId;
use prost::Message as _;
use uuid::Uuid;

use super::line::JsonLine;
use crate::size;

/// A scan opens no further file once it has read this many bytes.
const SCAN_BUDGET_BYTES: u64 = 32 << 20;
/// A line with more bytes than this is treated as corrupt.
const MAX_LINE_BYTES: u64 = 64 << 10;
const DAY_MS: i64 = 86_400_000;

/// The position of a line in the merged log of all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    pub at_ms: i64,
    pub node: NodeId,
    pub offset: u64,
}

impl Cursor {
    /// The cursor before all lines with this timestamp.
    pub fn at(at_ms: i64) -> Self {
        Self { at_ms, ..Self::default() }
    }
}

impl From<AuditCursor> for Cursor {
    fn from(AuditCursor { at_ms, node, offset }: AuditCursor) -> Self {
        Self { at_ms, node, offset }
    }
}

impl From<Cursor> for AuditCursor {
    fn from(Cursor { at_ms, node, offset }: Cursor) -> Self {
        Self { at_ms, node, offset }
    }
}

/// The earliest lines in a range of the log.
#[derive(Debug, Default)]
pub struct Excerpt {
    pub lines: BTreeMap<Cursor, AuditLine>,
    /// Where the next page starts: `lines` has all matches before this cursor. `None` if no matches follow.
    pub next: Option<Cursor>,
}

impl Excerpt {
    /// Merges in the lines of another node, and truncates the result to the range that both sides cover completely.
    pub fn merge(&mut self, ScanAuditResponse { lines, next }: ScanAuditResponse) {
        self.lines.extend(lines.into_iter().filter_map(|scanned| Some((scanned.cursor?.into(), scanned.line?))));
        if let Some(next) = self.next.into_iter().chain(next.map(Cursor::from)).min() {
            self.end_at(next);
        }
    }

    /// Keeps at most `limit` lines, and no more than fit in a message.
    pub fn truncate(&mut self, limit: usize) {
        /// The encoded size of a line's cursor, plus protobuf tags and lengths.
        const OVERHEAD: usize = 64;

        let mut bytes = 0;
        let first_excess = self.lines.iter().enumerate().find(|(count, (_, line))| {
            bytes += line.encoded_len() + OVERHEAD;
            *count == limit || bytes > size::MAX_ITEM_BYTES
        });
        if let Some((_, (&cursor, _))) = first_excess {
            self.end_at(cursor);
        }
    }

    fn end_at(&mut self, next: Cursor) {
        self.lines.split_off(&next);
        self.next = Some(next);
    }
}

impl From<Excerpt> for ScanAuditResponse {
    fn from(Excerpt { lines, next }: Excerpt) -> Self {
        let scanned =
            |(cursor, line): (Cursor, AuditLine)| ScannedAuditLine { cursor: Some(cursor.into()), line: Some(line) };
        Self { lines: lines.into_iter().map(scanned).collect(), next: next.map(Into::into) }
    }
}

/// The earliest lines in `directory` that match the request. Blocks.
pub fn scan(directory: &Path, node: NodeId, request: &ScanAuditRequest) -> io::Result<Excerpt> {
    scan_within(directory, node, request, SCAN_BUDGET_BYTES)
}

fn scan_within(directory: &Path, node: NodeId, request: &ScanAuditRequest, budget: u64) -> io::Result<Excerpt> {
    let start = Cursor::from(request.start.unwrap_or_default());
    let mut scan = Scan { node, request, start, excerpt: Excerpt::default() };
    let mut bytes = 0;

    for (day, path) in days(directory)? {
        if day + DAY_MS <= start.at_ms {
            continue;
        }
        if day >= request.until_ms || scan.excerpt.next.is_some() {
            break;
        }
        if bytes >= budget {
            scan.excerpt.next = Some(Cursor::at(day));
            break;
        }

        bytes +=
            scan.read(&path).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    }

    scan.excerpt.truncate(request.limit as usize);
    Ok(scan.excerpt)
}

/// The audit files in `directory`, keyed by the start of their day in Unix milliseconds.
fn days(directory: &Path) -> io::Result<BTreeMap<i64, PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };

    let mut days = BTreeMap::new();
    for entry in entries {
        let path = entry?.path();
        let date = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".jsonl"));
        if let Some(Instant(day)) = date.and_then(|date| format!("{date}T00:00:00Z").parse().ok()) {
            days.insert(day, path);
        }
    }
    Ok(days)
}

struct Scan<'a> {
    node: NodeId,
    request: &'a ScanAuditRequest,
    start: Cursor,
    excerpt: Excerpt,
}

impl Scan<'_> {
    /// Scans a file and returns its length.
    fn read(&mut self, path: &Path) -> io::Result<u64> {
        let mut file = match File::open(path) {
            // The writer has just removed this expired file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            file => BufReader::new(file?),
        };

        let mut text = Vec::new();
        let mut offset = 0;
        while file.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut text)? > 0 {
            self.consider(&text, offset);
            offset += text.len() as u64;
            text.clear();
        }
        Ok(offset)
    }

    /// Adds a line to the page if it matches. Skips lines torn by a crash or a full disk.
    fn consider(&mut self, text: &[u8], offset: u64) {
        // Check the timestamp first, to parse only lines that could be on the page.
        let Some(at_ms) = time_of(text) else { return };
        let cursor = Cursor { at_ms, node: self.node, offset };
        let is_out_of_range = cursor < self.start || at_ms >= self.request.until_ms;
        if is_out_of_range || self.excerpt.next.is_some_and(|next| cursor >= next) {
            return;
        }

        let Ok(line) = serde_json::from_slice::<JsonLine>(text) else { return };
        let line = line.into_proto(at_ms);
        let ScanAuditRequest { on, who, limit, .. } = self.request;
        let matches_object = on.is_empty() || on.iter().any(|wanted| refers_to(&line.on, wanted));
        let matches_caller = || who.is_empty() || refers_to(&line.who, who) || refers_to(&line.by, who);
        if matches_object && matches_caller() {
            self.excerpt.lines.insert(cursor, line);
            if self.excerpt.lines.len() > *limit as usize {
                self.excerpt.next = self.excerpt.lines.pop_last().map(|(cursor, _)| cursor);
            }
        }
    }
}

/// Parses only the timestamp, which is the first field of a line.
fn time_of(text: &[u8]) -> Option<i64> {
    let at = text.strip_prefix(br#"{"at":""#)?.split(|byte| *byte == b'"').next()?;
    str::from_utf8(at).ok()?.parse().ok().map(|Instant(at_ms)| at_ms)
}

/// Whether a field of an audit line refers to `wanted`, which is a name, an id or the end of an id. The field begins
/// with its object, as in `ID on HOST: make`, `ID[7]` and `user/ID`. The form `OLD, as NEW` refers to both objects.
fn refers_to(field: &str, wanted: &str) -> bool {
    field.split(super::object::CREATED_AS).any(|part| begins_with(part, wanted))
}

fn begins_with(field: &str, wanted: &str) -> bool {
    let word = field.split([' ', ',']).next().unwrap_or_default();
    let object = word.split('[').next().unwrap_or_default();
    let id = || Uuid::try_parse(object.rsplit(['/', ':']).next()?).ok();
    [field, word, object].contains(&wanted)
        || id().zip(hex_digits(wanted)).is_some_and(|(id, digits)| id.simple().to_string().ends_with(&digits))
}

/// Normalizes an id, or a suffix of at least four digits, to lowercase hex without hyphens.
pub fn hex_digits(text: &str) -> Option<String> {
    let digits = text.replace('-', "").to_ascii_lowercase();
    ((4..=32).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(digits)
}

#[cfg(test)]
mod tests;
