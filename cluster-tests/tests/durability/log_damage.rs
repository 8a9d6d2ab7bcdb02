//! Damages the log of a node that does not run.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The size of a segment's header, in bytes.
const HEADER: usize = 4096;

/// Flips a bit in the middle of the oldest segment of the log. This is below the high-water mark.
pub fn flip_a_bit_of_the_log(data: &Path) {
    flip_a_bit_behind(data, HEADER);
}

/// Flips a bit half way between offset `start` and the end of the oldest segment of the log. Everything before `start`
/// stays intact. [`end_of_the_log`] returns such an offset.
pub fn flip_a_bit_behind(data: &Path, start: usize) {
    let oldest = oldest_segment(data);
    let mut bytes = fs::read(&oldest).expect("a segment can be read");
    let end = hodei_damage::written(&bytes);
    let at = (start.midpoint(end)..end).find(|at| bytes[*at] != 0).expect("what was written last is not zero");
    bytes[at] ^= 1;
    fs::write(oldest, bytes).expect("a segment can be written");
}

/// The length of the written part of the oldest segment of the log, in bytes.
pub fn end_of_the_log(data: &Path) -> usize {
    hodei_damage::written(&fs::read(oldest_segment(data)).expect("a segment can be read"))
}

fn oldest_segment(data: &Path) -> PathBuf {
    let entries = fs::read_dir(data.join("wal")).expect("a node has a log").flatten().map(|entry| entry.path());
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "wal");
    entries.filter(is_segment).min().expect("a log has a segment")
}
