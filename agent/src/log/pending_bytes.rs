//! Counts the bytes that wait for an acknowledgement, with little memory.

use std::collections::VecDeque;

/// A record that is smaller than this is merged with the next one.
const MIN_RECORD_BYTES: u64 = 64 << 10;

/// Bytes that wait for an acknowledgement. Only whole records are removed, so the total may be too high, but never too
/// low.
#[derive(Debug, Default)]
pub struct PendingBytes {
    /// The last sequence and the number of bytes of each record.
    records: VecDeque<(u64, u64)>,
    total: u64,
}

impl PendingBytes {
    /// Adds `bytes` for the entries up to `last`.
    pub fn add(&mut self, last: u64, bytes: u64) {
        self.total += bytes;
        match self.records.back_mut() {
            Some((end, weight)) if *weight < MIN_RECORD_BYTES => {
                *end = last;
                *weight += bytes;
            }
            _ => self.records.push_back((last, bytes)),
        }
    }

    /// Removes the records that end at or before `sequence`.
    pub fn acknowledge(&mut self, sequence: u64) {
        while let Some((_, bytes)) = self.records.pop_front_if(|(last, _)| *last <= sequence) {
            self.total -= bytes;
        }
    }

    /// How many bytes wait for an acknowledgement.
    pub fn total(&self) -> u64 {
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_released_in_whole_records_and_never_too_early() {
        let mut pending = PendingBytes::default();
        pending.add(10, MIN_RECORD_BYTES);
        pending.add(11, 100);
        pending.add(12, 100);
        pending.acknowledge(9);
        assert_eq!(pending.total(), MIN_RECORD_BYTES + 200);
        pending.acknowledge(11);
        assert_eq!(pending.total(), 200);
        pending.acknowledge(12);
        assert_eq!(pending.total(), 0);
    }
}
