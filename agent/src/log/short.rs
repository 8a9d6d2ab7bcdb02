//! The output of a job that has ended before its start was reported, and has printed little.
//!
//! The watchdog reads such output itself, and sends it with its report of the end. That spares both processes the
//! descriptors of an [`Output`], and the agent a capture.

use std::os::fd::AsFd as _;

use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    unistd::read,
};

use super::{
    batch::{Batcher, MAX_ENTRIES},
    capture::CapturedLog,
    output::Output,
};
use crate::host::{clock::wall_ms, pipe::readable_bytes};

/// Even if each byte is a line, they all fit into one batch.
const MAX_BYTES: u64 = MAX_ENTRIES as u64;

/// All of a job's stdout and stderr.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShortOutput([Vec<u8>; 2]);

impl ShortOutput {
    /// Empties the pipes, if they have all of the output and it is short. Otherwise reads nothing. The pipes of a
    /// process that `is_frozen` stay open, but get no more bytes.
    pub fn take(output: &Output, is_frozen: bool) -> Option<Self> {
        let lens = || output.pipes.each_ref().map(readable_bytes);
        let first_lens = lens();
        if first_lens == [0, 0] {
            return Some(Self::default());
        }
        if !is_frozen && has_writer(output) {
            return None;
        }

        // A writer outside of the job may have added bytes just before it closed its pipe.
        let lens = lens();
        if lens.iter().sum::<u64>() > MAX_BYTES {
            return None;
        }

        let mut streams = lens.map(|len| vec![0; len as usize]);
        for (pipe, bytes) in output.pipes.iter().zip(&mut streams).filter(|(_, bytes)| !bytes.is_empty()) {
            let len = read(pipe, bytes).unwrap_or(0);
            bytes.truncate(len);
        }
        Some(Self(streams))
    }

    pub fn streams(&self) -> &[Vec<u8>; 2] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(Vec::is_empty)
    }

    /// Appends the length of stdout as two bytes, then stdout and stderr.
    pub fn encode(&self, to: &mut Vec<u8>) {
        let [stdout, stderr] = &self.0;
        let stdout_len = u16::try_from(stdout.len()).expect("the output is short");
        to.extend([&stdout_len.to_le_bytes()[..], stdout, stderr].concat());
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (stdout_len, streams) = bytes.split_first_chunk()?;
        let (stdout, stderr) = streams.split_at_checked(u16::from_le_bytes(*stdout_len).into())?;
        Some(Self([stdout.to_vec(), stderr.to_vec()]))
    }

    pub fn into_log(self) -> CapturedLog {
        let now = wall_ms();
        let mut batcher = Batcher::default();
        batcher.push_rest(&self.0, now);
        batcher.flush(now);
        CapturedLog { end: batcher.totals(), short: batcher.take_whole() }
    }
}

fn has_writer(output: &Output) -> bool {
    let mut pipes = output.pipes.each_ref().map(|pipe| PollFd::new(pipe.as_fd(), PollFlags::empty()));
    let is_closed = |pipe: &PollFd<'_>| pipe.revents().is_some_and(|events| events.contains(PollFlags::POLLHUP));
    poll(&mut pipes, PollTimeout::ZERO).is_err() || !pipes.iter().all(is_closed)
}

#[cfg(test)]
mod tests {
    use std::io::{PipeWriter, Write as _, pipe};

    use super::*;
    use crate::log::{entries, output::OutputBuffers};

    fn printed(stdout: &[u8], stderr: &[u8]) -> (Output, [PipeWriter; 2]) {
        let [(out, mut out_writer), (err, mut err_writer)] = [pipe().unwrap(), pipe().unwrap()];
        out_writer.write_all(stdout).unwrap();
        err_writer.write_all(stderr).unwrap();
        (OutputBuffers::new(&[]).unwrap().with_pipes(out.into(), err.into()), [out_writer, err_writer])
    }

    #[test]
    fn output_that_may_grow_or_is_long_stays_in_the_pipes() {
        let (output, _writers) = printed(b"line\n", b"");
        assert_eq!(ShortOutput::take(&output, false), None);
        assert_eq!(ShortOutput::take(&output, true), Some(ShortOutput([b"line\n".to_vec(), Vec::new()])));

        let (output, _writers) = printed(&[b'\n'; MAX_ENTRIES], b"x");
        assert_eq!(ShortOutput::take(&output, true), None);
        assert_eq!(output.pipes.each_ref().map(readable_bytes), [MAX_BYTES, 1]);
    }

    #[test]
    fn the_most_lines_that_are_short_arrive_in_one_batch() {
        let (output, _writers) = printed(&[b'\n'; MAX_ENTRIES - 1], b"\0");
        let mut message = Vec::new();
        ShortOutput::take(&output, true).unwrap().encode(&mut message);

        let CapturedLog { end, short } = ShortOutput::decode(&message).unwrap().into_log();
        let batch = short.unwrap();
        let entries = entries(&batch).unwrap();
        assert_eq!((end.last_sequence, entries.len()), (MAX_BYTES, MAX_ENTRIES));
        assert_eq!(entries.last().map(|entry| (entry.kind, &entry.data[..])), Some((2, &b"\0"[..])));
    }
}
