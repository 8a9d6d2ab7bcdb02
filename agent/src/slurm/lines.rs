//! Cuts a task's output into whole lines, so that tasks and steps can share a file or a pipe.

use memchr::memrchr;

/// Output with carriage returns, such as a progress bar, is flushed once this many bytes are buffered, as in Slurm.
const PROGRESS_BYTES: usize = 1 << 10;
/// Any other output without newlines is flushed at this size.
const MAX_LINE: usize = 16 << 20;

pub struct Lines {
    /// The prefix of each line; may be empty.
    label: String,
    is_unbuffered: bool,
    buffered: Vec<u8>,
}

impl Lines {
    /// With `has_labels`, each line is prefixed with the task's number, padded to fit `tasks` tasks.
    pub fn new(task: u64, tasks: u64, has_labels: bool, is_unbuffered: bool) -> Self {
        let width = tasks.saturating_sub(1).to_string().len();
        let label = if has_labels { format!("{task:width$}: ") } else { String::new() };
        Self { label, is_unbuffered: is_unbuffered && !has_labels, buffered: Vec::new() }
    }

    /// Buffers `data`, and returns the bytes that can be written now. Empty `data` marks the end of the stream.
    pub fn push(&mut self, data: &[u8]) -> Vec<u8> {
        let before = self.buffered.len();
        self.buffered.extend_from_slice(data);

        let flushes_all = data.is_empty() || self.is_unbuffered || self.buffered.len() >= MAX_LINE;
        let after = |byte, data| memrchr(byte, data).map(|at| before + at + 1);
        // Ignore a trailing `\r`, which may be the first half of `\r\n`.
        let progress = || after(b'\r', &data[..data.len() - 1]).filter(|_| self.buffered.len() >= PROGRESS_BYTES);
        let size = if flushes_all { self.buffered.len() } else { after(b'\n', data).or_else(progress).unwrap_or(0) };

        let ready: Vec<u8> = self.buffered.drain(..size).collect();
        if self.label.is_empty() { ready } else { self.labelled(&ready) }
    }

    fn labelled(&self, ready: &[u8]) -> Vec<u8> {
        let mut labelled = Vec::new();
        for line in ready.split_inclusive(|byte| *byte == b'\n') {
            labelled.extend_from_slice(self.label.as_bytes());
            labelled.extend_from_slice(line.strip_suffix(b"\n").unwrap_or(line));
            labelled.push(b'\n');
        }
        labelled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pieces(mut lines: Lines, chunks: &[&str]) -> Vec<String> {
        chunks.iter().map(|chunk| String::from_utf8(lines.push(chunk.as_bytes())).unwrap()).collect()
    }

    #[test]
    fn only_whole_lines_go_out_before_the_end() {
        let chunks = ["a", "b\n\nc", ""];
        assert_eq!(pieces(Lines::new(3, 11, false, false), &chunks), ["", "ab\n\n", "c"]);
        assert_eq!(pieces(Lines::new(3, 11, true, false), &chunks), ["", " 3: ab\n 3: \n", " 3: c\n"]);
        assert_eq!(pieces(Lines::new(3, 11, false, true), &chunks), chunks);
    }

    #[test]
    fn a_progress_bar_does_not_wait_for_its_newline() {
        let bar = "\r50%".repeat(200);
        let lengths: Vec<_> = pieces(Lines::new(0, 1, false, false), &[&bar, &bar]).iter().map(String::len).collect();
        assert_eq!(lengths, [0, 1_597]);
    }
}
