//! Records how much of an attempt's output has been captured. The record is in memory that the watchdog keeps, so
//! that the next agent process can continue exactly there.
//!
//! The record is written after each append to the spool, and before the new entries are published. If the spool has
//! more entries than the record says, the next process cuts them off and reads their bytes from the buffers again (see
//! [`super::stream_buffer`]).

use std::{fs::File, io, os::unix::fs::FileExt as _};

use hodei_proto::v1::LogEnd;
use serde::{Deserialize, Serialize};

use super::LogTotals;

const LEN: usize = 72;
/// The length of a record from version 0.1.0, which lacks the last 8 bytes: the `unfinished` flags.
const OLD_LEN: usize = 64;

/// How much of an attempt's output has been captured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The newest entry in the spool.
    pub last_sequence: u64,
    pub lines: u64,
    /// The number of dropped lines that gap records report.
    pub dropped: u64,
    /// The number of bytes of output in the spool.
    pub bytes: u64,
    pub checksum: u32,
    /// The number of dropped lines that have no gap record yet.
    #[serde(rename = "owed")]
    pub unreported_drops: u64,
    /// How many bytes of stdout and of stderr are in the spool or were dropped.
    #[serde(rename = "taken")]
    pub consumed: [u64; 2],
    /// Whether the captured stdout and stderr end in the middle of a line.
    #[serde(default)]
    pub unfinished: [bool; 2],
}

impl Progress {
    pub fn totals(&self) -> LogTotals {
        let Self { last_sequence, lines, dropped, bytes, checksum, unfinished, .. } = *self;
        LogTotals { end: LogEnd { last_sequence, lines, dropped, bytes, checksum }, unfinished }
    }

    pub fn of(totals: &LogTotals, unreported_drops: u64, consumed: [u64; 2]) -> Self {
        let LogEnd { last_sequence, lines, dropped, bytes, checksum } = totals.end;
        Self {
            last_sequence,
            lines,
            dropped,
            bytes,
            checksum,
            unreported_drops,
            consumed,
            unfinished: totals.unfinished,
        }
    }

    /// Replaces the record in the file. A single small write to an in-memory file is atomic.
    pub fn write(&self, file: &File) -> io::Result<()> {
        let [out, err] = self.consumed;
        let unfinished = u64::from(self.unfinished[0]) | u64::from(self.unfinished[1]) << 1;
        let checksum = u64::from(self.checksum);
        let words = [
            self.last_sequence,
            self.lines,
            self.dropped,
            self.bytes,
            checksum,
            self.unreported_drops,
            out,
            err,
            unfinished,
        ];
        let bytes: Vec<u8> = words.into_iter().flat_map(u64::to_le_bytes).collect();
        file.write_all_at(&bytes, 0)
    }

    /// Reads the record in the file. If there is none yet, the capture is at its beginning.
    pub fn read(file: &File) -> io::Result<Self> {
        let mut bytes = [0; LEN];
        let written = usize::try_from(file.metadata()?.len()).unwrap_or(LEN).min(LEN);
        if written < OLD_LEN {
            return Ok(Self::default());
        }
        file.read_exact_at(&mut bytes[..written], 0)?;

        let mut words = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let mut next = || words.next().unwrap_or_default();
        let mut progress = Self {
            last_sequence: next(),
            lines: next(),
            dropped: next(),
            bytes: next(),
            checksum: u32::try_from(next()).unwrap_or_default(),
            unreported_drops: next(),
            consumed: [next(), next()],
            unfinished: [false; 2],
        };

        let flags = next();
        progress.unfinished = [flags & 1 != 0, flags & 2 != 0];
        Ok(progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_and_an_empty_file_means_the_beginning() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(Progress::read(&file).unwrap(), Progress::default());
        let end = LogEnd { last_sequence: 7, lines: 6, dropped: 5, bytes: 4, checksum: u32::MAX };
        let totals = LogTotals { end, unfinished: [false, true] };
        let progress = Progress::of(&totals, 3, [2, 1]);
        progress.write(&file).unwrap();
        assert_eq!(Progress::read(&file).unwrap(), progress);
        assert_eq!(progress.totals(), totals);
        file.set_len(OLD_LEN as u64).unwrap();
        assert_eq!(Progress::read(&file).unwrap(), Progress { unfinished: [false; 2], ..progress });
    }
}
