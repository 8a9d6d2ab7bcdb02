//! Lines of output as the API shows them.

use hodei_objects::{
    json,
    log_entries::{Entry, GAP, STDERR},
};
use serde::Serialize;
use utoipa::ToSchema;

/// A line of output.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Line {
    /// When the agent read it.
    pub timestamp: Option<String>,
    /// `stdout` or `stderr`.
    pub stream: &'static str,
    /// The text without its line break. Bytes that are not UTF-8 are replaced.
    pub line: String,
    /// Its number in the attempt's log, from 1, counted over both streams.
    pub sequence: u64,
    /// Present and true if the line goes on in the next one of its stream.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
}

/// Lines that were lost.
#[derive(Clone, Copy, Debug, Serialize, PartialEq, Eq, ToSchema)]
pub struct Gap {
    /// The number of the gap in the attempt's log.
    pub sequence: u64,
    /// How many lines; null: nobody knows.
    pub lost: Option<u64>,
}

/// An entry of a log.
pub enum LogItem {
    /// A line.
    Line(Line),
    /// A gap.
    Gap(Gap),
}

/// An entry as the API shows it.
#[must_use]
pub fn shown(at: i64, entry: Entry<'_>) -> LogItem {
    if entry.kind == GAP {
        return LogItem::Gap(Gap { sequence: entry.sequence, lost: Some(entry.lost()).filter(|&lost| lost > 0) });
    }
    let whole = entry.data.strip_suffix(b"\n");
    LogItem::Line(Line {
        timestamp: json::time(at),
        stream: if entry.kind == STDERR { "stderr" } else { "stdout" },
        line: String::from_utf8_lossy(whole.unwrap_or(entry.data)).into_owned(),
        sequence: entry.sequence,
        partial: whole.is_none(),
    })
}
