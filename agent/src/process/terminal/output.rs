//! Reads the output of a command, and stops soon after the command has exited.

use std::time::Duration;

use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

/// How long to wait for more output after the command has exited. A daemon may keep the pipe open indefinitely.
const OUTPUT_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum output that is read after the command has exited. This is more than a pipe holds.
const LAST_BYTES: usize = 1 << 20;

pub struct Output<'a> {
    from: Box<dyn AsyncRead + Send + Unpin>,
    /// Cancelled when the command has exited.
    exited: &'a CancellationToken,
    buffer: Vec<u8>,
    rest: usize,
}

impl<'a> Output<'a> {
    pub fn new(from: Box<dyn AsyncRead + Send + Unpin>, exited: &'a CancellationToken) -> Self {
        Self { from, exited, buffer: vec![0; 32 << 10], rest: LAST_BYTES }
    }

    /// Discards all further output, so that background processes can keep writing.
    pub async fn discard(mut self) {
        let _ = tokio::io::copy(&mut self.from, &mut tokio::io::sink()).await;
    }

    /// The next bytes; `None` at the end of the output. A terminal signals its end with an error.
    pub async fn next(&mut self) -> Option<&[u8]> {
        let pause = async {
            self.exited.cancelled().await;
            sleep(OUTPUT_IDLE_TIMEOUT).await;
        };
        let read = tokio::select! {
            biased;
            read = self.from.read(&mut self.buffer) => read,
            () = pause => return None,
        };

        let Ok(len @ 1..) = read else { return None };
        if self.exited.is_cancelled() {
            self.rest = self.rest.checked_sub(len)?;
        }
        Some(&self.buffer[..len])
    }
}
