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

use super::{
    mask::{self, Mask},
    progress::Progress,
    stream_buffer,
};
use crate::{host::disk, seal};

/// How much output is still read after the process tree has ended. A process outside the tree may hold the pipe and
/// write on.
const REST: u64 = 4 << 20;

/// Standard output and standard error. Each has a pipe, and a file with the bytes that were moved out of the pipe.
/// `progress` says how far the agent has read.
#[derive(Debug)]
pub struct Output {
    /// The read ends of the pipes.
    pub pipes: [OwnedFd; 2],
    /// Files in memory; see [`super::stream_buffer`].
    pub buffers: [File; 2],
    /// A file in memory; see [`super::progress`].
    pub progress: File,
    /// A file in memory with the texts to mask; see [`super::mask`].
    pub mask: File,
}

/// The part of an [`Output`] that is created before the process is started.
pub struct Memory {
    buffers: [File; 2],
    progress: File,
    mask: File,
}

impl Memory {
    /// Empty files, and the texts to mask.
    pub fn new(masked: &[CString]) -> io::Result<Self> {
        let mask = mask::write(masked.iter().map(CString::as_bytes))?;
        Ok(Self {
            buffers: [stream_buffer::memory()?, stream_buffer::memory()?],
            progress: stream_buffer::memory()?,
            mask,
        })
    }

    /// The output of a process, with the read ends of its pipes.
    #[must_use]
    pub fn of(self, stdout: OwnedFd, stderr: OwnedFd) -> Output {
        Output { pipes: [stdout, stderr], buffers: self.buffers, progress: self.progress, mask: self.mask }
    }
}

impl Output {
    /// The files in memory for the next job. Only if no agent has had the output, and there were no texts to mask.
    #[must_use]
    pub fn into_memory(self) -> Memory {
        Memory { buffers: self.buffers, progress: self.progress, mask: self.mask }
    }

    /// Takes new files for the next attempt of the same process.
    pub fn start_over(&mut self) -> io::Result<()> {
        self.buffers = [stream_buffer::memory()?, stream_buffer::memory()?];
        self.progress = stream_buffer::memory()?;
        Ok(())
    }

    /// The descriptors to send to an agent.
    #[must_use]
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 6] {
        let ([out, err], [kept_out, kept_err]) = (&self.pipes, &self.buffers);
        [out.as_fd(), err.as_fd(), kept_out.as_fd(), kept_err.as_fd(), self.progress.as_fd(), self.mask.as_fd()]
    }

    /// The output from the descriptors that an agent has received; `None` if there are more or fewer than expected.
    #[must_use]
    pub fn received(descriptors: Vec<OwnedFd>) -> Option<Self> {
        let [out, err, kept_out, kept_err, progress, mask] = <[OwnedFd; 6]>::try_from(descriptors).ok()?;
        let buffers = [kept_out.into(), kept_err.into()];
        Some(Self { pipes: [out, err], buffers, progress: progress.into(), mask: mask.into() })
    }

    /// Writes the output that no agent has put into the spool to files in `dir`. The job must have ended, and no agent
    /// may read the output any more. Returns how far the spool goes. May be repeated.
    pub fn leave(&self, dir: &Path) -> io::Result<Progress> {
        let progress = Progress::read(&self.progress)?;
        let mask = Mask::read(&self.mask)?;
        for (at, name) in REST_FILES.into_iter().enumerate() {
            let store = &self.buffers[at];
            let taken = progress.taken[at];
            drain(&self.pipes[at], store)?;
            let mut rest = vec![0; usize::try_from(store.metadata()?.len().saturating_sub(taken)).unwrap_or_default()];
            store.read_exact_at(&mut rest, taken)?;
            mask.apply(&mut rest);
            if !rest.is_empty() {
                let file = disk::create(&dir.join(name))?;
                file.write_all_at(&seal::seal(&rest), 0)?;
                file.sync_all()?;
            }
        }
        Ok(progress)
    }
}

/// Moves what is left in a pipe to its file.
fn drain(pipe: &OwnedFd, store: &File) -> io::Result<()> {
    let begun = store.metadata()?.len();
    let mut moved = begun;
    while moved < begun + REST {
        match stream_buffer::move_into(pipe, store, moved) {
            Ok(0) | Err(Errno::EAGAIN) => break,
            Ok(more) => moved += more,
            Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The files with the rest of standard output and of standard error.
const REST_FILES: [&str; 2] = ["rest-out", "rest-err"];

/// Reads what [`Output::leave`] has written. The error is of kind `InvalidData` if it is damaged.
pub fn left(dir: &Path) -> io::Result<[Vec<u8>; 2]> {
    let read = |name: &str| Ok::<_, io::Error>(disk::read_if_there(&dir.join(name))?.unwrap_or_default());
    let [out, err] = REST_FILES;
    Ok([read(out)?, read(err)?])
}
