//! Reads and writes stdin, stdout and stderr. A pipe's reader may exit early, and the parent process may have left the
//! streams non-blocking, as Node.js and ssh do.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd},
};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    unistd,
};

use crate::failure::Failure;

/// Prints one line to stdout and flushes it.
///
/// # Errors
/// Stdout cannot be written. A closed pipe (`| head`) is not an error.
pub fn line(text: &str) -> Result<(), Failure> {
    line_to_reader(text).map(drop)
}

/// Like [`line()`], for a command that has more lines to print. Returns false if the pipe is closed.
pub fn line_to_reader(text: &str) -> Result<bool, Failure> {
    text_to_reader(&format!("{text}\n"))
}

/// As [`line_to_reader`], without adding a line end.
pub fn text_to_reader(text: &str) -> Result<bool, Failure> {
    match write(io::stdout().lock(), text.as_bytes()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::other(format!("cannot write to stdout: {error}"))),
    }
}

/// Writes all bytes, without a buffer. Blocking.
pub fn write(to: impl AsFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = when_ready(to.as_fd(), PollFlags::POLLOUT, || unistd::write(&to, bytes))?;
        bytes = &bytes[written..];
    }
    Ok(())
}

/// Reads some bytes, without a buffer. Returns 0 at the end of input. Blocking.
pub fn read(from: impl AsFd, buffer: &mut [u8]) -> io::Result<usize> {
    when_ready(from.as_fd(), PollFlags::POLLIN, || unistd::read(&from, buffer))
}

fn when_ready(
    stream: BorrowedFd<'_>,
    ready: PollFlags,
    mut call: impl FnMut() -> nix::Result<usize>,
) -> io::Result<usize> {
    loop {
        match call() {
            Err(Errno::EAGAIN | Errno::EINTR) => drop(poll(&mut [PollFd::new(stream, ready)], PollTimeout::NONE)),
            done => return Ok(done?),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{os::unix::net::UnixStream, thread};

    use super::*;

    #[test]
    fn streams_that_do_not_block_are_waited_for() {
        let (to, from) = UnixStream::pair().unwrap();
        [&to, &from].into_iter().for_each(|end| end.set_nonblocking(true).unwrap());
        let writer = thread::spawn(move || write(to, &vec![7; 4 << 20]));
        let mut buffer = [0; 512];
        let mut total = 0;
        while let len @ 1.. = read(&from, &mut buffer).unwrap() {
            total += len;
        }
        writer.join().unwrap().unwrap();
        assert_eq!(total, 4 << 20);
    }
}
