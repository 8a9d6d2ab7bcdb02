//! The samples that a node keeps in memory: one each 10 seconds for an hour, and one each minute for a day.
//!
//! Most values do not change between two samples. So a [`Frame`] stores only the changes, and [`Ring::replay`] applies
//! the frames in order to a set of base values. When the oldest frame is dropped, its changes are merged into the base.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use super::series::{Series, samples};

/// The time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two samples of the last day.
const COARSE_SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of series, including those that are no longer exported.
const MAX_SERIES: usize = 2_000;
/// Size limits for the frames of the last hour and of the last day. Names and values need up to 2 MiB more, which
/// makes 8 MiB in total.
const MAX_FINE_BYTES: usize = 2 << 20;
const MAX_COARSE_BYTES: usize = 4 << 20;
/// If the wall clock is set back by this much or more, the stored samples are dropped.
const CLOCK_SETBACK_THRESHOLD_MS: i64 = 60_000;

/// The newest value of a series. It is kept when the series is no longer exported, so that counters continue from it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Value {
    pub number: f64,
    /// Whether the series was exported.
    pub is_present: bool,
}

pub struct History {
    names: Vec<Series>,
    indexes: HashMap<String, usize>,
    fine: Ring,
    coarse: Ring,
}

impl Default for History {
    fn default() -> Self {
        Self {
            names: Vec::new(),
            indexes: HashMap::new(),
            fine: Ring::new(Duration::from_secs(3_600), SAMPLE_INTERVAL, MAX_FINE_BYTES),
            coarse: Ring::new(Duration::from_secs(86_400), COARSE_SAMPLE_INTERVAL, MAX_COARSE_BYTES),
        }
    }
}

impl History {
    /// Adds the samples in `text`, which is in Prometheus' text format.
    pub fn add(&mut self, at_ms: i64, text: &str) {
        let mut values = vec![None; self.names.len()];
        for (series, value) in samples(text) {
            let number = match self.indexes.get(series) {
                Some(&number) => number,
                None if self.names.len() < MAX_SERIES => {
                    self.names.push(Series::parse(series));
                    self.indexes.insert(series.to_owned(), self.names.len() - 1);
                    values.push(None);
                    self.names.len() - 1
                }
                None => continue,
            };
            values[number] = Some(value);
        }

        self.fine.add(at_ms, &values);
        let due =
            self.coarse.newest().is_none_or(|newest| at_ms >= newest + ms(COARSE_SAMPLE_INTERVAL) || at_ms < newest);
        if due {
            self.coarse.add(at_ms, &values);
        }
    }

    /// All series, in the same order as the values in [`History::replay`].
    pub fn series(&self) -> &[Series] {
        &self.names
    }

    /// Calls `visit` with the time and values of each sample, oldest first. The first call has the base values and no
    /// time.
    pub fn replay(&self, mut visit: impl FnMut(Option<i64>, &[Value])) {
        let fine_start_ms = self.fine.frames.front().map_or(i64::MAX, |frame| frame.at_ms);
        self.coarse.replay(|at, values| {
            if at.is_none_or(|at| at < fine_start_ms) {
                visit(at, values);
            }
        });
        self.fine.replay(|at, values| {
            if at.is_some() {
                visit(at, values);
            }
        });
    }
}

/// The changes since the previous frame.
struct Frame {
    at_ms: i64,
    changes: Box<[u8]>,
}

struct Ring {
    max_frames: usize,
    max_bytes: usize,
    bytes: usize,
    frames: VecDeque<Frame>,
    /// The values before the first frame.
    base: Vec<Value>,
    /// The values after the last frame.
    latest: Vec<Value>,
}

impl Ring {
    fn new(span: Duration, step: Duration, max_bytes: usize) -> Self {
        let max_frames = usize::try_from(span.as_secs() / step.as_secs()).unwrap_or(usize::MAX);
        Self { max_frames, max_bytes, bytes: 0, frames: VecDeque::new(), base: Vec::new(), latest: Vec::new() }
    }

    fn newest(&self) -> Option<i64> {
        self.frames.back().map(|frame| frame.at_ms)
    }

    /// Appends a sample. `values` has one item for each series, which is `None` if the series is not exported now.
    fn add(&mut self, at_ms: i64, values: &[Option<f64>]) {
        // Keep the frames in order if the clock goes back: start over after a large step, otherwise skip the sample.
        match self.newest() {
            Some(newest) if at_ms <= newest - CLOCK_SETBACK_THRESHOLD_MS => {
                self.frames.clear();
                self.bytes = 0;
                self.base = self.latest.clone();
            }
            Some(newest) if at_ms <= newest => return,
            _ => {}
        }

        // Encode only the series that have changed, each with the number of unchanged series before it.
        self.latest.resize(values.len(), Value::default());
        let mut changes = Vec::new();
        let mut skipped = 0;
        for (old, sampled) in self.latest.iter_mut().zip(values) {
            let new = Value { number: sampled.unwrap_or(old.number), is_present: sampled.is_some() };
            if *old == new {
                skipped += 1;
            } else {
                write(&mut changes, skipped, *old, new);
                *old = new;
                skipped = 0;
            }
        }

        self.bytes += size_of::<Frame>() + changes.len();
        self.frames.push_back(Frame { at_ms, changes: changes.into() });

        // Evict the oldest frames by merging them into the base values.
        while self.frames.len() > self.max_frames || self.bytes > self.max_bytes {
            let Some(oldest) = self.frames.pop_front() else { break };
            self.bytes -= size_of::<Frame>() + oldest.changes.len();
            apply(&oldest.changes, &mut self.base);
        }
    }

    fn replay(&self, mut visit: impl FnMut(Option<i64>, &[Value])) {
        let mut values = self.base.clone();
        values.resize(self.latest.len(), Value::default());
        visit(None, &values);
        for frame in &self.frames {
            apply(&frame.changes, &mut values);
            visit(Some(frame.at_ms), &values);
        }
    }
}

/// Tag of a change: the series is no longer exported.
const TAG_GONE: u64 = 0;
/// Tag of a change: the difference from the previous value follows, as a varint.
const TAG_DELTA: u64 = 1;
/// Tag of a change: the new value follows, as an `f64`.
const TAG_FLOAT: u64 = 2;
/// Whole numbers up to this size are exact as `f64`.
const MAX_EXACT_INTEGER: f64 = 9e15;

/// Encodes a change: a varint with the number of skipped series and the tag in its low two bits, then the value.
fn write(out: &mut Vec<u8>, skipped: u64, old: Value, new: Value) {
    let is_whole = |number: f64| number.fract() == 0.0 && number.abs() < MAX_EXACT_INTEGER;
    if !new.is_present {
        write_varint(out, (skipped << 2) | TAG_GONE);
    } else if is_whole(old.number) && is_whole(new.number) {
        let difference = new.number as i64 - old.number as i64;
        write_varint(out, (skipped << 2) | TAG_DELTA);
        // Zigzag encoding keeps small negative differences short.
        write_varint(out, ((difference << 1) ^ (difference >> 63)).cast_unsigned());
    } else {
        write_varint(out, (skipped << 2) | TAG_FLOAT);
        out.extend_from_slice(&new.number.to_le_bytes());
    }
}

/// Applies changes encoded by [`write()`].
fn apply(mut changes: &[u8], values: &mut Vec<Value>) {
    let mut next_index = 0;
    while let Some(head) = read_varint(&mut changes) {
        let tag = head & 0b11;
        let skipped = usize::try_from(head >> 2).unwrap_or(usize::MAX);
        let index = next_index + skipped;
        if values.len() <= index {
            values.resize(index + 1, Value::default());
        }

        let value = &mut values[index];
        value.is_present = tag != TAG_GONE;
        match tag {
            TAG_DELTA => {
                // The difference is zigzag-encoded.
                let coded = read_varint(&mut changes).unwrap_or_default();
                let difference = (coded >> 1).cast_signed() ^ -(coded & 1).cast_signed();
                value.number = (value.number as i64 + difference) as f64;
            }
            TAG_FLOAT => {
                if let Some((bytes, rest)) = changes.split_first_chunk() {
                    value.number = f64::from_le_bytes(*bytes);
                    changes = rest;
                }
            }
            _ => {}
        }
        next_index = index + 1;
    }
}

/// Writes an unsigned LEB128 varint.
fn write_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

/// A duration in milliseconds.
pub fn ms(span: Duration) -> i64 {
    i64::try_from(span.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;

    fn all(history: &History) -> Vec<(Option<i64>, Vec<Value>)> {
        let mut seen = Vec::new();
        history.replay(|at, values| seen.push((at, values.to_vec())));
        seen
    }

    fn there(number: f64) -> Value {
        Value { number, is_present: true }
    }

    #[test]
    fn what_is_added_comes_back() {
        let mut history = History::default();
        history.add(10_000, "a 5\nb 0.25\n");
        history.add(20_000, "a 3\nb 0.5\nc 12345678901\n");
        history.add(30_000, "c -7\na 3\n");
        let seen = all(&history);
        let gone = Value { number: 0.5, is_present: false };
        assert_eq!(seen[0].0, None);
        assert_eq!(seen[1], (Some(10_000), vec![there(5.0), there(0.25), Value::default()]));
        assert_eq!(seen[2], (Some(20_000), vec![there(3.0), there(0.5), there(12_345_678_901.0)]));
        assert_eq!(seen[3], (Some(30_000), vec![there(3.0), gone, there(-7.0)]));
        assert_eq!(seen.len(), 4);
    }

    #[test]
    fn the_last_hour_is_fine_and_the_day_before_it_coarse() {
        let mut history = History::default();
        // A day and ten minutes.
        for step in 1..=8_700 {
            history.add(step * 10_000, &format!("a {step}\n"));
        }
        let seen = all(&history);
        let times: Vec<i64> = seen.iter().filter_map(|(at, _)| *at).collect();
        let fine_start_ms = 8_700 * 10_000 - 60 * MINUTE;
        assert!(times.is_sorted());
        assert_eq!(times.iter().filter(|&&at| at > fine_start_ms).count(), 360);
        assert!(times.iter().filter(|&&at| at <= fine_start_ms).count() >= 1_379, "{}", times.len());
        assert!(times[0] >= 10 * MINUTE, "what is older than a day is dropped");
        assert!(seen.iter().all(|(at, values)| at.is_none_or(|at| values[0] == there((at / 10_000) as f64))));
    }

    #[test]
    fn the_memory_has_a_limit() {
        let mut history = History::default();
        for step in 1..=500_i64 {
            let text: String = (0..1_500).map(|n| format!("a{n} {}.5\n", n * step)).collect();
            history.add(step * MINUTE, &text);
        }
        assert!(history.fine.bytes <= MAX_FINE_BYTES && history.coarse.bytes <= MAX_COARSE_BYTES);
        assert_eq!(all(&history).last().unwrap().1[1_499], there(1_499.0 * 500.0 + 0.5));
    }

    #[test]
    fn a_clock_that_is_set_back_drops_what_lies_ahead() {
        let mut history = History::default();
        history.add(90 * MINUTE, "a 1\n");
        history.add(90 * MINUTE - 5_000, "a 2\n");
        assert_eq!(all(&history).len(), 2, "a few seconds do not matter");
        history.add(10 * MINUTE, "a 3\n");
        let seen = all(&history);
        assert_eq!(seen.last().unwrap(), &(Some(10 * MINUTE), vec![there(3.0)]));
        assert_eq!(seen.len(), 2);
    }
}
