//! Buffers one output stream of a job between the pipe and the spool.
//!
//! Bytes move from the pipe to a file in memory and are read from there. One system call moves them, so an agent that
//! is killed has either moved them or not. The watchdog keeps the pipe and the file. The next agent process knows from
//! [`super::progress`] how much of the file is in the spool. So no byte is lost, and none is read twice.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::fs::FileExt as _,
    },
};

use nix::{
    errno::Errno,
    fcntl::{FallocateFlags, FcntlArg, SpliceFFlags, fallocate, fcntl, splice},
};
use tokio::io::unix::AsyncFd;
use tokio_util::sync::CancellationToken;

use crate::host::{disk, socket};

/// How many bytes are moved or read at a time.
const CHUNK_BYTES: usize = 256 << 10;
/// The capacity to which a pipe is enlarged once it has been found full.
const LARGE_PIPE_BYTES: i32 = 1 << 20;
/// The capacity of a new pipe.
const DEFAULT_PIPE_BYTES: u64 = 64 << 10;
/// The memory of bytes that are in the spool is released in pieces of this size.
const RELEASE_STEP_BYTES: u64 = 1 << 20;

pub fn new_memory_file() -> io::Result<File> {
    disk::memory_file(c"hodei-output", &[])
}

/// A stream's pipe, and the file in memory that its bytes move to.
pub struct StreamBuffer {
    pipe: Option<AsyncFd<OwnedFd>>,
    file: File,
    /// How many bytes were moved into the file.
    bytes_moved: u64,
    /// How many bytes [`StreamBuffer::next`] has returned.
    bytes_read: u64,
    released: u64,
    buffer: Vec<u8>,
    /// Whether the pipe has its final size.
    is_pipe_enlarged: bool,
    /// Cancelled when the job's warm process is frozen for reuse. That process never closes the pipe, so the stream
    /// then ends as soon as the pipe is empty.
    frozen: CancellationToken,
}

impl StreamBuffer {
    /// Opens a stream whose first `taken` bytes are already in the spool. The pipe must be non-blocking.
    pub fn open(pipe: OwnedFd, file: File, taken: u64, frozen: CancellationToken) -> io::Result<Self> {
        let moved = file.metadata()?.len();
        let pipe = Some(socket::readable(pipe)?);
        Ok(Self {
            pipe,
            file,
            bytes_moved: moved,
            bytes_read: taken.min(moved),
            released: 0,
            buffer: Vec::new(),
            is_pipe_enlarged: false,
            frozen,
        })
    }

    /// Whether more bytes may come.
    pub fn is_open(&self) -> bool {
        self.pipe.is_some() || self.bytes_read < self.bytes_moved
    }

    /// The next bytes; `None` at the end of the stream, after which further calls never return. Cancel-safe.
    pub async fn next(&mut self) -> Option<&[u8]> {
        // If all buffered bytes have been read, move more from the pipe into the file.
        while self.bytes_read == self.bytes_moved {
            let Some(pipe) = &mut self.pipe else { return std::future::pending().await };
            let filled = tokio::select! {
                biased;
                filled = fill(pipe, &self.file, self.bytes_moved) => filled,
                // A frozen process sends no EOF, so treat an empty pipe as the end.
                () = self.frozen.cancelled() => match move_into(pipe.get_ref(), &self.file, self.bytes_moved) {
                    Err(Errno::EAGAIN) => Ok(0),
                    moved => moved.map_err(io::Error::from),
                },
            };

            match filled {
                Ok(0) => {
                    self.pipe = None;
                    return None;
                }
                Ok(moved) => {
                    self.bytes_moved += moved;
                    if moved >= DEFAULT_PIPE_BYTES && !self.is_pipe_enlarged {
                        self.is_pipe_enlarged = true;
                        // A larger pipe needs fewer wakeups. The kernel may refuse if the user has many pipes.
                        let _ = fcntl(pipe.get_ref(), FcntlArg::F_SETPIPE_SZ(LARGE_PIPE_BYTES));
                    }
                }
                Err(error) => {
                    tracing::error!(%error, "a job's output cannot be read");
                    self.pipe = None;
                    return None;
                }
            }
        }

        let wanted = usize::try_from(self.bytes_moved - self.bytes_read).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        // The buffer grows on demand, because most jobs print little.
        self.buffer.resize(wanted.max(self.buffer.len()), 0);
        let chunk = &mut self.buffer[..wanted];
        if let Err(error) = self.file.read_exact_at(chunk, self.bytes_read) {
            tracing::error!(%error, "a job's output cannot be read back");
            self.pipe = None;
            self.bytes_read = self.bytes_moved;
            return None;
        }

        self.bytes_read += wanted as u64;
        Some(chunk)
    }

    /// Releases the memory of the first `taken` bytes, which are now in the spool.
    pub fn release_up_to(&mut self, taken: u64) {
        let upto = taken - taken % RELEASE_STEP_BYTES;
        let Ok(len) = i64::try_from(upto.saturating_sub(self.released)) else { return };
        let Ok(from) = i64::try_from(self.released) else { return };

        if len > 0 {
            let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            if let Err(error) = fallocate(&self.file, flags, from, len) {
                tracing::debug!(%error, "cannot release the memory of a job's output");
            }
            self.released = upto;
        }
    }
}

/// Moves what is in the pipe to the file. Returns 0 at the end of the stream.
async fn fill(pipe: &AsyncFd<OwnedFd>, file: &File, at: u64) -> io::Result<u64> {
    loop {
        let mut ready = pipe.readable().await?;
        let moved = ready.try_io(|pipe| match move_into(pipe.get_ref(), file, at) {
            Err(Errno::EINTR) => Err(io::ErrorKind::WouldBlock.into()),
            moved => Ok(moved?),
        });
        match moved {
            Ok(moved) => return moved,
            Err(_would_block) => {}
        }
    }
}

/// Moves what is in a pipe to position `at` of a file in memory.
pub fn move_into(pipe: &OwnedFd, file: &File, at: u64) -> Result<u64, Errno> {
    let mut offset = i64::try_from(at).map_err(|_| Errno::EFBIG)?;
    let flags = SpliceFFlags::SPLICE_F_NONBLOCK | SpliceFFlags::SPLICE_F_MOVE;
    let moved = splice(pipe.as_fd(), None, file.as_fd(), Some(&mut offset), CHUNK_BYTES, flags)?;
    Ok(moved as u64)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use nix::{fcntl::OFlag, unistd::pipe2};

    use super::*;

    async fn read(store: &mut StreamBuffer, count: usize) -> Vec<u8> {
        let mut all = Vec::new();
        while all.len() < count {
            all.extend_from_slice(store.next().await.unwrap());
        }
        all
    }

    #[tokio::test]
    async fn a_new_reader_continues_at_the_end_of_the_spool() {
        let (pipe, end) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK).unwrap();
        let file = new_memory_file().unwrap();
        let mut end = File::from(end);
        let again = pipe.try_clone().unwrap();
        let kept = file.try_clone().unwrap();
        let mut first = StreamBuffer::open(pipe, file, 0, CancellationToken::new()).unwrap();
        end.write_all(b"onetwo").unwrap();
        assert_eq!(read(&mut first, 6).await, b"onetwo");
        // The first reader is killed when only "one" is in the spool.
        drop(first);
        end.write_all(b"three").unwrap();
        let mut second = StreamBuffer::open(again, kept, 3, CancellationToken::new()).unwrap();
        assert_eq!(read(&mut second, 8).await, b"twothree");
        drop(end);
        assert!(second.next().await.is_none() && !second.is_open());
    }

    #[tokio::test]
    async fn the_buffer_frees_output_that_is_in_the_spool() {
        let (pipe, end) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK).unwrap();
        let mut store = StreamBuffer::open(pipe, new_memory_file().unwrap(), 0, CancellationToken::new()).unwrap();
        let mut end = File::from(end);
        let chunk = vec![7; 60_000];
        let mut total = 0;
        for _ in 0..100 {
            end.write_all(&chunk).unwrap();
            total += read(&mut store, chunk.len()).await.len() as u64;
            store.release_up_to(total);
        }
        let held = std::os::unix::fs::MetadataExt::blocks(&store.file.metadata().unwrap()) * 512;
        assert!(held <= 2 * RELEASE_STEP_BYTES, "{held} of {total} bytes are still held");
    }
}
