//! Finds where the last lines of a log begin.
//!
//! Most entries are one line each. A prompt and what follows it, or a very long line, take several entries. If a log
//! has such entries, its newest entries are read back until there are enough lines.

use std::io;

use hodei_api_types::log_entries::{self, GAP, STDERR};

use super::file::LogFile;

/// Bytes to read at once.
const READ_CHUNK_BYTES: usize = 256 << 10;

/// The sequence at which the last `lines` lines of both streams start, or 1 if the log has fewer lines. Blocking.
pub fn start_sequence(file: &LogFile, lines: u64) -> io::Result<u64> {
    let tally = file.progress().tally;
    let mut lookback = lines;
    loop {
        let from = (tally.last_sequence + 1).saturating_sub(lookback).max(1);
        if tally.continued == 0 {
            return Ok(from);
        }

        let line_starts = line_starts(file, from, tally.last_sequence)?;
        if let Some(at) = u64::try_from(line_starts.len()).unwrap_or(u64::MAX).checked_sub(lines) {
            return Ok(line_starts[usize::try_from(at).unwrap_or_default()]);
        }
        if from == 1 {
            return Ok(1);
        }
        lookback = lookback.saturating_mul(2);
    }
}

/// The sequences from `from` on at which a line begins. The first entry of each stream may continue a line from before
/// `from`, so it does not count unless `from` is 1.
fn line_starts(file: &LogFile, from: u64, to: u64) -> io::Result<Vec<u64>> {
    let mut line_starts = Vec::new();
    let mut unfinished = [from > 1; 2];
    let mut next = from;
    let mut offset = file.seek(from)?;

    while next <= to {
        let (batches, after) = file.read(offset, READ_CHUNK_BYTES)?;
        if batches.is_empty() {
            break;
        }
        offset = after;

        for entry in batches.iter().flat_map(log_entries::entries).filter(|entry| entry.sequence >= from) {
            next = entry.sequence + 1;
            if entry.kind == GAP {
                unfinished = [false; 2];
                line_starts.push(entry.sequence);
                continue;
            }
            let unfinished = &mut unfinished[usize::from(entry.kind == STDERR)];
            if !*unfinished {
                line_starts.push(entry.sequence);
            }
            *unfinished = !entry.data.ends_with(b"\n");
        }
    }
    Ok(line_starts)
}

#[cfg(test)]
mod tests {
    use hodei_state::ids::JobId;

    use super::{
        super::{file::LogFileKind, frame::LogKey},
        *,
    };
    use hodei_test_support::batches::lines;

    #[test]
    fn pieces_of_a_line_are_one_line() {
        let dir = tempfile::tempdir().unwrap();
        let log = |texts: &[&str]| {
            let key = LogKey { job: JobId(1), attempt: 1 };
            let path = dir.path().join(texts.len().to_string());
            let file = LogFile::open(&path, key, LogFileKind::Copy).unwrap();
            assert!(file.append(lines(1, texts), 0, &mut Vec::new()));
            file
        };
        let whole = log(&["a\n", "b\n", "c\n"]);
        assert_eq!([1, 2, 3, 9].map(|lines| start_sequence(&whole, lines).unwrap()), [3, 2, 1, 1]);
        // a, a prompt with its answer in three pieces, c, and an unfinished line in two.
        let pieces = log(&["a\n", "b", "b", "b\n", "c\n", "d", "d"]);
        assert_eq!([1, 2, 3, 4, 9].map(|lines| start_sequence(&pieces, lines).unwrap()), [6, 5, 2, 1, 1]);
    }
}
