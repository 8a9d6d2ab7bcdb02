//! Lines of output as the API shows them.

use hodei_api_types::{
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
    /// Present and true if the line continues in the next entry of the same stream.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
}

/// Lines that were lost.
#[derive(Clone, Copy, Debug, Serialize, PartialEq, Eq, ToSchema)]
pub struct Gap {
    /// The number of the gap in the attempt's log.
    pub sequence: u64,
    /// The number of lost lines; null if unknown.
    pub lost: Option<u64>,
}

/// An entry of a log.
pub enum LogItem {
    Line(Line),
    Gap(Gap),
}

/// Converts a log entry that was read at the time `at`, in Unix milliseconds.
pub fn log_item(at: i64, entry: Entry<'_>) -> LogItem {
    if entry.kind == GAP {
        return LogItem::Gap(Gap { sequence: entry.sequence, lost: Some(entry.lost_lines()).filter(|&lost| lost > 0) });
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

/// Finds the partial lines that a terminal would no longer show, because later text overwrites them after a carriage
/// return. A progress bar produces two such lines a second. The dashboard applies the same rule to live output, in
/// `node/dashboard/page/log/redraws.js`.
#[derive(Debug, Default)]
pub struct Redraws {
    /// The current unterminated line of stdout (index 0) and of stderr (index 1).
    unfinished: [UnfinishedLine; 2],
}

#[derive(Debug, Default)]
struct UnfinishedLine {
    /// The sequence numbers of the entries that are still visible.
    pieces: Vec<u64>,
    ends_with_return: bool,
}

impl Redraws {
    /// Records the next log entry, and returns the sequence numbers of the entries that it overwrites. If the entry
    /// only adds a line ending to an unfinished line, it has nothing to show, and its own number is returned.
    pub fn hidden_by(&mut self, entry: &Entry<'_>) -> Vec<u64> {
        let UnfinishedLine { pieces, ends_with_return } = &mut self.unfinished[usize::from(entry.kind == STDERR)];
        let is_text = |byte: &u8| !matches!(byte, b'\r' | b'\n');

        let mut hidden = Vec::new();
        if pieces.is_empty() || entry.data.iter().any(is_text) {
            let has_text_after_return = || entry.data.windows(2).any(|pair| pair[0] == b'\r' && is_text(&pair[1]));
            if !pieces.is_empty() && (*ends_with_return || has_text_after_return()) {
                hidden.append(pieces);
            }
            pieces.push(entry.sequence);
        } else {
            hidden.push(entry.sequence);
        }

        *ends_with_return = entry.data.ends_with(b"\r");
        if entry.data.ends_with(b"\n") {
            pieces.clear();
        }
        hidden
    }
}

#[cfg(test)]
mod tests {
    use hodei_api_types::log_entries::STDOUT;

    use super::*;

    /// The pieces that show. Those with a `!` are of stderr.
    fn log_item<'a>(pieces: &[&'a str]) -> Vec<&'a str> {
        let mut redraws = Redraws::default();
        let mut hidden = Vec::new();
        for (sequence, piece) in (1..).zip(pieces) {
            let kind = if piece.contains('!') { STDERR } else { STDOUT };
            hidden.extend(redraws.hidden_by(&Entry { sequence, kind, data: piece.as_bytes() }));
        }
        (1..).zip(pieces).filter(|(sequence, _)| !hidden.contains(sequence)).map(|(_, piece)| *piece).collect()
    }

    #[test]
    fn a_piece_hides_those_of_its_line_that_it_draws_over() {
        assert_eq!(log_item(&["\r1\r2", "\r3", "\r4\n", "\r1", "\r2"]), ["\r4\n", "\r2"]);
        assert_eq!(log_item(&["1\r", "2", "\r", "3\r", "\n", "\n"]), ["3\r", "\n"]);
        assert_eq!(log_item(&["\r1", "0", "%\r20%"]), ["%\r20%"]);
        assert_eq!(log_item(&["\r1!", "loss\n", "\r2!", "\rloss\n"]), ["loss\n", "\r2!", "\rloss\n"]);
        let kept = ["one\r\n", "\r\n", "testing", "...", " ok\r\n", "\rtwo\r\n"];
        assert_eq!(log_item(&kept), kept);
    }
}
