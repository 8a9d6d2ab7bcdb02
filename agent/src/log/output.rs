//! The output of a job. The watchdog keeps it, and passes it to each agent process that reads it.

use std::{
    ffi::CString,
    fs::File,
    io,
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::fs::FileExt as _,
    },
    path::Path,
};

use nix::errno::Errno;

use super::{mask, progress::Progress, stream_buffer};
use crate::{host::disk, seal};

/// How much output is still read after the process tree has exited. A process outside the tree may hold the pipe and
/// keep writing.
const MAX_DRAIN_BYTES: u64 = 4 << 20;

/// A job's stdout and stderr. Each has a pipe, and a file with the bytes that were moved out of the pipe.
/// `progress` says how far the agent has read.
#[derive(Debug)]
pub struct Output {
    /// The read ends of the pipes.
    pub pipes: [OwnedFd; 2],
    /// Files in memory; see [`super::stream_buffer`].
    pub buffers: [File; 2],
    /// A file in memory; see [`super::progress`].
    pub progress: File,
    /// A file in memory with the patterns to mask; see [`super::mask`].
    pub mask: File,
}

/// The part of an [`Output`] that is created before the process is started.
pub struct OutputBuffers {
    buffers: [File; 2],
    progress: File,
    mask: File,
}

impl OutputBuffers {
    /// Creates empty buffers, and the file with the patterns to mask.
    pub fn new(masked: &[CString]) -> io::Result<Self> {
        let mask = mask::write(masked.iter().map(CString::as_bytes))?;
        Ok(Self {
            buffers: [stream_buffer::new_memory_file()?, stream_buffer::new_memory_file()?],
            progress: stream_buffer::new_memory_file()?,
            mask,
        })
    }

    /// Combines the files with the read ends of a process's pipes.
    #[must_use]
    pub fn with_pipes(self, stdout: OwnedFd, stderr: OwnedFd) -> Output {
        Output { pipes: [stdout, stderr], buffers: self.buffers, progress: self.progress, mask: self.mask }
    }
}

impl Output {
    /// Returns the in-memory files for reuse by the next job. This is allowed only if they were never passed to an
    /// agent and there were no patterns to mask.
    pub fn into_buffers(self) -> OutputBuffers {
        OutputBuffers { buffers: self.buffers, progress: self.progress, mask: self.mask }
    }

    /// Replaces the buffers and the progress record, for the next attempt of a warm process.
    pub fn reset_buffers(&mut self) -> io::Result<()> {
        self.buffers = [stream_buffer::new_memory_file()?, stream_buffer::new_memory_file()?];
        self.progress = stream_buffer::new_memory_file()?;
        Ok(())
    }

    /// The descriptors to send to an agent.
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 6] {
        let [out, err] = &self.pipes;
        let [out_buffer, err_buffer] = &self.buffers;
        [out.as_fd(), err.as_fd(), out_buffer.as_fd(), err_buffer.as_fd(), self.progress.as_fd(), self.mask.as_fd()]
    }

    /// The output from the descriptors that an agent has received; `None` if there are more or fewer than expected.
    pub fn from_descriptors(descriptors: Vec<OwnedFd>) -> Option<Self> {
        let [out, err, out_buffer, err_buffer, progress, mask] = <[OwnedFd; 6]>::try_from(descriptors).ok()?;
        let buffers = [out_buffer.into(), err_buffer.into()];
        Some(Self { pipes: [out, err], buffers, progress: progress.into(), mask: mask.into() })
    }

    /// Saves the output that is not yet in the spool to files in `dir`, and returns the spool's progress. The job must
    /// have exited, and no agent may be reading the output. Idempotent.
    pub fn save_remainder(&self, dir: &Path) -> io::Result<Progress> {
        let progress = Progress::read(&self.progress)?;
        let mask = mask::read(&self.mask)?;

        for (stream, name) in REST_FILES.into_iter().enumerate() {
            let buffer = &self.buffers[stream];
            let taken = progress.consumed[stream];
            drain(&self.pipes[stream], buffer)?;

            let mut rest = vec![0; usize::try_from(buffer.metadata()?.len().saturating_sub(taken)).unwrap_or_default()];
            buffer.read_exact_at(&mut rest, taken)?;
            mask.apply(&mut rest);
            write_remainder(&dir.join(name), &rest)?;
        }
        Ok(progress)
    }
}

/// Like [`Output::save_remainder`], for output that no spool has begun to store.
pub fn save_whole(dir: &Path, streams: &[Vec<u8>; 2]) -> io::Result<()> {
    REST_FILES.into_iter().zip(streams).try_for_each(|(name, bytes)| write_remainder(&dir.join(name), bytes))
}

fn write_remainder(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }

    let file = disk::create(path)?;
    file.write_all_at(&seal::seal(bytes), 0)?;
    file.sync_all()
}

/// Moves what is left in a pipe to its file.
fn drain(pipe: &OwnedFd, buffer: &File) -> io::Result<()> {
    let start = buffer.metadata()?.len();
    let mut moved = start;
    while moved < start + MAX_DRAIN_BYTES {
        match stream_buffer::move_into(pipe, buffer, moved) {
            Ok(0) | Err(Errno::EAGAIN) => break,
            Ok(more) => moved += more,
            Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The files with the unspooled remainder of stdout and stderr.
const REST_FILES: [&str; 2] = ["rest-out", "rest-err"];

/// Reads the files that [`Output::save_remainder`] has written. Fails with `InvalidData` if they are damaged.
pub fn read_remainder(dir: &Path) -> io::Result<[Vec<u8>; 2]> {
    let read = |name: &str| Ok::<_, io::Error>(disk::read_if_there(&dir.join(name))?.unwrap_or_default());
    let [out, err] = REST_FILES;
    Ok([read(out)?, read(err)?])
}
