//! Batches of output for tests.

use bytes::Bytes;
use hodei_proto::v1::LogBatch;

/// A batch of lines on standard output, each stamped 10 ms after the one before.
pub fn lines(first_sequence: u64, lines: &[&str]) -> LogBatch {
    LogBatch {
        attempt: None,
        first_sequence,
        lens: lines.iter().map(|line| u32::try_from(line.len()).unwrap()).collect(),
        kinds: vec![1; lines.len()],
        data: Bytes::from(lines.concat()),
        times_ms: (0..lines.len()).map(|at| if at == 0 { 1_000 } else { 10 }).collect(),
    }
}
