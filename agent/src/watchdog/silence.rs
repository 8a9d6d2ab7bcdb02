//! Decides how long the processes that a job leaves behind may continue to write output.
//!
//! A script may send its output through a filter (`exec > >(tee build.log) 2>&1`). When the script has ended, the
//! filter writes the end of the log and exits. A daemon that holds the pipe open does not exit. So the remaining
//! processes are killed once they have written nothing for a while.

use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};

use crate::{
    host::{clock::BootTime, pipe::readable_bytes},
    log::output::Output,
};

const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How many consecutive polls must find no new output before the remaining processes are killed. This takes 200 ms, or
/// longer on an overloaded machine.
const MAX_QUIET_POLLS: u32 = 10;
/// A write of up to this size is never split. A pipe with less free space may block its writer, so it counts as full.
const PIPE_BUF: u64 = 4096;
/// The remaining processes are killed after this, even if they still write.
const MAX_LINGER_TIME: Duration = Duration::from_secs(5);

/// Notices when the remaining processes of a job have written nothing for a while.
pub struct SilenceDetector {
    written: Option<u64>,
    quiet_polls: u32,
    check_at: BootTime,
    deadline: BootTime,
}

impl SilenceDetector {
    /// Starts to observe the output. Call this when the main process has exited.
    pub fn new(output: &Output, now: BootTime) -> Self {
        Self {
            written: written(output),
            quiet_polls: 0,
            check_at: now.plus(OUTPUT_POLL_INTERVAL),
            deadline: now.plus(MAX_LINGER_TIME),
        }
    }

    /// Whether the remaining processes must be killed now.
    pub fn has_expired(&mut self, output: &Output, now: BootTime) -> bool {
        if now >= self.check_at {
            let written = written(output);
            self.quiet_polls = if written.is_some() && written == self.written { self.quiet_polls + 1 } else { 0 };
            self.written = written;
            self.check_at = now.plus(OUTPUT_POLL_INTERVAL);
        }
        self.quiet_polls >= MAX_QUIET_POLLS || now >= self.deadline
    }

    /// When to check again.
    pub fn next_check(&self) -> BootTime {
        self.check_at.min(self.deadline)
    }
}

/// The total bytes of output so far, including those still in the pipes. `None` if a pipe is full: its writer is then
/// blocked, not silent.
fn written(output: &Output) -> Option<u64> {
    let mut written = 0;
    for (pipe, buffer) in output.pipes.iter().zip(&output.buffers) {
        let unread = readable_bytes(pipe);
        let capacity = fcntl(pipe, FcntlArg::F_GETPIPE_SZ).map_or(u64::MAX, |size| u64::try_from(size).unwrap_or(0));
        if unread + PIPE_BUF > capacity {
            return None;
        }
        written += unread + buffer.metadata().map_or(0, |file| file.len());
    }
    Some(written)
}
