//! The format of an archived job: JSON lines in independent zstd frames, each with whole lines and a checksum.
//!
//! ```text
//! {"job":{"id":"0199…","state":"Succeeded",…},"outputs":"9a0b…"}
//! {"attempt":1,"timestamp":"2026-12-21T09:30:00.123Z","stream":"stdout","line":"hello","sequence":1}
//! {"attempt":1,"sequence":2,"lost":40}
//! {"attempt":1,"end":{"complete":true,"last_sequence":2,"lines":1,"bytes":6,"checksum":305419896}}
//! ```
//!
//! A line that is not UTF-8 also has its bytes in `hex`. The first frame is skippable, so `zstd` ignores it. It holds
//! the [`Header`], from which nodes read the job. Later releases may add fields.

use std::{borrow::Cow, io};

use bytes::Bytes;
use hodei_api_types::{
    json,
    log_entries::{self, Entry, GAP, STDERR, STDOUT},
};
use hodei_logs::tally::Tally;
use hodei_proto::v1::{self, LogBatch};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

const SKIPPABLE_MAGIC: [u8; 4] = 0x184d_2a50_u32.to_le_bytes();
/// The bytes of a skippable frame before its content.
pub const SKIPPABLE_HEADER_BYTES: usize = 8;
/// Decoding starts a new batch once the current batch reaches this [`weight`].
const MAX_BATCH_WEIGHT: usize = 256 << 10;
/// The approximate size of the JSON around a log line, in bytes.
const LINE_OVERHEAD: usize = 100;

#[derive(Clone, PartialEq, prost::Message)]
pub struct Header {
    #[prost(message, required, tag = "1")]
    pub job: v1::Job,
    /// The uploaded bundles that the job received.
    #[prost(message, repeated, tag = "2")]
    pub uploads: Vec<v1::Bundle>,
    /// `None` for an array, whose outputs are stored with its tasks.
    #[prost(message, optional, tag = "3")]
    pub outputs: Option<v1::Bundle>,
}

/// A part of a job's logs, with the number of its attempt.
#[derive(Clone, Debug, PartialEq)]
pub enum Item {
    Batch(u32, LogBatch),
    End(u32, End),
}

/// The JSON line that ends an attempt's log. Its counts and checksum cover only the archived lines, and are defined as
/// in `LogEnd`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Whether the archive has every line that the agent read.
    pub complete: bool,
    pub last_sequence: u64,
    pub lines: u64,
    pub bytes: u64,
    pub checksum: u32,
    /// The nodes that held the missing lines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<String>,
}

impl End {
    pub fn of(tally: &Tally, complete: bool, missing_nodes: Vec<String>) -> Self {
        let Tally { last_sequence, lines, bytes, checksum, .. } = *tally;
        Self { complete, last_sequence, lines, bytes, checksum, missing_nodes }
    }
}

#[derive(Serialize)]
struct JobLine<'a> {
    job: json::Job,
    #[serde(skip_serializing_if = "Option::is_none")]
    outputs: Option<&'a str>,
}

/// One JSON line of a record: a log entry, or the end of an attempt. An entry without `stream` stands for lost lines.
/// The record's [`JobLine`] also parses as a `Line`, with attempt 0.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Line<'a> {
    attempt: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<Stream>,
    #[serde(skip_serializing_if = "Option::is_none")]
    line: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<End>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Stream {
    Stdout,
    Stderr,
}

impl<'a> Line<'a> {
    fn of(attempt: u32, at_ms: i64, entry: Entry<'a>) -> Self {
        let line = Self { attempt, timestamp: json::time(at_ms), sequence: Some(entry.sequence), ..Self::default() };
        if entry.kind == GAP {
            return Self { lost: Some(entry.lost_lines()), ..line };
        }

        let whole = entry.data.strip_suffix(b"\n");
        let bytes = whole.unwrap_or(entry.data);
        let text = String::from_utf8_lossy(bytes);
        let digits = || bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
        let hex = matches!(text, Cow::Owned(_))
            .then(|| digits().filter_map(|digit| char::from_digit(digit.into(), 16)).collect());
        let stream = if entry.kind == STDERR { Stream::Stderr } else { Stream::Stdout };
        Self { stream: Some(stream), line: Some(text), partial: whole.is_none(), hex, ..line }
    }

    /// Converts the line back to a log entry: `(sequence, Unix milliseconds, kind, data)`. `None` if it is malformed.
    fn entry(self) -> Option<(u64, i64, u32, Vec<u8>)> {
        let at_ms = match &self.timestamp {
            Some(text) => {
                i64::try_from(OffsetDateTime::parse(text, &Rfc3339).ok()?.unix_timestamp_nanos() / 1_000_000).ok()?
            }
            None => 0,
        };

        let kind = match self.stream {
            Some(Stream::Stdout) => STDOUT,
            Some(Stream::Stderr) => STDERR,
            None => return Some((self.sequence?, at_ms, GAP, self.lost?.to_le_bytes().to_vec())),
        };

        let mut data = match self.hex {
            Some(hex) => {
                let byte = |at: usize| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
                (0..hex.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()?
            }
            None => self.line?.into_owned().into_bytes(),
        };
        if !self.partial {
            data.push(b'\n');
        }
        Some((self.sequence?, at_ms, kind, data))
    }
}

/// The approximate size of a batch as JSON.
pub fn weight(batch: &LogBatch) -> usize {
    batch.data.len() + batch.lens.len() * LINE_OVERHEAD
}

/// A frame that `zstd` ignores.
pub fn skippable(content: &[u8]) -> Vec<u8> {
    let len = u32::try_from(content.len()).expect("headers, indexes and small bundles are far below 4 GiB");
    [&SKIPPABLE_MAGIC[..], &len.to_le_bytes(), content].concat()
}

/// The content of a frame created by [`skippable`].
pub fn skippable_content(frame: &[u8]) -> io::Result<&[u8]> {
    let content = frame.get(SKIPPABLE_HEADER_BYTES..).filter(|_| frame.starts_with(&SKIPPABLE_MAGIC));
    content.ok_or_else(|| io::Error::other("it has an unknown format"))
}

fn compress(content: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = zstd::bulk::Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL)?;
    compressor.include_checksum(true)?;
    compressor.compress(content)
}

/// Encodes items as frames. Pass the header in the first call for a job. Blocks.
pub fn encode(header: Option<&Header>, items: &[Item]) -> io::Result<Bytes> {
    fn add(text: &mut Vec<u8>, line: &impl Serialize) -> io::Result<()> {
        serde_json::to_writer(&mut *text, line)?;
        text.push(b'\n');
        Ok(())
    }

    let mut frames = Vec::new();
    let mut text = Vec::new();
    if let Some(header) = header {
        frames = skippable(&compress(&header.encode_to_vec())?);
        let outputs = header.outputs.as_ref().map(|bundle| bundle.digest.as_str());
        add(&mut text, &JobLine { job: json::Job::from(&header.job), outputs })?;
    }

    for item in items {
        match item {
            Item::Batch(attempt, batch) => {
                for (at_ms, entry) in log_entries::entries_with_times(batch) {
                    add(&mut text, &Line::of(*attempt, at_ms, entry))?;
                }
            }
            Item::End(attempt, end) => {
                add(&mut text, &Line { attempt: *attempt, end: Some(end.clone()), ..Line::default() })?;
            }
        }
    }

    frames.extend(compress(&text)?);
    Ok(frames.into())
}

/// Reads the first frame of a job.
pub fn decode_header(frame: &[u8]) -> io::Result<Header> {
    Header::decode(&zstd::decode_all(skippable_content(frame)?)?[..]).map_err(io::Error::other)
}

/// Decodes any frame after the header, and groups consecutive log entries into batches. Skips the [`JobLine`], which
/// parses as attempt 0. Blocking.
pub fn decode(frame: &[u8]) -> io::Result<Vec<Item>> {
    let text = zstd::decode_all(frame)?;
    let mut items = Vec::new();
    let mut open = OpenBatch::default();
    for line in serde_json::Deserializer::from_slice(&text).into_iter::<Line<'_>>() {
        let mut line = line?;
        let attempt = line.attempt;
        if let Some(end) = line.end.take() {
            items.extend(open.close());
            items.push(Item::End(attempt, end));
        } else if attempt > 0 {
            let (sequence, at_ms, kind, data) = line.entry().ok_or_else(|| io::Error::other("a line is malformed"))?;
            if !open.accepts(attempt, sequence) {
                items.extend(open.close());
                open.attempt = attempt;
                open.batch.first_sequence = sequence;
            }

            open.batch.kinds.push(kind);
            open.batch.lens.push(u32::try_from(data.len()).map_err(io::Error::other)?);
            open.batch.times_ms.push(at_ms - open.last_ms);
            open.last_ms = at_ms;
            open.data.extend(data);
        }
    }

    items.extend(open.close());
    Ok(items)
}

/// Collects consecutive decoded entries into a batch.
#[derive(Default)]
struct OpenBatch {
    attempt: u32,
    batch: LogBatch,
    data: Vec<u8>,
    last_ms: i64,
}

impl OpenBatch {
    fn accepts(&self, attempt: u32, sequence: u64) -> bool {
        let is_next = sequence.checked_sub(self.batch.first_sequence) == Some(self.batch.lens.len() as u64);
        attempt == self.attempt && is_next && weight(&self.batch) + self.data.len() < MAX_BATCH_WEIGHT
    }

    fn close(&mut self) -> Option<Item> {
        let Self { attempt, batch, data, .. } = std::mem::take(self);
        (!batch.lens.is_empty()).then(|| Item::Batch(attempt, LogBatch { data: data.into(), ..batch }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_json_lines_and_keeps_every_byte() {
        let output = LogBatch {
            first_sequence: 1,
            lens: vec![3, 3, 1],
            kinds: vec![STDOUT, STDERR, STDOUT],
            data: Bytes::from_static(b"hi\n\xff\0\n."),
            times_ms: vec![1_700_000_000_123, 0, -3],
            attempt: None,
        };
        let end = End { complete: true, last_sequence: 9, lines: 3, bytes: 7, checksum: 5, missing_nodes: Vec::new() };
        let items = [Item::Batch(2, output), Item::Batch(2, log_entries::gap(4, 10, 0)), Item::End(2, end)];
        let header = Header { job: v1::Job { id: "7".into(), ..v1::Job::default() }, ..Header::default() };
        let frames = encode(Some(&header), &items).unwrap();
        let text = String::from_utf8(zstd::decode_all(&frames[..]).unwrap()).unwrap();
        let lines: Vec<_> = text.lines().collect();
        assert!(lines[0].starts_with(r#"{"job":{"id":"7","#), "{text}");
        let expected = [
            r#"{"attempt":2,"timestamp":"2023-11-14T22:13:20.123Z","stream":"stdout","line":"hi","sequence":1}"#,
            r#"{"attempt":2,"timestamp":"2023-11-14T22:13:20.123Z","stream":"stderr","line":"�\u0000","sequence":2,"hex":"ff00"}"#,
            r#"{"attempt":2,"timestamp":"2023-11-14T22:13:20.12Z","stream":"stdout","line":".","sequence":3,"partial":true}"#,
            r#"{"attempt":2,"sequence":9,"lost":6}"#,
            r#"{"attempt":2,"end":{"complete":true,"last_sequence":9,"lines":3,"bytes":7,"checksum":5}}"#,
        ];
        assert_eq!(lines[1..], expected);
        let (first, second) = frames.split_at(zstd::zstd_safe::find_frame_compressed_size(&frames).unwrap());
        assert_eq!((decode_header(first).unwrap(), decode(second).unwrap()), (header, items.to_vec()));
    }
}
